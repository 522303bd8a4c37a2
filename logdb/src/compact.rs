//! Garbage collection of segments: rewrites the live records of the oldest segment, and frees the segments that are dead.
//!
//! The log of all groups is a sequence of *segment* files. It is written in *batches*, each with a header and a sequence number.
//! A record is *live* until a later one supersedes it: a truncation, a log compaction, a group's removal or a newer hard state.
//! A segment is *dead* when it has no live record. Each batch header names the oldest segment that is still needed, and thereby
//! declares all older segments unneeded. A segment is *freed*, which means that its file is reused or deleted, only after that.
//!
//! The *compactor* does this garbage collection. Its work is distinct from Raft's *log compaction*, by which one group discards its old
//! entries. The log's background thread runs it in *turns*, which are steps of bounded size. Each turn does the following:
//!
//! 1. It frees the segments that the headers have declared unneeded.
//! 2. If the log is too large, it *moves* some live records out of the oldest needed segment, the *victim*, by appending them again.
//!    Entries are moved in *blocks*, which are the runs of one group's entries that were stored together.
//! 3. It starts an empty batch if a dead segment still waits for a header to declare it unneeded.
//!
//! # When a segment is freed
//!
//! - **Only the oldest segment is freed**, so a record never leaves the log before the records that it supersedes. Otherwise:
//!   1. segment 4 truncates entries of segment 3;
//!   2. segment 4 is freed first;
//!   3. a restart finds the entries of segment 3 again, which undoes a conflict that Raft had resolved (Atomix's issue 553).
//! - **A segment is dead only when all records that supersede its own are durable.** Otherwise:
//!   1. a group's removal is queued, and the segment with its entries is freed;
//!   2. the node crashes before the removal is synced;
//!   3. the group exists, but has lost its entries.
//! - **A segment is freed only after a durable header has declared it unneeded.** Recovery therefore knows which
//!   segments must exist, without a manifest. Otherwise:
//!   1. the file of a needed segment is lost;
//!   2. recovery assumes that it was freed;
//!   3. the node votes with an incomplete log.
//! - **A second durable header must confirm that declaration.** Recovery cannot distinguish a corrupt last batch from a torn write,
//!   so it discards that batch. With a single header:
//!   1. only the last batch declares segment 3 unneeded;
//!   2. segment 3 is reused, and that batch becomes corrupt;
//!   3. the previous header requires segment 3, so the log can be neither opened nor repaired.
//! - **A segment with readers is deleted instead of reused.** The readers' bytes stay valid, and occupy disk space until they
//!   are dropped.
//!
//! # When and how records are moved
//!
//! - **The victim is rewritten once the log is oversized**, so an idle group never pins disk space. The log is *oversized* when it
//!   exceeds [`SPACE_FACTOR`] times its live bytes plus [`SPACE_SEGMENTS`] segments. An earlier rewrite would be wasted, because the
//!   oldest segment nearly always dies by itself.
//! - **A move changes no group's data.** A group's *small state* (hard state, metadata and last compacted entry) is moved as one
//!   *checkpoint* record. Each block becomes a `Moved` record, which unlike an append truncates no later entries.
//! - **No outdated record is moved.** The in-memory *index* has the location of each live record. A move is checked against it under
//!   the lock that orders all writes.
//! - **An unreadable block pins its segment only until its group discards it.** The group is notified, and continues from a
//!   snapshot that covers the block. The segment is examined again whenever its live bytes decrease.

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

/// The log's size is limited to this many times its live bytes, plus [`SPACE_SEGMENTS`] segments. With this factor, the compactor
/// rewrites at most one byte for each appended byte.
pub const SPACE_FACTOR: u64 = 2;
/// Segments that a small log may use without being compacted.
pub const SPACE_SEGMENTS: u64 = 2;
/// The maximum number of groups that one turn examines.
const GROUPS_PER_TURN: usize = 256;
/// The approximate maximum of block bytes that one turn moves.
const BYTES_PER_TURN: u64 = 1 << 20;
/// The limits of a *throttled* turn, in bytes and in blocks. Appends wait for the lock while a turn's blocks are copied. The
/// compactor therefore uses smaller turns, with pauses, as long as it keeps up with the log's growth.
const THROTTLED_BYTES: u64 = 64 << 10;
const THROTTLED_BLOCKS: usize = 128;
/// A throttled turn pauses at its end, and after reading for this long. Reading is slow because a group's blocks are scattered.
const THROTTLED_READ_TIME: Duration = Duration::from_micros(400);
/// The length of each such pause.
const PAUSE: Duration = Duration::from_millis(8);

/// A position in the search for the victim's live records. The search visits the groups in order, and may take many turns.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Cursor {
    group: GroupId,
    /// The Raft index of the next entry to examine. Zero means the group's beginning, which includes its small state.
    index: Index,
}

impl Cursor {
    /// The position before the first group. The cursor returns here when a search is finished.
    const START: Self = Self {
        group: GroupId(0),
        index: Index(0),
    };
}

/// A block to move.
struct Move {
    group: GroupId,
    /// The block's location (`at`), and the range of its live entries (`first` to `last`).
    read: BlockRead,
}

/// The records that one turn moves out of the victim.
#[derive(Default)]
struct Plan {
    moves: Vec<Move>,
    /// The groups whose small state is at least partly in the victim.
    checkpoints: Vec<GroupId>,
    /// The sequence number of the victim's last batch.
    victim_last_batch: u64,
}

impl Plan {
    /// Returns whether the plan moves any record. If so, another turn must check whether the victim holds further live records.
    fn has_records(&self) -> bool {
        !self.moves.is_empty() || !self.checkpoints.is_empty()
    }
}

/// Frees segments, with a bounded amount of work in each turn.
pub(crate) struct Compactor {
    shared: Arc<Shared>,
    /// The position at which the next turn continues the search for live records.
    cursor: Cursor,
    /// A victim in which the last search found unreadable blocks, as `(id, live bytes at that time)`. No new search starts until
    /// its live bytes decrease.
    unreadable_victim: Option<(SegmentId, u64)>,
    round: Round,
    /// The sequence number of the batch with the most recently moved records.
    last_move_sequence: u64,
    /// Whether turns may be throttled. The background thread sets this while the log grows slowly and the disk has space.
    pub(crate) may_throttle: bool,
    /// Whether the current turn is throttled.
    is_throttled: bool,
}

/// The progress of shrinking an oversized log. A *round* takes many turns, and rewrites each segment once. The log can still be
/// oversized afterwards, if its blocks fill segments poorly. `Suspended` then keeps the same bytes from being moved for ever.
#[derive(Debug, Clone, Copy)]
enum Round {
    /// The log is within its size limit.
    NotNeeded,
    /// Each segment up to `last` is being rewritten once.
    Rewriting { last: SegmentId },
    /// The log is still oversized after a round. The next round starts when the segment `active` is full, or the live bytes fall
    /// below `min_live_bytes`.
    Suspended {
        active: SegmentId,
        min_live_bytes: u64,
    },
}

impl Round {
    /// Returns the next state of a log that is oversized. `oldest` is the victim, `active` is the segment that is being written, and
    /// `live` is the log's live bytes.
    fn next(self, oldest: SegmentId, active: SegmentId, live: u64, segment_bytes: u64) -> Self {
        match self {
            Self::NotNeeded => Self::Rewriting { last: active },
            Self::Rewriting { last } if oldest > last => Self::Suspended {
                active,
                min_live_bytes: live.saturating_sub(segment_bytes),
            },
            Self::Suspended {
                active: suspended_at,
                min_live_bytes,
            } if active > suspended_at || live < min_live_bytes => Self::Rewriting { last: active },
            Self::Rewriting { .. } | Self::Suspended { .. } => self,
        }
    }
}

impl Compactor {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            cursor: Cursor::START,
            unreadable_victim: None,
            round: Round::NotNeeded,
            last_move_sequence: 0,
            may_throttle: false,
            is_throttled: false,
        }
    }

    /// Does a bounded amount of work, and returns whether it made progress. Moved records go into the next batch,
    /// like any append. Nothing more is moved until that batch is durable, so that moves never crowd out appends.
    pub(crate) fn turn(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        self.is_throttled = false;
        {
            let mut state = shared.state.lock();
            // A fenced log has failed, and writes nothing more.
            let is_stopped = state.closing || state.fenced.is_some();
            // `state.durable` is the sequence number of the newest durable batch.
            if is_stopped || !state.is_compaction_due || state.durable < self.last_move_sequence {
                return false;
            }
            state.is_compaction_due = false;
        }
        self.free_dead_segments();
        let plan = {
            let state = shared.state.lock();
            let victim_last_batch = self.select_victim(&state);
            victim_last_batch.map(|last_batch| self.plan(&state, last_batch))
        };
        // An unfinished search counts as progress, so that the caller runs another turn. Usually the batch with the moved records
        // would trigger that turn, but a search that has found nothing yet writes no batch.
        let is_search_unfinished = plan.is_some_and(|plan| {
            self.execute(&plan);
            self.cursor != Cursor::START
        });
        // `put` runs the closure under the lock. `Ok` means that a batch is pending, and makes `put` wake the log's writer.
        let put_result = shared.state.put(|state| {
            // The segments before `oldest_needed` are dead. Those before `oldest_confirmed` have also been declared unneeded by two
            // durable headers. `is_confirmed` thus means that no dead segment waits for a further header.
            let is_confirmed = state.table.oldest_needed(state.durable) <= state.oldest_confirmed;
            if state.pending.is_empty() && !is_confirmed && !state.closing {
                // The dead segments wait for another header, and no batch is pending. An empty batch is started to carry one.
                // `make_pending` ensures that a pending batch has room for `more` bytes, within a size limit of `batch_bytes`.
                state.make_pending(/* more */ 0, /* batch_bytes */ u64::MAX);
            }
            if state.pending.is_empty() {
                return Err(());
            }
            Ok(())
        });
        let is_batch_pending = put_result.is_ok();
        if self.is_throttled {
            std::thread::sleep(PAUSE);
        }
        is_batch_pending || is_search_unfinished
    }

    /// Frees the segments that two durable headers have declared unneeded, and tells the observer (the engine) which compacted
    /// entries no longer take disk space.
    fn free_dead_segments(&self) {
        let mut retired = Vec::new(); // unmapping a segment takes milliseconds, so these are dropped after the lock is released
        let reclaimed = {
            let mut state = self.shared.state.lock();
            let oldest_confirmed = state.oldest_confirmed;
            while let Some(segment) = state.table.pop_older_than(oldest_confirmed) {
                let reuse = if segment.has_readers() {
                    Reuse::Forbidden
                } else {
                    Reuse::Allowed
                };
                // The reserve manages the spare segment files. It reuses or deletes this one.
                self.shared
                    .reserve
                    .retire(segment.id, segment.file_bytes, reuse);
                retired.push(segment);
            }
            // `reclaiming` tracks the entries that groups have discarded by log compaction. The observer is told of them once their
            // segment is freed and the log compaction is durable. `awaits_durability` means that the segment of some entries is freed,
            // but their log compaction is not durable yet.
            if retired.is_empty() && !state.index.reclaiming.awaits_durability {
                return;
            }
            let (first_batch, durable) = (state.table.first_sequence(), state.durable);
            let reclaimed = state.index.reclaiming.take_reclaimed(first_batch, durable);
            // Entries that still wait need another turn.
            state.is_compaction_due |= state.index.reclaiming.awaits_durability;
            reclaimed
        };
        let observer = self.shared.observer.lock().clone();
        if let Some(observer) = observer {
            for (group, index) in reclaimed {
                observer.on_reclaimed(group, index);
            }
        }
    }

    /// Decides whether this turn rewrites the victim, and updates `round` and `is_throttled`. Returns the sequence number of the
    /// victim's last batch, or `None` if nothing is to be rewritten.
    fn select_victim(&mut self, state: &State) -> Option<u64> {
        let active = state.table.active();
        let is_active_nearly_full = active.end >= active.file_bytes / 4 * 3;
        let active = active.id;
        let victim_id = state.table.oldest_needed(state.durable);
        let victim = state.table.iter().find(|s| s.id == victim_id)?;
        let is_unreadable = self.unreadable_victim == Some((victim.id, victim.live_bytes));
        if victim.id == active || victim.live_bytes == 0 || is_unreadable {
            return None;
        }
        let (used, live) = state.table.used_and_live_bytes();
        // A nearly full active segment means that the log will soon grow by another one, so the allowance is one segment smaller.
        // The allowance shrinks only this late, because a later rewrite has fewer live records to move.
        let allowed_segments = SPACE_SEGMENTS - u64::from(is_active_nearly_full);
        let segment_bytes = self.shared.options.segment_bytes;
        let allowance = allowed_segments * segment_bytes;
        let is_oversized = used > live * SPACE_FACTOR + allowance;
        self.round = if is_oversized {
            self.round.next(victim.id, active, live, segment_bytes)
        } else {
            Round::NotNeeded
        };
        let is_due = matches!(self.round, Round::Rewriting { .. });
        let is_far_behind = used > live * SPACE_FACTOR + (SPACE_SEGMENTS + 1) * segment_bytes;
        self.is_throttled = is_due && self.may_throttle && !is_far_behind;
        is_due.then(|| victim.last_sequence())
    }

    /// Selects the live records to move in this turn, and advances the cursor. No older segment has live records, so a live record is
    /// in the victim if its batch's sequence number is at most `victim_last_batch`.
    fn plan(&mut self, state: &State, victim_last_batch: u64) -> Plan {
        let mut plan = Plan {
            victim_last_batch,
            ..Plan::default()
        };
        let mut bytes = 0;
        let (max_bytes, max_blocks) = if self.is_throttled {
            (THROTTLED_BYTES, THROTTLED_BLOCKS)
        } else {
            (BYTES_PER_TURN, usize::MAX)
        };
        let start = std::mem::replace(&mut self.cursor, Cursor::START);
        for (nth, (id, group)) in state.index.groups_from(start.group).enumerate() {
            if nth == GROUPS_PER_TURN || bytes > max_bytes {
                self.cursor = Cursor {
                    group: id,
                    index: Index(0),
                };
                break;
            }
            let first = if id == start.group {
                start.index
            } else {
                Index(0)
            };
            if first == Index(0) && group.has_small_state_through(victim_last_batch) {
                plan.checkpoints.push(id);
            }
            // A span is the range of live entries in one stored block.
            let spans = group.spans_from(first);
            for span in spans.filter(|s| s.at.sequence <= victim_last_batch) {
                if bytes > max_bytes || plan.moves.len() == max_blocks {
                    self.cursor = Cursor {
                        group: id,
                        index: span.first,
                    };
                    return plan;
                }
                let read = state.block_read(span, span.first, span.last);
                bytes += u64::from(span.at.uncompressed_bytes);
                plan.moves.push(Move { group: id, read });
            }
        }
        plan
    }

    /// Reads the planned blocks without holding the lock, and then queues them and the checkpoints for the next batch.
    fn execute(&mut self, plan: &Plan) {
        let mut blocks = Vec::new();
        let mut unreadable = Vec::new();
        let mut reading_since = self.is_throttled.then(Instant::now);
        for planned in &plan.moves {
            // `may_pause` is false if the log urgently needs disk space or a new segment file, or is closing.
            if reading_since.is_some_and(|at| at.elapsed() > THROTTLED_READ_TIME)
                && self.shared.reserve.may_pause()
            {
                std::thread::sleep(PAUSE);
                reading_since = Some(Instant::now());
            }
            match planned.read.load(planned.group) {
                Ok(block) => {
                    let packed = Packed::new(&block, self.shared.options.compression);
                    blocks.push((planned, packed));
                }
                Err(LogError::Io(error)) if is_shortage(&*error) => {
                    tracing::warn!(%error, "the log is not made smaller now");
                    return; // memory or file descriptors are short; a later change of the log triggers another attempt
                }
                Err(error) => {
                    tracing::error!(%error, "a live block cannot be moved: its group is to give it up");
                    unreadable.push((planned.group, planned.read.last));
                }
            }
        }
        let has_unreadable = !unreadable.is_empty();
        self.report_unreadable(unreadable);
        let mut state = self.shared.state.lock();
        if state.closing || state.fenced.is_some() {
            return; // no further batch will be written
        }
        for (planned, packed) in blocks {
            self.move_block(&mut state, planned, &packed);
        }
        for id in &plan.checkpoints {
            let group = state.index.group(*id);
            // The group may have been removed, or its state written again, since the plan was made.
            let Some(group) = group.filter(|g| g.has_small_state_through(plan.victim_last_batch))
            else {
                continue;
            };
            let item = Item::Checkpoint(group.state.clone());
            state.make_pending(/* more */ 0, self.shared.options.batch_bytes);
            state.push(*id, &item, None);
        }
        self.last_move_sequence = state
            .pending
            .back()
            .map_or(self.last_move_sequence, |batch| batch.sequence);
        // The search has ended and has left unreadable blocks behind, so an immediate new search would only find them again.
        if has_unreadable && self.cursor == Cursor::START {
            let victim_id = state.table.oldest_needed(state.durable);
            let victim = state.table.iter().find(|segment| segment.id == victim_id);
            self.unreadable_victim = victim.map(|segment| (segment.id, segment.live_bytes));
        }
        state.is_compaction_due |= self.cursor != Cursor::START || plan.has_records();
    }

    /// Tells the observer of unreadable blocks, each given as its group and its last index.
    fn report_unreadable(&self, blocks: Vec<(GroupId, Index)>) {
        let observer = self.shared.observer.lock().clone();
        for (group, last) in blocks {
            if let Some(observer) = &observer {
                observer.on_unreadable(group, last);
            }
        }
    }

    /// Appends a copy of a block to the pending batch, if the index still points to the original.
    fn move_block(&self, state: &mut State, planned: &Move, packed: &Packed) {
        let group = state.index.group(planned.group);
        let mut spans = group
            .into_iter()
            .flat_map(|g| g.spans_from(planned.read.first));
        // The block may have been truncated, compacted or removed since the plan was made. The next turn then examines it again.
        let is_unchanged = spans.next().is_some_and(|s| {
            (s.at, s.first, s.last) == (planned.read.at, planned.read.first, planned.read.last)
        });
        drop(spans);
        if is_unchanged {
            let bytes = packed.bytes.len() as u64;
            state.make_pending(bytes, self.shared.options.batch_bytes);
            let item = Item::Moved(packed.item);
            state.push(planned.group, &item, Some(&packed.bytes));
        }
    }
}
