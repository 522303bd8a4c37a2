//! The snapshot files that wait for their transfer to each peer.
//!
//! A file is written only when its transfer is about to start. A file that waited behind a thousand others would hold its
//! space, and its group's log, for all that time.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::types::NodeId;

/// The transport sends three files to one peer at a time, and one more is written meanwhile.
const MAX_FILES: u32 = 4;
/// Small files leave faster than they are written, so more of them may wait, up to this size together.
const MAX_QUEUED_BYTES: u64 = 16 << 20;
/// The least size that a file counts with.
const MIN_FILE_BYTES: u64 = 64 << 10;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Slots(Mutex<BTreeMap<NodeId, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    files: u32,
    bytes: u64,
}

/// One file's place in the queue of a peer, until it is dropped.
#[must_use]
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    peer: NodeId,
    bytes: u64,
}

impl Slots {
    /// `None`: enough files wait for this peer.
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
