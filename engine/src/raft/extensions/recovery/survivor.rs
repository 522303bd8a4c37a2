//! The vote of a remaining member (a **survivor**) in a quorum recovery.
//!
//! A survivor applies Raft's usual test: the candidate's log must be at least as up to date as its own (Raft §5.4.1). That test
//! protects committed entries only together with a quorum, and the survivors are none. For example:
//!
//! 1. The leader of term 2 replicates its entry 2 only to node A.
//! 2. The leader of term 3 commits the entries 2 and 3 of term 1. Node B receives them and the commit index, but no entry of term 3.
//! 3. Only A and B survive. A's log ends in the later term, although it lacks two committed entries.
//!
//! B must therefore refuse A. The [history check](crate::raft::extensions::history) shows whether a candidate lacks a committed
//! entry. Two nodes without incarnations have no such check, so the survivor refuses whenever the candidate may lack one.

use super::recovery_count;
use crate::raft::Group;
use crate::raft::message::VoteRequest;
use crate::raft::rpc::{Rpc, Sender};
use crate::types::Index;

/// Returns the request if the message asks for a pre-vote or a vote in a recovery.
fn recovery_request(sender: Sender, rpc: &Rpc) -> Option<VoteRequest> {
    let (Rpc::PreVote(request) | Rpc::RequestVote(request)) = rpc else {
        return None;
    };
    let has_leapt = recovery_count(sender.term) > recovery_count(request.last_term);
    (request.transfer && has_leapt).then_some(*request)
}

impl Group {
    /// Whether the message is from the candidate of a recovery that may lack a committed entry, and no history check has decided that.
    ///
    /// A candidate with a later last term has this replica's committed entries if that term is this replica's current one, or a
    /// later one. The leader of such a term had them all (Raft §5.4.3). The leader of an earlier term may have lacked them.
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

    /// Refuses the pre-vote of a recovery, and ignores any other message. Silence would make the candidate report this replica as
    /// lost, and the operator would then leave out the survivor that has the committed entries.
    pub(in crate::raft) fn refuse_recovery(&mut self, sender: Sender, rpc: &Rpc) {
        let is_pre_vote = matches!(rpc, Rpc::PreVote(_)) && recovery_request(sender, rpc).is_some();
        if is_pre_vote && self.configuration.contains(sender.node) {
            tracing::error!(group = %self.id, node = %sender.node, "this survivor refuses a recovery, because that node may lack committed entries: stop that node, and recover without it");
            self.send(sender.node, Rpc::PreVoteResponse { granted: false });
        }
    }
}
