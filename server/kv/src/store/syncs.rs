//! Counts the `fsync` calls of the LSM library, for the metrics.
//!
//! The library has no hook for these calls, so their number is inferred from the files that it has written:
//! - a *table* is a sorted file of the LSM tree;
//! - a *value file* holds long values;
//! - a *manifest* lists the tree's files.
//!
//! The constants are valid for the pinned version of the library, and a test compares the count with the actual system calls. The
//! syncs of a failed write or merge are not counted.

use std::collections::BTreeSet;

use lsm_tree::{AbstractTree, AnyTree, Table};

/// The syncs for a new manifest: the manifest, the tree's directory, the file `current` (which names the newest manifest) before and
/// after its rename, and the directory again.
const MANIFEST: u64 = 5;
/// The syncs for a new table or value file: the file and its directory.
const FILE: u64 = 2;
/// The syncs for creating a tree: two directories and the first manifest.
pub(super) const CREATION: u64 = 2 + MANIFEST;
/// The syncs for opening a tree: the directory of the value files.
pub(super) const OPENING: u64 = 1;

/// The files of a tree whose syncs have already been counted.
pub(super) struct CountedFiles {
    /// The number of the newest manifest. Each new manifest takes the next number.
    manifest: u64,
    tables: BTreeSet<u64>,
    value_files: BTreeSet<u64>,
}

impl CountedFiles {
    /// Lists the tree's current files, and treats them as counted.
    pub fn of(lsm: &AnyTree) -> Self {
        let version = lsm.current_version();
        Self {
            manifest: version.id(),
            tables: version.iter_tables().map(Table::id).collect(),
            value_files: version.blob_files.list_ids().copied().collect(),
        }
    }

    /// Returns the number of syncs for the files that are new since the last call, and marks those files as counted.
    pub fn advance(&mut self, lsm: &AnyTree) -> u64 {
        let previous = std::mem::replace(self, Self::of(lsm));
        let manifests = self.manifest.saturating_sub(previous.manifest);
        let tables = self.tables.difference(&previous.tables).count() as u64;
        let value_files = self.value_files.difference(&previous.value_files).count() as u64;
        manifests * MANIFEST + (tables + value_files) * FILE
    }
}
