//! The background thread of the write-ahead log, which does the work that no append should wait for.
//!
//! The log is a sequence of files, called *segments*. The writer appends *batches* of records to the newest one, the *active* segment.
//! A record is *live* until a later one supersedes it. The thread drives two components:
//! - The *compactor* frees the oldest segment. It first moves that segment's live records to the end of the log, which is a *rewrite*.
//! - The *reserve* keeps a *pool* of preallocated files for future segments. It also has the signal that wakes this thread.
//!
//! The thread appends like any other user of the log: the records that it moves go into the next batch. It shares only the lock on
//! the log's in-memory state with the writer, so a slow read of old records delays no append.
//!
//! A rewrite keeps the log within its size limit, but competes with appends for the disk. Two rules limit that cost:
//! - The compactor starts late. If the log is within its limit but will exceed it with the next segment, the rewrite waits until the
//!   active segment is three quarters full. Many records are superseded meanwhile, and need not be moved. A rewrite at the start of a
//!   segment would double the p99 latency.
//! - The compactor is *throttled* while the log grows slowly: it rewrites in small steps with pauses, so that appends stall less. The
//!   log may be one segment larger meanwhile. Fast growth or a full disk ends the throttling.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::compact::Compactor;
use crate::reserve::PoolStatus;
use crate::writer::Shared;

/// The interval at which the thread checks the free space. The check is needed in two cases:
/// - The disk is full.
/// - The pool is configured with optional extra files, which are created and deleted as the free space changes.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The log counts as growing slowly if its previous segment was active for longer than this.
const SLOW_SEGMENT: Duration = Duration::from_secs(2);

/// The background work, done in bounded steps that are called *turns*. In production, the background thread runs the turns.
/// Tests run them through `LogDb::prepare`.
pub(crate) struct Background {
    shared: Arc<Shared>,
    pub(crate) compactor: Compactor,
    pool_status: PoolStatus,
}

impl Background {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let compactor = Compactor::new(Arc::clone(&shared));
        Self {
            shared,
            compactor,
            pool_status: PoolStatus::Complete,
        }
    }

    /// Runs one turn, with a bounded amount of each kind of work. Returns whether more work is ready. After an error the log lacks
    /// files for its next segments, and refuses new entries until a later turn succeeds.
    pub(crate) fn turn(&mut self) -> io::Result<bool> {
        let compactor_made_progress = self.compactor.turn();
        self.pool_status = self.shared.reserve.turn()?;
        if self.pool_status == PoolStatus::NoSpace && !compactor_made_progress {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(compactor_made_progress || self.pool_status == PoolStatus::Growing)
    }

    /// Runs turns until the log is closed. This is the thread's main loop.
    pub(crate) fn run(&mut self) {
        let reserve = &Arc::clone(&self.shared).reserve;
        let mut has_warned = false;
        let mut last_seen_segment = None;
        let mut active_since = Instant::now();
        let mut is_growing_slowly = false;
        while !reserve.is_stopping() {
            let active_segment = self.shared.state.lock().table.active().id;
            if last_seen_segment != Some(active_segment) {
                last_seen_segment = Some(active_segment);
                is_growing_slowly = active_since.elapsed() > SLOW_SEGMENT;
                active_since = Instant::now();
            }
            self.compactor.may_throttle = is_growing_slowly && reserve.has_space();
            let turn_result = self.turn();
            if let Err(error) = &turn_result
                && !has_warned
            {
                tracing::warn!(%error, "no file for a later log segment; no new entries without free space");
            }
            // The warning is not repeated until the disk has had space for the pool again.
            has_warned =
                turn_result.is_err() || (has_warned && self.pool_status == PoolStatus::NoSpace);
            match turn_result {
                Ok(true) => {} // more work is ready
                // A complete pool needs no check of the free space, so the thread sleeps until it is woken.
                Ok(false) if self.pool_status == PoolStatus::Complete => reserve.wait(None),
                Ok(false) | Err(_) => reserve.wait(Some(SPACE_CHECK_INTERVAL)),
            }
        }
    }
}
