//! A rule that makes a member refuse its vote in a quorum recovery, if the candidate may lack a committed entry.
//!
//! In a **quorum recovery**, an operator shrinks a group that has lost its quorum to the remaining members, the **survivors**. One
//! survivor campaigns, and needs the votes of all the others.
//!
//! A survivor applies Raft's usual test: the candidate's log must be at least as up to date as its own (Raft §5.4.1). That test
//! protects committed entries only if a quorum votes, and the survivors are too few for a quorum. For example:
//!
//! 1. The leader of term 1 appends the entries 1 to 3. Node A receives only entry 1.
//! 2. The leader of term 2 also has only entry 1. It appends its own entry 2, which only A receives.
//! 3. The leader of term 3 has all three entries of term 1, and commits them. Node B receives them and the commit index, but no entry
//!    of term 3.
//! 4. Only A and B survive. A's log ends in the later term, so A passes the test, although it lacks two committed entries.
//!
//! ```text
//! index               1  2  3
//! terms in A's log    1  2
//! terms in B's log    1  1  1    all committed; B's current term is 3
//! ```
//!
//! B must therefore refuse A. The [history check](crate::raft::extensions::history) normally compares the two logs, and shows whether
//! the candidate lacks a committed entry. That check needs the `incarnation` of both nodes: the id of a node's data directory, or 0 if
//! the node has none. This file handles the cases in which the survivor can judge only by the terms: that check is impossible, or the
//! candidate's summary does not reach the end of its log.

use super::recovery_count;
use crate::raft::Group;
use crate::raft::message::{Message, Sender, VoteRequest};
use crate::types::{Index, Term};

/// Returns the request if the message asks for a pre-vote or a vote in a recovery.
///
/// Such a request has the `transfer` flag, as in a leadership transfer, and a term far above that of the candidate's last entry. Each
/// recovery raises the term by a large, fixed amount. `recovery_count` divides a term by that amount.
fn recovery_request(sender: Sender, message: &Message) -> Option<VoteRequest> {
    let (Message::PreVote(request) | Message::RequestVote(request)) = message else {
        return None;
    };
    let has_leapt = recovery_count(sender.term) > recovery_count(request.last_term);
    (request.transfer && has_leapt).then_some(*request)
}

impl Group {
    /// Whether this replica must refuse the candidate of a recovery, whose history cannot be checked.
    pub(in crate::raft) fn must_refuse_unchecked_recovery(
        &self,
        sender: Sender,
        message: &Message,
    ) -> bool {
        let is_history_checked = self.incarnation != 0 && sender.incarnation != 0;
        !is_history_checked && self.recovery_may_lose_committed_entries(sender, message, Term::ZERO)
    }

    /// Whether the candidate of a recovery may lack a committed entry, although the summary of its log up to `summarized_term` shows no
    /// conflict. A summary ends before the log if it was delayed, or if the last entries are of a term without a mark.
    ///
    /// The doubt arises if the candidate's last term lies strictly between this replica's last term and its current term. In the example
    /// above, A's last term (2) lies between B's last term (1) and B's current term (3). A's log comes from the leader of term 2, which
    /// may have lacked entries that were committed later. A leader of term 3 or later had all of B's committed entries (Raft §5.4.3).
    pub(in crate::raft) fn recovery_may_lose_committed_entries(
        &self,
        sender: Sender,
        message: &Message,
        summarized_term: Term,
    ) -> bool {
        let Some(request) = recovery_request(sender, message) else {
            return false;
        };
        let is_whole_log_summarized = request.last_term <= summarized_term;
        // A vote that is already granted is exempt. It has raised this replica's term, so a repeated request could otherwise be refused.
        let has_voted = self.term() == sender.term && self.hard_state.vote == Some(sender.node);
        let ends_in_skipped_term =
            self.log.last_term() < request.last_term && request.last_term < self.term();
        ends_in_skipped_term
            && self.log.commit() > Index::ZERO
            && !is_whole_log_summarized
            && !has_voted
    }

    /// Refuses a recovery: sends a refusal for a pre-vote, and ignores a vote request.
    ///
    /// If this replica stayed silent, the candidate would report it as unreachable. The operator would then repeat the recovery without
    /// the survivor that has the committed entries.
    pub(in crate::raft) fn refuse_recovery(&mut self, sender: Sender, message: &Message) {
        let is_pre_vote =
            matches!(message, Message::PreVote(_)) && recovery_request(sender, message).is_some();
        if is_pre_vote && self.configuration.contains(sender.node) {
            tracing::error!(group = %self.id, node = %sender.node, "this survivor refuses a recovery, because that node may lack committed entries: stop that node, and recover without it");
            self.send(sender.node, Message::PreVoteResponse { granted: false });
        }
    }
}
