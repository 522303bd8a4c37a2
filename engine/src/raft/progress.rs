//! What a leader knows of one peer (Raft §5.3 `nextIndex` and `matchIndex`), and how much it may send.
//!
//! ```text
//!   ┌─ rejected, unreachable ──────────┐     Probe: one append, then wait for word.
//!   ▼                                  │     Replicate: optimistic, a window of appends in flight.
//! Probe ── accepted ──────────▶ Replicate    Snapshot: wait for the state that replaces entries
//!   │ ▲                                ▲               that the leader no longer has.
//!   │ └─ sent, failed ─┐               │
//!   └─ entry compacted ┴▶ Snapshot ────┘ accepted from where our log begins
//! ```

use std::ops::RangeInclusive;

use super::effects::SnapshotOutcome;
use crate::small_queue::SmallQueue;
use crate::types::Index;

/// How the leader sends to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgressState {
    /// Where the logs agree is not known: one append at a time.
    Probe,
    /// They agree up to `matched`: pipelined.
    Replicate,
    /// It needs the snapshot whose last entry this is.
    Snapshot(Index),
}

/// What the leader wants to tell a peer when messages are composed next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Wanted {
    /// Nothing.
    #[default]
    Nothing,
    /// Entries, if it lacks some.
    Entries,
    /// An append in any case: it tells the commit index, or asks where the logs agree.
    Append,
}

/// Whether messages get to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// As far as is known.
    Open,
    /// Something did not leave this node, or may be lost, and no word came since.
    CutOff,
    /// The same, but its node has connected since.
    Reconnected,
}

/// The leader's view of one peer's log.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Progress {
    /// Known to be on the peer's stable storage.
    pub matched: Index,
    /// The next entry to send.
    pub next: Index,
    /// How to send.
    pub state: ProgressState,
    /// Word came since the last check of the quorum (thesis §6.2).
    pub recent_active: bool,
    /// The change that has added the peer is at or before this entry.
    added_by: Index,
    /// The leader's tick in which word came last.
    heard: Option<u64>,
    /// Whether what was sent to it last can arrive.
    reach: Reach,
    /// What to tell it next.
    pub wanted: Wanted,
    /// It has lost the state before this entry, and needs a snapshot although its log is fine.
    pub state_missing: Option<Index>,
    /// Its disk takes no entries: a probe without any asks at each heartbeat whether it does again.
    has_no_room: bool,
    /// Its last acknowledgement was that of an empty log, as after a snapshot that it has ignored.
    pub(super) has_declined: bool,
    /// A transfer has ended on its own connection, and may have overtaken a request for that state.
    expects_stale_request: bool,
    /// When it may be sent a snapshot again.
    pub snapshot_retry: Retry,
    /// The highest commit index on its way to the peer.
    sent_commit: Index,
    /// A client at the peer waits for this entry to be committed.
    awaited: Index,
    /// A probe is out, the window is full, or an append was dropped here: send nothing until word comes.
    paused: bool,
    /// Last index and bytes of each append in flight.
    inflight: SmallQueue<(Index, usize)>,
    inflight_bytes: usize,
}

/// When to send again what could not be sent: after a pause that doubles, half of it drawn.
///
/// Else: 1. a node comes back without its disk, and thousands of groups have a snapshot for it; 2. it takes
/// a few at a time, and all others are refused; 3. each of them comes again with the next heartbeat, ten
/// times a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retry {
    failures: u32,
    /// Not before this tick of the leader.
    at: u64,
}

impl Retry {
    /// The longest pause is the first one doubled so often: a peer that can take it again must not wait
    /// long.
    const DOUBLINGS: u32 = 2;

    /// Whether it is time.
    pub fn is_due(&self, tick: u64) -> bool {
        tick >= self.at
    }

    /// It failed at this tick. `first` is the first pause in ticks, and `draw` draws from a range.
    pub fn on_failure(
        &mut self,
        tick: u64,
        first: u32,
        draw: impl FnOnce(RangeInclusive<u64>) -> u64,
    ) {
        let pause = u64::from(first) << self.failures.min(Self::DOUBLINGS);
        self.failures = self.failures.saturating_add(1);
        self.at = tick + draw(pause.div_ceil(2)..=pause);
    }
}

/// Limits of one peer's window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// Appends in flight at most.
    pub messages: usize,
    /// Bytes of blocks in flight at most; a single larger append still goes.
    pub bytes: usize,
}

impl Progress {
    /// What a new leader assumes: nothing, and that the logs agree to the end (Raft §5.3).
    pub fn new(last: Index) -> Self {
        Self {
            matched: Index::ZERO,
            next: last.next(),
            state: ProgressState::Probe,
            recent_active: false,
            added_by: Index::ZERO,
            heard: None,
            reach: Reach::Open,
            wanted: Wanted::Nothing,
            state_missing: None,
            has_no_room: false,
            has_declined: false,
            expects_stale_request: false,
            snapshot_retry: Retry::default(),
            sent_commit: Index::ZERO,
            awaited: Index::ZERO,
            paused: false,
            inflight: SmallQueue::default(),
            inflight_bytes: 0,
        }
    }

    /// A peer that just joined. It counts as alive at first: the check of the quorum must not end a
    /// leadership before the newcomer could speak.
    pub fn joined(last: Index) -> Self {
        Self {
            next: last.max(Index(1)),
            recent_active: true,
            ..Self::new(last)
        }
    }

    /// The same for a member of the configuration with this index.
    pub(super) fn in_configuration(self, added_by: Index) -> Self {
        Self { added_by, ..self }
    }

    /// Whether the peer holds the change that has added it. An earlier replica on its node may still be deleted before that.
    pub(super) fn has_arrived(&self) -> bool {
        self.matched > Index::ZERO && self.matched >= self.added_by
    }

    /// Word came in this tick of the leader.
    pub fn on_word(&mut self, tick: u64) {
        self.recent_active = true;
        self.reach = Reach::Open;
        self.heard = Some(tick);
    }

    /// So many ticks have passed in which it had nothing to say.
    pub fn on_rested(&mut self, ticks: u32) {
        if self.reach == Reach::Open {
            self.heard = self.heard.map(|heard| heard + u64::from(ticks));
        }
    }

    /// Whether word came in this tick of the leader or later.
    pub fn is_heard_since(&self, tick: u64) -> bool {
        self.heard.is_some_and(|heard| heard >= tick)
    }

    /// Whether something did not get to it, and no word came since.
    pub fn is_cut_off(&self) -> bool {
        self.reach != Reach::Open
    }

    /// Whether it is cut off, and its node has not connected since.
    pub(super) fn is_away(&self) -> bool {
        self.reach == Reach::CutOff
    }

    pub(super) fn on_reconnected(&mut self) {
        self.reach = Reach::Reconnected;
    }

    /// Whether it can be reached, and holds the log up to `end`.
    pub fn keeps_up(&self, end: Index) -> bool {
        self.reach == Reach::Open && self.matched >= end
    }

    /// Whether it holds the log but for the last entries before `commit`, and the state that belongs to it.
    pub fn is_near(&self, commit: Index, most_lag: u64) -> bool {
        let has_state =
            self.state_missing.is_none() && !matches!(self.state, ProgressState::Snapshot(_));
        has_state && self.matched > Index::ZERO && commit.0 <= self.matched.0 + most_lag
    }

    /// Behind which entry the log is needed for it; `None` when it needs a snapshot first, and none is on its way.
    pub fn needed(&self) -> Option<Index> {
        match self.state {
            ProgressState::Snapshot(index) => Some(index),
            ProgressState::Probe | ProgressState::Replicate if self.state_missing.is_some() => None,
            ProgressState::Replicate => Some(self.matched),
            ProgressState::Probe => Some(self.matched.max(self.next.prev())),
        }
    }

    /// Whether it is being sent a snapshot, or cannot go on from a log that begins after `floor`.
    pub(crate) fn awaits_snapshot(&self, floor: Index) -> bool {
        matches!(self.state, ProgressState::Snapshot(_)) || self.needed() < Some(floor)
    }

    /// Whether nothing may be sent now.
    pub fn is_paused(&self) -> bool {
        self.paused || matches!(self.state, ProgressState::Snapshot(_))
    }

    /// Whether it may be sent entries; an append without any may ask in any case.
    pub fn takes_entries(&self, window: Window) -> bool {
        !self.has_no_room && !self.is_full(window)
    }

    /// Whether the window takes no more entries.
    fn is_full(&self, window: Window) -> bool {
        self.state == ProgressState::Replicate
            && (self.inflight.len() >= window.messages || self.inflight_bytes >= window.bytes)
    }

    /// Asks for more to be told at the next occasion.
    pub fn want(&mut self, wanted: Wanted) {
        self.wanted = self.wanted.max(wanted);
    }

    /// An append with entries up to `last` left; `None` for one without entries.
    pub fn on_sent(&mut self, last: Option<Index>, bytes: usize, commit: Index, window: Window) {
        self.sent_commit = commit;
        match self.state {
            ProgressState::Probe => self.paused |= last.is_some() || self.has_no_room,
            ProgressState::Replicate => {
                if let Some(last) = last {
                    self.next = last.next();
                    self.inflight.push_back((last, bytes));
                    self.inflight_bytes += bytes;
                }
                self.paused = self.is_full(window);
            }
            ProgressState::Snapshot(_) => {}
        }
    }

    /// A heartbeat told this commit index.
    pub fn on_commit_sent(&mut self, commit: Index) {
        self.sent_commit = commit;
    }

    /// A client at the peer waits for this entry to be committed.
    pub(super) fn await_commit(&mut self, index: Index) {
        self.awaited = self.awaited.max(index);
    }

    /// Whether a client at the peer waits for an entry or a commit index.
    pub(super) fn has_client(&self) -> bool {
        self.awaited > self.matched.min(self.sent_commit)
    }

    /// Whether the peer waits for a newer commit index than it was sent. All peers wait for `urgent`.
    pub(super) fn awaits_commit(&self, urgent: Index) -> bool {
        self.sent_commit < self.awaited.max(urgent)
    }

    /// Whether telling `commit` moves the peer's commit index within what it was sent.
    pub fn can_bump_commit(&self, commit: Index) -> bool {
        commit > self.sent_commit && self.sent_commit < self.next.prev()
    }

    /// The peer holds everything up to `last`; our log begins at `first`. Returns whether that
    /// changed anything.
    pub fn on_accepted(&mut self, last: Index, first: Index) -> bool {
        let is_news = last > self.matched;
        self.has_no_room = false;
        self.has_declined = false;
        self.expects_stale_request = false;
        if is_news {
            self.matched = last;
            self.next = self.next.max(last.next());
            self.paused = false;
        }
        match self.state {
            ProgressState::Probe if is_news || self.matched == last => self.become_replicate(),
            ProgressState::Snapshot(_) if is_news && self.matched.next() >= first => {
                // However it got there: it can go on from our log.
                self.become_replicate();
            }
            ProgressState::Replicate if is_news => {
                while self.inflight.front().is_some_and(|part| part.0 <= last) {
                    self.free_first();
                }
            }
            ProgressState::Probe | ProgressState::Snapshot(_) | ProgressState::Replicate => {
                return is_news;
            }
        }
        true
    }

    /// The peer holds everything up to `last`, and its disk takes no more. Returns whether it held less before.
    pub fn on_no_room(&mut self, last: Index) -> bool {
        if matches!(self.state, ProgressState::Snapshot(_)) {
            return false;
        }
        let is_news = last > self.matched;
        self.matched = self.matched.max(last);
        self.become_probe();
        self.has_no_room = true;
        self.paused = true;
        is_news
    }

    /// The peer refused an append after `prev`; its log may agree up to `hint`. Returns whether
    /// the answer was to something still open.
    pub fn on_rejected(&mut self, prev: Index, hint: Index) -> bool {
        if prev <= self.matched {
            return false; // from before the match: stale
        }
        if self.state == ProgressState::Replicate {
            self.become_probe();
            return true;
        }
        if prev != self.next.prev() {
            return false; // not the probe that is out
        }
        self.next = prev.min(hint.next()).max(self.matched.next());
        self.lower_sent_commit();
        self.paused = false;
        true
    }

    /// The peer is alive: a lost probe or a window of lost appends may be asked about.
    pub fn on_heartbeat_response(&mut self, last: Index) {
        self.paused = false;
        if self.matched < last || self.state == ProgressState::Probe {
            self.want(Wanted::Append);
        }
    }

    /// Appends in flight are lost, or may be.
    pub fn on_unreachable(&mut self) {
        self.reach = Reach::CutOff;
        if self.state == ProgressState::Replicate {
            self.become_probe();
        }
    }

    /// The append that follows `prev` never left this node. The entries go again from there, but only after
    /// the peer's next word. Else: 1. a peer is down, and thousands of groups have entries for it; 2. each
    /// proposal makes an append that is dropped as well.
    pub fn on_unsent(&mut self, prev: Index) {
        if self.state == ProgressState::Replicate {
            let first = prev.max(self.matched).next();
            self.next = self.next.min(first);
            while let Some(&(last, bytes)) = self.inflight.back()
                && last >= first
            {
                self.inflight.pop_back();
                self.inflight_bytes -= bytes;
            }
            self.lower_sent_commit();
        }
        self.paused = true;
        self.reach = Reach::CutOff;
    }

    /// It needs a snapshot that covers `from`, whatever its log holds; one that is on its way will
    /// do, or it asks again. From zero on: it left and came back, and has nothing more of what it
    /// acknowledged before.
    pub fn on_state_missing(&mut self, from: Index) {
        if std::mem::take(&mut self.expects_stale_request) && from == Index::ZERO {
            return; // a joiner that does lack the state asks again at the next heartbeat
        }
        if !matches!(self.state, ProgressState::Snapshot(_)) {
            self.state_missing = Some(from);
            if from == Index::ZERO {
                self.matched = Index::ZERO;
                self.paused = false; // this is a joiner's response to the probe
            }
            self.want(Wanted::Append);
        }
    }

    /// It gets the snapshot that ends at `index`.
    pub fn become_snapshot(&mut self, index: Index) {
        self.state_missing = None;
        self.reset(ProgressState::Snapshot(index));
        self.next = index.next();
        self.sent_commit = index;
    }

    /// Sending the snapshot has ended: wait for word of the peer, or for a heartbeat.
    pub fn on_snapshot_ended(&mut self, outcome: SnapshotOutcome) {
        if !matches!(self.state, ProgressState::Snapshot(_)) {
            return;
        }
        match outcome {
            SnapshotOutcome::Sent => self.expects_stale_request = true,
            SnapshotOutcome::Failed => self.state = ProgressState::Probe, // from the match again
        }
        self.become_probe();
        self.paused = true;
    }

    /// Gives back the room of an empty window.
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

    /// What may be lost was perhaps never heard.
    fn lower_sent_commit(&mut self) {
        self.sent_commit = self.sent_commit.min(self.next.prev());
    }

    fn free_first(&mut self) {
        if let Some((_, bytes)) = self.inflight.pop_front() {
            self.inflight_bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests;
