//! Getting segments back: publish, retire, and move what is still alive out of the oldest.
//!
//! Invariants:
//! - **Only the oldest segment is ever given back.** So an item that killed others (truncate,
//!   compact, remove, a newer hard state) never leaves the log before what it killed.
//!   Else: 1. segment 4 truncates entries of segment 3; 2. segment 4 is recycled first; 3. a
//!   restart finds the entries of segment 3 alive again: a conflict that Raft had resolved
//!   (atomix#553).
//! - **A segment is dead only when its last killer is durable.** Else: 1. a removal is queued and
//!   the segment recycled; 2. crash before the removal's sync; 3. the group has lost its entries.
//! - **A durable batch says that it is not needed before its file is touched** (`oldest` in the
//!   header). So recovery knows which segments must exist, and needs no manifest. Else: 1. a
//!   needed segment's file is lost; 2. recovery takes its absence for recycling; 3. it votes with
//!   half its memory.
//! - **Two durable batches say so.** The last one of all may rot before another proves that it was durable, and is
//!   then taken for torn. Else: 1. it alone says that segment 3 is not needed; 2. segment 3 is used again, and that
//!   batch rots; 3. the one before it needs segment 3: the log does not open, and cannot be repaired.
//! - **A segment that somebody reads is deleted and not used again**: who holds bytes of it keeps them, and its space
//!   with them, until they are dropped.
//! - **What is alive in the oldest segment is written again at the head** when the log is larger than
//!   [`SPACE_FACTOR`] times its live bytes and [`SPACE_SEGMENTS`] segments, and not before: nearly always the
//!   oldest dies by itself. So an idle group never pins the disk. Written again means: newest hard state,
//!   description and compaction point as one checkpoint item; entries as moved blocks, which replace the same
//!   entries and leave all others alone. Both are taken from the index under the lock that orders the log, so
//!   they say what is true at their place in it.
//! - **A block that cannot be read pins the log only until its group gives it up**: the group is told, goes on from
//!   a snapshot behind the block, and the block dies. The segment is looked at again whenever something in it has
//!   died.

use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::shortage::is_shortage;
use multiraft_engine::traits::LogError;
use multiraft_engine::types::{GroupId, Index};

use crate::format::Item;
use crate::pack::Packed;
use crate::reserve::Reuse;
use crate::segment::SegmentId;
use crate::state::{BlockRead, State};
use crate::writer::Shared;

/// The log is at most this many times its live bytes, plus [`SPACE_SEGMENTS`] segments: each byte that is written
/// may cost one that is moved, at most.
pub const SPACE_FACTOR: u64 = 2;
/// Segments that a small log may use without being compacted.
pub const SPACE_SEGMENTS: u64 = 2;
/// Groups looked at in one turn.
const GROUPS_PER_TURN: usize = 256;
/// Bytes of blocks moved in one turn, about.
const BYTES_PER_TURN: u64 = 1 << 20;
/// The same while there is time. Appends wait for the lock while a turn's blocks are copied.
const THROTTLED_BYTES: u64 = 64 << 10;
const THROTTLED_BLOCKS: usize = 128;
/// A pause follows each small turn, and so much reading: one group's blocks lie all over a segment.
const THROTTLED_READ_TIME: Duration = Duration::from_micros(400);
const PAUSE: Duration = Duration::from_millis(8);

/// Where a search for live items begins.
const START: (GroupId, Index) = (GroupId(0), Index(0));

/// A block to move.
struct Move {
    group: GroupId,
    read: BlockRead,
}

/// What a turn moves.
#[derive(Default)]
struct Plan {
    moves: Vec<Move>,
    /// Groups whose small state lies in the victim.
    checkpoints: Vec<GroupId>,
    /// Last sequence of the victim.
    through: u64,
}

impl Plan {
    /// There may be more where this was.
    fn found_something(&self) -> bool {
        !self.moves.is_empty() || !self.checkpoints.is_empty()
    }
}

/// Gives segments back, a bounded piece of work at a time.
pub(crate) struct Compactor {
    shared: Arc<Shared>,
    /// Where the search for live items goes on: in this group, with its entries from this one on.
    cursor: (GroupId, Index),
    /// A segment of which only blocks are left that cannot be read, and its live bytes then: there is nothing to
    /// move before these are fewer.
    unreadable: Option<(SegmentId, u64)>,
    round: Round,
    /// The batch with what was moved last.
    moved_in: u64,
    /// The log grows slowly, so turns may be small.
    pub(crate) may_throttle: bool,
    /// This turn is a small one.
    is_throttled: bool,
}

/// Where making a log smaller stands that is larger than it should be. Blocks that do not fill segments may keep
/// it so, and without a pause the same bytes would be moved for ever.
#[derive(Debug, Clone, Copy)]
enum Round {
    /// It is not too large.
    Done,
    /// All segments up to this one are cleared, once each.
    Clearing { last: SegmentId },
    /// They are, and it is too large still: another try when more than this segment is full, or less than this is alive.
    Suspended {
        active: SegmentId,
        min_live_bytes: u64,
    },
}

impl Round {
    fn next(self, oldest: SegmentId, active: SegmentId, live: u64, segment_bytes: u64) -> Self {
        match self {
            Self::Done => Self::Clearing { last: active },
            Self::Clearing { last } if oldest > last => Self::Suspended {
                active,
                min_live_bytes: live.saturating_sub(segment_bytes),
            },
            Self::Suspended {
                active: suspended_at,
                min_live_bytes,
            } if active > suspended_at || live < min_live_bytes => Self::Clearing { last: active },
            Self::Clearing { .. } | Self::Suspended { .. } => self,
        }
    }
}

impl Compactor {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            cursor: START,
            unreadable: None,
            round: Round::Done,
            moved_in: 0,
            may_throttle: false,
            is_throttled: false,
        }
    }

    /// One piece of work. What it writes goes into the next batch, as a shard's appends do; no more is moved before that
    /// one is durable, so that moves never crowd out appends. Tells whether it did something.
    pub(crate) fn turn(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        self.is_throttled = false;
        {
            let mut state = shared.state.lock();
            let is_stopped = state.closing || state.fenced.is_some();
            if is_stopped || !state.is_compaction_due || state.durable < self.moved_in {
                return false;
            }
            state.is_compaction_due = false;
        }
        self.retire();
        let plan = {
            let state = shared.state.lock();
            let victim = self.victim(&state);
            victim.map(|through| self.plan(&state, through))
        };
        // Nothing may have been found yet: then no batch comes that would call for the rest.
        let is_sweeping = plan.is_some_and(|plan| {
            self.execute(&plan);
            self.cursor != START
        });
        let put = shared.state.put(|state| {
            let is_confirmed = state.table.oldest_needed(state.durable) <= state.oldest_confirmed;
            if state.pending.is_empty() && !is_confirmed && !state.closing {
                // Without other traffic empty batches tell that segments are no longer needed.
                state.make_pending(0, u64::MAX);
            }
            if state.pending.is_empty() {
                return Err(()); // nobody needs to be woken
            }
            Ok(())
        });
        if self.is_throttled {
            std::thread::sleep(PAUSE);
        }
        put.is_ok() || is_sweeping
    }

    fn retire(&self) {
        let mut retired = Vec::new(); // unmapping takes milliseconds, so they outlive the lock
        let reclaimed = {
            let mut state = self.shared.state.lock();
            let oldest_confirmed = state.oldest_confirmed;
            while let Some(segment) = state.table.pop_older_than(oldest_confirmed) {
                let reuse = if segment.has_readers() {
                    Reuse::Forbidden
                } else {
                    Reuse::Allowed
                };
                self.shared
                    .reserve
                    .retire(segment.id, segment.file_bytes, reuse);
                retired.push(segment);
            }
            if retired.is_empty() && !state.index.reclaiming.is_early {
                return;
            }
            let (first, durable) = (state.table.first_sequence(), state.durable);
            let reclaimed = state.index.reclaiming.take_before(first, durable);
            // Its batch is pending, or on its way.
            state.is_compaction_due |= state.index.reclaiming.is_early;
            reclaimed
        };
        let observer = self.shared.observer.lock().clone();
        if let Some(observer) = observer {
            for (group, index) in reclaimed {
                observer.on_reclaimed(group, index);
            }
        }
    }

    /// The last sequence of the oldest segment, if the log is too large with it, or will be with the next one.
    fn victim(&mut self, state: &State) -> Option<u64> {
        let active = state.table.active();
        // Room for the next segment is made before it is begun; not much earlier, for meanwhile more dies by itself.
        let is_next_near = active.end >= active.file_bytes / 4 * 3;
        let active = active.id;
        let needed = state.table.oldest_needed(state.durable);
        let victim = state.table.iter().find(|s| s.id == needed)?;
        let is_unreadable = self.unreadable == Some((victim.id, victim.live_bytes));
        if victim.id == active || victim.live_bytes == 0 || is_unreadable {
            return None;
        }
        let (used, live) = state.table.used_and_live_bytes();
        let segments = SPACE_SEGMENTS - u64::from(is_next_near);
        let segment_bytes = self.shared.options.segment_bytes;
        let allowance = segments * segment_bytes;
        let is_too_large = used > live * SPACE_FACTOR + allowance;
        self.round = if is_too_large {
            self.round.next(victim.id, active, live, segment_bytes)
        } else {
            Round::Done
        };
        let is_due = matches!(self.round, Round::Clearing { .. });
        let is_far_behind = used > live * SPACE_FACTOR + (SPACE_SEGMENTS + 1) * segment_bytes;
        self.is_throttled = is_due && self.may_throttle && !is_far_behind;
        is_due.then(|| victim.last_sequence())
    }

    fn plan(&mut self, state: &State, through: u64) -> Plan {
        let mut plan = Plan {
            through,
            ..Plan::default()
        };
        let mut bytes = 0;
        let (max_bytes, max_blocks) = if self.is_throttled {
            (THROTTLED_BYTES, THROTTLED_BLOCKS)
        } else {
            (BYTES_PER_TURN, usize::MAX)
        };
        let (start, first) = std::mem::replace(&mut self.cursor, START);
        for (nth, (id, group)) in state.index.groups_from(start).enumerate() {
            if nth == GROUPS_PER_TURN || bytes > max_bytes {
                self.cursor = (id, Index(0));
                break;
            }
            let first = if id == start { first } else { Index(0) };
            if first == Index(0) && group.has_small_state_through(through) {
                plan.checkpoints.push(id);
            }
            let spans = group.spans_from(first);
            for span in spans.filter(|s| s.at.sequence <= through) {
                if bytes > max_bytes || plan.moves.len() == max_blocks {
                    self.cursor = (id, span.first);
                    return plan;
                }
                let read = state.block_read(span, span.first, span.last);
                bytes += u64::from(span.at.block_bytes);
                plan.moves.push(Move { group: id, read });
            }
        }
        plan
    }

    fn execute(&mut self, plan: &Plan) {
        let mut blocks = Vec::new();
        let mut unreadable = Vec::new();
        let mut resumed_at = self.is_throttled.then(Instant::now);
        for from in &plan.moves {
            if resumed_at.is_some_and(|at| at.elapsed() > THROTTLED_READ_TIME)
                && self.shared.reserve.may_pause()
            {
                std::thread::sleep(PAUSE);
                resumed_at = Some(Instant::now());
            }
            match from.read.load(from.group) {
                Ok(block) => {
                    let packed = Packed::new(&block, self.shared.options.compression);
                    blocks.push((from, packed));
                }
                Err(LogError::Io(error)) if is_shortage(&*error) => {
                    tracing::warn!(%error, "the log is not made smaller now");
                    return; // until the log has other news
                }
                Err(error) => {
                    tracing::error!(%error, "a live block cannot be moved: its group is to give it up");
                    unreadable.push((from.group, from.read.last));
                }
            }
        }
        let has_unreadable = !unreadable.is_empty();
        self.report_unreadable(unreadable);
        let mut state = self.shared.state.lock();
        if state.closing || state.fenced.is_some() {
            return; // nobody writes any more
        }
        for (from, packed) in blocks {
            self.move_block(&mut state, from, &packed);
        }
        for id in &plan.checkpoints {
            let group = state.index.group(*id);
            // It may have been removed or written meanwhile.
            let Some(group) = group.filter(|g| g.has_small_state_through(plan.through)) else {
                continue;
            };
            let item = Item::Checkpoint(group.state.clone());
            state.make_pending(0, self.shared.options.batch_bytes);
            state.push(*id, &item, None);
        }
        self.moved_in = state
            .pending
            .back()
            .map_or(self.moved_in, |batch| batch.sequence);
        if has_unreadable && self.cursor == START {
            let needed = state.table.oldest_needed(state.durable);
            let oldest = state.table.iter().find(|segment| segment.id == needed);
            self.unreadable = oldest.map(|segment| (segment.id, segment.live_bytes));
        }
        state.is_compaction_due |= self.cursor != START || plan.found_something();
    }

    fn report_unreadable(&self, blocks: Vec<(GroupId, Index)>) {
        let observer = self.shared.observer.lock().clone();
        for (group, last) in blocks {
            if let Some(observer) = &observer {
                observer.on_unreadable(group, last);
            }
        }
    }

    fn move_block(&self, state: &mut State, from: &Move, packed: &Packed) {
        let group = state.index.group(from.group);
        let mut spans = group
            .into_iter()
            .flat_map(|g| g.spans_from(from.read.first));
        // It may have been cut, compacted or removed meanwhile: then the next turn looks again.
        let unchanged = spans.next().is_some_and(|s| {
            (s.at, s.first, s.last) == (from.read.at, from.read.first, from.read.last)
        });
        drop(spans);
        if unchanged {
            let bytes = packed.bytes.len() as u64;
            state.make_pending(bytes, self.shared.options.batch_bytes);
            let item = Item::Moved(packed.item);
            state.push(from.group, &item, Some(&packed.bytes));
        }
    }
}
