//! Connects the [doubt](crate::raft::extensions::doubt) of a shard's replicas with its evidence: the log's report of a cut, and the
//! node's [record of its peers](crate::meetings).

use std::collections::BTreeSet;

use super::Shard;
use super::replica::Replica;
use super::turn::Turn;
use crate::description::{Certainty, Description, Standing};
use crate::raft::effects::Input;
use crate::raft::membership::Membership;
use crate::raft::message::{Envelope, Message, Presence};
use crate::state_machine::Withdrawal;
use crate::traits::StoredGroup;
use crate::types::{GroupId, NodeId, Term};

/// The shard that writes the node record.
const RECORD_SHARD: u32 = 0;
/// The ticks between two warnings of a shard about one awaited node.
const WARNING_TICKS: u64 = 600;

impl<P, R> Turn<P, R> {
    /// Warns that a group waits for a node. One warning stands for all such groups of the shard.
    pub(super) fn log_awaited(&mut self, group: GroupId, node: NodeId) {
        let due = self.awaited_warnings.entry(node).or_default();
        if self.ticks >= *due {
            *due = self.ticks + WARNING_TICKS;
            tracing::warn!(%group, %node, "this group waits for that node, as others may: it needs all voters while a replica is new or in doubt. Start the node, or see `multiraft node continue-without --help`");
        }
    }

    /// Returns the certainty of a replica that is created blank with these members.
    ///
    /// A node without an incarnation has turned off all checks for lost disks.
    pub(super) fn certainty_at_founding(
        &self,
        group: GroupId,
        membership: &Membership,
    ) -> Certainty {
        let must_wait = !self.is_sole_voter(membership) || self.ticks_to_listen(group) > 0;
        if must_wait && self.config.incarnation != 0 {
            Certainty::Founding
        } else {
            Certainty::Sure
        }
    }

    pub(super) fn is_sole_voter(&self, membership: &Membership) -> bool {
        membership.configuration().voters == [self.config.node].into()
    }

    /// Returns how long a sole voter listens: until the node's former peers have had the time to connect. If a peer has such a
    /// group, that group gets the whole time to reach the replica.
    fn ticks_to_listen(&self, group: GroupId) -> u32 {
        let whole = self.sole_voter_ticks();
        let is_listed = !self.supervision.meetings.peers_with(group).is_empty();
        if is_listed || self.groups_of_peers.contains(&group) {
            return whole;
        }
        whole.saturating_sub(u32::try_from(self.ticks).unwrap_or(u32::MAX))
    }

    fn sole_voter_ticks(&self) -> u32 {
        if self.config.incarnation == 0 {
            return 0;
        }
        let delay = self.config.sole_voter_delay.as_nanos();
        u32::try_from(delay.div_ceil(self.config.tick.as_nanos())).unwrap_or(u32::MAX)
    }

    /// Puts a stored replica into doubt if its log was cut, or if the node has learned of a rollback since the description's write.
    pub(super) fn weigh_evidence(&self, stored: &StoredGroup, description: &mut Description) {
        let may_have_forgotten =
            stored.may_have_forgotten || description.rollbacks != self.rollbacks;
        if may_have_forgotten && description.certainty != Certainty::Newcomer {
            description.certainty = Certainty::InDoubt;
        }
        let is_past_founding = description.standing == Standing::Member
            && description.certainty != Certainty::Founding;
        (self.supervision.meetings).add_group(stored.group, is_past_founding);
    }
}

impl<P, R> Replica<P, R> {
    /// Tells a sole voter how long it listens, and another blank replica which of its peers can vouch for a new group.
    pub(super) fn prepare_first_election(&mut self, turn: &Turn<P, R>) {
        if turn.is_sole_voter(self.raft.membership()) {
            self.raft.listen_for(turn.ticks_to_listen(self.group));
        } else if self.raft.certainty() == Certainty::Founding {
            let peers = self.raft.configuration().all();
            let guarantors = turn.supervision.meetings.guarantors(self.group, peers);
            self.raft.set_guarantors(guarantors);
        }
    }

    /// Lets a blank sole voter ask the peers that have its group. Called at each tick, because they connect one by one.
    pub(super) fn ask_peers_with_group(&mut self, turn: &Turn<P, R>) {
        if self.raft.listens_before_founding() {
            (self.raft).ask(turn.supervision.meetings.peers_with(self.group));
        }
    }

    /// Deletes a blank sole voter whose group exists without it. It has no quorum that could tell it to leave.
    pub(super) fn delete_refused_sole_voter(&mut self, turn: &mut Turn<P, R>) {
        if self.raft.objector().is_some() && turn.is_sole_voter(self.raft.membership()) {
            self.schedule_deletion(turn, self.raft.membership().clone());
        }
    }

    /// Puts the replica into doubt, if the node has learned of a rollback that the replica does not know.
    pub(super) fn follow_rollbacks(&mut self, turn: &mut Turn<P, R>) {
        if std::mem::replace(&mut self.rollbacks, turn.rollbacks) != turn.rollbacks {
            if turn.is_sole_voter(self.raft.membership()) {
                self.raft.listen_for(turn.sole_voter_ticks());
            }
            self.step(turn, Input::RolledBack);
        }
    }

    /// Stops serving while a member is in doubt. Its node is then not ready, so a rolling restart waits for it. A replica that joins
    /// has not served yet, and announces its readiness when its doubt has ended.
    pub(super) fn serve_only_if_sure(&mut self, turn: &mut Turn<P, R>) {
        if self.failure().is_some() {
            return;
        }
        if self.raft.certainty() == Certainty::InDoubt || self.raft.is_quarantined() {
            self.stop_serving(turn, Withdrawal::InDoubt);
        } else if !self.is_ready {
            self.announce_ready(turn);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Passes the proof of a rollback to all replicas. A turn does this first, so no message of the proof's sender precedes it.
    pub(super) fn follow_rollbacks(&mut self) {
        let rollbacks = self.turn.supervision.meetings.rollbacks();
        if rollbacks == self.turn.rollbacks {
            return;
        }
        self.turn.rollbacks = rollbacks;
        self.release_postponed();
        self.run_steps();
        for (_, replica) in self.groups.iter_mut() {
            replica.follow_rollbacks(&mut self.turn);
        }
    }

    /// Ends the doubt of the replicas that wait for the `absent` nodes, and returns their groups. An empty list selects all groups.
    pub(super) fn continue_without(
        &mut self,
        groups: &[GroupId],
        absent: &BTreeSet<NodeId>,
    ) -> Vec<GroupId> {
        let mut continued = Vec::new();
        for (_, replica) in self.groups.iter_mut() {
            let is_selected = groups.is_empty() || groups.contains(&replica.group);
            if is_selected && replica.raft.can_continue_without(absent) {
                replica.step(&mut self.turn, Input::ContinueWithout(absent.clone()));
                continued.push(replica.group);
            }
        }
        continued
    }

    /// Adds the node record to this turn's batch, if a write is due. Called at each tick.
    pub(super) fn tick_node_record(&mut self) {
        if self.id == RECORD_SHARD && self.node_record.is_none() {
            let meetings = &self.turn.supervision.meetings;
            self.node_record = meetings.take_due_write(self.turn.config.tick);
        }
    }

    /// Returns the node record for the shard's last batch.
    pub(super) fn node_record_at_shutdown(&self) -> Option<bytes::Bytes> {
        let meetings = &self.turn.supervision.meetings;
        (self.id == RECORD_SHARD).then(|| meetings.write_at_shutdown())?
    }

    /// Responds to the question of a replica in doubt, for a group that has no replica on this node.
    pub(super) fn respond_without_replica(&mut self, envelope: &Envelope) {
        let (Message::DoubtRequest { nonce, .. }, group) = (&envelope.message, envelope.group)
        else {
            return;
        };
        let node = self.turn.config.node;
        if envelope.to != node || envelope.from == node {
            return;
        }
        let has_left = self.left_groups.contains_key(&group) || self.is_being_removed(group);
        let presence = if has_left {
            Presence::OtherFounding
        } else {
            Presence::Blank
        };
        let response = Message::DoubtResponse {
            nonce: *nonce,
            presence,
        };
        self.turn
            .out
            .send
            .push(envelope.reply(response, Term::ZERO));
    }
}
