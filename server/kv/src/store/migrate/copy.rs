//! Migrates an earlier release's store to the current format, one group at a time. `Store::open` calls this when the node starts.
//!
//! The old store is one database for all groups. The new store has one LSM tree for each group.
//!
//! The old database stays complete until all groups are copied. After an interruption, the next start skips each group whose new
//! tree already has the state that the old database records.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use multiraft_engine::types::GroupId;

use super::{EMPTIED, KEEP_MARKER, OldStore, REMOVING, RESTORING, row_key};
use crate::error::StoreError;
use crate::rows::head::{Head, has_separate_value, join_change};
use crate::rows::{GroupState, RowKind, Summary, revision_of};
use crate::store::{Batch, Store, damaged_row, format};

/// The minimum time between two log lines about the progress.
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);
/// The disk space of an empty tree's files and directories.
const TREE_BYTES: u64 = 32 << 10;
/// An upper bound for the disk space of a row's key and index entries.
const ROW_BYTES: u64 = 128;

/// The state of a group according to its row in the old database's keyspace (table) `groups`.
#[derive(Clone, Copy)]
enum GroupRow {
    Present(GroupState),
    /// The group's state was being replaced, so there is nothing to copy.
    Emptied,
    /// The row does not decode.
    Damaged,
}

/// Copies all groups into trees, and marks the store as migrated.
pub(in crate::store) fn copy_groups(store: &Store) -> Result<(), StoreError> {
    let old = OldStore::open(&store.dir)?;
    let groups = groups(&old)?;
    // The earlier release may have run again after an interrupted migration, and may have removed groups.
    let old_ids: BTreeSet<GroupId> = groups.iter().map(|(group, _)| *group).collect();
    for group in store
        .groups()
        .into_iter()
        .filter(|id| !old_ids.contains(id))
    {
        store.remove(group)?;
    }
    let mut uncopied = groups;
    uncopied.retain(|&(group, row)| !is_copied(store, group, row));
    check_free_space(store, &old, &uncopied)?;
    let (total, mut logged_at) = (old_ids.len(), None::<Instant>);
    for (done, &(group, row)) in (total - uncopied.len()..).zip(&uncopied) {
        if logged_at.is_none_or(|logged_at| logged_at.elapsed() >= PROGRESS_PERIOD) {
            logged_at = Some(Instant::now());
            tracing::info!(done, total, "migrating the groups of the key-value store");
        }
        match copy(store, &old, group, row) {
            Err(error) if error.is_damage() => {
                tracing::error!(%group, %error, "the group is not migrated, and will be refilled");
                // The marker file prevents the deletion of the old database, so that the operator can inspect it. The group starts
                // empty, and is rebuilt from a snapshot or a peer.
                fs::copy(store.dir.join(format::FILE), store.dir.join(KEEP_MARKER))?;
                store.clear(group)?;
            }
            copied => copied?,
        }
        store.close(group);
    }
    drop(old);
    format::write(&store.dir)?;
    tracing::info!(groups = total, "the key-value store is migrated");
    Ok(())
}

/// Lists the groups of the old database, except those that were being removed.
fn groups(old: &OldStore) -> Result<Vec<(GroupId, GroupRow)>, StoreError> {
    let mut groups = Vec::new();
    for row in old.groups.iter() {
        let (key, value) = row.into_inner()?;
        let Ok(id) = <[u8; 4]>::try_from(&*key) else {
            continue;
        };
        let row = match *value {
            [REMOVING] => continue,
            [RESTORING | EMPTIED] => GroupRow::Emptied,
            _ => GroupState::decode(&value).map_or(GroupRow::Damaged, GroupRow::Present),
        };
        groups.push((GroupId(u32::from_be_bytes(id)), row));
    }
    Ok(groups)
}

/// Whether an earlier, interrupted migration has already copied this group.
fn is_copied(store: &Store, group: GroupId, row: GroupRow) -> bool {
    // The summary is the new tree's row with the group's `GroupState` (its applied index and revisions), checksums and totals.
    let found = store.view(group).and_then(|view| view.summary());
    store.close(group);
    matches!((row, found), (GroupRow::Present(state), Ok(Some(found))) if found.state == state)
}

/// Fails before anything is written if the copies may not fit.
fn check_free_space(
    store: &Store,
    old: &OldStore,
    uncopied: &[(GroupId, GroupRow)],
) -> Result<(), StoreError> {
    let free = store.space.free_bytes();
    let mut needed = TREE_BYTES * uncopied.len() as u64;
    // Twice the size of the old files is taken to be enough. If that much is free, the rows need not be counted.
    if store
        .space
        .check_free(needed + 2 * old.database.disk_space()?)
        .is_ok()
    {
        return Ok(());
    }
    // The old files may be mostly garbage, so only the live rows count. Each row of `revisions` holds one change (a put or a
    // deletion). Its decoded `Head` gives the change's whole size, including a long value that is stored separately.
    for (group, _) in uncopied {
        let rows = old.revisions.prefix(row_key(*group, &[]));
        let rows = rows.map_while(|row| Head::decode(&row.value().ok()?.to_vec().into()));
        needed += rows.map(|head| head.bytes as u64 + ROW_BYTES).sum::<u64>();
    }
    store
        .space
        .check_free(needed)
        .map_err(|_| no_space_error(&store.dir, needed, free))
}

fn no_space_error(dir: &Path, needed: u64, free: u64) -> StoreError {
    let (needed, free) = (needed.div_ceil(1 << 20) + 1, free >> 20);
    let advice = format!(
        "migrating {} needs {needed} MiB of free space, and the disk has {free} MiB: make room",
        dir.display()
    );
    io::Error::new(io::ErrorKind::StorageFull, advice).into()
}

/// Copies one group into a new, empty tree.
fn copy(store: &Store, old: &OldStore, group: GroupId, row: GroupRow) -> Result<(), StoreError> {
    store.clear(group)?;
    match row {
        GroupRow::Present(state) => {
            store.write(group, 0, |batch| copy_rows(old, group, state, batch))
        }
        GroupRow::Emptied => Ok(()),
        GroupRow::Damaged => Err(StoreError::Damaged {
            group,
            keyspace: "groups",
        }),
    }
}

/// Validates a group's old rows and adds them to the batch, followed by the group's summary row.
fn copy_rows(
    old: &OldStore,
    group: GroupId,
    state: GroupState,
    batch: &mut Batch<'_>,
) -> Result<(), StoreError> {
    let prefix = row_key(group, &[]);
    let mut summary = Summary::without_rows(state);
    let mut last_revision = None;
    for (kind, keyspace) in RowKind::ALL
        .into_iter()
        .zip([&old.revisions, &old.settings])
    {
        let damaged = || damaged_row(group, kind);
        for row in keyspace.prefix(&prefix) {
            let (whole_key, mut value) = row.into_inner()?;
            let key = &whole_key[prefix.len()..];
            // A change with a long value is stored in two rows: a "head", and the value. Join them.
            if kind == RowKind::Revision && has_separate_value(&value) {
                let long_value = old.values.get(&whole_key)?.ok_or_else(damaged)?;
                let whole = join_change(&value, long_value.to_vec().into()).ok_or_else(damaged)?;
                value = (&*whole).into();
            }
            if !kind.is_valid(key, &value, state.revision) {
                return Err(damaged());
            }
            if kind == RowKind::Revision {
                last_revision = revision_of(key);
            }
            batch.put_row(kind, key, &value, &mut summary)?;
        }
    }
    // In the old format, a power failure could lose a group's newest changes but keep its state row.
    if !state.matches_last_change(last_revision) {
        return Err(damaged_row(group, RowKind::Revision));
    }
    batch.put_summary(summary)
}
