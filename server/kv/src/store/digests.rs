//! Digests for a store that a version without them has written.
//!
//! Such a version may run again after a rollback. It changes groups and leaves their digests as they are. A stale digest
//! cannot be taken as a sign of that, because a damaged journal leaves one too. The sign is the keyspace [`GUARD`]: this
//! version keeps it, empty, and the older version deletes it at each start.
//!
//! Without the guard, each group's digest is reset to "not computed". The first load of the group computes it.

use fjall::{Database, KeyspaceCreateOptions, PersistMode};

use super::tables::{DIGESTS, Tables};
use crate::error::StoreError;
use crate::rows::{GroupRow, encode_digest};

/// The first format kept its index of keys under this name.
const GUARD: &str = "keys";

/// Deletes the index of the first format, which must not be taken for the guard. Comes before [`DIGESTS`] is created.
pub(super) fn delete_old_index(database: &Database) -> Result<(), StoreError> {
    if database.keyspace_exists(GUARD) && !database.keyspace_exists(DIGESTS) {
        database.delete_keyspace(database.keyspace(GUARD, KeyspaceCreateOptions::default)?)?;
    }
    Ok(())
}

/// Resets the digests if the guard is missing. The guard is created last, so a crash repeats the reset.
pub(super) fn reset_if_stale(tables: &Tables) -> Result<(), StoreError> {
    let database = &tables.database;
    if database.keyspace_exists(GUARD) {
        return Ok(());
    }
    let mut batch = database.batch();
    for row in tables.groups.iter() {
        let (key, value) = row.into_inner()?;
        if let Some(GroupRow::Present(state)) = GroupRow::decode(&value) {
            batch.insert(&tables.digests, key, encode_digest(state, None));
        }
    }
    batch.commit()?;
    database.persist(PersistMode::SyncAll)?;
    database.keyspace(GUARD, KeyspaceCreateOptions::default)?;
    Ok(())
}
