//! The backup that a replica needs before it accepts a peer whose history it cannot check.

use crate::raft::Group;

/// The progress of an *export*, which is a backup of the replica's state in a file.
///
/// A lineage keeps a limited number of marks, so a peer may have dropped those that the check needs
/// (`HistorySummary::has_dropped_marks_needed_by`). The replica then ignores that peer until the export is written, and accepts it
/// unchecked afterwards. Without the export, this sequence would lose data:
///
/// 1. All nodes are started on earlier copies of their disks, and elect so many leaders that the old marks are dropped.
/// 2. The original disks return one at a time.
/// 3. No mark shows that the histories differ, so a snapshot overwrites the data on each original disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Export {
    /// The caller of the Raft core has not enabled exports.
    Disabled,
    /// No peer requires an export.
    Unneeded,
    /// The replica ignores a peer until the export is written.
    Needed,
    /// The export is written. It stays valid until the replica has adopted a leader's lineage.
    Done,
}

impl Group {
    /// Enables exports. The caller must then call [`Self::on_exported`] whenever [`Self::needs_export`] holds.
    pub(crate) fn enable_exports(&mut self) {
        self.history.export = Export::Unneeded;
    }

    /// Whether the replica ignores a peer until its node has exported its state.
    pub(crate) fn needs_export(&self) -> bool {
        self.history.export == Export::Needed
    }

    /// Records that the node has exported the state with all committed entries, or cannot export this replica at all.
    pub(crate) fn on_exported(&mut self) {
        self.history.export = Export::Done;
    }
}
