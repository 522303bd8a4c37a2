//! The lane of each message. `tests/simulation/wire` compiles this file too.

use multiraft_engine::raft::message::Message;

/// Which messages keep their order among each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Small, and elections depend on it.
    Control,
    /// May be large, or must stay behind what may be.
    Data,
}

impl Lane {
    /// The lane of a message.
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
            | Message::Rest { .. }
            | Message::HeartbeatResponse { .. }
            | Message::TimeoutNow
            | Message::TransferLeadership { .. }
            | Message::WantLeadership
            | Message::ProposeConfChange { .. }
            | Message::ProposeResponse { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. }
            | Message::AmIMember
            | Message::Removed { .. }
            | Message::Join(_)
            | Message::JoinRefused(_) => Self::Control,
        }
    }
}
