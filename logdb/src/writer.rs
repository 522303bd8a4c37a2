//! The writer: takes what gathered while it was busy, one write, one sync, tells the shards.
//!
//! ```text
//! appends ─▶ pending batch ─▶ take ─▶ write ─▶ sync ─▶ durable, observers ─▶ …
//!            the next one fills while this one is on its way: no timer, no delay
//! ```
//! Invariants:
//! - One batch is on its way at a time: a crash tears at most one.
//! - A failed write or sync fences the log for ever. Never tried again, for:
//!   1. the sync fails, the kernel marks the lost pages clean; 2. the next sync succeeds;
//!   3. the log acknowledges what no disk holds.
//! - Observers hear of a batch only after its sync.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use multiraft_engine::traits::{LogError, LogObserver};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::batch::{Lists, PendingBatch};
use crate::format::Generation;
use crate::handoff::{Handoff, Turn, Turns};
use crate::index_file::{Ending, IndexFile};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::reserve::Reserve;
use crate::segment::{Segment, SegmentId};
use crate::state::State;
use crate::zeroing::Zeroing;

/// Bytes written between two looks at free space, and at what the background could do.
const CHECK_BYTES: u64 = 1 << 20;
/// After a batch up to this size, an idle writer lends its thread to the observer.
const SMALL_BATCH_BYTES: u64 = 32 << 10;
/// From this size on, a batch's bytes and not its sync decide how long the next one waits.
const LARGE_BATCH_BYTES: u64 = 256 << 10;
/// Batches of full size that may wait for the writer before the log refuses new entries.
const QUEUED_BATCHES: u64 = 8;

/// What all handles of one log share.
pub(crate) struct Shared {
    pub(crate) state: Handoff<State>,
    pub(crate) observer: Mutex<Option<Arc<dyn LogObserver>>>,
    pub(crate) reserve: Reserve,
    pub(crate) options: Options,
    pub(crate) incarnation: u64,
    pub(crate) metrics: Metrics,
    /// Beside [`Metrics`], whose fields are released.
    pub(crate) entries: Counter,
    /// Microseconds in writes of at least [`LARGE_BATCH_BYTES`].
    pub(crate) large_batch_micros: Counter,
    /// More waits for the writer than [`QUEUED_BATCHES`] allows.
    pub(crate) is_behind: AtomicBool,
}

impl Shared {
    /// Notes whether too much waits; called under the state's lock. What the log moves by itself does not count: its
    /// users would be refused for the log's own housekeeping.
    pub(crate) fn check_queue(&self, state: &State) {
        let bytes = state.pending.iter().map(PendingBatch::appended_bytes);
        let bytes: u64 = bytes.sum();
        let is_behind = bytes > QUEUED_BATCHES * self.options.batch_bytes;
        self.is_behind.store(is_behind, Ordering::Relaxed);
    }
}

/// The writer's work, one turn at a time. In production the log's thread takes the turns, or a caller
/// that waits for its own append and found nobody at it; in tests a simulator.
pub struct Writer {
    shared: Arc<Shared>,
    /// Bytes to write before free space is looked at again, and compaction is due.
    unchecked_bytes: u64,
    /// Of the active segment; `None` if it is not known what is in it, since some of it was given up.
    index_file: Option<IndexFile>,
    zeroing: Zeroing,
    /// Of the last batch. The state gets them when its lock is taken anyway.
    spare_lists: Lists,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, index_file: Option<IndexFile>) -> Self {
        let mut zeroing = Zeroing::default();
        zeroing.on_segment(shared.state.lock().table.active_file().written_bytes());
        Self {
            shared,
            unchecked_bytes: 0,
            index_file,
            zeroing,
            spare_lists: Lists::default(),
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
        self.commit()
    }

    /// A clean shutdown, when nothing is pending: proves the tail, and writes down where the log ends. Appends
    /// are refused from then on. The log's thread does it at [`LogDb::close`](crate::LogDb::close); it is here for
    /// who turns the writer.
    pub fn finish(&mut self) {
        self.shared.state.lock().closing = true;
        self.prove_tail();
        let active = {
            let state = self.shared.state.lock();
            let is_done = state.fenced.is_none() && state.pending.is_empty();
            let active = state.table.active();
            (is_done && !state.is_tail_unproven).then_some((active.id, active.file_bytes))
        };
        if let Some((id, file_bytes)) = active
            && let Some(index_file) = self.index_file.take()
        {
            let reserve = &self.shared.reserve;
            reserve.queue_index_file(id, file_bytes, index_file, Ending::Closed);
            reserve.store_index_files();
        }
    }

    /// Writes an empty batch if the newest one has items: it proves that this one was durable, so that damage to it
    /// is found and not taken for a torn tail. The log's thread does so at a clean shutdown, and after a second
    /// without writes; else the last vote of an idle node could rot away unseen. It is here for who turns the writer.
    pub fn prove_tail(&mut self) {
        {
            let mut state = self.shared.state.lock();
            if !state.is_tail_unproven {
                return;
            }
            state.make_pending(0, u64::MAX);
        }
        self.turn();
    }

    /// Writes the oldest pending batch, for which there is place.
    fn commit(&mut self) -> Turn {
        let (batch, header, bytes, file, offset) = {
            let mut state = self.shared.state.lock();
            let mut batch = state.pending.pop_front().expect("nobody else takes one");
            state.spare_lists = std::mem::take(&mut self.spare_lists);
            let oldest = state.table.oldest_needed(state.durable);
            let active = state.table.active();
            let header = batch.header(state.durable, oldest, active.file_bytes);
            let generation = Generation {
                incarnation: self.shared.incarnation,
                segment: active.id,
            };
            let (file, offset) = (state.table.active_file(), active.end);
            let bytes = batch.seal(&header, generation);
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
        drop(bytes); // who holds them keeps a buffer from being used again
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
        let is_checked = self.unchecked_bytes < padded_bytes;
        self.unchecked_bytes = if is_checked {
            CHECK_BYTES.min(self.shared.options.segment_bytes / 8)
        } else {
            self.unchecked_bytes - padded_bytes
        };
        self.on_written(&batch, header.oldest, padded_bytes, is_checked);
        self.spare_lists = batch.into_lists();
        if is_checked {
            self.shared.reserve.refresh_space();
        }
        match (self.zeroing).after_batch(&*file, header.file_bytes, offset, padded_bytes) {
            Ok(()) => Turn::Worked,
            Err(error) => self.fence(error),
        }
    }

    /// Rolls to the next segment if the active one has no place for `bytes`.
    fn roll_if_full(&mut self, bytes: u64, sequence: u64) -> io::Result<()> {
        let (full, full_bytes) = {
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
            reserve.queue_index_file(full, full_bytes, index_file, Ending::Sealed);
        }
        Ok(())
    }

    fn on_written(&self, batch: &PendingBatch, oldest: SegmentId, bytes: u64, is_checked: bool) {
        let is_compaction_due = {
            let mut state = self.shared.state.lock();
            state.table.place(batch.sequence, bytes);
            state.durable = batch.sequence;
            state.oldest_confirmed = std::mem::replace(&mut state.oldest_published, oldest);
            state.is_tail_unproven = batch.has_items();
            self.shared.check_queue(&state);
            state
                .cache
                .shrink(self.shared.options.cache_bytes, batch.sequence);
            let has_dead_space = state.table.take_compaction_hint(batch.sequence, oldest);
            state.is_compaction_due |= is_checked || has_dead_space;
            state.is_compaction_due
        };
        if is_compaction_due {
            self.shared.reserve.wake();
        }
        self.shared.state.advance(batch.sequence);
        let observer = self.shared.observer.lock().clone();
        if let Some(observer) = observer {
            for (shard, ticket) in &batch.acks {
                if bytes <= SMALL_BATCH_BYTES && self.shared.state.lock().pending.is_empty() {
                    observer.run_durable(*shard, *ticket);
                } else {
                    observer.on_durable(*shard, *ticket);
                }
            }
        }
    }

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

impl Turns for Writer {
    fn turn(&mut self) -> Turn {
        self.turn()
    }

    fn prove(&mut self) {
        self.prove_tail();
        let state = &mut *self.shared.state.lock();
        state.cache.release(state.durable);
        (state.spare_lists, self.spare_lists) = Default::default();
    }

    fn finish(&mut self) {
        self.finish();
    }
}
