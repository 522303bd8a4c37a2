//! The slot and the disk space that a replica reserves before it writes a snapshot file.
//!
//! ```text
//! a peer needs a file ─▶ a slot in that peer's queue ─▶ a loan from the account ─▶ written ─▶ sent ─▶ the slot is free
//! ```
//! A replica that gets neither asks again at its next input, or at the next sweep ([`super::retention`]).

use std::sync::Arc;

use super::replica::Replica;
use super::turn::Turn;
use crate::raft::progress::{Progress, ProgressState};
use crate::space::{Claim, Purpose, Slot};
use crate::types::NodeId;

/// The sweeps that a file may hold its slot while its peer refuses it. Otherwise a few groups that the peer cannot take
/// would hold up all others.
const STALLED_SWEEPS: u32 = 10;

/// What one replica has reserved.
#[derive(Debug, Default)]
pub(super) struct Booking {
    slot: Option<Box<Slot>>,
    /// The file's writer shares it.
    claim: Option<Arc<Claim>>,
    /// The sweeps at which the file was awaited, but not being sent.
    stalled_sweeps: u32,
    /// The account has refused the last request.
    pub lacks_room: bool,
}

impl Booking {
    pub fn is_open(&self) -> bool {
        self.slot.is_some() || self.lacks_room
    }

    pub fn is_stalled(&self) -> bool {
        self.stalled_sweeps >= STALLED_SWEEPS
    }

    /// The file is written, or has been given up.
    pub fn on_save_ended(&mut self) {
        self.claim = None;
    }

    pub fn on_sent(&mut self) {
        self.slot = None;
        self.stalled_sweeps = 0;
    }
}

impl<P, R> Replica<P, R> {
    /// The peers that need a snapshot or are getting one, whether they live or not.
    fn receivers(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        let floor = self.raft.log().state_floor();
        let peers = self.raft.progress();
        peers.filter(move |(_, peer)| peer.awaits_snapshot(floor))
    }

    /// Whether the file for a peer may be written now.
    pub(super) fn book_transfer(&mut self, turn: &Turn<P, R>) -> bool {
        self.booking.slot = None;
        let bytes = (turn.snapshot_bytes)(self.group);
        let waiting = self.receivers().filter(|(_, peer)| !is_being_sent(peer));
        let receiver = waiting.max_by_key(|(_, peer)| peer.recent_active);
        // The core also wants a file for a peer whose entries it cannot read.
        let receiver = receiver.map_or(self.raft.node(), |(id, _)| id);
        let Some(slot) = turn.peer_budget.slots.take(receiver, bytes) else {
            return false;
        };
        let is_booked = self.book(turn, Purpose::Transfer);
        if is_booked {
            self.booking.slot = Some(Box::new(slot));
            self.booking.stalled_sweeps = 0;
        }
        is_booked
    }

    /// Whether the account has room for a file of this replica's state.
    pub(super) fn book(&mut self, turn: &Turn<P, R>, purpose: Purpose) -> bool {
        let bytes = (turn.snapshot_bytes)(self.group);
        let booked = turn.peer_budget.account.book(self.group, purpose, bytes);
        self.booking.lacks_room = booked.is_err();
        self.booking.claim = booked.ok();
        !self.booking.lacks_room
    }

    /// Gives up a slot that no transfer uses, and repeats a request that was refused.
    pub(super) fn sweep_booking(&mut self, turn: &mut Turn<P, R>) {
        if self.snapshots.works() > 0 {
            return;
        }
        let is_awaited = self.receivers().next().is_some();
        let is_sent = self.receivers().any(|(_, peer)| is_being_sent(peer));
        let booking = &mut self.booking;
        booking.stalled_sweeps = booking
            .stalled_sweeps
            .saturating_add(u32::from(is_awaited && !is_sent));
        if !is_awaited || booking.is_stalled() {
            booking.slot = None;
        }
        if std::mem::take(&mut booking.lacks_room) {
            self.maybe_save(turn);
        }
    }

    /// Whether the peer has refused the file for a long time, and is not getting it now.
    pub(super) fn has_stalled_transfer(&self) -> bool {
        self.booking.is_stalled() && !self.receivers().any(|(_, peer)| is_being_sent(peer))
    }

    /// Whether a peer that has been heard lately needs a snapshot.
    pub(super) fn is_snapshot_awaited(&self, elections: u32) -> bool {
        let floor = self.raft.log().state_floor();
        let mut peers = self.raft.live_peers(elections);
        peers.any(|peer| peer.awaits_snapshot(floor))
    }
}

fn is_being_sent(peer: &Progress) -> bool {
    matches!(peer.state, ProgressState::Snapshot(_))
}
