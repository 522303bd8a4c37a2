//! The tail of one replica's log in memory. The durable copy is in raft-engine.

use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

#[derive(Default)]
pub struct Tail {
    /// Index and term of the entry before `entries`.
    compacted: (u64, u64),
    entries: VecDeque<Entry>,
}

impl Tail {
    pub fn append(&mut self, entries: &[Entry]) {
        self.entries
            .truncate((entries[0].index - self.compacted.0 - 1) as usize);
        self.entries.extend(entries.iter().cloned());
    }

    pub fn compact(&mut self, through: u64) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= through) {
            self.compacted = (entry.index, entry.term);
        }
    }

    fn position(&self, index: u64) -> raft::Result<usize> {
        Ok(index
            .checked_sub(self.compacted.0 + 1)
            .ok_or(StorageError::Compacted)? as usize)
    }
}

impl Storage for Tail {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            HardState::default(),
            ConfState::from((vec![1, 2, 3], vec![])),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let mut entries = self
            .entries
            .range(self.position(low)?..self.position(high)?)
            .cloned()
            .collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.compacted.0 {
            return Ok(self.compacted.1);
        }
        Ok(self
            .entries
            .get(self.position(index)?)
            .ok_or(StorageError::Unavailable)?
            .term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.compacted.0 + self.entries.len() as u64)
    }

    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
