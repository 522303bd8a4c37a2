//! Assigns each message to a lane (a priority class) of the send queue.
//!
//! The simulated network in `tests/simulation/wire` includes this file too, so that it uses the same lanes.

use multiraft_engine::raft::message::Message;

/// A priority class of messages. Control messages overtake data messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Small messages, such as heartbeats and votes, whose delay can cause an election.
    Control,
    /// Messages that may be large, or that must stay in order with large ones.
    Data,
}

impl Lane {
    /// Returns the lane of a message.
    pub fn of(message: &Message) -> Self {
        match message {
            Message::AppendEntries { .. }
            | Message::InstallSnapshot { .. }
            | Message::Propose { .. } => Self::Data,
            Message::PreVote(_)
            | Message::PreVoteResponse { .. }
            | Message::RequestVote(_)
            | Message::RequestVoteResponse { .. }
            | Message::AppendEntriesResponse(_)
            | Message::Heartbeat { .. }
            | Message::Quiesce { .. }
            | Message::HeartbeatResponse { .. }
            | Message::TimeoutNow
            | Message::TransferLeadership { .. }
            | Message::StaleTerm
            | Message::LeadershipRequest
            | Message::LeadershipOffer
            | Message::WillingToLead
            | Message::WakeUp
            | Message::ProposeConfChange { .. }
            | Message::ProposeResponse { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. }
            | Message::Barrier { .. }
            | Message::MembershipRequest
            | Message::RemovalNotice(_)
            | Message::CommitNotice(_)
            | Message::HistoryRequest { .. }
            | Message::HistoryResponse(_)
            | Message::InDoubt { .. }
            | Message::DoubtRequest { .. }
            | Message::DoubtResponse { .. }
            | Message::Join(_)
            | Message::JoinRefused(_) => Self::Control,
        }
    }
}
