//! Brings a replica back into its group after its node's disk was wiped or replaced.
//!
//! A group records each member's **incarnation**, the random id of its data directory (`raft/extensions/incarnation.rs`). A replica
//! with another incarnation is **uncounted**: it does not count towards a quorum. A **rejoin** makes it count again:
//!
//! 1. A peer reports a membership that has this node's former incarnation. The replica stops serving (`advance_rejoin`).
//! 2. The replica chooses its **desired role and address** (`on_uncounted`). The default is what the group has recorded for the node.
//!    The application can name another role or address in a `Join` call, or another address in a `Bootstrap` call.
//! 3. The replica is deleted. An empty one takes its place, and asks to join (`start_or_resume_rejoin`).
//! 4. The leader removes the former incarnation, and adds the new one (`on_join_request`). A voter with data starts as a learner.
//! 5. The rejoin ends when the replica has its desired role and address (`end_rejoin`). The replica then serves again.
//!
//! The replica's Raft logic (its *core*, the field `raft`) sends the join requests. Its `rejoins_as` returns the desired role and
//! address while the rejoin lasts. The log stores them too, so that the rejoin continues after a restart. Otherwise a node that
//! restarts as a learner would never be promoted, and the group would lack a voter.
//!
//! A replica whose disk was rolled back to an older copy rejoins in the same way. It is **quarantined** first: it may have lost votes
//! or entries, so it counts for no quorum (`raft/extensions/quarantine.rs`).
//!
//! A **shard** is the event loop that runs the replica. Its [`Turn`] holds the state that all of its replicas share.

use super::Shard;
use super::membership::changed_nodes;
use super::replica::Replica;
use super::turn::Turn;
use crate::events::GroupEvent;
use crate::raft::effects::Input;
use crate::raft::extensions::joining::DesiredMembership;
use crate::raft::lifecycle::Phase;
use crate::raft::membership::{Member, Membership};
use crate::raft::message::{Envelope, JoinRefusal, Message};
use crate::state_machine::Withdrawal;
use crate::traits::PeerAddress;
use crate::types::NodeId;

/// Whether an uncounted replica rejoins its group on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejoinPolicy {
    /// The replica rejoins automatically.
    Automatic,
    /// The replica waits for an operator.
    Manual,
}

impl<P, R> Replica<P, R> {
    /// Whether a rejoin is in progress, or a peer has reported that the group records another incarnation of this node.
    pub(super) fn is_uncounted_or_rejoining(&self) -> bool {
        self.raft.rejoins_as().is_some() || self.raft.report_of_other_incarnation().is_some()
    }

    /// Returns the reason why the replica does not serve during its rejoin.
    pub(super) fn withdrawal_during_rejoin(&self) -> Withdrawal {
        if self.raft.is_quarantined() {
            Withdrawal::RolledBack
        } else {
            Withdrawal::Uncounted
        }
    }

    /// Starts a rejoin if the core has detected that the disk was rolled back. The group first removes the quarantined replica.
    /// The remaining steps are the same as for an uncounted replica.
    pub(super) fn rejoin_if_rolled_back(&mut self, turn: &mut Turn<P, R>) {
        if let Some(desired_member) = self.raft.take_rollback() {
            let cause = Withdrawal::RolledBack.cause();
            tracing::error!(group = %self.group, "{cause}: it does not vote, and rejoins when the other voters have a quorum");
            // A rejoin that is already in progress keeps its role and address.
            let desired_member = self.raft.rejoins_as().cloned().unwrap_or(desired_member);
            self.start_or_resume_rejoin(turn, desired_member);
        }
    }

    /// Makes the replica stop serving, and ask to join with the role and address in `desired_member`.
    ///
    /// It is called after a rollback, and for a newly created or loaded replica whose stored metadata records a rejoin. That record
    /// stays until the next membership change, even if the rejoin is complete. The call has no effect in that case.
    pub(super) fn start_or_resume_rejoin(&mut self, turn: &mut Turn<P, R>, desired_member: Member) {
        if self.raft.is_member_as(&desired_member) {
            return;
        }
        self.raft.set_rejoins_as(Some(desired_member.clone()));
        self.stop_serving(turn, self.withdrawal_during_rejoin());
        // The comparison with an empty membership makes the event list every member as changed.
        turn.emit(GroupEvent::MembershipChanged {
            group: self.group,
            membership: self.raft.shared_membership(),
            changed: changed_nodes(&Membership::default(), self.raft.membership()),
        });
        self.set_desired_membership(turn, Some(DesiredMembership::Join(desired_member)));
    }

    /// Handles the leader's side of a rejoin: passes a peer's request to join to the core.
    ///
    /// A leader replaces a peer's incarnation only when the peer repeats its request after a delay. The peer uses that time to check
    /// that no other process runs with its node id. One check covers all groups, so the delay is skipped if another group on this
    /// shard has already accepted the new incarnation.
    pub(super) fn on_join_request(
        &mut self,
        turn: &mut Turn<P, R>,
        (node, incarnation): (NodeId, u64),
        request: Envelope,
    ) {
        if turn.accepted_incarnations.get(&node) == Some(&incarnation) {
            self.raft.skip_rejoin_delay(node, incarnation);
        }
        self.step(turn, Input::Message(request));
        // If the core has accepted the new incarnation, the shard's other groups may skip the delay.
        turn.accepted_incarnations
            .extend(self.raft.pending_rejoin_incarnation());
    }

    /// Asks to join with the role and address in `desired_member`. A rejoin that is in progress adopts them.
    pub(super) fn request_join(&mut self, turn: &mut Turn<P, R>, desired_member: Member) {
        if self.raft.rejoins_as().is_some() {
            self.raft.set_rejoins_as(Some(desired_member.clone()));
        }
        self.set_desired_membership(turn, Some(DesiredMembership::Join(desired_member)));
    }

    /// Starts a rejoin if the replica is uncounted, or ends it once the replica has its desired role and address.
    pub(super) fn advance_rejoin(&mut self, turn: &mut Turn<P, R>) {
        if self.phase() == Phase::Exporting {
            return; // the replica may hold the last copy of a write, so its data must be exported (saved to a file) first
        }
        if let Some(reported_membership) = self.raft.report_of_other_incarnation().cloned() {
            self.on_uncounted(turn, reported_membership);
        } else if self
            .raft
            .rejoins_as()
            .is_some_and(|desired_member| self.raft.is_member_as(desired_member))
        {
            tracing::info!(group = %self.group, "the group counts this replica again");
            self.end_rejoin(turn);
        }
    }

    /// Stops serving, because a peer's membership records another incarnation of this node. If the rejoin may start, the replica is
    /// deleted, and an empty one then takes its place and asks to join (`removal.rs`).
    fn on_uncounted(&mut self, turn: &mut Turn<P, R>, reported_membership: Membership) {
        let is_still_serving = self.failure().is_none();
        if is_still_serving {
            let remedy = match turn.rejoin_policy {
                RejoinPolicy::Automatic => "it rejoins when the other voters have a quorum",
                RejoinPolicy::Manual => "remove this member, and add it again",
            };
            tracing::warn!(group = %self.group, "{}: {remedy}", Withdrawal::Uncounted.cause());
            self.stop_serving(turn, Withdrawal::Uncounted);
        }
        // `rejoin_member` chooses the desired role and address. A rejoin deletes the replica's data, so a replica that may have data
        // gets `None` until a quorum has confirmed that it is uncounted.
        if turn.rejoin_policy == RejoinPolicy::Automatic
            && let Some(desired_member) = self.raft.rejoin_member()
        {
            self.raft.set_rejoins_as(Some(desired_member));
            self.delete_or_keep_for_export(turn, reported_membership);
        }
    }

    /// Handles the leader's refusal of the rejoin. The replica usually retries, because an operator can fix the cause. It gives up in
    /// two cases:
    ///
    /// - The group has recorded a different role for this node.
    /// - The application wants this node to leave the group, and waits in a `Leave` call.
    pub(super) fn on_rejoin_refused(&mut self, turn: &mut Turn<P, R>, reason: JoinRefusal) {
        // A repeated reason is not logged again.
        let previous_reason = self.transitions().last_rejoin_refusal.replace(reason);
        if previous_reason != Some(reason) {
            tracing::warn!(group = %self.group, %reason, "the leader refuses this replica's return");
        }
        if reason == JoinRefusal::OtherRole || !self.transitions().leave_callers.is_empty() {
            self.end_rejoin(turn);
        } else if let Some(desired_member) = self.raft.rejoins_as().cloned() {
            self.raft
                .retry_membership_later(DesiredMembership::Join(desired_member));
        }
    }

    /// Ends the rejoin. If a `Leave` call is waiting, its request is sent now. The leader would have ignored it during the rejoin.
    fn end_rejoin(&mut self, turn: &mut Turn<P, R>) {
        self.raft.set_rejoins_as(None);
        if !self.transitions().leave_callers.is_empty() {
            self.set_desired_membership(turn, Some(DesiredMembership::Leave));
            turn.out.wants_turn = true; // the shard runs its loop again at once, without waiting for an input
        }
    }
}

impl<P, R> Shard<P, R> {
    pub(crate) fn with_rejoin_policy(mut self, rejoin_policy: RejoinPolicy) -> Self {
        self.turn.rejoin_policy = rejoin_policy;
        self
    }

    /// Returns what the transport needs to check for a *twin*, which is another running process with this node's id. A rejoin must
    /// not replace a twin (`transport/src/twin.rs`).
    ///
    /// The result is `(address, has_join_caller)` if the outgoing `envelope` asks to replace this node's former incarnation:
    ///
    /// - `address` is the one that the group has recorded for this node. The transport dials it first, and does not send the request
    ///   if a twin responds.
    /// - `has_join_caller` is whether the application waits in a `Join` call. A twin that was detected earlier, but does not respond
    ///   now, may just be restarting. The request is then sent only during such a call.
    pub(crate) fn address_to_check_for_twin(
        &self,
        envelope: &Envelope,
    ) -> Option<(&PeerAddress, bool)> {
        if !matches!(envelope.message, Message::Join(_)) {
            return None;
        }
        let replica = self.groups.get(&envelope.group)?;
        let recorded = replica.raft.membership().members.get(&envelope.from)?;
        let has_join_caller =
            replica.has_transition(|transitions| !transitions.join_callers.is_empty());
        // A rejoining replica is `is_joining` until the group has added it again. Its later requests replace no incarnation.
        let asks_to_replace = replica.raft.rejoins_as().is_some() && replica.raft.is_joining();
        asks_to_replace.then_some((&recorded.address, has_join_caller))
    }
}
