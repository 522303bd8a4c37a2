//! The barrier of a replica that has no log: a committed entry that the group has named after the replica began.
//!
//! ```text
//! replica ─ BarrierRequest ─▶ leader ─ a quorum without the replica confirms ─▶ the barrier
//! ```
//! A node id outlives its replicas, and a stale member cannot tell them apart:
//!
//! 1. J acknowledges an entry of the group {J, K, L}, and leaves by a change that K has not heard of.
//! 2. The group returns to the node of J, and K asks the new replica for its vote.
//! 3. With that vote K is elected by the old configuration, and the entry is lost.
//!
//! The node may have lost each record of the earlier replica, so only the group can rule that out. Until it has its barrier, a
//! joining replica counts for no quorum: it gives no vote, echoes no heartbeat and takes no snapshot. From then on it votes only
//! in a configuration that is no older than the barrier, follows no leader of an earlier term, and becomes a member only by a
//! snapshot that covers the barrier.
//!
//! A witness votes as soon as it is added, so it stores its barrier before it asks to join. Each quorum may depend on it from
//! then on, and it could not get another barrier after a restart. Any other replica asks again.
//!
//! A quarantined replica gets its barrier in the same way, and uses it only to judge its removal ([`super::quarantine`]).
//!
//! # A voter that each quorum needs
//!
//! A group that grows directly from one voter to two can confirm nothing without the new voter. Its first voter is part of
//! each quorum, however, so no change can have been committed without it. That voter names its configuration as the barrier,
//! whether or not it leads. A leader refuses any other change after which the quorums would need replicas without a barrier.

use crate::raft::effects::Snapshot;
use crate::raft::lifecycle::Votes;
use crate::raft::membership::{Configuration, Membership};
use crate::raft::progress::Progress;
use crate::raft::quorum::{VoteResult, joint_vote, majority_vote};
use crate::raft::read_index::Reader;
use crate::raft::rpc::Rpc;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// See the module's documentation.
#[derive(Debug)]
pub(in crate::raft) struct Barrier {
    /// The number of this process's question. A response to another number may be older than the replica.
    pub question: u64,
    /// The index that the group has named, after a term in which that entry was committed.
    pub entry: Option<(Term, Index)>,
    /// The term in which a leader has sent a snapshot from before the barrier, and that snapshot's index.
    pub declined: Option<(Term, Index)>,
}

impl Barrier {
    pub(in crate::raft) fn new(question: u64, entry: Option<(Term, Index)>) -> Self {
        Self {
            question,
            entry,
            declined: None,
        }
    }

    /// Whether a snapshot has the barrier's entry, or is from after a recovery that has lost it.
    ///
    /// The index suffices, although a voter that names a barrier alone gives it the term of a later entry. That voter may forget
    /// the commit of that entry in a crash, and could not repeat it without this replica.
    pub(in crate::raft) fn is_covered_by(&self, snapshot: &Snapshot) -> bool {
        let is_covered = |(term, index)| snapshot.index >= index || snapshot.term > term;
        self.entry.is_some_and(is_covered)
    }
}

impl Membership {
    /// The barrier in a joining witness's stored membership.
    pub(in crate::raft) fn stored_barrier(&self) -> Option<(Term, Index)> {
        let (index, term) = self.account()?.commit;
        (index > Index::ZERO).then_some((term, index))
    }

    /// Drops what another replica has attached, which a new one must not take for its own barrier.
    pub(crate) fn forget_account(&mut self) {
        self.take_account();
    }
}

impl Configuration {
    fn has_quorum_of(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        joint_vote(self.halves(), |id| Some(counts(id))) == VoteResult::Won
    }

    /// Whether each quorum includes this node. The incoming half of a joint configuration does not count, because a
    /// candidate may still be in the configuration before it.
    pub(in crate::raft) fn needs(&self, node: NodeId) -> bool {
        let half = if self.is_joint() {
            &self.outgoing
        } else {
            &self.voters
        };
        majority_vote(half, |id| Some(id != node)) != VoteResult::Won
    }
}

impl Group {
    /// The barrier of a joining or lost replica, if the group has named it.
    pub(in crate::raft) fn barrier(&self) -> Option<(Term, Index)> {
        self.lifecycle.barrier()?.entry
    }

    pub(in crate::raft) fn barrier_to_store(&self) -> Option<(Term, Index)> {
        let is_witness = self.configuration.witnesses.contains(&self.node);
        self.barrier().filter(|_| is_witness)
    }

    pub(in crate::raft) fn awaits_barrier(&self) -> bool {
        self.is_joining() && self.barrier().is_none()
    }

    /// The replica asks each node that may lead, because a follower does not forward the request.
    pub(in crate::raft) fn ask_for_barrier(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        let Some(nonce) = self.lifecycle.barrier().map(|barrier| barrier.question) else {
            return;
        };
        for node in nodes {
            self.send(node, Rpc::BarrierRequest { nonce });
        }
    }

    /// A leader treats the request as a read, which a quorum must confirm. The asking replica counts for no quorum yet.
    pub(in crate::raft) fn on_barrier_request(&mut self, from: NodeId, nonce: u64) {
        if self.names_barrier_alone(from, nonce) {
            return;
        }
        let reader = Reader {
            from,
            request: nonce,
        };
        if !matches!(self.role, Role::Leader(_)) {
            self.send(from, Rpc::BarrierResponse { nonce, index: None });
        } else if !self.has_waiting(reader) {
            self.read_at_leader(reader);
        }
    }

    /// Stores the barrier from a response of `term`. Its sender may be a member that the replica does not know.
    pub(in crate::raft) fn on_barrier_response(&mut self, term: Term, index: Option<Index>) {
        let (Some(barrier), Some(index)) = (self.lifecycle.barrier_mut(), index) else {
            return;
        };
        // Each response is a valid barrier. Only the lowest one lets the replica vote in the configuration that has added it.
        let is_lowest = barrier.entry.is_none_or(|(_, known)| index < known);
        if is_lowest {
            barrier.entry = Some((term, index));
        }
        if let Some(lost) = self.lifecycle.lost_mut() {
            lost.on_read_index(index);
        } else if is_lowest {
            self.on_barrier(term);
        }
    }

    fn on_barrier(&mut self, term: Term) {
        self.history.is_unsaved |= self.barrier_to_store().is_some();
        if term > self.term() {
            self.follow_term(term, None);
        }
        match self.leader {
            Some(leader) => self.ask_for_state(leader),
            None if self.joins_as_witness() => self.pursue_now(),
            None => {}
        }
    }

    /// Whether this replica may vote for a candidate that has applied the changes up to `known`.
    ///
    /// A member refuses a candidate that a later change has removed. Otherwise: 1. a group of three removes K, which holds that
    /// change unapplied; 2. the other two commit entries; 3. one of them returns as a new replica, by a barrier that the other
    /// has named alone; 4. it elects K before it has these entries again.
    pub(in crate::raft) fn votes_in(&self, candidate: NodeId, known: Index) -> bool {
        match self.phase().rights().votes {
            Votes::Never => false,
            Votes::FromBarrier => self.barrier().is_some_and(|(_, barrier)| barrier <= known),
            // `has_vote_for` compares the configuration of an uncounted replica.
            Votes::InNewerConfiguration | Votes::Yes => {
                self.membership.index <= known || self.configuration.votes(candidate)
            }
        }
    }

    /// Responds to a voter's question without a quorum, if this replica is part of each one. Returns whether it has.
    ///
    /// The changes in its log count too. Otherwise: 1. it logs the addition of a third voter, and fails; 2. the other two
    /// commit that change, and go on; 3. it returns, and names a barrier from before their entries.
    fn names_barrier_alone(&mut self, to: NodeId, nonce: u64) -> bool {
        // A wiped founder that was bootstrapped again has the first configuration.
        let is_member = self.membership.index > Index::ZERO && !self.is_joining();
        let is_needed = is_member
            && !self.is_amnesiac()
            && self.configuration.votes(to)
            && self.configuration.needs(self.node)
            && !self.log.has_unknown_kinds()
            && self.logged_configurations().all(|it| it.1.needs(self.node));
        let Some(term) = self.log.term(self.log.commit()).filter(|_| is_needed) else {
            return false;
        };
        let index = Some(self.membership.index);
        self.send_in_term(to, term, Rpc::BarrierResponse { nonce, index });
        true
    }

    /// Whether a leader knows that this voter needs no further barrier.
    ///
    /// A witness asks to join only with its barrier. Its request may be from an earlier replica, however, so it counts only for a
    /// change that adds no other voter. The former voters can then name another barrier.
    fn can_vote(&self, voter: NodeId, configuration: &Configuration) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        #[cfg(feature = "scenarios")]
        if self.has_blank_voters {
            return true;
        }
        let added = configuration.voters.difference(&self.configuration.voters);
        let is_lone_witness = configuration.witnesses.contains(&voter) && added.eq([&voter]);
        voter == self.node
            || (leader.peers.get(&voter)).is_some_and(Progress::has_arrived)
            || (is_lone_witness && leader.rounds.contains_key(&voter))
    }

    /// Whether each new voter can get its barrier, both while a change to these voters is pending and afterwards.
    ///
    /// The present quorum must need none, because a pending change can keep the first voter from naming barriers. A voter with
    /// data must have the log, because a leader would otherwise send the witnesses nothing, and could confirm no read.
    pub(in crate::raft) fn keeps_barriers_in_reach(&self, next: &Configuration) -> bool {
        let can_decide = |it: &Configuration| it.has_quorum_of(|id| self.can_vote(id, it));
        let mut holders = next.all();
        holders.retain(|&id| next.may_lead(id) && self.can_vote(id, next));
        let is_in_reach = holders.iter().any(|&id| can_decide(next) || next.needs(id));
        next.halves() == self.configuration.halves()
            || (can_decide(&self.configuration) && is_in_reach)
    }
}
