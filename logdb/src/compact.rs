//! Garbage collection of segments: rewrites the live records of the oldest segment, and frees the segments that are dead.
//!
//! The log of all groups is a sequence of *segment* files. It is written in *batches*, each with a header and a sequence number.
//! A record is *live* until a later one supersedes it: a truncation, a log compaction, a group's removal or a newer hard state.
//! A segment is *dead* when it has no live record.
//!
//! Each batch header names the oldest segment that is still needed, and thereby declares all older segments unneeded. A dead segment
//! is *freed* (its file is reused or deleted) only after two durable headers have declared it unneeded. One header is not enough,
//! because recovery may discard the newest batch as torn.
//!
//! The *compactor* does this garbage collection. Its work is distinct from Raft's *log compaction*, by which one group discards its old
//! entries. The log's background thread runs it in *turns*, which are steps of bounded size. Each turn does the following:
//!
//! 1. It frees the segments that the headers have declared unneeded ([`free`]).
//! 2. If the log is too large, it selects the oldest needed segment as the *victim* ([`victim`]). It then *moves* some live records out of
//!    that segment, by appending them again ([`moves`]).
//! 3. It starts an empty batch if a dead segment still waits for a header to declare it unneeded.

mod free;
mod moves;
mod victim;

use std::sync::Arc;
use std::time::Duration;

use crate::writer::Shared;
use moves::Cursor;
use victim::{Round, UnreadableVictim};

/// The log's size is limited to this many times its live bytes, plus [`SPACE_SEGMENTS`] segments. With this factor, the compactor
/// rewrites at most one byte for each appended byte.
pub const SPACE_FACTOR: u64 = 2;
/// Segments that a small log may use without being compacted.
pub const SPACE_SEGMENTS: u64 = 2;
/// The length of each pause in a *throttled* turn, which is a small turn that leaves more time for appends.
const PAUSE: Duration = Duration::from_millis(8);

/// Frees segments, with a bounded amount of work in each turn.
pub(crate) struct Compactor {
    shared: Arc<Shared>,
    /// The position at which the next turn continues the search for live records.
    cursor: Cursor,
    /// A victim with unreadable blocks of entries. It is not searched again until its live bytes decrease.
    unreadable_victim: Option<UnreadableVictim>,
    /// The progress of a pass that rewrites each segment once. It keeps a log that stays too large from being rewritten for ever.
    round: Round,
    /// The sequence number of the batch with the most recently moved records.
    last_move_sequence: u64,
    /// Whether turns may be throttled. The background thread sets this while the log grows slowly and the disk has space.
    pub(crate) may_throttle: bool,
    /// Whether the current turn is throttled.
    is_throttled: bool,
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
            let are_moves_pending = state.durable < self.last_move_sequence;
            if state.is_stopped() || !state.is_compaction_due || are_moves_pending {
                return false;
            }
            state.is_compaction_due = false;
        }
        self.free_dead_segments();
        // The plan lists the live records that this turn moves. It is `None` if no segment is to be rewritten.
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
        let is_batch_pending = self.request_batch();
        if self.is_throttled {
            std::thread::sleep(PAUSE);
        }
        is_batch_pending || is_search_unfinished
    }

    /// Starts an empty batch if a dead segment waits for a further header and no batch is pending. Returns whether any batch is pending
    /// now, and wakes the log's writer if so.
    fn request_batch(&self) -> bool {
        let woken = self.shared.state.put(|state| {
            // The segments before `oldest_needed` are dead. Those before `oldest_confirmed` have also been declared unneeded by two
            // durable headers.
            let needs_header = state.table.oldest_needed(state.durable) > state.oldest_confirmed;
            if needs_header && state.pending.is_empty() && !state.closing {
                state.open_batch();
            }
            if state.pending.is_empty() {
                return Err(()); // `put` wakes the writer only after `Ok`
            }
            Ok(())
        });
        woken.is_ok()
    }
}
