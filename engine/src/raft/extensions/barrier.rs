//! The barrier, which decides when a joining replica may vote.
//!
//! A joining replica begins with an empty log, so Raft alone would let it vote for any candidate. That is unsafe, because the same
//! node id may have been a member before:
//!
//! 1. J and L commit an entry in the group {J, K, L} while K is down.
//! 2. The group removes J, which deletes its replica.
//! 3. J later joins again, with an empty replica.
//! 4. K returns with the old configuration, and asks J for its vote.
//! 5. K and J are a quorum of that configuration. They elect K, and the entry is lost.
//!
//! J's node may have no record of its earlier replica, so J asks the group for a **barrier**: the leader's commit index, which a
//! quorum confirms as for a linearizable read (thesis §6.4). The request is sent after the new replica was created, so the barrier
//! covers each committed entry that an earlier replica has acknowledged.
//!
//! ```text
//! joining replica ─ BarrierRequest ─▶ leader ─ a quorum without that replica confirms ─▶ BarrierResponse
//! ```
//!
//! | A joining replica | Without a barrier | With a barrier |
//! |---|---|---|
//! | Grants a vote or a pre-vote | Never | If the candidate's log and its applied configuration both reach the barrier |
//! | Responds to heartbeats, which confirms reads | Never | To leaders of the barrier's term or a later one |
//! | Installs a snapshot | Never | If the snapshot covers the barrier |
//!
//! J thus refuses K in step 4: the last configuration change that K has applied lies before the barrier. The replica stops joining
//! when it installs the snapshot, and these rules end. Raft's limit of one vote per term applies throughout.
//!
//! A joining replica keeps its barrier in memory, and requests a new one after a restart. The exception is a witness, a member that
//! votes but stores no data. A witness is a voter as soon as it is added, so the group may have no quorum without it, and could
//! confirm no second barrier. A witness therefore stores its barrier durably before it asks to join.
//!
//! A replica that may have lost votes or entries is [quarantined](super::quarantine). It requests a barrier too, but never votes.
//! It uses the barrier to recognize outdated reports of its removal.
//!
//! # A barrier without a quorum
//!
//! A group that grows directly from one voter to two has no quorum without the new voter, so it cannot confirm that voter's
//! barrier. The first voter is part of every quorum, however, so no change can have been committed without it. That voter therefore
//! returns the index of its configuration as the barrier, whether or not it leads. In all other cases, a leader refuses a change
//! that would leave no quorum of replicas that can already vote.

use crate::raft::effects::Snapshot;
use crate::raft::lifecycle::Votes;
use crate::raft::membership::{Configuration, Membership};
use crate::raft::progress::Progress;
use crate::raft::quorum::{VoteResult, joint_vote, majority_vote};
use crate::raft::read_index::Reader;
use crate::raft::rpc::Rpc;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// The barrier of a joining or quarantined replica, and the state of the request for it.
#[derive(Debug)]
pub(in crate::raft) struct Barrier {
    /// The random number in this replica's requests. A response with another number may be meant for an earlier replica.
    pub nonce: u64,
    /// The term of the response and the committed index in it. The entry was committed in that term or an earlier one.
    pub entry: Option<(Term, Index)>,
    /// The leader's term and the snapshot's index, if this replica has declined a snapshot that ends before the barrier.
    pub declined: Option<(Term, Index)>,
}

impl Barrier {
    pub(in crate::raft) fn new(nonce: u64, entry: Option<(Term, Index)>) -> Self {
        Self {
            nonce,
            entry,
            declined: None,
        }
    }

    /// Whether a joining replica may install this snapshot: it reaches the barrier's index, or is from a later term. A later term
    /// is enough because a forced recovery from a loss of quorum may have discarded the entry at that index.
    ///
    /// A snapshot that reaches the barrier's index is accepted even if its term is lower. Otherwise:
    ///
    /// 1. A voter issues a barrier without a quorum. The barrier's term is that of a committed entry after the barrier's index.
    /// 2. The voter crashes and forgets that this entry is committed, so its snapshots have a lower term.
    /// 3. The voter cannot commit the entry again without this replica, which declines those snapshots.
    pub(in crate::raft) fn is_covered_by(&self, snapshot: &Snapshot) -> bool {
        let is_covered = |(term, index)| snapshot.index >= index || snapshot.term > term;
        self.entry.is_some_and(is_covered)
    }
}

impl Membership {
    /// Returns the barrier that a joining witness has stored.
    ///
    /// A stored membership has an attachment that describes the log, the history summary. Its `commit` field holds the barrier.
    pub(in crate::raft) fn stored_barrier(&self) -> Option<(Term, Index)> {
        let (index, term) = self.history_summary()?.commit;
        (index > Index::ZERO).then_some((term, index))
    }

    /// Drops the history summary from a peer's membership. A new replica would mistake the peer's commit index in it for a stored
    /// barrier.
    pub(crate) fn drop_history_summary(&mut self) {
        self.take_history_summary();
    }
}

impl Configuration {
    /// Whether the voters for which `counts` holds form a quorum.
    fn has_quorum_of(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        joint_vote(self.halves(), |id| Some(counts(id))) == VoteResult::Won
    }

    /// Whether every quorum includes this node. In a joint configuration, only the old voters are considered, because a candidate
    /// may still use the previous configuration.
    pub(in crate::raft) fn is_in_every_quorum(&self, node: NodeId) -> bool {
        let half = if self.is_joint() {
            &self.outgoing
        } else {
            &self.voters
        };
        majority_vote(half, |id| Some(id != node)) != VoteResult::Won
    }
}

impl Group {
    /// Returns the barrier of a joining or quarantined replica, once it has one.
    pub(in crate::raft) fn barrier(&self) -> Option<(Term, Index)> {
        self.lifecycle.barrier()?.entry
    }

    /// Returns the barrier if it must survive a restart, which applies only to a witness.
    pub(in crate::raft) fn barrier_to_store(&self) -> Option<(Term, Index)> {
        let is_witness = self.configuration.witnesses.contains(&self.node);
        self.barrier().filter(|_| is_witness)
    }

    /// Whether the replica is joining or quarantined, and has no barrier yet.
    pub(in crate::raft) fn awaits_barrier(&self) -> bool {
        self.is_joining() && self.barrier().is_none()
    }

    /// Requests the barrier from each of these nodes. A follower does not forward the request, so each possible leader needs one.
    pub(in crate::raft) fn request_barrier(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        let Some(nonce) = self.lifecycle.barrier().map(|barrier| barrier.nonce) else {
            return;
        };
        for node in nodes {
            self.send(node, Rpc::BarrierRequest { nonce });
        }
    }

    /// Handles a barrier request. A leader confirms it like a read, with a quorum that does not include the sender.
    pub(in crate::raft) fn on_barrier_request(&mut self, from: NodeId, nonce: u64) {
        if self.issue_barrier_without_quorum(from, nonce) {
            return;
        }
        let reader = Reader {
            from,
            request: nonce,
        };
        if !matches!(self.role, Role::Leader(_)) {
            self.send(from, Rpc::BarrierResponse { nonce, index: None });
        } else if !self.is_read_queued(reader) {
            self.read_at_leader(reader);
        }
    }

    /// Records the barrier from a response in `term`. The sender may be a member that this replica does not know.
    pub(in crate::raft) fn on_barrier_response(&mut self, term: Term, index: Option<Index>) {
        let (Some(barrier), Some(index)) = (self.lifecycle.barrier_mut(), index) else {
            return;
        };
        // Each response is a valid barrier. The lowest is kept, because a higher one may lie after the change that added this
        // replica, and would then prevent it from voting in that configuration.
        let is_lowest = barrier.entry.is_none_or(|(_, current)| index < current);
        if is_lowest {
            barrier.entry = Some((term, index));
        }
        if let Some(quarantine) = self.lifecycle.quarantine_mut() {
            quarantine.on_barrier_index(index);
        } else if is_lowest {
            self.continue_join_with_barrier(term);
        }
    }

    /// Continues the join with a new barrier. The replica enters the barrier's term, so it rejects leaders of earlier terms.
    fn continue_join_with_barrier(&mut self, term: Term) {
        // A witness's barrier must be written to the disk.
        self.history.needs_write |= self.barrier_to_store().is_some();
        if term > self.term() {
            self.follow_term(term, None);
        }
        match self.leader {
            Some(leader) => self.request_snapshot(leader),
            None if self.joins_as_witness() => self.request_membership_now(),
            None => {} // The next append of a leader continues the join.
        }
    }

    /// Whether the candidate's configuration is recent enough for this replica's vote. `candidate_configuration` is the index of
    /// the last configuration change that the candidate has applied.
    ///
    /// A joining replica needs a barrier at or below `candidate_configuration`. A member refuses a candidate that a later change
    /// has removed from the voters. Otherwise:
    ///
    /// 1. A group of three removes K, which has that change in its log but has not applied it.
    /// 2. The other two commit more entries.
    /// 3. One of them returns as a new replica, with a barrier that the other has issued without a quorum.
    /// 4. The new replica elects K before it has received those entries again.
    pub(in crate::raft) fn accepts_candidate_configuration(
        &self,
        candidate: NodeId,
        candidate_configuration: Index,
    ) -> bool {
        match self.phase().rights().votes {
            Votes::Never => false,
            Votes::FromBarrier => self
                .barrier()
                .is_some_and(|(_, barrier)| barrier <= candidate_configuration),
            // `InNewerConfiguration` applies to a wiped node. `own_incarnation_may_vote` checks its additional condition.
            Votes::InNewerConfiguration | Votes::Yes => {
                self.membership.index <= candidate_configuration
                    || self.configuration.votes(candidate)
            }
        }
    }

    /// Sends a voter its barrier without a quorum's confirmation, if this replica is part of each quorum. Returns whether it did.
    ///
    /// The replica must also be part of each quorum after each unapplied change in the log. Otherwise:
    ///
    /// 1. This replica appends the addition of a third voter, and fails.
    /// 2. The other two commit that change and further entries.
    /// 3. This replica returns, and issues a barrier that precedes those entries.
    fn issue_barrier_without_quorum(&mut self, to: NodeId, nonce: u64) -> bool {
        // The configuration at index 0 proves nothing: an initial member that was wiped and bootstrapped again has it too.
        let is_member = self.membership.index > Index::ZERO && !self.is_joining();
        let may_issue = is_member
            // A replica on another data directory (incarnation) than the recorded one may have lost entries.
            && !self.group_has_other_incarnation()
            && self.configuration.votes(to)
            && self.configuration.is_in_every_quorum(self.node)
            // After a restart, the unapplied changes are unknown until the log has been scanned.
            && !self.log.has_unscanned_entries()
            && self
                .logged_configurations()
                .all(|it| it.1.is_in_every_quorum(self.node));
        let Some(term) = self.log.term(self.log.commit()).filter(|_| may_issue) else {
            return false;
        };
        let index = Some(self.membership.index);
        self.send_in_term(to, term, Rpc::BarrierResponse { nonce, index });
        true
    }

    /// Whether this leader knows that the voter can vote without a further barrier.
    ///
    /// That holds for the leader itself, and for a peer that has replicated the change that added it.
    ///
    /// It also holds for a witness whose join request reports a barrier, if the change adds no other voter. The request may be from
    /// an earlier replica of that witness, so the existing voters must remain able to confirm another barrier.
    fn is_known_ready_to_vote(&self, voter: NodeId, configuration: &Configuration) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        // Test scenarios can add voters that skip the joining protocol.
        #[cfg(feature = "scenarios")]
        if self.has_blank_voters {
            return true;
        }
        let added = configuration.voters.difference(&self.configuration.voters);
        let is_only_added_witness = configuration.witnesses.contains(&voter) && added.eq([&voter]);
        let progress = leader.peers.get(&voter);
        let join_round = leader.join_rounds.get(&voter);
        voter == self.node
            || progress.is_some_and(Progress::holds_own_addition)
            || (is_only_added_witness && join_round.is_some_and(|round| !round.lacks_barrier))
    }

    /// Whether each new voter can get its barrier, both while the change to `next` is pending and afterwards.
    ///
    /// A voter is *ready* if it needs no further barrier. A change of the voters must meet three conditions:
    ///
    /// - A quorum of the present voters is ready. While the change is pending, `issue_barrier_without_quorum` may refuse.
    /// - At least one voter of `next` is ready and is not a witness. A leader would otherwise send the witnesses no entries,
    ///   and could confirm no read.
    /// - A quorum of `next` is ready, or a voter that meets the second condition is part of every quorum of `next`.
    pub(in crate::raft) fn can_issue_barriers_for(&self, next: &Configuration) -> bool {
        let has_ready_quorum = |voters: &Configuration| {
            voters.has_quorum_of(|id| self.is_known_ready_to_vote(id, voters))
        };
        let mut ready_data_voters = next.all();
        ready_data_voters.retain(|&id| next.may_lead(id) && self.is_known_ready_to_vote(id, next));
        let can_issue_afterwards = ready_data_voters
            .iter()
            .any(|&id| has_ready_quorum(next) || next.is_in_every_quorum(id));
        next.halves() == self.configuration.halves()
            || (has_ready_quorum(&self.configuration) && can_issue_afterwards)
    }
}

#[cfg(test)]
mod tests;
