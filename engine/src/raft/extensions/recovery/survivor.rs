//! When a member refuses its vote in a quorum recovery.
//!
//! In a **quorum recovery**, an operator shrinks a group that has lost its quorum to the remaining members, the **survivors**. One
//! survivor campaigns, and needs the votes of all the others.
//!
//! A survivor applies Raft's usual test: the candidate's log must be at least as up to date as its own (Raft §5.4.1). That test
//! protects committed entries only if a quorum votes, and the survivors are too few for a quorum. For example:
//!
//! 1. The leader of term 2 replicates its entry 2 only to node A.
//! 2. The leader of term 3 commits the entries 2 and 3 of term 1. Node B receives them and the commit index, but no entry of term 3.
//! 3. Only A and B survive. A's log ends in the later term, although it lacks two committed entries.
//!
//! B must therefore refuse A. The [history check](crate::raft::extensions::history) normally compares the two logs, and shows whether
//! the candidate lacks a committed entry. That check is disabled if either node has 0 as its `incarnation` (the id of its data
//! directory). This file handles that case: the survivor refuses whenever the candidate may lack a committed entry.

use super::recovery_count;
use crate::raft::Group;
use crate::raft::message::VoteRequest;
use crate::raft::rpc::{Rpc, Sender};
use crate::types::Index;

/// Returns the request if the message asks for a pre-vote or a vote in a recovery.
///
/// Such a request has the `transfer` flag, and a term far above that of the candidate's last entry. Each recovery makes the term leap
/// by a large, fixed amount, and `recovery_count` returns the number of such leaps in a term.
fn recovery_request(sender: Sender, rpc: &Rpc) -> Option<VoteRequest> {
    let (Rpc::PreVote(request) | Rpc::RequestVote(request)) = rpc else {
        return None;
    };
    let has_leapt = recovery_count(sender.term) > recovery_count(request.last_term);
    (request.transfer && has_leapt).then_some(*request)
}

impl Group {
    /// Whether this replica must refuse the candidate of a recovery, because that candidate may lack a committed entry.
    ///
    /// The doubt arises if the candidate's last term lies strictly between this replica's last term and its current term. In the example
    /// above, A's last term is 2, B's last term is 1, and B's current term is 3. The leader of term 2 may have lacked entries that were
    /// committed in term 3. A leader of term 3 or later had all of B's committed entries (Raft §5.4.3).
    pub(in crate::raft) fn is_doubtful_recovery(&self, sender: Sender, rpc: &Rpc) -> bool {
        let Some(request) = recovery_request(sender, rpc) else {
            return false;
        };
        let is_history_checked = self.incarnation != 0 && sender.incarnation != 0;
        let has_voted = self.term() == sender.term && self.hard_state.vote == Some(sender.node);
        let ends_in_skipped_term =
            self.log.last_term() < request.last_term && request.last_term < self.term();
        ends_in_skipped_term && self.log.commit() > Index::ZERO && !is_history_checked && !has_voted
    }

    /// Handles a message for which `is_doubtful_recovery` is true: sends a refusal for a pre-vote, and ignores a vote request.
    ///
    /// Without the refusal, the candidate would report this replica as lost. The operator would then repeat the recovery without the
    /// survivor that has the committed entries.
    pub(in crate::raft) fn refuse_recovery(&mut self, sender: Sender, rpc: &Rpc) {
        let is_pre_vote = matches!(rpc, Rpc::PreVote(_)) && recovery_request(sender, rpc).is_some();
        if is_pre_vote && self.configuration.contains(sender.node) {
            tracing::error!(group = %self.id, node = %sender.node, "this survivor refuses a recovery, because that node may lack committed entries: stop that node, and recover without it");
            self.send(sender.node, Rpc::PreVoteResponse { granted: false });
        }
    }
}
