//! The time of a peer's last response, and whether messages are reaching it.

use super::Progress;
use crate::types::Index;

/// The reachability of a peer. A peer is *cut off* unless it is `Reachable`, and only its next response makes it `Reachable` again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reachability {
    /// No failure is known.
    Reachable,
    /// A message to the peer was dropped or may be lost.
    Disconnected,
    /// The peer was `Disconnected`. Its node has connected again, but the peer has not responded yet.
    Reconnected,
}

impl Progress {
    /// Records a response from the peer at the leader's `tick`.
    pub(crate) fn on_response(&mut self, tick: u64) {
        self.recent_active = true;
        self.reachability = Reachability::Reachable;
        self.last_response_tick = Some(tick);
    }

    /// Handles `ticks` in which the group was idle and paused its heartbeats. A reachable peer had nothing to respond to, so its last
    /// response moves forward by that time. For a peer that is cut off, the pause counts as silence.
    pub(crate) fn on_ticks_skipped(&mut self, ticks: u32) {
        if self.reachability == Reachability::Reachable {
            self.last_response_tick = self
                .last_response_tick
                .map(|last_response_tick| last_response_tick + u64::from(ticks));
        }
    }

    /// Whether the peer has responded at the leader's `tick` or later.
    pub fn is_heard_since(&self, tick: u64) -> bool {
        self.last_response_tick
            .is_some_and(|last_response_tick| last_response_tick >= tick)
    }

    /// Whether the peer is cut off: a message to it may be lost, and the peer has not responded since.
    pub fn is_cut_off(&self) -> bool {
        self.reachability != Reachability::Reachable
    }

    /// Whether the peer is cut off, and its node has not reconnected since.
    pub(in crate::raft) fn is_disconnected(&self) -> bool {
        self.reachability == Reachability::Disconnected
    }

    pub(in crate::raft) fn on_reconnected(&mut self) {
        self.reachability = Reachability::Reconnected;
    }

    /// Whether the peer is reachable, and holds the log up to `end`.
    pub(crate) fn is_reachable_and_holds(&self, end: Index) -> bool {
        self.reachability == Reachability::Reachable && self.matched >= end
    }
}
