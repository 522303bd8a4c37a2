//! Reserves what a replica needs before it writes a snapshot file, so that many groups cannot fill the disk with such files.
//!
//! A leader writes a snapshot file when a peer needs entries that are already compacted. After an outage, a peer may need one from
//! thousands of groups at once. Before the module `snapshots` starts to write such a file, the replica therefore reserves:
//!
//! 1. A **transfer slot**. Each peer has a limited number of slots, which bounds the files that this node keeps for that peer. The slot
//!    is released when the peer has received the file.
//! 2. **Disk space** for the file, from the node's [account of free space](crate::space).
//!
//! If either is unavailable, the replica tries again at its next input. The **sweep**, a clean-up that runs about once a second
//! ([`super::retention`]), also retries refused requests for disk space, and releases unused slots.

use std::sync::Arc;

use super::replica::Replica;
use super::turn::Turn;
use crate::raft::progress::{Progress, ProgressState};
use crate::space::{Claim, Purpose, Slot};
use crate::types::NodeId;

/// A transfer is **stalled** once this many sweeps have found it needed but not running, usually because the peer refuses the file.
/// A stalled transfer loses its slot. Otherwise a few groups that the peer cannot accept would block the transfers of all others.
const MAX_SWEEPS_WITHOUT_TRANSFER: u32 = 10;

/// The transfer slot and the disk space that one replica holds for its snapshot file.
#[derive(Debug, Default)]
pub(super) struct SnapshotReservation {
    transfer_slot: Option<Box<Slot>>,
    /// The reserved disk space. The task that writes the file takes its own reference, so the space stays reserved while the file
    /// exists.
    disk_space: Option<Arc<Claim>>,
    /// The number of sweeps at which a peer needed the file, but no transfer was running.
    sweeps_without_transfer: u32,
    /// Whether the last request for disk space was refused.
    pub lacks_space: bool,
}

impl SnapshotReservation {
    /// Whether a slot may have to be released, or a request for disk space retried.
    pub fn needs_sweep(&self) -> bool {
        self.transfer_slot.is_some() || self.lacks_space
    }

    fn has_reached_stall_limit(&self) -> bool {
        self.sweeps_without_transfer >= MAX_SWEEPS_WITHOUT_TRANSFER
    }

    /// Drops the replica's reference to the disk space, after the file was written or abandoned.
    pub fn on_save_ended(&mut self) {
        self.disk_space = None;
    }

    /// Releases the slot after the peer has received the file.
    pub fn on_transfer_completed(&mut self) {
        self.transfer_slot = None;
        self.sweeps_without_transfer = 0;
    }
}

impl<P, R> Replica<P, R> {
    /// Returns the peers that need a snapshot or are receiving one, including unresponsive peers.
    fn peers_needing_snapshot(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        // Entries up to this index are compacted or unreadable. A peer that lacks one of them needs a snapshot.
        let min_snapshot_index = self.raft.log().state_floor();
        let peers = self.raft.progress();
        peers.filter(move |(_, peer)| peer.awaits_snapshot(min_snapshot_index))
    }

    fn is_transfer_running(&self) -> bool {
        self.peers_needing_snapshot()
            .any(|(_, peer)| is_receiving_snapshot(peer))
    }

    /// Returns a peer that waits for its transfer to start. A peer that has responded recently is preferred.
    fn next_snapshot_receiver(&self) -> Option<NodeId> {
        self.peers_needing_snapshot()
            .filter(|(_, peer)| !is_receiving_snapshot(peer))
            .max_by_key(|(_, peer)| peer.recent_active)
            .map(|(id, _)| id)
    }

    /// Reserves a slot and disk space for a peer's snapshot: both or neither. Returns whether the file may be written now.
    /// `turn` is the state that all replicas of this event loop share.
    pub(super) fn reserve_for_transfer(&mut self, turn: &Turn<P, R>) -> bool {
        self.reservation.transfer_slot = None; // the new file replaces the one for which an earlier slot was taken
        let bytes = (turn.estimate_snapshot_bytes)(self.group);
        // A file is also written to replace unreadable log entries. If no peer waits, the slot is taken under this node's own id.
        let receiver = self.next_snapshot_receiver().unwrap_or(self.raft.node());
        let Some(transfer_slot) = turn.peer_budget.slots.take(receiver, bytes) else {
            return false;
        };
        let is_reserved = self.reserve_disk_space(turn, Purpose::Transfer);
        if is_reserved {
            self.reservation.transfer_slot = Some(Box::new(transfer_slot));
            self.reservation.sweeps_without_transfer = 0;
        }
        is_reserved
    }

    /// Reserves disk space for a snapshot of this replica. Returns whether it succeeded.
    pub(super) fn reserve_disk_space(&mut self, turn: &Turn<P, R>, purpose: Purpose) -> bool {
        let bytes = (turn.estimate_snapshot_bytes)(self.group);
        // The account calls the reserved space a loan, because it can later demand the file's deletion to get the space back.
        let claim = turn
            .peer_budget
            .account
            .grant_loan(self.group, purpose, bytes);
        self.reservation.lacks_space = claim.is_err();
        self.reservation.disk_space = claim.ok();
        !self.reservation.lacks_space
    }

    /// Releases a slot that no transfer uses, and retries a refused request for disk space.
    pub(super) fn sweep_reservation(&mut self, turn: &mut Turn<P, R>) {
        if self.snapshots.running_tasks() > 0 {
            return; // a snapshot, a flush or a restore is running
        }
        let is_snapshot_needed = self.peers_needing_snapshot().next().is_some();
        let is_transfer_running = self.is_transfer_running();
        let reservation = &mut self.reservation;
        if is_snapshot_needed && !is_transfer_running {
            reservation.sweeps_without_transfer =
                reservation.sweeps_without_transfer.saturating_add(1);
        }
        if !is_snapshot_needed || reservation.has_reached_stall_limit() {
            reservation.transfer_slot = None;
        }
        if std::mem::take(&mut reservation.lacks_space) {
            self.maybe_save(turn); // starts a snapshot if one is still due, which requests the space again
        }
    }

    /// Whether the transfer has stalled, and is still not running. Both tests are needed, because a transfer that starts late does not
    /// reset `sweeps_without_transfer`.
    pub(super) fn has_stalled_transfer(&self) -> bool {
        self.reservation.has_reached_stall_limit() && !self.is_transfer_running()
    }

    /// Whether a snapshot is needed by any peer that has responded within the last `election_timeouts` election timeouts.
    pub(super) fn live_peer_needs_snapshot(&self, election_timeouts: u32) -> bool {
        let min_snapshot_index = self.raft.log().state_floor();
        let mut peers = self.raft.live_peers(election_timeouts);
        peers.any(|peer| peer.awaits_snapshot(min_snapshot_index))
    }
}

fn is_receiving_snapshot(peer: &Progress) -> bool {
    matches!(peer.state, ProgressState::Snapshot(_))
}
