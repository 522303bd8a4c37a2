//! The check whether the log has space for new entries.
//!
//! The log is a sequence of files, called *segments*. `Reserve` keeps two unused files ready: the *prepared segment*, which is the
//! next one, and a *spare* for the segment after that.
//!
//! Invariant: **new entries are accepted only while both files exist, or can be created while
//! [`Options::min_free_bytes`](crate::Options::min_free_bytes) stay free**. If the disk fills up, the entries that were already
//! accepted fit into one of the two files. The other file remains for hard states, truncations and Raft log compactions.
//! Without that file:
//!
//! 1. Entries fill the last segment.
//! 2. A compaction that would free ten segments is queued behind them.
//! 3. The log waits for space until an operator deletes something.
//!
//! The [`Account`](multiraft_engine::space::Account) tracks the volume's free space. As the volume fills up, it refuses work of the
//! lowest [`Priority`] first. *Ordinary entries* are those with the priority `Entries`, which must leave `min_free_bytes` free.

use std::sync::atomic::Ordering;

use multiraft_engine::space::Priority;

use super::Reserve;

/// The number of unused files that the log needs to accept new entries: the prepared segment and one spare.
const FILES_AHEAD: usize = 2;

impl Reserve {
    /// Returns whether ordinary entries may be accepted. A positive answer may come from the last measurement of the free space, but a
    /// negative one always comes from a new measurement.
    pub(crate) fn has_space(&self) -> bool {
        let had_space = self.had_space.load(Ordering::Relaxed);
        (had_space && self.account.admits(Priority::Entries)) || self.refresh_space()
    }

    /// Returns the free bytes of the file system, or zero if they are unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes().unwrap_or(0)
    }

    /// Measures the free space, and returns whether ordinary entries may be accepted. The thread that writes the log calls
    /// this method at each new segment, and about once for each MiB that it writes (more often if segments are small).
    pub(crate) fn refresh_space(&self) -> bool {
        self.account.measure();
        let has_space = self.has_space_for(Priority::Entries);
        self.had_space.store(has_space, Ordering::Relaxed);
        has_space
    }

    /// Returns whether there is space for entries of this priority, according to the last measurement.
    pub(crate) fn has_space_for(&self, priority: Priority) -> bool {
        let existing_files = {
            let queue = self.queue.lock();
            usize::from(queue.prepared.is_some()) + queue.spare_count
        };
        // A missing file is acceptable if there is enough free space to create it.
        let missing_bytes = FILES_AHEAD.saturating_sub(existing_files) as u64 * self.segment_bytes;
        // After a failed creation, free space is no guarantee: a quota or a lack of inodes can make it unusable.
        let creation_failed = missing_bytes > 0 && self.creation_failed.load(Ordering::Relaxed);
        !creation_failed && self.account.fits(priority, missing_bytes)
    }
}
