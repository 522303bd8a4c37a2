//! Makes stores in the old format, for the tests of the migration and for tests that need rows without a digest. The program does not
//! contain this module.

use std::fs;
use std::path::Path;

use fjall::PersistMode;
use multiraft_engine::types::GroupId;

use super::{EMPTIED, OldStore, row_key};
use crate::error::StoreError;
use crate::rows::head::{has_separate_value, split_change};
use crate::rows::{Revision, RowKind, revision_key};
use crate::store::{GROUPS, Store, damaged_row, format};

/// The size of the store's block cache during the conversion.
const CACHE_BYTES: u64 = 8 << 20;

/// Converts the store in `dir` to the format of release 0.1.1. The store must not be open.
pub fn convert_to_old_store(dir: &Path) -> Result<(), StoreError> {
    let store = Store::open_existing(dir, CACHE_BYTES)?;
    // fjall writes its own version file when it creates a database.
    fs::remove_file(dir.join(format::FILE))?;
    copy_all(&store, &OldStore::open(dir)?)?;
    drop(store);
    Ok(fs::remove_dir_all(dir.join(GROUPS))?)
}

/// Copies all groups into an empty database of the old format.
fn copy_all(store: &Store, old: &OldStore) -> Result<(), StoreError> {
    let mut states = old.groups.start_ingestion()?;
    let mut revisions = old.revisions.start_ingestion()?;
    let mut values = old.values.start_ingestion()?;
    let mut settings = old.settings.start_ingestion()?;
    for group in store.groups() {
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
            settings.write(row_key(group, &key), &*value)?;
        }
        drop(view);
        store.close(group);
    }
    for ingestion in [states, revisions, values, settings] {
        ingestion.finish()?;
    }
    Ok(old.database.persist(PersistMode::SyncAll)?)
}

fn damaged(group: GroupId) -> StoreError {
    damaged_row(group, RowKind::Revision)
}
