//! The log's second thread: all work that no batch should wait for. Giving segments back and moving what is alive out of
//! them (`compact`), and files ahead of need (`reserve`).
//!
//! It is a client of the writer like any shard: what it moves goes into the next batch. So it needs the state's lock and
//! nothing else of the writer, and a cold read of a block that is moved delays nobody.
//!
//! Moving the oldest segment's live records is a *rewrite*, which competes with appends for the disk. Two rules limit its cost:
//! - A rewrite that makes room for the next segment waits until the active one is three quarters full, because many records
//!   die before then. Rewriting at a segment's start doubles the p99 latency.
//! - A slowly growing log rewrites in small steps with pauses, so that appends stall less. It may be one segment larger
//!   meanwhile. Fast growth or a full disk ends the pauses.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::compact::Compactor;
use crate::reserve::PoolStatus;
use crate::writer::Shared;

/// How long the thread waits before it asks a full disk again, or one on which it keeps optional spares.
const RETRY: Duration = Duration::from_millis(200);
/// The log grows slowly if its last segment has lasted so long.
const SLOW_SEGMENT: Duration = Duration::from_secs(2);

/// The work, one round at a time. In production a thread does it; in tests who turns the writer.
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

    /// A bounded piece of each kind of work. Tells whether there is more to do at once. An error leaves the log without
    /// files ahead of need, hence without room; it is tried again at the next round.
    pub(crate) fn turn(&mut self) -> io::Result<bool> {
        let has_compacted = self.compactor.turn();
        self.pool_status = self.shared.reserve.turn()?;
        if self.pool_status == PoolStatus::NoSpace && !has_compacted {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(has_compacted || self.pool_status == PoolStatus::Growing)
    }

    /// The thread: works until the log is closed.
    pub(crate) fn run(&mut self) {
        let reserve = &Arc::clone(&self.shared).reserve;
        let mut has_warned = false;
        let (mut last_active, mut since, mut is_slow) = (None, Instant::now(), false);
        while !reserve.is_stopping() {
            let active = self.shared.state.lock().table.active().id;
            if last_active.replace(active) != Some(active) {
                (is_slow, since) = (since.elapsed() > SLOW_SEGMENT, Instant::now());
            }
            self.compactor.may_throttle = is_slow && reserve.has_space();
            let turn = self.turn();
            if let Err(error) = &turn
                && !has_warned
            {
                tracing::warn!(%error, "no file for a later log segment; no new entries without free space");
            }
            has_warned = turn.is_err() || (has_warned && self.pool_status == PoolStatus::NoSpace);
            match turn {
                Ok(true) => {}
                Ok(false) if self.pool_status == PoolStatus::Complete => reserve.wait(None),
                Ok(false) | Err(_) => reserve.wait(Some(RETRY)),
            }
        }
    }
}
