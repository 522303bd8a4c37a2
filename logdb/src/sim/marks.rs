//! An observer for a log whose writer is turned by hand.

use multiraft_engine::traits::{LogError, LogObserver};
use multiraft_engine::types::{GroupId, Index};
use parking_lot::Mutex;

/// What the log tells, until the next round takes it.
#[derive(Default)]
pub struct Marks {
    durable: Mutex<Vec<(u32, u64)>>,
    fenced: Mutex<Option<LogError>>,
    reclaimed: Mutex<Vec<(GroupId, Index)>>,
    unreadable: Mutex<Vec<(GroupId, Index)>>,
}

impl LogObserver for Marks {
    fn on_durable(&self, shard: u32, ticket: u64) {
        self.durable.lock().push((shard, ticket));
    }

    fn on_fenced(&self, error: &LogError) {
        *self.fenced.lock() = Some(error.clone());
    }

    fn on_reclaimed(&self, group: GroupId, index: Index) {
        self.reclaimed.lock().push((group, index));
    }

    fn on_unreadable(&self, group: GroupId, index: Index) {
        self.unreadable.lock().push((group, index));
    }
}

impl Marks {
    /// Durable batches since the last time.
    pub fn take_durable(&self) -> Vec<(u32, u64)> {
        std::mem::take(&mut self.durable.lock())
    }

    /// Entries whose space was given back since the last time.
    pub fn take_reclaimed(&self) -> Vec<(GroupId, Index)> {
        std::mem::take(&mut self.reclaimed.lock())
    }

    /// Entries that the log could not read since the last time.
    pub fn take_unreadable(&self) -> Vec<(GroupId, Index)> {
        std::mem::take(&mut self.unreadable.lock())
    }

    /// Whether the log was fenced since the last time.
    pub fn take_fenced(&self) -> Option<LogError> {
        self.fenced.lock().take()
    }
}
