//! Messages that no client waits for. The transport may delay them by some milliseconds, to share a frame and an fsync.
//!
//! A leader of three voters needs one follower for a quorum, and the other one is *spare*. The needed follower is the one
//! at which a client waits, or else the one that responded first the last time. A needed follower that becomes slower than
//! the delay is overtaken by the spare one, and the two change places.
//!
//! No safety rule depends on this choice, because Raft tolerates any delay.
//!
//! A needed follower at which a client waits is not replaced in this way. If it stalls, it delays up to five writes: it then
//! lacks more than `MOST_LAG` committed entries, and no follower is spare.
//!
//! `docs/internals/architecture.md#the-spare-follower` says what the delay means for clients.

use crate::raft::message::{AppendResponse, Message};
use crate::raft::progress::{Progress, ProgressState};
use crate::raft::{Group, Role};
use crate::types::NodeId;

/// One in this many entries goes to both followers at once, which finds the faster one.
const RACE_ENTRIES: u64 = 32;
/// A follower that lacks more committed entries is not relied on.
const MOST_LAG: u64 = 4;

impl Group {
    /// The spare follower for the messages that are composed next.
    pub(in crate::raft) fn choose_spare(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let (configuration, commit) = (&self.configuration, self.log.commit());
        let is_steady = configuration.voters.len() == 3
            && configuration.outgoing.is_empty()
            && configuration.witnesses.is_empty()
            && leader.transferee.is_none()
            && leader.pending_conf_change < commit
            && self.log.durable() >= commit;
        if !is_steady {
            return None;
        }
        let mut voters = leader
            .peers
            .iter()
            .filter(|(id, _)| configuration.voters.contains(id));
        let (Some(one), Some(other), None) = (voters.next(), voters.next(), voters.next()) else {
            return None;
        };
        let ((_, needed), (id, spare)) = match (one.1.has_client(), other.1.has_client()) {
            (true, true) => return None,
            (true, false) => (one, other),
            (false, false) if self.log.last().0.is_multiple_of(RACE_ENTRIES) => return None,
            (false, false) if leader.fastest? == *one.0 => (one, other),
            (false, _) => (other, one),
        };
        let streams = |peer: &Progress| {
            peer.state == ProgressState::Replicate && !peer.is_paused() && !peer.is_cut_off()
        };
        (streams(needed) && streams(spare) && needed.is_near(commit, MOST_LAG)).then_some(*id)
    }

    /// Whether a message of this turn may be delayed.
    pub(crate) fn may_defer(&self, to: NodeId, message: &Message) -> bool {
        match (&self.role, message) {
            (Role::Leader(leader), Message::AppendEntries { .. }) => leader.spare == Some(to),
            (Role::Leader(leader), Message::Heartbeat { .. }) => {
                leader.spare == Some(to) && leader.reads.is_open()
            }
            (_, Message::AppendEntriesResponse(AppendResponse::Accepted { last })) => {
                *last <= self.log.commit()
            }
            _ => false,
        }
    }
}
