//! A log in memory, and what its disk may do.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::block::Block;
use multiraft_engine::raft::log::cut;
use multiraft_engine::traits::{
    GroupWrite, Log, LogError, LogObserver, Room, StoredGroup, StoredNode, WriteBatch,
};
use multiraft_engine::types::{GroupId, HardState, Index, Term};
use parking_lot::Mutex;

use super::{Gate, Stop, gate};

/// What the log does with a batch.
#[derive(Default)]
pub enum Disk {
    /// It is durable at once.
    #[default]
    Works,
    /// It is never durable.
    Hangs,
    /// It is not taken.
    Refuses,
    /// The thread that brings it dies.
    Kills,
    /// Once: the caller's thread stands still until the gate is dropped, then as `Works`.
    Gate(Stop),
}

#[derive(Default, Clone)]
struct Stored {
    meta: Bytes,
    hard_state: HardState,
    compacted: (Index, Term),
    blocks: Vec<Block>,
}

impl Stored {
    fn write(&mut self, write: GroupWrite) {
        if write.remove {
            *self = Self::default();
        }
        self.meta = write.meta.unwrap_or(std::mem::take(&mut self.meta));
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        if let Some(after) = write.restart_after {
            self.compacted = after;
            self.blocks.clear();
        }
        if let Some(from) = write.truncate_from {
            self.blocks.retain(|block| block.first() < from);
        }
        self.blocks.extend(write.blocks);
    }
}

fn runs(blocks: &[Block]) -> Vec<(Index, Index, Term)> {
    let mut runs: Vec<(Index, Index, Term)> = Vec::new();
    for block in blocks {
        match runs.last_mut().filter(|run| run.2 == block.term()) {
            Some(run) => run.1 = block.last(),
            None => runs.push((block.first(), block.last(), block.term())),
        }
    }
    runs
}

#[derive(Default)]
pub struct MemoryLog {
    pub disk: Mutex<Disk>,
    pub is_full: Mutex<bool>,
    /// The thread that reads dies.
    pub kills_readers: Mutex<bool>,
    /// The last entry of each of these groups that cannot be read, and none before it.
    pub damaged: Mutex<BTreeMap<GroupId, Index>>,
    groups: Mutex<BTreeMap<GroupId, Stored>>,
    observer: Mutex<Option<Arc<dyn LogObserver>>>,
}

impl MemoryLog {
    pub fn gate(&self) -> Gate {
        let (stop, gate) = gate();
        *self.disk.lock() = Disk::Gate(stop);
        gate
    }

    pub fn observer(&self) -> Arc<dyn LogObserver> {
        self.observer.lock().clone().expect("a host was started")
    }

    /// Drops all entries from memory.
    pub fn forget_entries(&self) {
        let mut groups = self.groups.lock();
        groups.values_mut().for_each(|stored| stored.blocks.clear());
    }

    /// A group that an earlier start left behind.
    pub fn leave_behind(
        &self,
        group: GroupId,
        meta: Bytes,
        compacted: (Index, Term),
        blocks: Vec<Block>,
    ) {
        let last_term = blocks.last().map_or(compacted.1, Block::term);
        let hard_state = HardState {
            term: last_term,
            ..HardState::default()
        };
        let stored = Stored {
            meta,
            hard_state,
            compacted,
            blocks,
        };
        self.groups.lock().insert(group, stored);
    }
}

pub fn failed() -> LogError {
    LogError::Fenced(Arc::new(io::Error::other("a failed sync")))
}

impl Log for MemoryLog {
    fn append(&self, batch: WriteBatch) -> Result<(), LogError> {
        let disk = {
            let mut disk = self.disk.lock();
            match &*disk {
                Disk::Works => Disk::Works,
                Disk::Hangs => Disk::Hangs,
                Disk::Refuses => return Err(failed()),
                Disk::Kills => panic!("as told"),
                Disk::Gate(_) => std::mem::take(&mut *disk),
            }
        };
        if let Disk::Gate(stop) = &disk {
            stop.stand();
        }
        let mut groups = self.groups.lock();
        for write in batch.writes {
            if write.remove && write.meta.is_none() {
                groups.remove(&write.group);
            } else {
                groups.entry(write.group).or_default().write(write);
            }
        }
        if !matches!(disk, Disk::Hangs) {
            self.observer().on_durable(batch.shard, batch.ticket);
        }
        Ok(())
    }

    fn read(
        &self,
        group: GroupId,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError> {
        assert!(!*self.kills_readers.lock(), "as told");
        if self.damaged.lock().get(&group) >= Some(&first) {
            let index = first;
            return Err(LogError::Damaged { group, index });
        }
        let groups = self.groups.lock();
        let missing = LogError::NotFound {
            group,
            index: first,
        };
        let blocks = &groups.get(&group).ok_or(missing)?.blocks;
        let here = blocks.iter().filter(|block| block.last() >= first);
        Ok(cut(here, first, last, max_bytes))
    }

    fn take_stored_groups(&self) -> Vec<StoredGroup> {
        let groups = self.groups.lock().clone();
        let stored = |(group, stored): (GroupId, Stored)| StoredGroup {
            group,
            meta: stored.meta,
            hard_state: stored.hard_state,
            compacted: stored.compacted,
            terms: runs(&stored.blocks),
            may_have_forgotten: false,
        };
        groups.into_iter().map(stored).collect()
    }

    fn stored_node(&self) -> StoredNode {
        StoredNode::default()
    }

    fn room(&self) -> Room {
        if *self.is_full.lock() {
            Room::Full
        } else {
            Room::Free
        }
    }

    fn set_observer(&self, observer: Arc<dyn LogObserver>) {
        *self.observer.lock() = Some(observer);
    }
}
