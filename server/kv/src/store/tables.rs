//! The open database, and how much may wait in it: rows in memory for their tables, tables for their merge.
//!
//! ```text
//! batch ─▶ journal and memtable ── full ─▶ sealed ── a thread writes it ─▶ level 0 ── a thread merges ─▶ below
//! ```
//! The database itself halts a write where too much waits, and looks at nothing else meanwhile: when its threads
//! have stopped, it halts for ever. So the writer waits here, before the batch, at lower limits.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use rustix::process::{Resource, getrlimit, nice};

use super::commits::Commits;
use super::verified::open_verified;
use super::{Place, digests};
use crate::error::StoreError;

pub(super) const GROUPS: &str = "groups";
pub(super) const REVISIONS: &str = "revisions";
pub(super) const VALUES: &str = "values";
pub(super) const SETTINGS: &str = "settings";
pub(super) const DIGESTS: &str = "digests";
const CHECKPOINTS: &str = "lease_checkpoints";

/// One thread writes memtables, the others merge tables: one a keyspace. With fewer, the first one spins while the
/// others merge.
const THREADS: usize = 5;
/// Requests go before these threads, which still get a fifth of a request thread's share.
const NICENESS: i32 = 7;
/// Bytes of a memtable. Up to [`MOST_SEALED`] full ones of each keyspace wait beside it.
const GROUPS_BYTES: u64 = 2 << 20;
const REVISIONS_BYTES: u64 = 4 << 20;
const VALUES_BYTES: u64 = 8 << 20;
const SETTINGS_BYTES: u64 = 2 << 20;
/// Sealed memtables with which a write waits; the database halts at one more.
const MOST_SEALED: usize = 3;
/// Tables of level 0 with which a write waits; the database halts at 30.
const MOST_UNMERGED: usize = 20;
/// Merges in a row that [`Tables::settle`] does: enough to meet the one that has failed.
const SETTLING_MERGES: usize = 16;
/// Between two looks at what ends in milliseconds.
pub(super) const SHORT_PERIOD: Duration = Duration::from_millis(2);

/// The open database. Whoever holds it keeps it open: for one call, never while waiting for somebody.
pub(super) struct Tables {
    pub groups: Keyspace,
    pub revisions: Keyspace,
    pub values: Keyspace,
    pub settings: Keyspace,
    pub digests: Keyspace,
    pub checkpoints: Keyspace,
    pub commits: Commits,
    pub database: Database,
    /// A merge has failed here, of which the database knows nothing.
    has_failed: AtomicBool,
}

/// How many tables are kept open: the process has files for log, peers and clients too.
fn most_files() -> usize {
    const USUAL: u64 = 1024;
    const MOST: u64 = 900;
    let files = getrlimit(Resource::Nofile).current.unwrap_or(USUAL);
    usize::try_from((files / 16).clamp(10, MOST)).expect("a small number")
}

impl Tables {
    pub fn open(dir: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        // The database's threads inherit the priority of the thread that opens it, and Linux keeps one for each thread.
        let open = || {
            if let Err(error) = nice(NICENESS) {
                tracing::debug!(%error, "the store's threads keep their priority");
            }
            Self::open_with(dir, cache_bytes, THREADS)
        };
        thread::scope(|scope| {
            let opened = thread::Builder::new().spawn_scoped(scope, open)?.join();
            opened.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// The database as it is, to be read only: nothing goes on in the background.
    pub fn open_still(dir: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        let tables = Self::open_with(dir, cache_bytes, 0)?;
        tables.has_failed.store(true, Ordering::Relaxed);
        Ok(tables)
    }

    pub(super) fn open_with(
        dir: &Path,
        cache_bytes: u64,
        threads: usize,
    ) -> Result<Self, StoreError> {
        let builder = Database::builder(dir)
            .cache_size(cache_bytes)
            .worker_threads_unchecked(threads)
            .max_cached_files(Some(most_files()));
        let database = open_verified(dir, || builder.open())?;
        let keyspace = |name| database.keyspace(name, KeyspaceCreateOptions::default);
        digests::delete_old_index(&database)?;
        let tables = Self {
            groups: keyspace(GROUPS)?,
            revisions: keyspace(REVISIONS)?,
            values: keyspace(VALUES)?,
            settings: keyspace(SETTINGS)?,
            digests: keyspace(DIGESTS)?,
            checkpoints: keyspace(CHECKPOINTS)?,
            database,
            has_failed: AtomicBool::new(false),
            commits: Commits::default(),
        };
        digests::reset_if_stale(&tables)?;
        Ok(tables)
    }

    /// Does in this thread what the background would do, and so learns why it failed, which the database does not
    /// tell. All rows are in tables afterwards, durably.
    pub fn settle(dir: &Path, cache_bytes: u64) -> Result<(), StoreError> {
        let tables = Self::open_with(dir, cache_bytes, 0)?;
        for (keyspace, _) in tables.keyspaces() {
            let tree = &keyspace.tree;
            tree.flush_active_memtable(0).map_err(fjall::Error::from)?;
            for _ in 0..SETTLING_MERGES {
                let before = tree.current_version().id();
                merge(keyspace)?;
                if tree.current_version().id() == before {
                    break;
                }
            }
        }
        Ok(tables.database.persist(PersistMode::SyncAll)?)
    }

    pub fn at(&self, place: Place) -> &Keyspace {
        match place {
            Place::Groups => &self.groups,
            Place::Revisions => &self.revisions,
            Place::Values => &self.values,
            Place::Settings => &self.settings,
            Place::Digests => &self.digests,
            Place::Checkpoints => &self.checkpoints,
        }
    }

    /// Each keyspace with the size of its memtable; the last one vouches for the others, and is to be written last. The database would keep the size with which a keyspace was
    /// made, in old directories 64 MiB.
    pub(super) fn keyspaces(&self) -> [(&Keyspace, u64); 6] {
        [
            (&self.values, VALUES_BYTES),
            (&self.revisions, REVISIONS_BYTES),
            (&self.settings, SETTINGS_BYTES),
            (&self.checkpoints, SETTINGS_BYTES),
            (&self.digests, GROUPS_BYTES),
            (&self.groups, GROUPS_BYTES),
        ]
    }

    /// Fails if the database takes no more writes.
    pub fn check(&self) -> Result<(), StoreError> {
        if self.has_failed.load(Ordering::Relaxed) {
            return Err(StoreError::Stopped);
        }
        Ok(self.database.persist(PersistMode::Buffer)?)
    }

    /// Waits until a batch can be written without a halt.
    pub fn make_room(&self) -> Result<(), StoreError> {
        for (keyspace, memtable_bytes) in self.keyspaces() {
            if keyspace.tree.active_memtable().size() >= memtable_bytes {
                keyspace.rotate_memtable()?;
            }
            while keyspace.sealed_memtable_count() >= MOST_SEALED {
                self.check()?;
                thread::sleep(SHORT_PERIOD);
            }
            while keyspace.l0_table_count() >= MOST_UNMERGED {
                self.check()?;
                // The background merges only when a memtable was written, and none will be while this waits.
                if let Err(error) = merge(keyspace) {
                    tracing::error!(%error, "tables of the key-value store cannot be merged");
                    self.has_failed.store(true, Ordering::Relaxed);
                    return Err(StoreError::Stopped);
                }
                thread::sleep(SHORT_PERIOD);
            }
        }
        Ok(())
    }
}

/// One merge, the most urgent one, if any is due that no other thread does. Old versions of rows stay: views may
/// show them.
fn merge(keyspace: &Keyspace) -> Result<(), StoreError> {
    let strategy = keyspace.config.compaction_strategy.clone();
    Ok(keyspace
        .tree
        .compact(strategy, 0)
        .map_err(fjall::Error::from)?)
}
