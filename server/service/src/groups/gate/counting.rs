//! Counts failed proposals and slow `ReadIndex` requests for each group's metrics.
//!
//! The counters belong to the [`Gate`], through which request handlers reach the groups. The guards in this module update them in
//! `Drop`, so that a cancelled call, whose future is dropped, is counted too.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;

use super::Gate;
use crate::groups::backend::Backend;

/// The time after which etcd repeats its request for a read index. A longer wait counts as slow.
const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

/// A guard for a write that waits for its group. It counts a failed proposal unless `end` reports success.
pub(super) struct PendingWrite<'a, B: Backend> {
    gate: &'a Gate<B>,
    group: GroupId,
    /// Whether the drop counts a failure. It starts as true, so that a cancelled write is counted.
    is_failed: bool,
}

impl<'a, B: Backend> PendingWrite<'a, B> {
    pub fn begin(gate: &'a Gate<B>, group: GroupId) -> Self {
        Self {
            gate,
            group,
            is_failed: true,
        }
    }

    /// Ends the wait. `failure` is the write's error, or `None` if the write has succeeded or its error does not count.
    pub fn end(mut self, failure: Option<&tonic::Status>) {
        self.is_failed = failure.is_some();
    }
}

impl<B: Backend> Drop for PendingWrite<'_, B> {
    fn drop(&mut self) {
        if self.is_failed
            && let Some(counts) = self.gate.counts(self.group)
        {
            counts.failed_proposals.fetch_add(1, Relaxed);
        }
    }
}

/// A guard for a read that waits for its read index. When it is dropped, it counts the wait if that was slow.
pub(super) struct PendingRead<'a, B: Backend> {
    gate: &'a Gate<B>,
    group: GroupId,
    started_at: Instant,
}

impl<'a, B: Backend> PendingRead<'a, B> {
    pub fn begin(gate: &'a Gate<B>, group: GroupId) -> Self {
        Self {
            gate,
            group,
            started_at: Instant::now(),
        }
    }
}

impl<B: Backend> Drop for PendingRead<'_, B> {
    fn drop(&mut self) {
        if self.started_at.elapsed() >= SLOW_READ_INDEX
            && let Some(counts) = self.gate.counts(self.group)
        {
            counts.slow_read_indexes.fetch_add(1, Relaxed);
        }
    }
}
