//! The in-memory state of the log, which appends, reads and the writer share. One lock protects it, and is not held during I/O on
//! entries.
//!
//! An append goes into a *pending batch*, and updates the in-memory *index* at once ([`append`]). The *writer* stores each batch in a
//! *segment* (one file of the log) with one write and one sync. Batches have consecutive sequence numbers. A read looks its entries up in
//! the index, and gets them from memory or from a segment ([`read`]).
//!
//! Recovery discards a corrupt last batch, because a crash may have interrupted its write. Each batch's header records which earlier
//! batches were synced, and so *proves* them durable. Recovery reports the corruption of a proven batch instead of discarding it.

mod append;
mod read;

pub(crate) use read::{BlockRead, load_all};

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use multiraft_engine::traits::{LogError, StoredGroup, StoredNode};

use crate::batch::{PendingBatch, SpareVectors};
use crate::cache::BatchCache;
use crate::handoff::WriteQueue;
use crate::index::Index;
use crate::segment::{SegmentId, SegmentTable};

/// The log's index, its segments, and its pending and cached batches.
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a fact of its own, and all combinations occur"
)]
pub(crate) struct State {
    pub(crate) index: Index,
    pub(crate) table: SegmentTable,
    /// The batches that wait for the writer, oldest first. Appends go into the last one.
    pub(crate) pending: VecDeque<PendingBatch>,
    /// The sequence number for the next new batch.
    pub(crate) next_sequence: u64,
    /// The sequence number up to which all batches are on stable storage.
    pub(crate) durable: u64,
    /// The oldest segment that the log still needs, as the header of the newest durable batch names it.
    pub(crate) oldest_published: SegmentId,
    /// The same value from the header of the batch before that. Only segments older than this one may be freed, because recovery may
    /// discard the newest batch. If the last two headers name segments 3 and 5, for example, segments 3 and 4 must stay.
    pub(crate) oldest_confirmed: SegmentId,
    /// Whether the last batch on disk still needs a later header as proof of its durability. A batch without items needs none.
    pub(crate) is_tail_unproven: bool,
    /// The write error that has fenced (permanently stopped) the log.
    pub(crate) fenced: Option<Arc<io::Error>>,
    /// Whether a thread is acting as the writer. That is either the log's own thread, or a caller that waits for its append.
    pub(crate) is_writer_claimed: bool,
    /// Whether the log's thread sleeps with a timeout, after which it writes a header that proves the newest batch durable.
    pub(crate) is_idle_timer_armed: bool,
    /// Whether the background work that frees old segments may have something to do.
    pub(crate) is_compaction_due: bool,
    pub(crate) closing: bool,
    /// The groups that recovery has found, until the engine takes them.
    pub(crate) stored: Vec<StoredGroup>,
    /// The node record that recovery has found.
    pub(crate) stored_node: StoredNode,
    /// The batch that is being written, and the most recently written ones.
    pub(crate) cache: BatchCache,
    /// The emptied vectors of a written batch, whose allocations the next batch reuses.
    pub(crate) spare_vectors: SpareVectors,
}

impl State {
    /// Creates the state after a recovery. `durable` is the last recovered batch, and `oldest` is the oldest needed segment.
    pub(crate) fn new(index: Index, table: SegmentTable, durable: u64, oldest: SegmentId) -> Self {
        Self {
            stored: index.stored_groups(),
            stored_node: index.node.state.clone(),
            index,
            table,
            pending: VecDeque::new(),
            next_sequence: durable + 1,
            durable,
            oldest_published: oldest,
            oldest_confirmed: oldest,
            is_tail_unproven: false,
            fenced: None,
            is_writer_claimed: false,
            is_idle_timer_armed: false,
            is_compaction_due: false,
            closing: false,
            cache: BatchCache::default(),
            spare_vectors: SpareVectors::default(),
        }
    }

    /// Returns whether the log is closing or fenced, so that it takes no further writes.
    pub(crate) fn is_stopped(&self) -> bool {
        self.fenced.is_some() || self.closing
    }

    /// Fails if the log is closing, or is fenced after a failed write.
    pub(crate) fn check_open(&self) -> Result<(), LogError> {
        if self.is_stopped() {
            return Err(self.closed_error());
        }
        Ok(())
    }

    /// Returns the error for appends to a fenced or closed log.
    pub(crate) fn closed_error(&self) -> LogError {
        let closed = || io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed");
        let fenced = self.fenced.as_ref().map(Arc::clone);
        LogError::Fenced(fenced.unwrap_or_else(|| Arc::new(closed())))
    }
}

impl WriteQueue for State {
    fn writer_claimed(&mut self) -> &mut bool {
        &mut self.is_writer_claimed
    }

    fn has_work(&self) -> bool {
        !self.pending.is_empty()
    }

    fn is_closing(&self) -> bool {
        self.closing
    }

    fn is_durable(&self, sequence: u64) -> bool {
        sequence <= self.durable
    }

    fn unproven(&self) -> Option<u64> {
        let is_open = self.fenced.is_none();
        (is_open && self.is_tail_unproven).then_some(self.durable)
    }

    fn idle_timer_armed(&mut self) -> &mut bool {
        &mut self.is_idle_timer_armed
    }
}
