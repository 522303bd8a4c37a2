//! The configuration changes among the unapplied entries.
//!
//! A restart loads only the terms of the stored entries, and so does not show which ones are configuration changes. These entries are
//! **unscanned** until [`RaftLog::scan_for_conf_changes`] has read them, or they are applied.

use super::RaftLog;
use crate::block::{Block, EntryKind};
use crate::raft::conf_change::ConfChange;
use crate::raft::effects::Source;
use crate::traits::LogError;
use crate::types::Index;

/// The size of one read in the scan for configuration changes.
const SCAN_READ_BYTES: usize = 1 << 20;

impl RaftLog {
    /// Whether a committed configuration change may not have taken effect yet. Any unscanned entry may be such a change.
    ///
    /// `in_force` is the index of the last change that has taken effect. The applied index may be lower, for example after the
    /// state machine has lost its data.
    pub fn has_waiting_conf_change(&self, in_force: Index) -> bool {
        // A waiting change lies in the range `(in_force, commit]`. The result is true in either of two cases:
        // 1. That range overlaps the unscanned entries, which are `(max(applied, unscanned.0), unscanned.1]`.
        // 2. That range holds a known change.
        let mut changes = self.conf_changes.iter();
        self.applied.max(self.unscanned.0).max(in_force) < self.commit.min(self.unscanned.1)
            || changes.any(|&(index, _)| in_force < index && index <= self.commit)
    }

    /// Whether any unapplied entries from before the restart still have to be scanned for configuration changes.
    pub(crate) fn has_unscanned_entries(&self) -> bool {
        self.has_unscanned_after(self.applied)
    }

    /// Whether an uncommitted entry from before the restart still has to be scanned for a configuration change.
    pub(crate) fn has_unscanned_uncommitted(&self) -> bool {
        self.has_unscanned_after(self.commit)
    }

    fn has_unscanned_after(&self, index: Index) -> bool {
        let (last_scanned, scan_end) = self.unscanned;
        index.max(last_scanned) < scan_end.min(self.last)
    }

    /// Scans the entries from before the restart for configuration changes, as far as they can be read without waiting.
    ///
    /// # Errors
    /// Returns the source's error if a read fails.
    pub(crate) fn scan_for_conf_changes(
        &mut self,
        source: &mut dyn Source,
    ) -> Result<(), LogError> {
        let (mut last_scanned, scan_end) = self.unscanned;
        let end = scan_end.min(self.last);
        while self.has_unscanned_entries() {
            let last_skipped = self.applied.max(self.compacted_index()).max(last_scanned);
            let blocks = self.blocks(last_skipped.next(), end, SCAN_READ_BYTES, source)?;
            let Some(last_read) = blocks.last().map(Block::last) else {
                break; // a read is in progress, and the caller calls again when it completes
            };
            for (index, change) in blocks.iter().flat_map(changes_in) {
                let at = self
                    .conf_changes
                    .partition_point(|(known, _)| *known < index);
                self.conf_changes.insert(at, (index, change));
            }
            last_scanned = last_read;
            self.unscanned = (last_scanned, scan_end);
        }
        Ok(())
    }

    /// Returns the known configuration changes that are not applied yet.
    pub fn unapplied_conf_changes(&self) -> impl Iterator<Item = &(Index, ConfChange)> {
        let applied = self.applied;
        self.conf_changes
            .iter()
            .filter(move |(index, _)| *index > applied)
    }

    /// Whether the unapplied entries may include a configuration change, committed or not.
    pub fn may_hold_conf_change(&self) -> bool {
        self.has_unscanned_entries() || !self.conf_changes.is_empty()
    }

    /// Returns the index of the last known unapplied configuration change, or zero.
    pub fn last_conf_change(&self) -> Index {
        self.conf_changes
            .back()
            .map_or(Index::ZERO, |(index, _)| *index)
    }
}

/// Returns the configuration changes in a block.
pub(super) fn changes_in(block: &Block) -> Vec<(Index, ConfChange)> {
    if !block.has_conf_change() {
        return Vec::new();
    }
    let changes = block
        .entries()
        .filter(|entry| entry.kind == EntryKind::ConfChange);
    // A change that fails to decode has no effect when it is applied. The default value stands in for it, so it counts as pending.
    let changes = changes.map(|entry| {
        (
            entry.index,
            ConfChange::decode(&entry.payload).unwrap_or_default(),
        )
    });
    changes.collect()
}
