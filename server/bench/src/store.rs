//! The interface between the append workload and the store that it measures: the log, or plain files.

use super::BenchError;

/// One append to a group: consecutive entries, which become durable together with the group's hard state.
#[derive(Debug, Clone, Copy)]
pub(super) struct Append {
    pub(super) group: u32,
    /// The index of the first entry.
    pub(super) first: u64,
    /// The number of entries.
    pub(super) count: u64,
    /// The index up to which this append also compacts the group's log, if it does.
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
    /// Writes a round of appends, each to a different group, and returns when they are durable.
    fn append(&mut self, round: &[Append]) -> Result<(), BenchError>;
}
