//! Selects the messages that may be delayed, because no client waits for them.
//!
//! The transport may delay such a message by some milliseconds, so that several share a network frame and an fsync.
//!
//! A leader of three voters needs only one follower for a quorum. That is the **needed** follower, and the other one is **spare**.
//! The leader delays only its messages to the spare follower. A follower may also delay the acknowledgement of entries that are
//! already committed.
//!
//! The leader chooses the needed follower by two rules:
//!
//! 1. A client may be connected to a follower's node, and wait there for an entry to commit. That follower is needed, even if it is slow.
//! 2. Otherwise the faster follower is needed: the one that was first to acknowledge the latest entry or heartbeat. The two thus swap
//!    roles if the spare one responds first despite its delay.
//!
//! If the needed follower stalls, writes commit only through the delayed messages to the spare one. This slows at most five writes:
//! the needed follower then lacks more than `MAX_LAG_ENTRIES` (4) committed entries, and no further message is delayed.
//!
//! No safety rule depends on this choice, because Raft tolerates any delay.
//! `docs/internals/architecture.md#the-spare-follower` describes the effect on clients.

use crate::raft::message::{AppendResponse, Message};
use crate::raft::progress::{Progress, ProgressState};
use crate::raft::{Group, Role};
use crate::types::NodeId;

/// One in this many entries is sent to both followers without a delay, to find the faster one.
const COMPARISON_INTERVAL_ENTRIES: u64 = 32;
/// The maximum number of committed entries that the needed follower may lack. If it lacks more, no message is delayed.
const MAX_LAG_ENTRIES: u64 = 4;

impl Group {
    /// Returns the follower whose next messages may be delayed, if any.
    pub(in crate::raft) fn choose_spare(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let (configuration, commit) = (&self.configuration, self.log.commit());
        // `pending_conf_change` is an upper bound for the indexes of all unapplied configuration changes.
        let are_conf_changes_committed = leader.pending_conf_change < commit;
        // One follower is enough only under these conditions:
        // - The group has three voters, and none of them is a witness (a voter without data).
        // - No leadership transfer and no configuration change is in progress. `outgoing` is empty outside a joint configuration.
        // - The leader's own disk has reached the commit index, because the quorum consists of the leader and that follower.
        let may_have_spare = configuration.voters.len() == 3
            && configuration.outgoing.is_empty()
            && configuration.witnesses.is_empty()
            && leader.transferee.is_none()
            && are_conf_changes_committed
            && self.log.durable() >= commit;
        if !may_have_spare {
            return None;
        }
        let mut followers = leader
            .peers
            .iter()
            .filter(|(id, _)| configuration.voters.contains(id));
        // Exactly two of the peers must be voters. The leader is the third voter then.
        let (Some((&first_id, first)), Some((&second_id, second)), None) =
            (followers.next(), followers.next(), followers.next())
        else {
            return None;
        };
        let is_comparison_due = self
            .log
            .last()
            .0
            .is_multiple_of(COMPARISON_INTERVAL_ENTRIES);
        // No follower is spare if clients wait at both, if a comparison is due, or if the faster one is not known yet.
        let is_first_needed = match (first.has_waiting_client(), second.has_waiting_client()) {
            (true, true) => return None,
            (true, false) => true,
            (false, true) => false,
            (false, false) if is_comparison_due => return None,
            (false, false) => leader.fastest_voter? == first_id,
        };
        let (needed, spare, spare_id) = if is_first_needed {
            (first, second, second_id)
        } else {
            (second, first, first_id)
        };
        // A peer is cut off if a message to it may have been lost, and it has not responded since.
        let is_replicating = |peer: &Progress| {
            peer.state == ProgressState::Replicate && !peer.is_paused() && !peer.is_cut_off()
        };
        let may_delay = is_replicating(needed)
            && is_replicating(spare)
            && needed.is_within_lag(commit, MAX_LAG_ENTRIES);
        may_delay.then_some(spare_id)
    }

    /// Whether the transport may delay this message, which the replica has just produced.
    pub(crate) fn may_defer(&self, to: NodeId, message: &Message) -> bool {
        match (&self.role, message) {
            (Role::Leader(leader), Message::AppendEntries { .. }) => leader.spare == Some(to),
            // A read round is open while linearizable reads wait for heartbeats to confirm the leadership. The needed follower's
            // response is enough for that, so the spare follower's heartbeat may be delayed. Any other heartbeat is sent at once.
            (Role::Leader(leader), Message::Heartbeat { .. }) => {
                leader.spare == Some(to) && leader.reads.has_open_round()
            }
            // No commit waits for the acknowledgement of entries that are committed already.
            (_, Message::AppendEntriesResponse(AppendResponse::Accepted { last })) => {
                *last <= self.log.commit()
            }
            _ => false,
        }
    }
}
