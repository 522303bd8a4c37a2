//! A leader's record of one peer: its `nextIndex` and `matchIndex` (Raft §5.3), and the flow control for appends.
//!
//! | State | The leader sends | Next state |
//! |---|---|---|
//! | `Probe` | One append at a time, to find where the logs match | `Replicate` when the peer accepts one |
//! | `Replicate` | A window of pipelined appends (thesis §10.2.2) | `Probe` after a rejection, a lost connection or a full disk |
//! | `Snapshot` | Only the snapshot (Raft §7) | `Probe` when the transfer ends, `Replicate` if the peer no longer needs it |
//!
//! A peer enters `Snapshot` when it needs compacted entries, or lacks the data of its state machine.
//!
//! The word "state" has two meanings in the names here. The field `state` is the replication state in the table. In `state_missing`
//! and `on_state_missing`, it is the data of the peer's state machine.
//!
//! This file has the record, and the transitions between the states. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `progress/appends.rs` | The appends in flight, and the responses to them |
//! | `progress/commit.rs` | The commit index that the peer was sent, and the one that it waits for |
//! | `progress/snapshot.rs` | Snapshot requests and transfers, and their backoff |
//! | `progress/reachability.rs` | The peer's last response, and lost connections |

mod appends;
mod commit;
mod reachability;
mod snapshot;

pub use self::appends::Window;
pub use self::snapshot::Retry;

use self::reachability::Reachability;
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
    /// Whether the peer has made or repeated that request since the last call of `expire_snapshot_request`.
    is_request_recent: bool,
    /// Whether the peer's disk is full. An empty append probes it after each heartbeat.
    is_disk_full: bool,
    /// Whether the peer has declined a snapshot since it last accepted entries. A peer declines by acknowledging index 0.
    pub(super) has_declined_snapshot: bool,
    /// Whether a snapshot transfer has just succeeded, so that the peer's next snapshot request may be stale. The leader ignores that
    /// request if the peer is new to the group. Without this rule:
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
    /// The sum of those sizes. In `Probe`, the size of the probe.
    inflight_bytes: usize,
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
            is_request_recent: false,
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

    /// Whether the peer needs no snapshot, has acknowledged an entry, and is at most `max_lag` entries behind `commit`. A learner is
    /// promoted only under this condition.
    pub(crate) fn is_within_lag(&self, commit: Index, max_lag: u64) -> bool {
        let has_data =
            self.state_missing.is_none() && !matches!(self.state, ProgressState::Snapshot(_));
        has_data && self.matched > Index::ZERO && commit.0 <= self.matched.0 + max_lag
    }

    /// Forgets what the peer has acknowledged, and probes its log again. `last` is the leader's last index.
    pub(super) fn forget_match(&mut self, last: Index) {
        self.matched = Index::ZERO;
        if !matches!(self.state, ProgressState::Snapshot(_)) {
            self.next = last.next();
            self.reset(ProgressState::Probe);
            self.schedule(Wanted::Append);
        }
        self.sent_commit = Index::ZERO;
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
}

#[cfg(test)]
mod tests;
