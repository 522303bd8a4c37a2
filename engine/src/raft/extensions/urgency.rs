//! Tells the driver which inputs the replica waits for. The driver may postpone the others (`shard/postponed.rs`).
//!
//! No safety rule depends on these answers, because Raft tolerates a slow state machine and delayed messages.

use crate::raft::progress::{Progress, ProgressState};
use crate::raft::{Group, Role};

impl Group {
    /// Whether the replica needs its applied index promptly, because a higher one would let some work continue.
    pub(crate) fn awaits_applied(&self) -> bool {
        let log = &self.log;
        // The entries that are queued for the state machine have a size limit, which may hold further ones back.
        let has_more_to_apply = log.applying() < log.commit().min(log.durable());
        // A leader starts a configuration change only when it has applied the previous one, and an entry of its own term.
        let blocks_conf_changes = matches!(&self.role, Role::Leader(leader) if log.applied() < leader.pending_conf_change);
        has_more_to_apply
            || blocks_conf_changes
            || log.may_hold_conf_change()
            || log.needs_or_restores_snapshot()
            || !self.lifecycle.is_settled()
    }

    /// Whether this replica leads, has committed its whole log, and has nothing more to send. A further acknowledgement then only
    /// raises a match index.
    pub(crate) fn has_replicated_all(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let last = self.log.last();
        let needs_nothing = |peer: &Progress| {
            peer.state == ProgressState::Replicate
                && peer.next > last
                && !peer.is_paused()
                && !peer.has_waiting_client()
        };
        // A leadership transfer and the promotion of a joining node both wait for one peer's match index.
        self.log.commit() == last
            && leader.transferee.is_none()
            && leader.join_rounds.is_empty()
            && leader.peers.values().all(needs_nothing)
    }
}
