//! The background thread of the write-ahead log, which does the work that no append should wait for.
//!
//! The log is a sequence of files, called *segments*. The writer appends *batches* of records to the newest one, the *active* segment.
//! A record is *live* until a later one supersedes it. The thread has two jobs:
//! - It frees old segments, after moving their live records to the end of the log (module `compact`).
//! - It keeps a *pool* of preallocated files for future segments (module `reserve`).
//!
//! The thread appends like any other user of the log: the records that it moves go into the next batch. It shares only the lock on
//! the log's in-memory state with the writer, so a slow read of old records delays no append.
//!
//! Moving the oldest segment's live records is a *rewrite*, which competes with appends for the disk. Two rules limit its cost:
//! - A rewrite that frees space for the next segment waits until the active one is three quarters full, because many records
//!   are superseded before then. Rewriting at a segment's start doubles the p99 latency.
//! - A slowly growing log rewrites in small steps with pauses, so that appends stall less. The log may be one segment larger
//!   meanwhile. Fast growth or a full disk ends the pauses.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::compact::Compactor;
use crate::reserve::PoolStatus;
use crate::writer::Shared;

/// The interval at which the thread checks the free space while the disk is full, or while the pool has or wants optional files.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The log counts as growing slowly if its previous segment was active for longer than this.
const SLOW_SEGMENT: Duration = Duration::from_secs(2);

/// The background work, done in rounds, which the code calls *turns*. A thread runs them in production. Tests call `LogDb::prepare`.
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

    /// Runs one round, with a bounded amount of each kind of work. Returns whether more work is ready. After an error the log lacks
    /// files for its next segments, and refuses new entries until a later round succeeds.
    pub(crate) fn turn(&mut self) -> io::Result<bool> {
        let has_compacted = self.compactor.turn();
        self.pool_status = self.shared.reserve.turn()?;
        if self.pool_status == PoolStatus::NoSpace && !has_compacted {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(has_compacted || self.pool_status == PoolStatus::Growing)
    }

    /// Runs rounds until the log is closed. This is the thread's main loop.
    pub(crate) fn run(&mut self) {
        let reserve = &Arc::clone(&self.shared).reserve;
        let mut has_warned = false;
        let (mut last_active, mut active_since, mut is_slow) = (None, Instant::now(), false);
        while !reserve.is_stopping() {
            let active = self.shared.state.lock().table.active().id;
            if last_active.replace(active) != Some(active) {
                (is_slow, active_since) = (active_since.elapsed() > SLOW_SEGMENT, Instant::now());
            }
            self.compactor.may_throttle = is_slow && reserve.has_space();
            let turn = self.turn();
            if let Err(error) = &turn
                && !has_warned
            {
                tracing::warn!(%error, "no file for a later log segment; no new entries without free space");
            }
            // The warning is not repeated until the disk has had space for the pool again.
            has_warned = turn.is_err() || (has_warned && self.pool_status == PoolStatus::NoSpace);
            match turn {
                Ok(true) => {} // more work is ready
                Ok(false) if self.pool_status == PoolStatus::Complete => reserve.wait(None),
                Ok(false) | Err(_) => reserve.wait(Some(SPACE_CHECK_INTERVAL)),
            }
        }
    }
}
