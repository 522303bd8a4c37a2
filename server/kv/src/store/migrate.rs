//! Migrates a store of the releases 0.1.0 and 0.1.1 when a node starts. No row is ever written in their format.
//!
//! In that format all groups share one database of the LSM library fjall, with four *keyspaces* (fjall's term for tables):
//!
//! ```text
//! keyspace   key (big endian)              value
//! groups     group u32                     the group's state, or one byte: 2 being removed, 3 being restored, 4 emptied
//! revisions  group u32, main u64, sub u32  a change of a key; a long value is left out
//! values     as in revisions               that long value
//! settings   group u32, the setting's key  a lease, user, role, alarm or option, or the group's name
//! ```
//! A revision's `main` part numbers a write request, and its `sub` part numbers the changes within that request.
//!
//! Both formats can coexist in one directory. The version file says which one is current, so the migration takes effect with one
//! rename. `copy` performs it, and `aside` keeps a store that is too damaged for it.

use std::path::{Path, PathBuf};
use std::{fs, io};

pub(super) use aside::move_aside;
pub(super) use copy::copy_groups;
use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use multiraft_engine::types::GroupId;
#[cfg(any(test, feature = "testing"))]
pub use testing::convert_to_old_store;

use super::manifest::{self, catch_panic, damaged_file};
use super::{storage_error, sync_dir};
use crate::error::StoreError;

mod aside;
mod copy;
#[cfg(any(test, feature = "testing"))]
mod testing;

/// The byte that fjall writes into the version file.
pub(super) const VERSION: u8 = 3;
const KEYSPACES: &str = "keyspaces";
/// The marker file of a database from which the migration could not read some group. Such a database is moved aside instead of being
/// deleted. The marker is a copy of the old version file, and becomes the version file of the moved database.
const KEEP_MARKER: &str = "keep-damaged";
/// The working directory of `multiraft store downgrade`, a command up to release 0.5.0. An interrupted run left it in the store.
const DOWNGRADE_DIR: &str = "downgrade";
// The one-byte markers that can replace a group's state in the keyspace `groups`; see the table above.
const REMOVING: u8 = 2;
const RESTORING: u8 = 3;
const EMPTIED: u8 = 4;
/// The lowest sequence number in fjall's journal that counts as damage. The journal has no checksum for these numbers, and fjall
/// panics when one reaches twice this value.
const DAMAGED_SEQNO: u64 = 1 << 62;

/// An open database of the old format, with its keyspaces.
struct OldStore {
    groups: Keyspace,
    revisions: Keyspace,
    values: Keyspace,
    settings: Keyspace,
    database: Database,
}

impl OldStore {
    /// Opens or creates the database, without background threads.
    fn open(dir: &Path) -> Result<Self, StoreError> {
        for keyspace in fs::read_dir(dir.join(KEYSPACES)).into_iter().flatten() {
            // Each keyspace is an LSM tree. fjall does not verify the checksum of its manifest, the file that lists the tree's files.
            manifest::check(&keyspace?.path())?;
        }
        let builder = Database::builder(dir)
            .worker_threads_unchecked(0)
            .max_cached_files(Some(64));
        let database = catch_panic(|| builder.open())?;
        if database.seqno() >= DAMAGED_SEQNO {
            return Err(damaged_file(
                "a batch in the journal has an impossible number",
            ));
        }
        let keyspace = |name| database.keyspace(name, KeyspaceCreateOptions::default);
        Ok(Self {
            groups: keyspace("groups")?,
            revisions: keyspace("revisions")?,
            values: keyspace("values")?,
            settings: keyspace("settings")?,
            database,
        })
    }
}

impl From<fjall::Error> for StoreError {
    fn from(error: fjall::Error) -> Self {
        use fjall::Error;
        match error {
            Error::Storage(cause) => cause.into(),
            Error::Io(cause) => storage_error(cause),
            Error::Decompress(_)
            | Error::InvalidTag(_)
            | Error::InvalidTrailer
            | Error::InvalidVersion(None)
            | Error::JournalRecovery(_)
            | Error::Unrecoverable => damaged_file(error),
            _ => storage_error(io::Error::other(error)),
        }
    }
}

/// Returns the key of a group's row in the old database: the group id, followed by `key`.
fn row_key(group: GroupId, key: &[u8]) -> Vec<u8> {
    [&group.0.to_be_bytes(), key].concat()
}

/// Whether a directory holds an old-format database that was not migrated.
pub(super) fn is_unmigrated(dir: &Path) -> bool {
    has_files(dir) && !matches!(super::format::read(dir), Ok(super::format::Format::Current))
}

/// Whether a directory holds an old-format database.
pub(super) fn has_files(dir: &Path) -> bool {
    dir.join(KEYSPACES).exists()
}

/// Lists the files and directories of the database in `dir`, except its version file.
fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let is_journal = path.extension().is_some_and(|extension| extension == "jnl");
        if is_journal || path.ends_with(KEYSPACES) || path.ends_with("lock") {
            files.push(path);
        }
    }
    Ok(files)
}

/// Moves the database's files, except its version file, from one directory to another.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    for file in files(from)? {
        fs::rename(&file, to.join(file.file_name().unwrap_or_default()))?;
    }
    sync_dir(to)
}

/// Deletes [`DOWNGRADE_DIR`], if it exists.
pub(super) fn remove_leftovers(dir: &Path) -> io::Result<()> {
    let work = dir.join(DOWNGRADE_DIR);
    if work.exists() {
        fs::remove_dir_all(work)
    } else {
        Ok(())
    }
}

/// Deletes the old database from a migrated store, or moves it aside if it has damaged groups.
pub(super) fn remove_files(dir: &Path) -> io::Result<()> {
    if dir.join(KEEP_MARKER).exists() {
        let to = aside::unused_name(dir)?;
        fs::create_dir(&to)?;
        move_files(dir, &to)?;
        fs::rename(dir.join(KEEP_MARKER), to.join(super::format::FILE))?;
        tracing::error!(moved_to = %to.display(), "the old store has damaged groups: delete it when they are back");
    }
    for file in files(dir)? {
        if file.is_dir() {
            fs::remove_dir_all(file)?;
        } else {
            fs::remove_file(file)?;
        }
    }
    Ok(())
}
