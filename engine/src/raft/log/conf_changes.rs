//! The configuration changes among the unapplied entries.
//!
//! A restart loads only the terms of the stored entries, and so does not show which ones are configuration changes. These entries are
//! **unscanned** until [`RaftLog::scan_for_conf_changes`] has read them, or they are applied.
//!
//! `conf_changes` lists the changes that are known so far. The scan has read up to `scan.last_scanned`, and stops at `scan.end`, the last
//! entry from before the restart.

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
        let is_waiting = |index| in_force < index && index <= self.commit;
        let mut known_changes = self.conf_changes.iter();
        self.has_unscanned_in(self.applied.max(in_force), self.commit)
            || known_changes.any(|&(index, _)| is_waiting(index))
    }

    /// Whether any unapplied entries from before the restart still have to be scanned for configuration changes.
    pub fn has_unscanned_entries(&self) -> bool {
        self.has_unscanned_in(self.applied, self.last)
    }

    /// Whether an uncommitted entry from before the restart still has to be scanned for a configuration change.
    pub(crate) fn has_unscanned_uncommitted(&self) -> bool {
        self.has_unscanned_in(self.commit, self.last)
    }

    /// Whether the scan has yet to read an entry after `after` and up to `up_to`.
    fn has_unscanned_in(&self, after: Index, up_to: Index) -> bool {
        after.max(self.scan.last_scanned) < up_to.min(self.scan.end)
    }

    /// Scans the entries from before the restart for configuration changes, as far as they can be read without waiting.
    ///
    /// # Errors
    /// Returns the source's error if a read fails.
    pub(crate) fn scan_for_conf_changes(
        &mut self,
        source: &mut dyn Source,
    ) -> Result<(), LogError> {
        let end = self.scan.end.min(self.last);
        while self.has_unscanned_entries() {
            let last_skipped = self
                .applied
                .max(self.compacted_index())
                .max(self.scan.last_scanned);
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
            self.scan.last_scanned = last_read;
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
            .last()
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
