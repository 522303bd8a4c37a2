//! Limits the number of snapshot files that wait for their transfer to each peer. A *slot* is the permit for one such file.
//!
//! A snapshot file is written only when its transfer is about to start. A file that waited behind a thousand others would occupy
//! disk space for all that time, and would keep its group's log from being compacted.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::types::NodeId;

/// The number of files that may wait for one peer, whatever their size. The transport sends three at a time, and one more is written
/// meanwhile.
const MAX_FILES: u32 = 4;
/// More than `MAX_FILES` files may wait while their total size is below this, because small files are sent faster than they are
/// written.
const MAX_QUEUED_BYTES: u64 = 16 << 20;
/// A smaller file counts as this size, which bounds the number of tiny files.
const MIN_FILE_BYTES: u64 = 64 << 10;

/// The number and total size of the waiting files for each peer.
#[derive(Debug, Default)]
pub struct Slots(Mutex<BTreeMap<NodeId, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    files: u32,
    bytes: u64,
}

/// A permit for one waiting file. Dropping it frees the slot.
#[must_use]
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    peer: NodeId,
    bytes: u64,
}

impl Slots {
    /// Takes a slot for a file of `bytes`, or returns `None` if enough files already wait for this peer.
    pub fn take(self: &Arc<Self>, peer: NodeId, bytes: u64) -> Option<Slot> {
        let mut queues = self.0.lock();
        let queue = queues.entry(peer).or_default();
        if queue.files >= MAX_FILES && queue.bytes >= MAX_QUEUED_BYTES {
            return None;
        }
        let bytes = bytes.clamp(MIN_FILE_BYTES, MAX_QUEUED_BYTES);
        queue.files += 1;
        queue.bytes += bytes;
        let slots = Arc::clone(self);
        Some(Slot { slots, peer, bytes })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut queues = self.slots.0.lock();
        let queue = queues.entry(self.peer).or_default();
        queue.files -= 1;
        queue.bytes -= self.bytes;
        if queue.files == 0 {
            queues.remove(&self.peer);
        }
    }
}
