//! A log observer that records its notifications, for tests and simulators that run the log's writer step by step.

use multiraft_engine::traits::{LogError, LogObserver};
use multiraft_engine::types::{GroupId, Index};
use parking_lot::Mutex;

/// Stores the notifications that the log sends to its observer, until the caller takes them.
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
    /// Returns the shard and the ticket of each append that was reported as durable since the last call. A shard is one of the
    /// engine's event loops, and a ticket is the sequence number that the shard gave to its append.
    pub fn take_durable(&self) -> Vec<(u32, u64)> {
        std::mem::take(&mut self.durable.lock())
    }

    /// Returns the group and last index of the entries whose space was reclaimed since the last call.
    pub fn take_reclaimed(&self) -> Vec<(GroupId, Index)> {
        std::mem::take(&mut self.reclaimed.lock())
    }

    /// Returns the group and last index of the entries that were reported as unreadable since the last call.
    pub fn take_unreadable(&self) -> Vec<(GroupId, Index)> {
        std::mem::take(&mut self.unreadable.lock())
    }

    /// Returns the error that has fenced (permanently stopped) the log since the last call, if any.
    pub fn take_fenced(&self) -> Option<LogError> {
        self.fenced.lock().take()
    }
}
