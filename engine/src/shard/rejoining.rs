//! Brings a replica back into its group after its node's disk was wiped or replaced. This process is a **rejoin**.
//!
//! Each data directory has a random id, its **incarnation**, and a group records the incarnation of each member
//! (`raft/extensions/incarnation.rs`). A wiped node has a new incarnation, which differs from the recorded one. Its replica is then
//! **uncounted**: it does not count towards a quorum. A rejoin makes it count again:
//!
//! 1. A peer reports a membership that has this node's former incarnation. The replica stops serving clients (`advance_rejoin`).
//! 2. The replica chooses the role and address with which it will return (`on_uncounted`). This pair is the rejoin's **target**.
//!    By default, it is the pair that the group has recorded.
//! 3. The replica is deleted. An empty one takes its place, and asks to join (`start_or_resume_rejoin`).
//! 4. The leader records the new incarnation in place of the former one (`on_join_request`). The member keeps its role.
//! 5. The rejoin ends when the replica's [doubt](crate::raft::extensions::doubt#newcomers) has ended, and its state is restored (`end_rejoin`).
//!    The replica then serves again.
//!
//! The code uses these names:
//!
//! - `raft` is the **core**: the replica's Raft logic, which sends the join requests. Its `rejoin_target()` is `None` outside a rejoin.
//! - `turn` is the state that all replicas of one **shard** (event loop) share.
//! - `transitions()` holds the application's `Join` and `Leave` calls that wait for a response.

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
        self.raft.rejoin_target().is_some() || self.raft.report_of_other_incarnation().is_some()
    }

    /// Makes the replica stop serving, and ask to join with the role and address in `target`.
    ///
    /// The call resumes a rejoin when a replica is created or loaded, with the target that the log has stored.
    ///
    /// The call does nothing if the replica already has this role and address. That happens after a completed rejoin, because the log
    /// keeps the target until the next membership change.
    pub(super) fn start_or_resume_rejoin(&mut self, turn: &mut Turn<P, R>, target: Member) {
        if self.raft.is_member_as(&target) {
            return;
        }
        self.raft.set_rejoin_target(Some(target.clone()));
        self.stop_serving(turn, Withdrawal::Uncounted);
        // The comparison with an empty membership makes the event list every member as changed.
        turn.emit(GroupEvent::MembershipChanged {
            group: self.group,
            membership: self.raft.shared_membership(),
            changed: changed_nodes(&Membership::default(), self.raft.membership()),
        });
        self.set_desired_membership(turn, Some(DesiredMembership::Join(target)));
    }

    /// Handles the leader's side of a rejoin: passes a peer's request to join to the core.
    ///
    /// A leader replaces a peer's incarnation only if the peer repeats its request after a delay. During that delay, the peer checks
    /// that no other process runs with its node id. One such check covers all groups, so the delay is skipped if another group on
    /// this shard has already accepted the new incarnation.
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
            .extend(self.raft.pending_replacement());
    }

    /// Asks to join with the role and address in `target`. A rejoin in progress adopts this role and address.
    pub(super) fn request_join(&mut self, turn: &mut Turn<P, R>, target: Member) {
        if self.raft.rejoin_target().is_some() {
            self.raft.set_rejoin_target(Some(target.clone()));
        }
        self.set_desired_membership(turn, Some(DesiredMembership::Join(target)));
    }

    /// Starts a rejoin if the replica is uncounted, or ends it once the replica has reached its target.
    pub(super) fn advance_rejoin(&mut self, turn: &mut Turn<P, R>) {
        if self.phase() == Phase::Exporting {
            return; // the replica may hold the last copy of a write, so the rejoin waits until its data is saved to a file
        }
        if let Some(reported_membership) = self.raft.report_of_other_incarnation().cloned() {
            self.on_uncounted(turn, reported_membership);
        } else if let Some(target) = self.raft.rejoin_target()
            && self.raft.is_member_as(target)
            && !self.awaits_state()
        {
            tracing::info!(group = %self.group, "the group counts this replica again");
            self.end_rejoin(turn);
        }
    }

    /// Runs steps 1 and 2 of the rejoin, and starts step 3 (`removal.rs`). `reported_membership` is a peer's membership, which records
    /// another incarnation of this node. With `RejoinPolicy::Manual`, the replica only stops serving.
    fn on_uncounted(&mut self, turn: &mut Turn<P, R>, reported_membership: Membership) {
        let is_unreported =
            self.failure().is_none() || self.withdrawal() == Some(Withdrawal::InDoubt);
        if is_unreported {
            let remedy = match turn.rejoin_policy {
                RejoinPolicy::Automatic => "it rejoins when the other voters have a quorum",
                RejoinPolicy::Manual => "remove this member, and add it again",
            };
            tracing::warn!(group = %self.group, "{}: {remedy}", Withdrawal::Uncounted.cause());
            self.stop_serving(turn, Withdrawal::Uncounted);
        }
        // `choose_rejoin_target` returns `None` while a deletion is unsafe. A replica that may have data is deleted only after a
        // quorum has confirmed that it is uncounted.
        //
        // The application can override the choice: a `Join` call sets the role and the address, and a `Bootstrap` call the address.
        if turn.rejoin_policy == RejoinPolicy::Automatic
            && let Some(target) = self.raft.choose_rejoin_target()
        {
            self.raft.set_rejoin_target(Some(target));
            self.delete_or_keep_for_export(turn, reported_membership);
        }
    }

    /// Replaces a replica without client data with one that joins the existing group, if that group lists this node.
    pub(super) fn join_instead(&mut self, turn: &mut Turn<P, R>, existing: Membership) {
        if turn.rejoin_policy == RejoinPolicy::Automatic
            && let Some(target) = existing.members.get(&self.raft.node())
        {
            tracing::warn!(group = %self.group, "the group exists on other nodes and lists this one, so this replica joins it: it has no client data of its own");
            self.raft.set_rejoin_target(Some(target.clone()));
            self.schedule_deletion(turn, existing);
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
        } else if let Some(target) = self.raft.rejoin_target().cloned() {
            self.raft
                .retry_membership_later(DesiredMembership::Join(target));
        }
    }

    /// Ends the rejoin. If a `Leave` call is waiting, its request is sent now. The leader would have ignored it during the rejoin.
    fn end_rejoin(&mut self, turn: &mut Turn<P, R>) {
        self.raft.set_rejoin_target(None);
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

    /// Returns `(address, has_join_caller)` if the outgoing `envelope` asks the group to replace this node's former incarnation.
    /// Returns `None` for any other message.
    ///
    /// The former incarnation may still be running in another process, a *twin*, which a rejoin must not replace. The transport
    /// therefore checks for a twin before it sends the request (`transport/src/twin.rs`):
    ///
    /// - It contacts `address`, which the group has recorded for this node. If a twin responds there, the request is dropped.
    /// - A twin that has responded earlier and then gone silent may just be restarting. The request is then sent only if the
    ///   application waits in a `Join` call (`has_join_caller`).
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
        // `must_join` is true until the group has recorded the new incarnation. Later requests, as for a promotion, replace no incarnation.
        let asks_to_replace = replica.raft.rejoin_target().is_some() && replica.raft.must_join();
        asks_to_replace.then_some((&recorded.address, has_join_caller))
    }
}
