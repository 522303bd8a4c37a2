//! The barrier, which keeps a new, empty replica from helping to elect a candidate that lacks committed entries.
//!
//! A new replica is **joining** until it has installed its first snapshot from the leader. Its log is empty, so Raft alone would
//! let it vote for any candidate. That is unsafe, because the same node id may have been a member before:
//!
//! 1. J and L commit an entry in the group {J, K, L} while K is down.
//! 2. The group removes J, which deletes its replica.
//! 3. J later joins again, with an empty replica.
//! 4. K returns with the old configuration, and asks J for its vote.
//! 5. K and J are a quorum of that configuration. They elect K, and the entry is lost.
//!
//! # The request
//!
//! J's node may have no record of its earlier replica, so J asks the group how far the log is committed. The response is J's **barrier**:
//!
//! 1. J creates its new replica, and only then sends `BarrierRequest` (`request_barrier`).
//! 2. The leader confirms its commit index with a quorum that excludes J, as for a linearizable read (thesis §6.4). That index covers
//!    every committed entry that J's earlier replica has acknowledged.
//! 3. J records the response (`on_barrier_response`). The commit index is the **barrier's index**, and the term of the response is
//!    the **barrier's term**. The entry at the barrier's index may have a lower term.
//!
//! Some groups have no quorum that excludes J, for example {J, L}. L then responds on its own, with an **unconfirmed barrier**. J treats
//! both kinds of barrier alike. `barrier/issue.rs` has the responding side, and explains why an unconfirmed barrier is safe.
//! `barrier/readiness.rs` has the leader's check that a configuration change leaves a way to issue barriers.
//!
//! # The rules for a joining replica
//!
//! | A joining replica | Without a barrier | With a barrier |
//! |---|---|---|
//! | Installs a snapshot, which ends these rules | Never | If the snapshot reaches the barrier's index, or has a later term |
//! | Responds to heartbeats, which confirms reads | Never | To leaders of the barrier's term or a later one |
//! | Grants a vote or a pre-vote | Never | If the candidate passes both tests below |
//!
//! Raft's limit of one vote per term applies throughout. The two tests are:
//!
//! - **The log test** is that of Raft §5.4.1, with the barrier in place of J's last entry. The candidate's last term is compared with the
//!   barrier's term first, and the indexes only if the terms are equal (`is_candidate_up_to_date`).
//! - **The configuration test** requires that the candidate has applied a configuration change at or after the barrier's index
//!   (`accepts_candidate_configuration`). An older configuration may list J because of its earlier replica, as K's does above.
//!
//! The change that passes the configuration test is normally the one that makes J a voter again. If that change precedes the barrier,
//! J refuses every candidate until J has its snapshot, or the candidate has applied a further change. For a barrier at index 20:
//!
//! | The candidate's last applied configuration change | The configuration test |
//! |---|---|
//! | Is at index 5, from before J's removal, like K's | Fails |
//! | Makes J a voter at index 20 or later | Passes |
//! | Makes J a voter at index 18 | Fails, even if the candidate has all entries |
//!
//! # Restarts
//!
//! A joining replica keeps its barrier in memory, and requests a new one after a restart.
//!
//! The exception is a **witness**, a member that votes but stores no data. A witness is a voter as soon as it is added. From then
//! on, the group may need the witness for a quorum, and could not confirm a new barrier after the witness restarts. A new witness
//! therefore first stores its barrier durably, and only then asks to join.
//!
//! # Quarantined replicas
//!
//! A replica that may have lost votes or entries is [quarantined](super::quarantine), and never votes. It also requests a barrier,
//! but for another purpose: when a peer reports that the group has removed the replica, the barrier shows whether that report is
//! outdated.

mod issue;
mod readiness;

use crate::raft::Group;
use crate::raft::effects::Snapshot;
use crate::raft::lifecycle::Votes;
use crate::raft::message::Message;
use crate::types::{Index, NodeId, Term};

/// The barrier of a joining or quarantined replica, and the state of the request for it.
#[derive(Debug)]
pub(in crate::raft) struct Barrier {
    /// The random number in this replica's requests. A response with another number may be meant for an earlier replica.
    pub nonce: u64,
    /// The barrier's term and index, once a response has arrived. The pair need not identify a log entry.
    pub position: Option<(Term, Index)>,
    /// The newest snapshot that this replica has declined because it ends before the barrier, as `(sender's term, snapshot's index)`.
    /// The next snapshot request in that term asks for a later snapshot.
    pub declined: Option<(Term, Index)>,
}

impl Barrier {
    pub(in crate::raft) fn new(nonce: u64, position: Option<(Term, Index)>) -> Self {
        Self {
            nonce,
            position,
            declined: None,
        }
    }

    /// Whether the snapshot covers the barrier, so that a joining replica may install it. Either of two conditions is enough:
    ///
    /// - The snapshot reaches the barrier's index, whatever its term.
    /// - The snapshot's term is later than the barrier's, whatever its index. An operator's forced recovery from a loss of quorum
    ///   may have discarded the entry at the barrier's index.
    ///
    /// If a snapshot had to reach the barrier's term as well as its index, an unconfirmed barrier could block the group:
    ///
    /// 1. A voter has applied a configuration change at index 5 in term 1, and has committed entry 6 in term 2.
    /// 2. The voter issues an unconfirmed barrier, which has index 5 and term 2.
    /// 3. The voter crashes and forgets that entry 6 is committed. Its snapshots now end at index 5, in term 1.
    /// 4. The voter cannot commit entry 6 again without this replica, but this replica declines those snapshots.
    pub(in crate::raft) fn is_covered_by(&self, snapshot: &Snapshot) -> bool {
        let is_covered = |(barrier_term, barrier_index)| {
            snapshot.index >= barrier_index || snapshot.term > barrier_term
        };
        self.position.is_some_and(is_covered)
    }
}

impl Group {
    /// Returns the barrier of a joining or quarantined replica, once it has one.
    pub(in crate::raft) fn barrier(&self) -> Option<(Term, Index)> {
        self.lifecycle.barrier()?.position
    }

    /// Returns the barrier if it must survive a restart, which applies only to a witness.
    pub(in crate::raft) fn barrier_to_store(&self) -> Option<(Term, Index)> {
        let is_witness = self.configuration.witnesses.contains(&self.node);
        self.barrier().filter(|_| is_witness)
    }

    /// Whether the replica needs a barrier, because it is joining or quarantined, and has none yet.
    pub(in crate::raft) fn awaits_barrier(&self) -> bool {
        self.must_join() && self.barrier().is_none()
    }

    /// Requests the barrier from each of these nodes. A follower does not forward the request, so each possible leader needs one.
    pub(in crate::raft) fn request_barrier(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        let Some(nonce) = self.lifecycle.barrier().map(|barrier| barrier.nonce) else {
            return;
        };
        for node in nodes {
            self.send(node, Message::BarrierRequest { nonce });
        }
    }

    /// Records the barrier from a response in `term`. A response without an `index` is a refusal, and is ignored. The sender may be
    /// a member that this replica does not know.
    ///
    /// The response must repeat this replica's `nonce`. Otherwise:
    ///
    /// 1. A response to an earlier replica of this node is delayed in the network.
    /// 2. That replica acknowledges further entries, and is lost.
    /// 3. The new replica takes the delayed response as its barrier, and votes for a candidate that lacks those entries.
    pub(in crate::raft) fn on_barrier_response(
        &mut self,
        nonce: u64,
        term: Term,
        index: Option<Index>,
    ) {
        if let Some(index) = index {
            self.on_barrier_in_doubt(nonce, term, index);
        }
        let (Some(barrier), Some(index)) = (self.lifecycle.barrier_mut(), index) else {
            return;
        };
        if barrier.nonce != nonce {
            return;
        }
        // Each response is a safe barrier, and the lowest is kept, because it refuses the fewest candidates. For example, the change at
        // index 20 has added this replica. A barrier at index 25 would refuse each candidate whose last change is the one at index 20.
        let is_lowest = barrier.position.is_none_or(|(_, current)| index < current);
        if is_lowest {
            barrier.position = Some((term, index));
        }
        if let Some(quarantine) = self.lifecycle.quarantine_mut() {
            quarantine.on_barrier_index(index); // A quarantine also tracks the highest index, so it is told of each response.
        } else if is_lowest {
            self.continue_join_with_barrier(term);
        }
    }

    /// Continues the join with a new barrier. The replica first enters the barrier's term, so it rejects leaders of earlier terms.
    ///
    /// - A replica that knows its leader asks it for a snapshot.
    /// - A witness that knows no leader sends its join request, which has waited for the barrier.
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
    /// A joining replica requires that `candidate_configuration` is at least the barrier's index.
    ///
    /// A replica that has finished joining refuses the candidate only if both of these hold:
    ///
    /// - The candidate's configuration is older than the replica's.
    /// - The replica's configuration does not list the candidate as a voter.
    ///
    /// That refusal is needed because a join with an unconfirmed barrier can finish without some committed entries. In this example,
    /// both conditions hold for K in step 5, and J's vote would lose entries:
    ///
    /// 1. The group {J, K, L} removes K at index 10. K has that entry, but has not applied it.
    /// 2. J and L commit entries 11 to 15.
    /// 3. J loses its replica, and joins again. Every quorum of {J, L} includes L, so L issues an unconfirmed barrier. Its index is 10,
    ///    that of L's last configuration change.
    /// 4. J installs a snapshot at index 10, which ends its join. Its configuration is {J, L}, and it lacks entries 11 to 15.
    /// 5. K campaigns with {J, K, L}. Its log is as up to date as J's, so J and K would elect K, which lacks those entries too.
    pub(in crate::raft) fn accepts_candidate_configuration(
        &self,
        candidate: NodeId,
        candidate_configuration: Index,
    ) -> bool {
        match self.phase().rights().votes {
            Votes::Never => false,
            Votes::FromBarrier => self
                .barrier()
                .is_some_and(|(_, barrier_index)| barrier_index <= candidate_configuration),
            // `InNewerConfiguration` applies to a node whose disk was wiped. `own_incarnation_may_vote` has a further check for it.
            Votes::InNewerConfiguration | Votes::Yes => {
                self.membership.index <= candidate_configuration
                    || self.configuration.votes(candidate)
            }
        }
    }
}

#[cfg(test)]
mod tests;
