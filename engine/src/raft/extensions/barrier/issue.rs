//! The response to a request for a barrier.
//!
//! A joining replica has an empty log, but its node may have acknowledged entries as a member before. Raft alone would let it vote for
//! a candidate that lacks those entries. The replica therefore first requests a **barrier**, which is a term and a log index. It then
//! votes only for a candidate whose log and last applied configuration change both reach the barrier. It also rejects leaders of earlier
//! terms. The parent module has these rules.
//!
//! Normally the barrier is the leader's term and commit index, confirmed by a quorum that excludes the joining replica.
//!
//! # The unconfirmed barrier
//!
//! Suppose that a group grows directly from {L} to {J, L}. No quorum excludes J, so none can confirm J's barrier. However, L is part
//! of every quorum, so L has every committed entry. L therefore **issues** an **unconfirmed barrier** on its own, even if it does not lead:
//!
//! - The barrier's index is the index of L's last applied configuration change.
//! - The barrier's term is the term of L's last committed entry.
//!
//! L does so only if it is part of every quorum of its applied configuration, and of each later configuration in its log.
//!
//! Entries after the barrier's index may already be committed, and J does not check that a candidate has them. However, J votes only
//! for a candidate that has applied L's configuration or a later one. Such a candidate cannot win without those entries:
//!
//! - If the candidate's configuration was in L's log when L responded, each of its quorums includes L, by the condition above.
//!   L refuses its vote to a candidate that lacks those entries.
//! - Otherwise, the candidate's configuration was committed after L responded. That change follows those entries in the log, so the
//!   candidate has them.

use crate::raft::membership::Configuration;
use crate::raft::message::Message;
use crate::raft::quorum::{VoteResult, majority_vote};
use crate::raft::read_index::{ReadPurpose, Reader};
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// Handles a barrier request in the first of these ways that applies:
    ///
    /// 1. A replica that is part of every quorum issues a barrier on its own.
    /// 2. A leader confirms its commit index as for a read, with a quorum that does not include the sender.
    /// 3. Any other replica refuses: it responds without an index.
    pub(in crate::raft) fn on_barrier_request(&mut self, from: NodeId, nonce: u64) {
        if self.issue_barrier_without_quorum(from, nonce) {
            return;
        }
        // The sender repeats its request with the same nonce, so a leader queues at most one read for it.
        let reader = Reader {
            from,
            request: nonce,
            purpose: ReadPurpose::Barrier,
        };
        if !matches!(self.role, Role::Leader(_)) {
            self.send(from, Message::BarrierResponse { nonce, index: None });
        } else if !self.is_read_queued(reader) {
            self.read_at_leader(reader);
        }
    }

    /// Sends the voter `to` a barrier that no quorum has confirmed, if this replica is part of every quorum. Returns whether it did.
    ///
    /// The quorums of each configuration that is in the log but not yet applied must include this replica too. Otherwise:
    ///
    /// 1. This replica appends the addition of a third voter, and fails.
    /// 2. The other two commit that change and further entries.
    /// 3. This replica returns, and issues a barrier that precedes those entries.
    fn issue_barrier_without_quorum(&mut self, to: NodeId, nonce: u64) -> bool {
        if self.doubt.is_some() {
            return false;
        }
        // This replica must be sure that it has lost no entries. A member that was wiped and bootstrapped again has the initial
        // membership, at index 0, and may have received the first entries again. The only proof is therefore a later membership that
        // records the id of this node's current data directory (its incarnation).
        let is_proven_member = self.membership.index > Index::ZERO
            && !self.must_join()
            && self.is_own_incarnation_recorded();
        let may_issue = is_proven_member
            // The group must not have recorded another incarnation of this node, because that one may have held further entries.
            && !self.group_has_other_incarnation()
            && self.configuration.votes(to)
            && self.configuration.is_in_every_quorum(self.node)
            // After a restart, the unapplied configuration changes are unknown until the log has been scanned for them.
            && !self.log.has_unscanned_entries()
            && self
                .logged_configurations()
                .all(|(_, next)| next.is_in_every_quorum(self.node));
        let commit_term = self.log.term(self.log.commit());
        let Some(term) = commit_term.filter(|_| may_issue) else {
            return false;
        };
        // The barrier's index is that of the last applied configuration change. Its term travels as the term of the message.
        let index = Some(self.membership.index);
        self.send_in_term(to, term, Message::BarrierResponse { nonce, index });
        true
    }
}

impl Configuration {
    /// Whether every quorum includes `node`, which means that the other voters are no majority. In a joint configuration, only the
    /// old voters are considered, because a candidate may still use the previous configuration.
    pub(in crate::raft) fn is_in_every_quorum(&self, node: NodeId) -> bool {
        let considered_voters = if self.is_joint() {
            &self.outgoing
        } else {
            &self.voters
        };
        majority_vote(considered_voters, |id| Some(id != node)) != VoteResult::Won
    }
}
