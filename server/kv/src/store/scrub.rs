//! Scrubs a group's LSM tree: checks all its files against the checksums in its manifest, which lists those files. The machine's
//! scrubber thread calls this in the background, to find damage in data that nobody reads.
//!
//! The check neither opens the tree nor pins its files, so it delays no rewrite and keeps no group in memory.

use multiraft_engine::types::GroupId;

use super::Store;
use super::tree::Tree;
use crate::error::StoreError;

impl Store {
    /// Verifies a group's files, and records any damage for [`Self::take_damage_report`]. `should_continue` is called after each read.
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
            // A merge may have deleted the file meanwhile.
            if checked.is_err() && files()?.contains(&file) {
                return checked;
            }
        }
        Ok(())
    }

    /// Takes the damage report of a group's current tree. The report belongs to the tree, so a restored group has none.
    pub fn take_damage_report(&self, group: GroupId) -> Option<String> {
        self.tree(group)?.damage_report.lock().take()
    }
}
