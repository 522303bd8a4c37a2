//! The in-memory index of the *node record*: the engine's metadata about the node as a whole, which belongs to no group.

use bytes::Bytes;
use multiraft_engine::traits::StoredNode;

use super::group::{ITEM_BYTES, LiveItem};
use crate::segment::SegmentTable;

/// The current node record, and the batch that holds it.
#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) state: StoredNode,
    record_at: LiveItem,
}

impl Node {
    /// Returns whether the record is in batch `sequence` or earlier. It must be copied before that batch is freed.
    pub(crate) fn has_record_through(&self, sequence: u64) -> bool {
        self.record_at.sequence().is_some_and(|at| at <= sequence)
    }

    /// Replaces the record by the one in batch `sequence`, and clears the flag.
    pub(super) fn set_record(&mut self, record: Bytes, sequence: u64, table: &mut SegmentTable) {
        // The size may change, so the old item is released separately.
        self.record_at.release(self.live_bytes(), sequence, table);
        self.state = StoredNode {
            record,
            may_have_forgotten: false,
        };
        self.record_at.replace(self.live_bytes(), sequence, table);
    }

    /// Sets the flag for an item of batch `sequence`.
    ///
    /// That item is not counted as live. The record is older, so it is copied with the flag before the item's segment can be freed. A node
    /// without a record gets an empty one for this purpose.
    pub(super) fn set_forgotten(&mut self, sequence: u64, table: &mut SegmentTable) {
        if self.record_at.sequence().is_none() {
            self.set_record(Bytes::new(), sequence, table);
        }
        self.state.may_have_forgotten = true;
    }

    fn live_bytes(&self) -> u64 {
        ITEM_BYTES + self.state.record.len() as u64
    }
}
