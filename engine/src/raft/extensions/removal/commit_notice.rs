//! Commit notices, which pass the commit index to voters that have missed a committed configuration change.
//!
//! A change takes effect on a replica only when that replica applies it. Without commit notices, a group could therefore stay without
//! a leader:
//!
//! 1. The leader commits a change that removes or demotes node 3. Only node 3 learns the commit index before the leader crashes.
//! 2. The remaining voters have not applied the change, so they still need the vote of node 3.
//! 3. Node 3 refuses its vote, because their logs are shorter than its own.
//!
//! A [`Message::CommitNotice`] has the index and term of the sender's last committed entry. A voter whose log has that entry commits it
//! too (Raft §5.3), and applies the change (`adopt_peer_commit`). A notice is sent in two cases:
//!
//! - A former voter, such as node 3, sends one when it refuses its vote (`maybe_send_commit_notice`).
//! - A voter without a leader (`is_leaderless_voter`) sends one in response to a `MembershipRequest`. With that request, a member
//!   without a leader asks its peers whether it was removed.
//!
//! The second case resolves a similar deadlock: only one voter knows the commit index, and that voter cannot win an election. It may
//! have a shorter log, or be a witness (a voter without data).

use crate::raft::extensions::lineage::HistorySummary;
use crate::raft::message::Message;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// Sends a commit notice to a candidate whose vote request was refused, if the candidate has missed a change and this replica is
    /// no longer a voter. `candidate_configuration` is the log index of the last change that the candidate has applied.
    pub(in crate::raft) fn maybe_send_commit_notice(
        &mut self,
        to: NodeId,
        candidate_configuration: Index,
    ) {
        if candidate_configuration < self.membership.index && !self.configuration.votes(self.node) {
            self.send_report(to, Message::CommitNotice);
        }
    }

    /// Whether this replica is a voter that has had no leader for an election timeout.
    pub(in crate::raft) fn is_leaderless_voter(&self) -> bool {
        let is_leaderless = self.election.leaderless_ticks >= self.limits.election_ticks;
        is_leaderless && self.configuration.votes(self.node)
    }

    /// Adopts a voter's commit index, if this log has the same entry there and may hold an unapplied configuration change.
    /// `summary` describes the voter's log, and comes from a commit notice or a similar message.
    pub(in crate::raft) fn adopt_peer_commit(&mut self, from: NodeId, summary: &HistorySummary) {
        let (index, term) = summary.commit;
        let is_needed = self.log.commit() < index && self.log.may_hold_conf_change();
        // Two kinds of replica adopt nothing:
        // - A joining replica, which accepts no entries before its first snapshot.
        // - A candidate in an operator's recovery from a loss of quorum. The `become_follower` below would end that recovery.
        let may_adopt = !self.must_join() && !self.is_recovery_candidate();
        // A leader's commit index arrives with its appends and heartbeats instead.
        let is_from_non_leading_voter = self.configuration.votes(from) && !summary.leads;
        let has_same_entry = || self.log.term(index) == Some(term);
        if !(is_needed && may_adopt && is_from_non_leading_voter && has_same_entry()) {
            return;
        }
        if matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_)) {
            self.become_follower(self.term(), None); // A candidate must have applied all committed changes.
        }
        self.log.commit_to(index);
    }
}
