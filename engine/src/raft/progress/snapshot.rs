//! The leader's record of a peer's need for a snapshot, and of the start and end of its transfer (Raft §7).
//!
//! A peer needs a snapshot if the leader has compacted entries that the peer lacks. A peer also requests a snapshot itself if it lacks
//! the data of its state machine. `state_missing` holds such a request. That field is unrelated to `state`, which is the replication
//! state: `Probe`, `Replicate` or `Snapshot`.

use std::ops::RangeInclusive;

use super::{Progress, ProgressState, Wanted};
use crate::raft::effects::SnapshotOutcome;
use crate::types::Index;

/// Exponential backoff for snapshot transfers. Each delay is drawn from the upper half of the current interval.
///
/// Without the backoff:
///
/// 1. A node returns without its disk, and thousands of groups have a snapshot for it.
/// 2. The node accepts a few at a time, and refuses the rest.
/// 3. Each refused snapshot is sent again at the next heartbeat, ten times per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retry {
    failures: u32,
    /// The leader's tick from which the next attempt is allowed.
    next_attempt_tick: u64,
}

impl Retry {
    /// The most times that the interval doubles. It is low, so that a recovered peer does not wait long.
    const MAX_DOUBLINGS: u32 = 2;

    /// Whether the next attempt is allowed at this tick.
    pub fn is_due(&self, tick: u64) -> bool {
        tick >= self.next_attempt_tick
    }

    /// Records a failure at `tick`, and schedules the next attempt. `initial_ticks` is the interval after the first failure.
    /// `draw` returns a random number in a range.
    pub fn on_failure(
        &mut self,
        tick: u64,
        initial_ticks: u32,
        draw: impl FnOnce(RangeInclusive<u64>) -> u64,
    ) {
        let interval = u64::from(initial_ticks) << self.failures.min(Self::MAX_DOUBLINGS);
        self.failures = self.failures.saturating_add(1);
        self.next_attempt_tick = tick + draw(interval.div_ceil(2)..=interval);
    }
}

impl Progress {
    /// Returns the index after which this peer still needs the log. The log can be compacted up to that index without harm to the
    /// peer. `None` means that the peer needs a snapshot that is not being sent yet.
    pub fn needed(&self) -> Option<Index> {
        match self.state {
            ProgressState::Snapshot(index) => Some(index),
            ProgressState::Probe | ProgressState::Replicate if self.state_missing.is_some() => None,
            ProgressState::Replicate => Some(self.matched),
            // A probe assumes that the peer has the entries before `next`, although `matched` may still be zero.
            ProgressState::Probe => Some(self.matched.max(self.next.prev())),
        }
    }

    /// Whether the peer is receiving a snapshot, has requested one, or would need one if the log were compacted up to `floor`.
    pub(crate) fn awaits_snapshot(&self, floor: Index) -> bool {
        matches!(self.state, ProgressState::Snapshot(_))
            || self.needed().is_none_or(|needed| needed < floor)
    }

    /// Handles the peer's request for a snapshot that covers index `from`. The request is ignored during a transfer, and the peer
    /// repeats it if necessary.
    ///
    /// A `from` of zero means that the peer is a joining replica, which is new to the group. It has no entries, even if an earlier
    /// replica on its node has acknowledged some.
    ///
    /// A joining replica's first request after a successful transfer is ignored too (`expects_stale_request`). That request may have
    /// been sent during the transfer, and would cause a second snapshot.
    pub fn on_state_missing(&mut self, from: Index) {
        if std::mem::take(&mut self.expects_stale_request) && from == Index::ZERO {
            return; // if the request was not stale, the joining replica repeats it at the next heartbeat
        }
        if !matches!(self.state, ProgressState::Snapshot(_)) {
            self.state_missing = Some(from);
            self.is_request_recent = true;
            if from == Index::ZERO {
                self.matched = Index::ZERO;
                self.paused = false; // this request is a joining replica's response to a probe, so the wait for that response ends
            }
            self.schedule(Wanted::Append);
        }
    }

    /// Drops the peer's request for a snapshot, unless the peer has repeated it since the last call.
    pub(in crate::raft) fn expire_snapshot_request(&mut self) {
        if !std::mem::take(&mut self.is_request_recent) && self.state_missing.take().is_some() {
            self.schedule(Wanted::Append);
        }
    }

    /// Enters the `Snapshot` state for the snapshot that ends at `index`.
    pub fn become_snapshot(&mut self, index: Index) {
        self.state_missing = None;
        self.reset(ProgressState::Snapshot(index));
        self.next = index.next();
        self.sent_commit = index;
    }

    /// Handles the end of a snapshot transfer. Appends stay paused until the peer responds to the snapshot or to a heartbeat.
    pub fn on_snapshot_ended(&mut self, outcome: SnapshotOutcome) {
        if !matches!(self.state, ProgressState::Snapshot(_)) {
            return;
        }
        match outcome {
            SnapshotOutcome::Sent => self.expects_stale_request = true,
            // Leaving `Snapshot` first makes `become_probe` continue after the match index, and not after the snapshot.
            SnapshotOutcome::Failed => self.state = ProgressState::Probe,
        }
        self.become_probe();
        self.paused = true;
    }
}
