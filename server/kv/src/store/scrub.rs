//! Scrubs a group's LSM tree: checks all its files against the checksums in its manifest, which lists those files. A background thread
//! (`machine/scrub.rs`) calls this to find damage in data that nobody reads.
//!
//! The check does not open the tree, and does not keep its files from being deleted. It therefore delays no garbage collection, and keeps
//! no group in memory.

use multiraft_engine::types::GroupId;

use super::Store;
use super::tree::Tree;
use crate::error::StoreError;

impl Store {
    /// Verifies a group's files, and records any damage for [`Self::take_damage_report`]. `should_continue` is called after each read,
    /// and ends the check of the current file by returning false.
    pub fn scrub(
        &self,
        group: GroupId,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), StoreError> {
        let Some(tree) = self.tree(group).filter(|tree| tree.is_created()) else {
            return Ok(());
        };
        let checked = self.check_files(&tree, &|| !tree.is_deleted() && should_continue());
        if tree.is_deleted() {
            return Ok(());
        }
        checked.inspect_err(|error| {
            if error.is_damage() {
                *tree.damage_report.lock() = Some(error.to_string());
            }
        })
    }

    fn check_files(
        &self,
        tree: &Tree,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), StoreError> {
        let files = || self.space.retry_transient(|| tree.files());
        for file in files()? {
            if tree.is_deleted() || self.space.is_stopping() {
                break;
            }
            let check = || {
                file.check_whole(should_continue)
                    .map_err(|error| tree.classify_error(error))
            };
            let checked = self.space.retry_transient(check);
            // A merge may have deleted the file meanwhile, so an error counts only if the manifest still lists the file.
            if checked.is_err() && files()?.contains(&file) {
                return checked;
            }
        }
        Ok(())
    }

    /// Removes and returns the error message of a group's failed scrub. The report belongs to the group's tree, so it disappears when a
    /// snapshot replaces that tree.
    pub fn take_damage_report(&self, group: GroupId) -> Option<String> {
        self.tree(group)?.damage_report.lock().take()
    }
}
