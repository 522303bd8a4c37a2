//! Checks the sender of each message, so that a node that has lost its disk cannot vote or acknowledge entries under its old id.
//!
//! A node's **incarnation** is the random id of its data directory, so it changes when the disk is wiped. The group records each
//! member's incarnation in its membership, by a configuration change. A sender is **uncounted** if its incarnation differs from the
//! recorded one: its votes and acknowledgements do not count. Its peers send it a **removal notice**, which says that it is not a
//! member.
//!
//! # Outdated records
//!
//! Suppose that the wiped node 3 has joined again with its new incarnation, while the lagging node 1 still has the old one on record.
//! Node 1 accepts the new incarnation in two cases:
//!
//! - Node 3 is a leader, and its term is later than the term of node 1's last applied configuration change. A separate check
//!   ensures that the two logs have not diverged ([`history`](crate::raft::extensions::history)).
//! - Node 3 is a candidate that has applied a newer configuration than node 1, and thus has the more recent record.
//!
//! A leader may also still credit node 3 with entries that only the old incarnation had. A heartbeat could then make node 3 commit
//! entries that it has never matched with that leader. `Group::heartbeat_commit_limit` prevents that until the new incarnation is
//! recorded.

use crate::raft::message::{Message, Sender};
use crate::raft::{Group, Role};
use crate::types::Term;

impl Group {
    /// Returns whether this message is accepted from the sender's incarnation. It is accepted in each of these cases:
    ///
    /// - The message is *exempt* from the check, according to the `match` below.
    /// - The sender has no incarnation (0).
    /// - The sender's incarnation is the one that this replica knows for that node, or the replica knows none yet.
    ///
    /// A replica knows the incarnations that its membership records. For a peer without a record, a leader remembers the incarnation
    /// of that peer's first response.
    ///
    /// The function may also send a removal notice to an uncounted sender.
    pub(in crate::raft) fn accepts_sender_incarnation(
        &mut self,
        sender: Sender,
        message: &Message,
    ) -> bool {
        let (from, incarnation) = (sender.node, sender.incarnation);
        let is_sender_uncounted = self.membership.has_other_incarnation(from, incarnation);
        // The first arm decides at once, and returns from the function.
        let is_exempt = match message {
            // A node's own join request must name the same incarnation as the connection on which it arrives.
            Message::Join(request) if request.node == from => {
                if is_sender_uncounted {
                    self.send_report(from, Message::RemovalNotice);
                }
                return incarnation == 0 || request.incarnation == incarnation;
            }
            // A leader's messages are exempt unless the leader is uncounted. They are also exempt if this replica's record may be
            // outdated (see "Outdated records" above).
            Message::AppendEntries { .. }
            | Message::Heartbeat { .. }
            | Message::Quiesce { .. }
            | Message::InstallSnapshot { .. }
            | Message::TimeoutNow => {
                !is_sender_uncounted || self.is_later_than_last_change(sender.term)
            }
            // These messages count towards no quorum, so any incarnation may send them. `Join` here is a forwarded request.
            Message::MembershipRequest
            | Message::WakeUp
            | Message::RemovalNotice(_)
            | Message::CommitNotice(_)
            | Message::HistoryRequest { .. }
            | Message::HistoryResponse(_)
            | Message::Barrier { .. }
            | Message::DoubtRequest { .. }
            | Message::DoubtResponse { .. }
            | Message::Join(_)
            | Message::JoinRefused(_) => true,
            // A candidate with a newer configuration has the more recent record of the incarnations.
            Message::PreVote(request) | Message::RequestVote(request) => {
                request.configuration > self.membership.index
            }
            // Only the known incarnation may send these.
            Message::PreVoteResponse { .. }
            | Message::RequestVoteResponse { .. }
            | Message::AppendEntriesResponse(_)
            | Message::HeartbeatResponse { .. }
            | Message::TransferLeadership { .. }
            | Message::InDoubt { .. }
            | Message::StaleTerm
            | Message::LeadershipRequest
            | Message::LeadershipOffer
            | Message::WillingToLead
            | Message::ProposeConfChange { .. }
            | Message::Propose { .. }
            | Message::ProposeResponse { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. } => false,
        };
        let is_periodic = matches!(
            message,
            Message::MembershipRequest
                | Message::DoubtRequest { .. }
                | Message::WakeUp
                | Message::Heartbeat { .. }
                | Message::Quiesce { .. }
        );
        // An uncounted sender gets a removal notice for each refused message. It also gets one for each periodic message, so that it
        // learns its status even if it sends only exempt messages.
        if is_sender_uncounted && (is_periodic || !is_exempt) {
            self.send_report(from, Message::RemovalNotice);
        }
        if incarnation == 0 || is_exempt {
            return true;
        }
        let known = self.incarnation_of(from);
        // Only a response shows that the sender follows this leader, so the incarnation is remembered only from a response.
        if let Role::Leader(leader) = &mut self.role
            && known.is_none()
            && matches!(
                message,
                Message::AppendEntriesResponse(_) | Message::HeartbeatResponse { .. }
            )
        {
            leader.unrecorded_incarnations.insert(from, incarnation);
        }
        known.is_none_or(|known| known == incarnation)
    }

    /// Whether `term` is later than the term of the last applied configuration change. If the log no longer has that entry, any term
    /// counts as later.
    fn is_later_than_last_change(&self, term: Term) -> bool {
        let change_term = self.log.term(self.membership.index);
        change_term.is_none_or(|change_term| term > change_term)
    }
}
