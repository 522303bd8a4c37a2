//! The handling of corrupt ("damaged") snapshot files.
//!
//! [`Files`] keeps a list of the readable snapshot files. A corrupt file is *set aside*: it is removed from that list, renamed, and
//! kept for diagnosis.

use multiraft_engine::types::{GroupId, Index};

use super::Files;
use crate::snapshots::names::Name;

impl Files {
    /// Sets aside a listed file that has turned out to be corrupt. `what` describes the damage.
    ///
    /// `file_id` identifies the corrupt file. The call does nothing if another file with the same name has replaced it.
    pub(super) fn set_aside(&self, group: GroupId, index: Index, file_id: u64, what: &'static str) {
        let _names = self.lock_names(group);
        if self.unlist(group, index, file_id) {
            self.rename_damaged(group, index, what);
        }
    }

    /// Sets aside a corrupt file that was found at startup, and was therefore never listed.
    pub(in crate::snapshots) fn set_aside_found(
        &self,
        group: GroupId,
        index: Index,
        what: &'static str,
    ) {
        let _names = self.lock_names(group);
        self.rename_damaged(group, index, what);
    }

    /// Renames a corrupt file to keep it for diagnosis. A group keeps only its latest corrupt file. The rename need not be durable:
    /// under its old name, the file is detected as corrupt again.
    fn rename_damaged(&self, group: GroupId, index: Index, what: &'static str) {
        self.metrics.damaged.inc();
        let (from, to) = (Name::Complete(group, index), Name::Damaged(group, index));
        let to = to.file_name();
        tracing::error!(%group, %index, what, set_aside_as = to, "a snapshot is damaged");
        match self.disk.rename(&from.file_name(), &to) {
            Ok(()) => self.replace_damaged(group, index),
            Err(error) => tracing::warn!(%error, "a damaged snapshot keeps its name"),
        }
    }

    /// Records that the group's file at `index` was set aside. Deletes the group's previous corrupt file, because only one is kept.
    pub(in crate::snapshots) fn replace_damaged(&self, group: GroupId, index: Index) {
        self.table.lock().groups_with_files.insert(group);
        let previous = self.table.lock().damaged.insert(group, index);
        if let Some(previous) = previous.filter(|previous| *previous != index) {
            let name = Name::Damaged(group, previous).file_name();
            if let Err(error) = self.disk.remove(&name) {
                tracing::warn!(%error, name, "an older damaged snapshot stays");
            }
        }
    }
}
