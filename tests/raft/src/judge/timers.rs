//! A follower's election timer runs on while it refuses candidates.
//!
//! Otherwise a candidate with a short log can postpone all other campaigns. Timeouts are random, so such a group still heals
//! in nearly every run. The judge therefore checks the timer itself.

use multiraft_engine::raft::effects::Input;
use multiraft_engine::raft::message::Message;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::types::NodeId;

use super::{Rule, Verdict};

/// A follower just before a request for its vote.
pub(crate) struct AskedFollower {
    candidate: NodeId,
    waited: u32,
}

impl AskedFollower {
    /// `None` for another role or input.
    pub fn before(raft: &Group, input: &Input) -> Option<Self> {
        let Input::Message(envelope) = input else {
            return None;
        };
        let is_asked = matches!(envelope.message, Message::RequestVote(_));
        (is_asked && raft.role() == RoleName::Follower).then(|| Self {
            candidate: envelope.from,
            waited: raft.election_timer(),
        })
    }

    /// Judges the same replica after the request.
    pub fn check(self, raft: &Group) -> Verdict {
        let (node, candidate) = (raft.node(), self.candidate);
        if raft.vote() == Some(candidate) || raft.election_timer() >= self.waited {
            return Ok(());
        }
        Rule::Progress.broken(format!(
            "n{node} refuses n{candidate}, and still restarts its election timer"
        ))
    }
}
