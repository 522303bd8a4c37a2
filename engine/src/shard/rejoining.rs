//! Rejoins an **uncounted** replica to its group.
//!
//! A group records each member's **incarnation**, the random id of its data directory (`raft/extensions/incarnation.rs`). It does
//! not count a replica with another incarnation towards a quorum, for example after the node's disk was wiped.
//!
//! ```text
//! uncounted ─▶ deleted, as after a removal ─▶ joining ─▶ the leader removes the former incarnation ─▶ learner ─▶ its role
//! ```
//! The replica serves nothing and is not ready until the last step. Each description (its metadata in the log) that it writes
//! meanwhile includes the role and address that it wants. Otherwise:
//! 1. The node restarts while it is a learner.
//! 2. No caller requests its promotion.
//! 3. The group permanently has one voter too few.
//!
//! The replica requests the role and address that its group has recorded, or those of a caller's `Join`. A `Bootstrap` that
//! differs from the group's original call can also name a new address.
//!
//! The member that it would replace may still run, as a **twin**: another process with the same node id. The node therefore dials
//! the recorded address first, and sends no request if a twin responds (`transport/src/twin.rs`). Once it has seen a twin, silence
//! at that address proves nothing, because the twin may be restarting. It then sends requests only while a `Join` call waits.

use super::Shard;
use super::membership::changed_nodes;
use super::replica::Replica;
use super::turn::Turn;
use crate::events::GroupEvent;
use crate::raft::effects::Input;
use crate::raft::extensions::joining::Wish;
use crate::raft::lifecycle::Phase;
use crate::raft::membership::{Member, Membership};
use crate::raft::message::{Envelope, JoinRefusal, Message};
use crate::state_machine::Withdrawal;
use crate::traits::PeerAddress;
use crate::types::NodeId;

/// The policy for a replica that its group does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Uncounted {
    Rejoins,
    /// The replica waits for an operator.
    Stays,
}

impl<P, R> Replica<P, R> {
    pub(super) fn is_uncounted_or_rejoining(&self) -> bool {
        self.raft.rejoins_as().is_some() || self.raft.uncounted_in().is_some()
    }

    pub(super) fn rejoin_cause(&self) -> Withdrawal {
        if self.raft.is_lost() {
            Withdrawal::RolledBack
        } else {
            Withdrawal::Uncounted
        }
    }

    /// Starts a rejoin if the core has detected that its disk was rolled back. The replica takes the same steps as an uncounted
    /// one, after its group has removed it (`raft/extensions/quarantine.rs`).
    pub(super) fn note_rollback(&mut self, turn: &mut Turn<P, R>) {
        if let Some(place) = self.raft.take_rollback() {
            let cause = Withdrawal::RolledBack.cause();
            tracing::error!(group = %self.group, "{cause}: it does not vote, and rejoins when the other voters have a quorum");
            let place = self.raft.rejoins_as().cloned().unwrap_or(place);
            self.resume_rejoin(turn, place);
        }
    }

    /// Continues the rejoin of a new or restored replica, unless it already has this role and address. The description keeps
    /// them until the first membership change after the rejoin.
    pub(super) fn resume_rejoin(&mut self, turn: &mut Turn<P, R>, place: Member) {
        if self.raft.has_place(&place) {
            return;
        }
        self.raft.set_rejoins_as(Some(place.clone()));
        self.stop_serving(turn, self.rejoin_cause());
        turn.emit(GroupEvent::MembershipChanged {
            group: self.group,
            membership: self.raft.shared_membership(),
            changed: changed_nodes(&Membership::default(), self.raft.membership()),
        });
        self.step(turn, Input::Wish(Some(Wish::Join(place))));
    }

    /// Handles a peer's request to join. A leader pauses before it replaces an incarnation, so that the new process has time to
    /// find a twin. That search covers the whole node, so the pause is skipped once one group has accepted this incarnation.
    pub(super) fn on_join_request(
        &mut self,
        turn: &mut Turn<P, R>,
        (node, incarnation): (NodeId, u64),
        request: Envelope,
    ) {
        if turn.successors.get(&node) == Some(&incarnation) {
            self.raft.skip_repeat_interval(node, incarnation);
        }
        self.step(turn, Input::Message(request));
        turn.successors.extend(self.raft.successor());
    }

    /// Requests this role and address. They replace those of a rejoin in progress.
    pub(super) fn request_join(&mut self, turn: &mut Turn<P, R>, place: Member) {
        if self.raft.rejoins_as().is_some() {
            self.raft.set_rejoins_as(Some(place.clone()));
        }
        self.step(turn, Input::Wish(Some(Wish::Join(place))));
    }

    /// Takes the next step of the rejoin, if it is due.
    pub(super) fn advance_rejoin(&mut self, turn: &mut Turn<P, R>) {
        if self.phase() == Phase::Exporting {
            return;
        }
        if let Some(reported) = self.raft.uncounted_in().cloned() {
            self.on_uncounted(turn, reported);
        } else if self
            .raft
            .rejoins_as()
            .is_some_and(|place| self.raft.has_place(place))
        {
            tracing::info!(group = %self.group, "the group counts this replica again");
            self.end_rejoin(turn);
        }
    }

    fn on_uncounted(&mut self, turn: &mut Turn<P, R>, reported: Membership) {
        if self.failure().is_none() {
            let remedy = match turn.uncounted {
                Uncounted::Rejoins => "it rejoins when the other voters have a quorum",
                Uncounted::Stays => "remove this member, and add it again",
            };
            tracing::warn!(group = %self.group, "{}: {remedy}", Withdrawal::Uncounted.cause());
            self.stop_serving(turn, Withdrawal::Uncounted);
        }
        if turn.uncounted == Uncounted::Rejoins
            && let Some(place) = self.raft.rejoin_member()
        {
            self.raft.set_rejoins_as(Some(place));
            self.on_dismissed(turn, reported);
        }
    }

    /// Handles the leader's refusal. The replica retries, because an operator can fix every cause except a different role. A
    /// waiting `Leave` also ends the rejoin.
    pub(super) fn on_rejoin_refused(&mut self, turn: &mut Turn<P, R>, reason: JoinRefusal) {
        if self.transitions().refusal.replace(reason) != Some(reason) {
            tracing::warn!(group = %self.group, %reason, "the leader refuses this replica's return");
        }
        if reason == JoinRefusal::OtherRole || !self.transitions().leavers.is_empty() {
            self.end_rejoin(turn);
        } else if let Some(place) = self.raft.rejoins_as().cloned() {
            self.raft.retry_membership_later(Wish::Join(place));
        }
    }

    /// Ends the rejoin, and starts a waiting `Leave`. That had to wait, because the leader ignores it from an uncounted replica.
    fn end_rejoin(&mut self, turn: &mut Turn<P, R>) {
        self.raft.set_rejoins_as(None);
        if !self.transitions().leavers.is_empty() {
            self.step(turn, Input::Wish(Some(Wish::Leave)));
            turn.out.wants_turn = true;
        }
    }
}

impl<P, R> Shard<P, R> {
    pub(crate) fn with_uncounted(mut self, uncounted: Uncounted) -> Self {
        self.turn.uncounted = uncounted;
        self
    }

    /// If this outgoing message asks to replace a member, returns that member's recorded address and whether a `Join` call waits.
    pub(crate) fn displaced_by(&self, envelope: &Envelope) -> Option<(&PeerAddress, bool)> {
        if !matches!(envelope.message, Message::Join(_)) {
            return None;
        }
        let replica = self.groups.get(&envelope.group)?;
        let recorded = replica.raft.membership().members.get(&envelope.from)?;
        let is_called = replica.has_transition(|transitions| !transitions.joiners.is_empty());
        (replica.raft.rejoins_as().is_some() && replica.raft.is_joining())
            .then_some((&recorded.address, is_called))
    }
}
