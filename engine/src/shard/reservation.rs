//! The transfer slot and the disk space that a replica reserves before it writes a snapshot file.
//!
//! Each peer has a limited number of **slots**, which bounds the snapshot files that wait to be sent to it. Disk space is reserved
//! in the node's [space account](crate::space), which tracks the free space.
//!
//! ```text
//! a peer needs a file ─▶ reserve a slot for that peer ─▶ reserve disk space ─▶ write ─▶ send ─▶ release the slot
//! ```
//! A replica whose reservation fails retries at its next input, or at the next **sweep**. That is a periodic check of
//! the replicas that hold files or reservations ([`super::retention`]).

use std::sync::Arc;

use super::replica::Replica;
use super::turn::Turn;
use crate::raft::progress::{Progress, ProgressState};
use crate::space::{Claim, Purpose, Slot};
use crate::types::NodeId;

/// The number of sweeps for which a file keeps its slot while the peer refuses it. Without this limit, a few groups that the
/// peer cannot accept would block all other groups.
const MAX_STALLED_SWEEPS: u32 = 10;

/// The reservations of one replica.
#[derive(Debug, Default)]
pub(super) struct SnapshotReservation {
    transfer_slot: Option<Box<Slot>>,
    /// The reserved disk space, shared with the file's writer.
    disk_space: Option<Arc<Claim>>,
    /// The number of sweeps at which a peer needed the file, but no transfer was running.
    stalled_sweeps: u32,
    /// Whether the space account refused the last request for disk space.
    pub lacks_space: bool,
}

impl SnapshotReservation {
    /// Whether a slot may have to be released, or a request for disk space retried.
    pub fn needs_sweep(&self) -> bool {
        self.transfer_slot.is_some() || self.lacks_space
    }

    pub fn is_stalled(&self) -> bool {
        self.stalled_sweeps >= MAX_STALLED_SWEEPS
    }

    /// Releases the reserved disk space after the file was written or abandoned.
    pub fn on_save_ended(&mut self) {
        self.disk_space = None;
    }

    /// Releases the slot after the peer has received the file.
    pub fn on_transfer_completed(&mut self) {
        self.transfer_slot = None;
        self.stalled_sweeps = 0;
    }
}

impl<P, R> Replica<P, R> {
    /// Returns the peers that need a snapshot or are receiving one, including unresponsive peers.
    fn peers_needing_snapshot(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        let min_snapshot_index = self.raft.log().state_floor();
        let peers = self.raft.progress();
        peers.filter(move |(_, peer)| peer.awaits_snapshot(min_snapshot_index))
    }

    /// Reserves a slot and disk space for a peer's snapshot. Returns whether the file may be written now.
    pub(super) fn reserve_for_transfer(&mut self, turn: &Turn<P, R>) -> bool {
        self.reservation.transfer_slot = None;
        let bytes = (turn.estimate_snapshot_bytes)(self.group);
        // Prefer a peer that has responded recently.
        let waiting = self
            .peers_needing_snapshot()
            .filter(|(_, peer)| !is_receiving_snapshot(peer));
        let receiver = waiting.max_by_key(|(_, peer)| peer.recent_active);
        // A file that replaces unreadable log entries is written before any peer waits for it. Its slot is under this node's id.
        let receiver = receiver.map_or(self.raft.node(), |(id, _)| id);
        let Some(transfer_slot) = turn.peer_budget.slots.take(receiver, bytes) else {
            return false;
        };
        let is_reserved = self.reserve_disk_space(turn, Purpose::Transfer);
        if is_reserved {
            self.reservation.transfer_slot = Some(Box::new(transfer_slot));
            self.reservation.stalled_sweeps = 0;
        }
        is_reserved
    }

    /// Reserves disk space for a snapshot of this replica. Returns whether it succeeded.
    pub(super) fn reserve_disk_space(&mut self, turn: &Turn<P, R>, purpose: Purpose) -> bool {
        let bytes = (turn.estimate_snapshot_bytes)(self.group);
        // `book` reserves the space, and returns a `Claim` that represents the reservation.
        let result = turn.peer_budget.account.book(self.group, purpose, bytes);
        self.reservation.lacks_space = result.is_err();
        self.reservation.disk_space = result.ok();
        !self.reservation.lacks_space
    }

    /// Releases a slot that no transfer uses, and retries a refused request for disk space.
    pub(super) fn sweep_reservation(&mut self, turn: &mut Turn<P, R>) {
        if self.snapshots.running_tasks() > 0 {
            return;
        }
        let is_snapshot_needed = self.peers_needing_snapshot().next().is_some();
        let is_transfer_running = self
            .peers_needing_snapshot()
            .any(|(_, peer)| is_receiving_snapshot(peer));
        let reservation = &mut self.reservation;
        reservation.stalled_sweeps = reservation
            .stalled_sweeps
            .saturating_add(u32::from(is_snapshot_needed && !is_transfer_running));
        if !is_snapshot_needed || reservation.is_stalled() {
            reservation.transfer_slot = None;
        }
        if std::mem::take(&mut reservation.lacks_space) {
            self.maybe_save(turn);
        }
    }

    /// Whether the peer has refused the file for a long time, and no transfer is running.
    pub(super) fn has_stalled_transfer(&self) -> bool {
        self.reservation.is_stalled()
            && !self
                .peers_needing_snapshot()
                .any(|(_, peer)| is_receiving_snapshot(peer))
    }

    /// Whether a peer that has responded within this many election timeouts needs a snapshot.
    pub(super) fn live_peer_needs_snapshot(&self, election_timeouts: u32) -> bool {
        let min_snapshot_index = self.raft.log().state_floor();
        let mut peers = self.raft.live_peers(election_timeouts);
        peers.any(|peer| peer.awaits_snapshot(min_snapshot_index))
    }
}

fn is_receiving_snapshot(peer: &Progress) -> bool {
    matches!(peer.state, ProgressState::Snapshot(_))
}
