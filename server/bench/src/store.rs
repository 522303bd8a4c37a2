//! The interface between the append benchmark and the store that it measures. A store is either the write-ahead log that all Raft
//! groups share, or plain files that serve as a baseline.

use super::BenchError;

/// One append to a group: consecutive entries, which become durable together with the group's hard state.
#[derive(Debug, Clone, Copy)]
pub(super) struct Append {
    pub(super) group: u32,
    /// The index of the first entry.
    pub(super) first: u64,
    /// The number of entries.
    pub(super) count: u64,
    /// If set, this append also compacts the group's log up to this index.
    pub(super) compact_to: Option<u64>,
}

impl Append {
    /// Returns the index of the last entry.
    pub(super) fn last(&self) -> u64 {
        self.first + self.count - 1
    }

    /// Returns the commit index for the hard state. All entries before this append count as committed.
    pub(super) fn commit(&self) -> u64 {
        self.first - 1
    }
}

/// A store to which many threads append durably.
pub(super) trait Store: Sync {
    /// Returns the handle through which the writer thread with this number appends.
    fn writer(&self, number: u32) -> impl Writer;

    /// Returns the number of sync calls so far.
    fn syncs(&self) -> u64;

    /// Returns the bytes written so far, or zero if the store does not count them.
    fn written_bytes(&self) -> u64 {
        0
    }

    /// Returns an error if the store cannot continue, for example because its disk is full.
    fn check(&self) -> Result<(), BenchError>;
}

/// One thread's handle to a [`Store`].
pub(super) trait Writer {
    /// Writes the appends in `round` together, and returns when they are durable. Each append is for a different group.
    fn append(&mut self, round: &[Append]) -> Result<(), BenchError>;
}
