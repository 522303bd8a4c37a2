//! The backup that a replica needs before it accepts a peer whose history it cannot check.
//!
//! Before a replica follows a peer, it checks that their logs have the same history. Each leader draws a random number for its term,
//! the term's *mark*, and the replicas compare the marks in their logs. A replica keeps only its latest marks.

use crate::raft::Group;

/// The progress of an *export*, which is a backup of the replica's state in a file.
///
/// A peer may have dropped the old marks that the check needs (`HistorySummary::has_dropped_marks_needed_by`). The replica then ignores
/// that peer until the export is written, and accepts the peer unchecked afterwards. Without the export, this sequence would lose data:
///
/// 1. An operator replaces the disks of all nodes with earlier copies, and keeps the original disks, which have newer data.
/// 2. The nodes elect so many leaders that they drop their old marks.
/// 3. The operator puts the original disks back, one node at a time.
/// 4. No mark shows that the histories differ, so the leader's snapshot overwrites the data on each original disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Export {
    /// The caller of the Raft core has not enabled exports.
    Disabled,
    /// No peer requires an export.
    Unneeded,
    /// The replica ignores a peer until the export is written.
    Needed,
    /// The export is written. It stays valid until the replica follows a leader, whose entries will change the state.
    Done,
}

impl Group {
    /// Enables exports. Whenever [`Self::needs_export`] holds, the caller must write an export and then call [`Self::on_exported`].
    pub(crate) fn enable_exports(&mut self) {
        self.history.export = Export::Unneeded;
    }

    /// Whether the replica ignores a peer until its node has exported its state.
    pub(crate) fn needs_export(&self) -> bool {
        self.history.export == Export::Needed
    }

    /// Records that the node has exported the state with all committed entries. The caller also calls this if the replica cannot be
    /// exported at all, so that the wait ends.
    pub(crate) fn on_exported(&mut self) {
        self.history.export = Export::Done;
    }
}
