//! A leader's record of one peer: its `nextIndex` and `matchIndex` (Raft §5.3), and the flow control for appends.
//!
//! | State | The leader sends | Next state |
//! |---|---|---|
//! | `Probe` | One append at a time, to find where the logs match | `Replicate` when the peer accepts one |
//! | `Replicate` | A window of pipelined appends (thesis §10.2.2) | `Probe` after a rejection, a lost connection or a full disk |
//! | `Snapshot` | Only the snapshot (Raft §7) | `Probe` when the transfer ends, `Replicate` if the log suffices again |
//!
//! A peer enters `Snapshot` when it needs compacted entries, or lacks the data of its state machine.
//!
//! The word "state" has two meanings in the names here. The field `state` is the replication state in the table. In `state_missing`
//! and `on_state_missing`, it is the data of the peer's state machine.

use std::ops::RangeInclusive;

use super::effects::SnapshotOutcome;
use crate::small_queue::SmallQueue;
use crate::types::Index;

/// The way in which the leader replicates to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgressState {
    /// The point where the logs match is unknown. The leader sends one append at a time.
    Probe,
    /// The logs match up to `matched`. The leader pipelines its appends.
    Replicate,
    /// The peer is receiving the snapshot with this last index.
    Snapshot(Index),
}

/// The message that is scheduled for a peer. If two are scheduled, the variant that is declared later takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Wanted {
    /// No message.
    #[default]
    Nothing,
    /// An append, but only if the peer lacks entries.
    Entries,
    /// An append in any case, even without entries. An empty append carries the commit index, or probes the peer's log.
    Append,
}

/// The reachability of a peer. A peer is *cut off* unless it is `Reachable`, and only its next response makes it `Reachable` again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reachability {
    /// No failure is known.
    Reachable,
    /// A message to the peer was dropped or may be lost.
    Disconnected,
    /// The peer was `Disconnected`. Its node has connected again, but the peer has not responded yet.
    Reconnected,
}

/// The leader's view of one peer's log.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Progress {
    /// The highest index that is known to be durable on the peer: the paper's `matchIndex`.
    pub matched: Index,
    /// The index of the next entry to send: the paper's `nextIndex`.
    pub next: Index,
    /// The replication state.
    pub state: ProgressState,
    /// Whether the peer has responded since the last quorum check (thesis §6.2).
    pub recent_active: bool,
    /// The index of the configuration change that added the peer, or of a later one if the leader does not know the exact change.
    added_by: Index,
    /// The leader's tick at the peer's last response.
    last_response_tick: Option<u64>,
    /// Whether messages are reaching the peer.
    reachability: Reachability,
    /// The message that is scheduled for the peer.
    pub wanted: Wanted,
    /// `Some(index)` if the peer has requested a snapshot that covers `index`. It lacks usable data, although its log may be intact.
    pub state_missing: Option<Index>,
    /// Whether the peer's disk is full. An empty append probes it after each heartbeat.
    is_disk_full: bool,
    /// Whether the peer has declined a snapshot since it last accepted entries. A peer declines by acknowledging index 0.
    pub(super) has_declined_snapshot: bool,
    /// Whether a snapshot transfer has just succeeded, so that the peer's next snapshot request may be stale. The leader ignores that
    /// request if the peer is a *joining* replica, which is new to the group. Without this rule:
    ///
    /// 1. The peer repeats its request during the transfer.
    /// 2. The transfer has its own connection, and ends before that request arrives.
    /// 3. The leader sends a second snapshot.
    expects_stale_request: bool,
    /// The backoff after failed snapshot transfers.
    pub snapshot_retry: Retry,
    /// The highest commit index that was sent to the peer.
    sent_commit: Index,
    /// The commit index that the peer's clients wait for. The peer has forwarded their proposals or reads to the leader.
    client_awaited_commit: Index,
    /// Whether appends wait for the peer's next response: a probe is in flight, the window is full, or an append was dropped.
    paused: bool,
    /// The last index and the size of each append in flight.
    inflight: SmallQueue<(Index, usize)>,
    inflight_bytes: usize,
}

/// Exponential backoff for snapshot transfers. Each delay is drawn from the upper half of the current interval.
///
/// Without it:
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

/// The limits for the appends in flight to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// The maximum number of appends.
    pub messages: usize,
    /// The maximum total size of their blocks. The last append may exceed it.
    pub bytes: usize,
}

impl Progress {
    /// Returns a new leader's initial record of a peer. Nothing has matched yet, and probing starts after `last`, the leader's last
    /// index (Raft §5.3).
    pub fn new(last: Index) -> Self {
        Self {
            matched: Index::ZERO,
            next: last.next(),
            state: ProgressState::Probe,
            recent_active: false,
            added_by: Index::ZERO,
            last_response_tick: None,
            reachability: Reachability::Reachable,
            wanted: Wanted::Nothing,
            state_missing: None,
            is_disk_full: false,
            has_declined_snapshot: false,
            expects_stale_request: false,
            snapshot_retry: Retry::default(),
            sent_commit: Index::ZERO,
            client_awaited_commit: Index::ZERO,
            paused: false,
            inflight: SmallQueue::default(),
            inflight_bytes: 0,
        }
    }

    /// Returns the record of a newly added peer. `last` is the leader's last index. The peer starts as active, so that the quorum
    /// check does not depose the leader before the peer can respond.
    pub fn joined(last: Index) -> Self {
        Self {
            next: last.max(Index(1)), // the first probe carries the last entry, so it is not empty
            recent_active: true,
            ..Self::new(last)
        }
    }

    /// Sets the index of the configuration change that added the peer. A later index will do if the exact one is unknown.
    pub(super) fn with_added_by(self, added_by: Index) -> Self {
        Self { added_by, ..self }
    }

    /// Whether the peer has stored the configuration change that added it. Until then, responses from its node may come from an
    /// earlier replica, which was removed from the group and is about to be deleted.
    pub(super) fn holds_own_addition(&self) -> bool {
        self.matched > Index::ZERO && self.matched >= self.added_by
    }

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
    pub(super) fn is_disconnected(&self) -> bool {
        self.reachability == Reachability::Disconnected
    }

    pub(super) fn on_reconnected(&mut self) {
        self.reachability = Reachability::Reconnected;
    }

    /// Whether the peer is reachable, and holds the log up to `end`.
    pub(crate) fn is_reachable_and_holds(&self, end: Index) -> bool {
        self.reachability == Reachability::Reachable && self.matched >= end
    }

    /// Whether the peer needs no snapshot, has acknowledged an entry, and is at most `max_lag` entries behind `commit`. A learner is
    /// promoted only under this condition.
    pub(crate) fn is_within_lag(&self, commit: Index, max_lag: u64) -> bool {
        let has_data =
            self.state_missing.is_none() && !matches!(self.state, ProgressState::Snapshot(_));
        has_data && self.matched > Index::ZERO && commit.0 <= self.matched.0 + max_lag
    }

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
        // `needed` returns `None` for a peer that has requested a snapshot, and `None` is less than any `Some`.
        matches!(self.state, ProgressState::Snapshot(_)) || self.needed() < Some(floor)
    }

    /// Whether appends to the peer are suspended.
    pub fn is_paused(&self) -> bool {
        self.paused || matches!(self.state, ProgressState::Snapshot(_))
    }

    /// Whether the peer may be sent entries. An empty append is not subject to this limit.
    pub(crate) fn can_send_entries(&self, window: Window) -> bool {
        !self.is_disk_full && !self.is_full(window)
    }

    /// Whether the window is full.
    fn is_full(&self, window: Window) -> bool {
        self.state == ProgressState::Replicate
            && (self.inflight.len() >= window.messages || self.inflight_bytes >= window.bytes)
    }

    /// Schedules a message for the next time that the leader composes appends.
    pub(crate) fn schedule(&mut self, wanted: Wanted) {
        self.wanted = self.wanted.max(wanted);
    }

    /// Records a sent append. `last` is its last index, or `None` if it has no entries.
    pub fn on_sent(&mut self, last: Option<Index>, bytes: usize, commit: Index, window: Window) {
        self.sent_commit = commit;
        match self.state {
            // A probe with entries waits for its response. An empty one does so only if the peer's disk is full.
            ProgressState::Probe => self.paused |= last.is_some() || self.is_disk_full,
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

    /// Records the commit index that a heartbeat has carried.
    pub fn on_commit_sent(&mut self, commit: Index) {
        self.sent_commit = commit;
    }

    /// Records that a client of the peer waits for the commit of `index`.
    pub(super) fn record_waiting_client(&mut self, index: Index) {
        self.client_awaited_commit = self.client_awaited_commit.max(index);
    }

    /// Whether a client of the peer still waits. The wait ends when the peer has the awaited entry, and was told that it is committed.
    pub(super) fn has_waiting_client(&self) -> bool {
        self.client_awaited_commit > self.matched.min(self.sent_commit)
    }

    /// Whether a newer commit index should be sent to the peer at once, and not only with the next append or heartbeat.
    ///
    /// That holds until the peer was sent two commit indexes: the one that its clients wait for, and `urgent_commit`. The leader chooses
    /// `urgent_commit` for all peers, for example as the index of its last configuration change.
    pub(super) fn needs_commit_at_once(&self, urgent_commit: Index) -> bool {
        self.sent_commit < self.client_awaited_commit.max(urgent_commit)
    }

    /// Whether sending `commit` would let the peer commit more of the entries that it was sent.
    pub fn can_bump_commit(&self, commit: Index) -> bool {
        commit > self.sent_commit && self.sent_commit < self.next.prev()
    }

    /// Handles an acknowledgement up to `last`. `leader_first` is the first index in the leader's log.
    /// Returns whether `matched` has risen, or the peer has entered `Replicate`.
    pub fn on_accepted(&mut self, last: Index, leader_first: Index) -> bool {
        let has_risen = last > self.matched;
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
            return false; // stale: the logs have matched at `prev` since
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

    /// Rewinds `next` after the transport has dropped the append that follows `prev`.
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

    /// Handles the peer's request for a snapshot that covers index `from`. The request is ignored during a transfer, and the peer
    /// repeats it if necessary.
    ///
    /// A `from` of zero means that the peer is a joining replica. It has no entries, even if an earlier replica on its node has
    /// acknowledged some.
    pub fn on_state_missing(&mut self, from: Index) {
        if std::mem::take(&mut self.expects_stale_request) && from == Index::ZERO {
            return; // if the request was not stale, the joining replica repeats it at the next heartbeat
        }
        if !matches!(self.state, ProgressState::Snapshot(_)) {
            self.state_missing = Some(from);
            if from == Index::ZERO {
                self.matched = Index::ZERO;
                self.paused = false; // a joining replica responds to a probe with this request
            }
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

    /// Frees the memory of an empty window.
    pub(super) fn shrink_queues(&mut self) {
        self.inflight.shrink_to_fit();
    }

    fn become_probe(&mut self) {
        self.next = match self.state {
            ProgressState::Snapshot(index) => self.matched.max(index).next(),
            ProgressState::Probe | ProgressState::Replicate => self.matched.next(),
        };
        self.reset(ProgressState::Probe);
        self.lower_sent_commit();
    }

    fn become_replicate(&mut self) {
        self.reset(ProgressState::Replicate);
        self.next = self.matched.next();
    }

    fn reset(&mut self, state: ProgressState) {
        self.state = state;
        self.paused = false;
        self.inflight = SmallQueue::default();
        self.inflight_bytes = 0;
    }

    /// Lowers `sent_commit` after `next` was rewound, because the lost appends also carried the commit index.
    fn lower_sent_commit(&mut self) {
        self.sent_commit = self.sent_commit.min(self.next.prev());
    }

    fn pop_inflight(&mut self) {
        if let Some((_, bytes)) = self.inflight.pop_front() {
            self.inflight_bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests;
