//! A node's log in memory. It holds one group at most.

use std::collections::VecDeque;
use std::sync::Arc;

use multiraft_engine::block::Block;
use multiraft_engine::raft::log::cut;
use multiraft_engine::traits::{
    GroupWrite, Log, LogError, LogObserver, Room, StoredGroup, StoredNode, WriteBatch,
};
use multiraft_engine::types::{GroupId, Index};
use parking_lot::Mutex;

use crate::stored::{Disk, StoredLog};

/// The log of one process. Its batches reach the [`Disk`] by the steps of a schedule.
pub struct MemoryLog {
    found: Option<StoredGroup>,
    node: StoredNode,
    open: Mutex<OpenLog>,
}

struct OpenLog {
    /// The durable entries, and those that wait.
    visible: StoredLog,
    /// Oldest first.
    waiting: VecDeque<WriteBatch>,
    room: Room,
}

impl MemoryLog {
    pub fn open(group: GroupId, disk: &Disk, node: StoredNode) -> Self {
        let found = disk.meta.clone().map(|meta| StoredGroup {
            group,
            meta,
            may_have_forgotten: disk.may_have_forgotten,
            ..disk.log.stored()
        });
        let open = Mutex::new(OpenLog {
            visible: disk.log.clone(),
            waiting: VecDeque::new(),
            room: Room::Free,
        });
        Self { found, node, open }
    }

    /// The oldest batch that is not durable.
    pub fn take_batch(&self) -> Option<WriteBatch> {
        self.open.lock().waiting.pop_front()
    }

    /// The entry cannot be read any more, unless a waiting batch replaces it.
    pub fn damage(&self, index: Index) {
        let mut open = self.open.lock();
        let mut writes = open.waiting.iter().flat_map(|batch| &batch.writes);
        let replaces = |write: &GroupWrite| {
            let cuts = write.truncate_from.is_some_and(|from| from <= index);
            write.remove || write.restart_after.is_some() || cuts
        };
        if !writes.any(replaces) {
            open.visible.damaged = Some(index);
        }
    }

    pub fn set_room(&self, room: Room) {
        self.open.lock().room = room;
    }
}

impl Log for MemoryLog {
    fn append(&self, batch: WriteBatch) -> Result<(), LogError> {
        let mut open = self.open.lock();
        for write in &batch.writes {
            if write.remove {
                open.visible = StoredLog::default();
            }
            open.visible.write(write);
        }
        open.waiting.push_back(batch);
        Ok(())
    }

    fn read(
        &self,
        group: GroupId,
        index: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError> {
        let log = &self.open.lock().visible;
        let first = log.first();
        if index < first {
            return Err(LogError::Compacted {
                group,
                index,
                first,
            });
        }
        if last > log.last() {
            return Err(LogError::NotFound { group, index: last });
        }
        let blocks = cut(&log.blocks(index, last), index, last, max_bytes);
        let end = blocks.last().map_or(last, Block::last);
        match log.damaged.filter(|it| (index..=end).contains(it)) {
            Some(index) => Err(LogError::Damaged { group, index }),
            None => Ok(blocks),
        }
    }

    fn take_stored_groups(&self) -> Vec<StoredGroup> {
        self.found.iter().cloned().collect()
    }

    fn stored_node(&self) -> StoredNode {
        self.node.clone()
    }

    fn room(&self) -> Room {
        self.open.lock().room
    }

    fn set_observer(&self, _: Arc<dyn LogObserver>) {
        unreachable!("only a host observes its log");
    }
}
