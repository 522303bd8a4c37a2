//! Converts a store back to the format of release 0.1.1. The command `multiraft store downgrade` calls this on a stopped node.
//!
//! The current format has one LSM tree for each group. The old format has one database for all groups. That database is built in a
//! temporary directory, and then moved into place.

use std::path::Path;
use std::{fs, io};

use fjall::PersistMode;
use multiraft_engine::types::GroupId;

use super::{
    DOWNGRADE_DIR, EMPTIED, Legacy, move_files, remove_downgrade_dir, remove_files, row_key,
};
use crate::error::StoreError;
use crate::rows::head::{has_separate_value, split_change};
use crate::rows::{Revision, RowKind, Setting, revision_key};
use crate::store::format::{self, Format};
use crate::store::{GROUPS, Store, damaged_row, sync_dir};

/// The size of the store's block cache during the conversion.
const CACHE_BYTES: u64 = 8 << 20;

/// Converts the store in `dir` to the format of release 0.1.1. The store must not be open.
///
/// Returns the number of converted groups, or `None` if the store already has that format. One rename commits the conversion,
/// and a call that fails or is killed before it leaves the store as it was.
pub fn downgrade(dir: &Path) -> Result<Option<usize>, StoreError> {
    match format::read(dir)? {
        Format::Current => {} // only this format needs converting
        Format::Legacy => return Ok(None),
        Format::Missing => {
            let what = format!("{} is not a key-value store", dir.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, what).into());
        }
    }
    let store = Store::open_trees(dir, CACHE_BYTES)?;
    let work_dir = dir.join(DOWNGRADE_DIR);
    let copied = copy_all(&store, &work_dir).and_then(|count| {
        // Clears away any earlier database of the old format.
        remove_files(dir)?;
        move_files(&work_dir, dir)?;
        // This rename of the version file commits the downgrade.
        fs::rename(work_dir.join(format::FILE), dir.join(format::FILE))?;
        sync_dir(dir)?;
        // The trees are moved before they are deleted, so that a crash leaves no partly deleted tree under its real name.
        fs::rename(dir.join(GROUPS), work_dir.join(GROUPS))?;
        sync_dir(dir)?;
        Ok(Some(count))
    });
    remove_downgrade_dir(dir)?;
    copied
}

/// Copies all groups into a new database of the old format in `work_dir`. Returns the number of groups.
fn copy_all(store: &Store, work_dir: &Path) -> Result<usize, StoreError> {
    let legacy = Legacy::open(work_dir)?;
    let groups = store.groups();
    let mut states = legacy.groups.start_ingestion()?;
    let mut revisions = legacy.revisions.start_ingestion()?;
    let mut values = legacy.values.start_ingestion()?;
    let mut settings = legacy.settings.start_ingestion()?;
    for &group in &groups {
        let view = store.view(group)?;
        // The summary row has the group's applied index and revisions. The old format marks a group without that row as `EMPTIED`.
        let state = view.summary()?.map(|summary| summary.state.encode());
        states.write(row_key(group, &[]), state.unwrap_or(vec![EMPTIED]))?;
        for row in view.heads(Revision::default()) {
            let (revision, head) = row?;
            let key = row_key(group, &revision_key(revision));
            // Both formats store a change (a put or a deletion) in a *head* row, and its value in a second row if that value is long.
            if has_separate_value(&head) {
                let change = view.read_whole_change(revision, head.clone())?;
                let (_, value) = split_change(change.row()).ok_or_else(|| damaged(group))?;
                values.write(key.clone(), &*value)?;
            }
            revisions.write(key, &*head)?;
        }
        for row in view.settings() {
            let (key, value) = row?;
            if key == Setting::OPTIONS_KEY {
                return Err(options_error(group));
            }
            settings.write(row_key(group, &key), &*value)?;
        }
        drop(view);
        store.close(group);
    }
    for ingestion in [states, revisions, values, settings] {
        ingestion.finish()?;
    }
    legacy.database.persist(PersistMode::SyncAll)?;
    Ok(groups.len())
}

fn options_error(group: GroupId) -> StoreError {
    let what = format!(
        "release 0.1.1 cannot read the options of group {group}: remove its port with `multiraft group set {group} --port none`, \
         and disarm its alarms"
    );
    io::Error::new(io::ErrorKind::Unsupported, what).into()
}

fn damaged(group: GroupId) -> StoreError {
    damaged_row(group, RowKind::Revision)
}
