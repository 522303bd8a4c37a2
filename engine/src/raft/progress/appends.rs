//! The flow control for appends to one peer, and the effect of its responses on `next` and `matched` (Raft §5.3, thesis §10.2.2).
//!
//! The leader keeps a `Progress` for each peer, with the same states as in etcd:
//!
//! - `Probe`: the leader sends one append (a *probe*) at a time, to find where the logs match.
//! - `Replicate`: the leader pipelines its appends, up to the limits of a `Window`.
//! - `Snapshot`: the peer is receiving a snapshot, and appends are suspended.

use super::reachability::Reachability;
use super::{Progress, ProgressState, Wanted};
use crate::types::Index;

/// A probe of at least this size is repeated without its entries. The response to the empty probe shows whether they have arrived.
/// Repeating them would flood a slow link:
///
/// 1. A probe of 1 MB takes two seconds, and heartbeats overtake it.
/// 2. The response to each heartbeat causes another probe.
/// 3. Twenty copies delay all later appends.
const LARGE_PROBE_BYTES: usize = 32 << 10;

/// The limits for the appends in flight to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// The maximum number of appends.
    pub messages: usize,
    /// The maximum total size of their encoded entries. The last append may exceed it.
    pub bytes: usize,
}

impl Progress {
    /// Whether appends to the peer are suspended.
    pub fn is_paused(&self) -> bool {
        self.paused || matches!(self.state, ProgressState::Snapshot(_))
    }

    /// Whether the peer may be sent entries. An empty append is not subject to this limit.
    pub(crate) fn can_send_entries(&self, window: Window) -> bool {
        let has_large_probe =
            self.state == ProgressState::Probe && self.inflight_bytes >= LARGE_PROBE_BYTES;
        !self.is_disk_full && !self.is_full(window) && !has_large_probe
    }

    /// Whether the window is full.
    pub(super) fn is_full(&self, window: Window) -> bool {
        self.state == ProgressState::Replicate
            && (self.inflight.len() >= window.messages || self.inflight_bytes >= window.bytes)
    }

    /// Schedules a message for the next time that the leader composes appends. `Wanted::Append` is sent even without entries, and takes
    /// precedence over `Wanted::Entries`, which is sent only if the peer lacks entries.
    pub(crate) fn schedule(&mut self, wanted: Wanted) {
        self.wanted = self.wanted.max(wanted);
    }

    /// Records a sent append. `last` is its last index, or `None` if it has no entries.
    pub fn on_sent(&mut self, last: Option<Index>, bytes: usize, commit: Index, window: Window) {
        self.sent_commit = commit;
        match self.state {
            // A probe with entries pauses further appends until its response. An empty probe does so only if the peer's disk is full.
            ProgressState::Probe => {
                self.paused |= last.is_some() || self.is_disk_full;
                self.inflight_bytes = self.inflight_bytes.max(bytes);
            }
            ProgressState::Replicate => {
                if let Some(last) = last {
                    self.next = last.next();
                    self.inflight.push_back((last, bytes));
                    self.inflight_bytes += bytes;
                }
                self.paused = self.is_full(window);
            }
            ProgressState::Snapshot(_) => {} // no appends are tracked during a transfer
        }
    }

    /// Handles an acknowledgement up to `last`. `leader_first` is the first index in the leader's log.
    /// Returns whether `matched` has risen, or the peer has entered `Replicate`.
    pub fn on_accepted(&mut self, last: Index, leader_first: Index) -> bool {
        let has_risen = last > self.matched;
        // An acknowledgement clears what the leader has noted about the peer's disk and about earlier snapshot transfers.
        self.is_disk_full = false;
        self.has_declined_snapshot = false;
        self.expects_stale_request = false;
        if has_risen {
            self.matched = last;
            self.next = self.next.max(last.next());
            self.paused = false;
        }
        match self.state {
            // An acknowledgement of exactly `matched` also shows where the logs match. Only a lower one is stale.
            ProgressState::Probe if has_risen || self.matched == last => self.become_replicate(),
            ProgressState::Snapshot(_) if has_risen && self.matched.next() >= leader_first => {
                // The peer can continue from the leader's log, with or without the snapshot.
                self.become_replicate();
            }
            ProgressState::Replicate if has_risen => {
                while self
                    .inflight
                    .front()
                    .is_some_and(|&(append_last, _)| append_last <= last)
                {
                    self.pop_inflight();
                }
            }
            ProgressState::Probe | ProgressState::Snapshot(_) | ProgressState::Replicate => {
                return has_risen;
            }
        }
        true
    }

    /// Handles a response from a peer whose disk is full, and whose log matches up to `last`. Returns whether `matched` has risen.
    pub(crate) fn on_disk_full(&mut self, last: Index) -> bool {
        if matches!(self.state, ProgressState::Snapshot(_)) {
            return false;
        }
        let has_risen = last > self.matched;
        self.matched = self.matched.max(last);
        self.become_probe();
        self.is_disk_full = true;
        self.paused = true;
        has_risen
    }

    /// Handles a rejected append, and lowers `next` (Raft §5.3). `prev` is the append's `prevLogIndex`, and `hint` is the highest index
    /// at which the logs may still match. Returns false if the rejection is stale.
    pub fn on_rejected(&mut self, prev: Index, hint: Index) -> bool {
        if prev <= self.matched {
            return false; // stale: the peer has meanwhile acknowledged `prev`
        }
        if self.state == ProgressState::Replicate {
            self.become_probe();
            return true;
        }
        if prev != self.next.prev() {
            return false; // stale: it is not for the current probe
        }
        // The next probe starts at least one entry earlier, or right after `hint` if that is lower. It never repeats matched entries.
        self.next = prev.min(hint.next()).max(self.matched.next());
        self.lower_sent_commit();
        self.paused = false;
        self.inflight_bytes = 0;
        true
    }

    /// Resumes sending to a peer that has proved alive. `last` is the leader's last index.
    ///
    /// A peer that is behind or is being probed gets an append, even an empty one. Its response reveals whether earlier appends were lost.
    pub fn on_heartbeat_response(&mut self, last: Index) {
        self.paused = false;
        if self.matched < last || self.state == ProgressState::Probe {
            self.schedule(Wanted::Append);
        }
    }

    /// Returns to probing, because the appends in flight may be lost.
    pub fn on_unreachable(&mut self) {
        self.reachability = Reachability::Disconnected;
        if self.state == ProgressState::Replicate {
            self.become_probe();
        }
    }

    /// Rewinds `next` after the transport has dropped an append. `prev` is that append's `prevLogIndex`.
    ///
    /// The entries are sent again only after the peer's next response. Otherwise each proposal in thousands of groups would cause
    /// another dropped append while a peer is down.
    pub fn on_unsent(&mut self, prev: Index) {
        if self.state == ProgressState::Replicate {
            let first_unsent = prev.max(self.matched).next();
            self.next = self.next.min(first_unsent);
            while let Some(&(last, bytes)) = self.inflight.back()
                && last >= first_unsent
            {
                self.inflight.pop_back();
                self.inflight_bytes -= bytes;
            }
            self.lower_sent_commit();
        }
        self.paused = true;
        self.reachability = Reachability::Disconnected;
    }

    fn pop_inflight(&mut self) {
        if let Some((_, bytes)) = self.inflight.pop_front() {
            self.inflight_bytes -= bytes;
        }
    }
}
