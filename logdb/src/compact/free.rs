//! Frees old *segments*, the files of the log that all groups share. The file of a freed segment is reused or deleted.
//!
//! A segment holds *batches*. A batch is one write of many records, and starts with a *header*. A segment is *dead* when all its
//! records are superseded by later ones. Each header names the oldest segment that is still needed, and thereby declares all older
//! segments unneeded.
//!
//! The `Compactor` is the log's background work that frees segments. It is distinct from Raft's log compaction, in which one group
//! discards its old entries.
//!
//! # When a segment is freed
//!
//! - **Only the oldest segment is freed**, so a record never leaves the log before the records that it supersedes. Otherwise:
//!   1. segment 4 truncates entries of segment 3;
//!   2. segment 4 is freed first;
//!   3. a restart finds the entries of segment 3 again, which undoes a conflict that Raft had resolved (Atomix's issue 553).
//! - **A segment is dead only when all records that supersede its own are durable.** Otherwise:
//!   1. a group's removal is queued, and the segment with its entries is freed;
//!   2. the node crashes before the removal is synced;
//!   3. the group exists, but has lost its entries.
//! - **A segment is freed only after a durable header has declared it unneeded.** Recovery therefore knows which
//!   segments must exist, without a manifest. Otherwise:
//!   1. the file of a needed segment is lost;
//!   2. recovery assumes that it was freed;
//!   3. the node votes with an incomplete log.
//! - **A second durable header must confirm that declaration.** Recovery cannot distinguish a corrupt last batch from a torn write,
//!   so it discards that batch. With a single header:
//!   1. only the last batch declares segment 3 unneeded;
//!   2. segment 3 is reused, and that batch becomes corrupt;
//!   3. the previous header requires segment 3, so the log can be neither opened nor repaired.
//! - **A segment with readers is deleted instead of reused.** The readers' bytes stay valid, and occupy disk space until they
//!   are dropped.

use super::Compactor;
use crate::reserve::Reuse;

impl Compactor {
    /// Frees the segments that two durable headers have declared unneeded. Then tells the observer (the Raft engine) up to which index
    /// each group's discarded entries have left the disk.
    pub(super) fn free_dead_segments(&self) {
        let mut retired = Vec::new(); // unmapping a segment takes milliseconds, so these are dropped after the lock is released
        let reclaimed = {
            let mut state = self.shared.state.lock();
            let oldest_confirmed = state.oldest_confirmed;
            while let Some(segment) = state.table.pop_older_than(oldest_confirmed) {
                let reuse = if segment.has_readers() {
                    Reuse::Forbidden
                } else {
                    Reuse::Allowed
                };
                // The reserve manages the spare segment files. It reuses or deletes this one.
                self.shared
                    .reserve
                    .retire(segment.id, segment.file_bytes, reuse);
                retired.push(segment);
            }
            // `reclaiming` tracks the entries that groups have discarded by Raft's log compaction. An entry is reported to the
            // observer once its segment is freed and the record that discards it is durable. `awaits_durability` means that
            // the segment of some entries is already freed, but the record that discards them is not durable yet.
            if retired.is_empty() && !state.index.reclaiming.awaits_durability {
                return;
            }
            let (first_batch, durable) = (state.table.first_sequence(), state.durable);
            let reclaimed = state.index.reclaiming.take_reclaimed(first_batch, durable);
            // If such entries remain, the compactor must run this function again.
            state.is_compaction_due |= state.index.reclaiming.awaits_durability;
            reclaimed
        };
        let observer = self.shared.observer.lock().clone();
        if let Some(observer) = observer {
            for (group, index) in reclaimed {
                observer.on_reclaimed(group, index);
            }
        }
    }
}
