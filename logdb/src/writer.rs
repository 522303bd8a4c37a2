//! The writer of the write-ahead log, which implements group commit. Appends collect in *pending batches*. The writer makes one batch
//! durable at a time, at the end of the *active segment*, which is the log's newest file. It then notifies the log's *observer*, which
//! is the Raft engine.
//!
//! ```text
//! appends ─▶ pending batch ─▶ take ─▶ write ─▶ sync ─▶ notify the observer ─▶ …
//!            the next batch fills while this one is in flight, and no timer delays it
//! ```
//! Invariants:
//! - One batch is in flight at a time, so a crash tears at most one.
//! - A failed write or sync *fences* the log: it refuses all appends until it is opened again. A retry would be unsafe:
//!   1. the sync fails, and the kernel marks the lost pages clean;
//!   2. the next sync succeeds;
//!   3. the log acknowledges data that is not on disk.
//! - The observer is notified of a batch only after its sync.
//!
//! Recovery cannot tell a corrupt last batch from a torn write, and discards that batch. Once batch n + 1 exists, its header
//! *proves* that batch n was durable, so recovery reports a corruption in batch n as an error. While the last batch has data, no header
//! proves it (`is_tail_unproven`). An idle log therefore appends an empty batch, which gives that proof and has nothing to lose itself.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use multiraft_engine::traits::{LogError, LogObserver};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::batch::{PendingBatch, SpareVectors};
use crate::handoff::{BatchWriter, Handoff, Turn};
use crate::index_file::{Ending, IndexFile};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::reserve::Reserve;
use crate::seeds::Seeds;
use crate::segment::{Segment, SegmentId};
use crate::state::State;
use crate::zeroing::Zeroing;

/// The maximum bytes written between two checks of the free space. Each check also wakes the *compactor*, which frees old segments.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 1 << 20;
/// The observer may do brief work on the writer's thread after a batch of at most this size, provided that no other batch waits.
const MAX_INLINE_BATCH_BYTES: u64 = 32 << 10;
/// From this size on, the time to write a batch depends more on its bytes than on its sync.
const LARGE_BATCH_BYTES: u64 = 256 << 10;
/// The log refuses new entries while more than this many batches of full size wait for the writer.
const MAX_QUEUED_BATCHES: u64 = 8;

/// The state that all threads and handles of one log share.
pub(crate) struct Shared {
    /// The log's in-memory state. [`Handoff`] is a lock that also decides which thread runs the writer.
    pub(crate) state: Handoff<State>,
    /// The receiver of the notifications that appends are durable, or that the log is fenced.
    pub(crate) observer: Mutex<Option<Arc<dyn LogObserver>>>,
    /// The reserve of preallocated files for the next segments. It also tracks the free disk space.
    pub(crate) reserve: Reserve,
    pub(crate) options: Options,
    pub(crate) seeds: Seeds,
    pub(crate) metrics: Metrics,
    /// The number of entries that have become durable. It is not in [`Metrics`], because a new public field would break the API.
    pub(crate) entries: Counter,
    /// The total time spent on writing batches of at least [`LARGE_BATCH_BYTES`], in microseconds.
    pub(crate) large_batch_micros: Counter,
    /// Whether the pending batches exceed the limit of [`MAX_QUEUED_BATCHES`].
    pub(crate) is_behind: AtomicBool,
}

impl Shared {
    /// Updates `is_behind`. The caller holds the state's lock. The entries that the compactor copies out of old segments are not counted,
    /// because the log's own maintenance must not cause appends to be refused.
    pub(crate) fn update_is_behind(&self, state: &State) {
        let bytes = state.pending.iter().map(PendingBatch::appended_bytes);
        let bytes: u64 = bytes.sum();
        let is_behind = bytes > MAX_QUEUED_BATCHES * self.options.batch_bytes;
        self.is_behind.store(is_behind, Ordering::Relaxed);
    }
}

/// Writes the log's batches. One attempt to write a batch is a *turn*, and [`Turn`] is its outcome.
///
/// Normally the turns run on the log's own thread, or on a thread that waits for its own append.
/// [`LogDb::open_on`](crate::LogDb::open_on) starts no thread, so its caller must drive the writer by calling [`Self::turn`].
pub struct Writer {
    shared: Arc<Shared>,
    /// The bytes that remain to be written until the next check of the free space.
    bytes_until_check: u64,
    /// The contents of the active segment's index file so far. That file lists the changes that the segment holds, so that a restart
    /// need not scan the segment. The value is `None` if recovery did not build one, because an operator has repaired the log.
    index_file: Option<IndexFile>,
    /// Writes zeroes ahead of the log's end, which makes small batches faster.
    zeroing: Zeroing,
    /// The last batch's vectors, for reuse. They go back to the state when the next batch is taken, because the lock is held then anyway.
    spare_vectors: SpareVectors,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, index_file: Option<IndexFile>) -> Self {
        let mut zeroing = Zeroing::default();
        zeroing.on_segment(shared.state.lock().table.active_file().written_bytes());
        Self {
            shared,
            bytes_until_check: 0,
            index_file,
            zeroing,
            spare_vectors: SpareVectors::default(),
        }
    }

    /// Makes the oldest pending batch durable.
    pub fn turn(&mut self) -> Turn {
        let (sequence, bytes) = {
            let mut state = self.shared.state.lock();
            if state.fenced.is_some() {
                return Turn::Fenced;
            }
            let Some(batch) = state.pending.front_mut() else {
                return Turn::Idle;
            };
            batch.is_closed = true;
            (batch.sequence, batch.padded_bytes())
        };
        if let Err(error) = self.roll_if_full(bytes, sequence) {
            tracing::debug!(%error, "no log segment for the next batch, waiting for disk space");
            self.shared.reserve.refresh_space();
            return Turn::Full;
        }
        self.write_oldest_batch()
    }

    /// Completes a clean shutdown once no batch is pending: calls [`Self::prove_tail`], and records the end of the
    /// log in an index file. Later appends are refused. The log's own thread does this at
    /// [`LogDb::close`](crate::LogDb::close), so only a caller that drives the writer needs it.
    pub fn finish(&mut self) {
        self.shared.state.lock().closing = true;
        self.prove_tail();
        let (is_clean, id, file_bytes) = {
            let state = self.shared.state.lock();
            let is_drained = state.fenced.is_none() && state.pending.is_empty();
            let is_clean = is_drained && !state.is_tail_unproven;
            let active = state.table.active();
            (is_clean, active.id, active.file_bytes)
        };
        if is_clean && let Some(index_file) = self.index_file.take() {
            let reserve = &self.shared.reserve;
            reserve.queue_index_file(id, file_bytes, index_file, Ending::Closed);
            reserve.store_index_files();
        }
    }

    /// Writes an empty batch after the newest one, if that one has data. The empty batch proves that its predecessor was durable,
    /// so recovery reports corruption there instead of discarding it as a torn write. Without this proof, an idle node could
    /// lose its last vote.
    ///
    /// The log's own thread does this at a clean shutdown and after one idle second, so only a caller that drives the
    /// writer needs it.
    pub fn prove_tail(&mut self) {
        {
            let mut state = self.shared.state.lock();
            if !state.is_tail_unproven {
                return;
            }
            // This starts an empty batch, unless a pending one still accepts appends. In both cases, that batch's header is the proof.
            state.open_batch();
        }
        self.turn();
    }

    /// Writes the oldest pending batch, which must fit into the active segment.
    fn write_oldest_batch(&mut self) -> Turn {
        let (batch, header, bytes, file, offset) = {
            let mut state = self.shared.state.lock();
            let mut batch = state.pending.pop_front().expect("nobody else takes one");
            state.spare_vectors = std::mem::take(&mut self.spare_vectors);
            let oldest = state.table.oldest_needed(state.durable);
            let active = state.table.active();
            let header = batch.header(state.durable, oldest, active.file_bytes);
            let generation = self.shared.seeds.generation(active.id);
            let (file, offset) = (state.table.active_file(), active.end);
            // `seal` completes the batch with its header and padding.
            let bytes = batch.seal(&header, generation);
            // The cache keeps the recent batches readable, and returns a reference to the bytes.
            let bytes = state.cache.push(batch.sequence, bytes);
            (batch, header, bytes, file, offset)
        };
        assert!(
            header.synced_through + 1 == header.sequence,
            "one batch at a time"
        );
        let padded_bytes = header.padded_bytes();
        let started = Instant::now();
        if let Err(error) = file.write_durable_at(&bytes, offset) {
            return self.fence(error);
        }
        drop(bytes); // this reference would keep the cache from reusing the buffer
        if let Some(index_file) = &mut self.index_file {
            index_file.push(&header, batch.items());
        }
        let metrics = &self.shared.metrics;
        let time = started.elapsed();
        metrics.on_batch(padded_bytes, batch.appends, time);
        if padded_bytes >= LARGE_BATCH_BYTES {
            self.shared
                .large_batch_micros
                .inc_by(time.as_micros().try_into().unwrap_or(0));
        }
        self.shared.entries.inc_by(batch.entries);
        let is_space_check_due = self.bytes_until_check < padded_bytes;
        self.bytes_until_check = if is_space_check_due {
            SPACE_CHECK_INTERVAL_BYTES.min(self.shared.options.segment_bytes / 8)
        } else {
            self.bytes_until_check - padded_bytes
        };
        self.on_batch_durable(&batch, header.oldest, padded_bytes, is_space_check_due);
        self.spare_vectors = batch.into_spare_vectors();
        if is_space_check_due {
            self.shared.reserve.refresh_space();
        }
        match (self.zeroing).after_batch(&*file, header.file_bytes, offset, padded_bytes) {
            Ok(()) => Turn::Worked,
            Err(error) => self.fence(error),
        }
    }

    /// Switches to the next segment if the batch with this `sequence` number and size (`bytes`) does not fit into the active one.
    fn roll_if_full(&mut self, bytes: u64, sequence: u64) -> io::Result<()> {
        let (full_segment, full_file_bytes) = {
            let state = self.shared.state.lock();
            let active = state.table.active();
            if active.end + bytes <= active.file_bytes {
                return Ok(());
            }
            (active.id, active.file_bytes)
        };
        let next = self.shared.reserve.take_next(bytes)?;
        self.zeroing.on_segment(next.written);
        let segment = Segment::new(next.id, next.file, next.bytes, sequence);
        let mut state = self.shared.state.lock();
        state.table.push(segment);
        state.is_compaction_due = true;
        drop(state);
        self.shared.reserve.refresh_space();
        if let Some(index_file) = self.index_file.replace(IndexFile::default()) {
            let reserve = &self.shared.reserve;
            reserve.queue_index_file(full_segment, full_file_bytes, index_file, Ending::Sealed);
        }
        Ok(())
    }

    /// Records that a batch is durable, and notifies its waiters. `oldest` is the oldest needed segment according to the batch's header,
    /// and `bytes` is the batch's size on disk.
    fn on_batch_durable(
        &self,
        batch: &PendingBatch,
        oldest: SegmentId,
        bytes: u64,
        is_space_check_due: bool,
    ) {
        let is_compaction_due = {
            let mut state = self.shared.state.lock();
            state.table.place(batch.sequence, bytes);
            state.durable = batch.sequence;
            // Each header names the oldest segment that is still needed. `oldest_published` comes from the newest durable header, and
            // `oldest_confirmed` from the header before it. Only segments before `oldest_confirmed` are freed, because recovery may
            // discard the newest batch as torn.
            state.oldest_confirmed = state.oldest_published;
            state.oldest_published = oldest;
            state.is_tail_unproven = batch.has_items();
            self.shared.update_is_behind(&state);
            state
                .cache
                .shrink(self.shared.options.cache_bytes, batch.sequence);
            let has_dead_space = state.table.take_compaction_hint(batch.sequence, oldest);
            state.is_compaction_due |= is_space_check_due || has_dead_space;
            state.is_compaction_due
        };
        if is_compaction_due {
            self.shared.reserve.wake(); // wakes the background thread that compacts
        }
        self.shared.state.advance(batch.sequence); // wakes the callers that wait for this batch
        let observer = self.shared.observer.lock().clone();
        if let Some(observer) = observer {
            // A shard is one of the engine's event loops, and the ticket identifies its append. Both calls report that append as
            // durable. `run_durable` also allows the observer to do brief work on this thread, so it is used only if no batch waits.
            for (shard, ticket) in &batch.acks {
                if bytes <= MAX_INLINE_BATCH_BYTES && self.shared.state.lock().pending.is_empty() {
                    observer.run_durable(*shard, *ticket);
                } else {
                    observer.on_durable(*shard, *ticket);
                }
            }
        }
    }

    /// Fences the log after a failed write or sync, and notifies the waiting callers and the observer.
    fn fence(&self, error: io::Error) -> Turn {
        tracing::error!(%error, "a log write or sync failed: the log is fenced");
        let error = Arc::new(error);
        {
            let mut state = self.shared.state.lock();
            state.fenced = Some(Arc::clone(&error));
        }
        self.shared.state.fence();
        let observer = self.shared.observer.lock().clone();
        if let Some(observer) = observer {
            observer.on_fenced(&LogError::Fenced(error));
        }
        Turn::Fenced
    }
}

/// The interface through which [`Handoff`] runs the writer. `turn` and `finish` call the inherent methods of the same names.
impl BatchWriter for Writer {
    fn turn(&mut self) -> Turn {
        self.turn()
    }

    /// Runs when the log has become idle: proves that the last batch is durable, and frees unused memory.
    fn on_idle(&mut self) {
        self.prove_tail();
        let state = &mut *self.shared.state.lock();
        state.cache.release(state.durable);
        state.spare_vectors = SpareVectors::default();
        self.spare_vectors = SpareVectors::default();
    }

    fn finish(&mut self) {
        self.finish();
    }
}
