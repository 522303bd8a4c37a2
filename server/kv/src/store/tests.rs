#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! Limits of batches and of what waits in the database.

use std::process::Command;
use std::thread;

use fjall::{AbstractTree, Database, KeyspaceCreateOptions};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};

use super::*;
use crate::disk_space::free_bytes;

#[path = "../../../tests/support/skip.rs"]
pub mod skip;

const CACHE_BYTES: u64 = 1 << 20;

impl Store {
    /// Writes the memtables into tables.
    pub(crate) fn write_tables(&self) {
        let (_, tables) = self.tables().unwrap();
        for (keyspace, _) in tables.keyspaces() {
            keyspace.rotate_memtable_and_wait().unwrap();
        }
    }

    /// Whoever looks into the database meanwhile finds it closed, and its files elsewhere: there.
    pub(crate) fn lose(&self, meanwhile: impl FnOnce()) -> PathBuf {
        let mut current = self.current.write();
        meanwhile();
        current.generation += 1;
        current.tables = None;
        let elsewhere = self.dir.with_extension("elsewhere");
        fs::rename(&self.dir, &elsewhere).unwrap();
        elsewhere
    }

    /// Whether the rows of the first version are still there.
    pub(crate) fn has_old_keys(&self) -> bool {
        let (_, tables) = self.tables().unwrap();
        let keys = tables
            .database
            .keyspace("keys", KeyspaceCreateOptions::default);
        !keys.unwrap().is_empty().unwrap()
    }

    /// The background has died, which nobody has noticed yet, and has left tables that span all groups: so many
    /// that the database halts each write until somebody has merged them.
    pub(crate) fn pile_up(&self) {
        let places = [Place::Settings, Place::Revisions, Place::Values];
        self.pile_up_rows(&places, b"small");
    }

    fn pile_up_rows(&self, places: &[Place], value: &[u8]) {
        const RUNS: u32 = 30;
        self.current.write().tables = None;
        let tables = Tables::open_with(&self.dir, CACHE_BYTES, 0).unwrap();
        for keyspace in places.iter().map(|&place| tables.at(place)) {
            for _ in 0..RUNS {
                for group in [GroupId(0), GroupId(u32::MAX)] {
                    keyspace.insert(row_key(group, b"pile"), value).unwrap();
                }
                keyspace.tree.flush_active_memtable(0).unwrap();
            }
            assert_eq!(keyspace.tree.l0_run_count(), RUNS as usize);
        }
        self.current.write().tables = Some(Arc::new(tables));
    }
}

#[test]
fn a_batch_is_full_by_rows_or_by_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), 1 << 20).unwrap();
    let mut batch = store.batch();
    for row in 0..FULL_ROWS {
        assert!(!batch.is_full(), "{row} rows");
        batch.put_row(GroupId(1), RowKind::Setting, b"", b"");
    }
    assert!(batch.is_full());
    let mut batch = store.batch();
    batch.put_row(GroupId(1), RowKind::Setting, b"k", &vec![0; FULL_BYTES - 2]);
    assert!(!batch.is_full());
    batch.remove_row(Place::Settings, b"k".into());
    assert!(batch.is_full());
}

/// The database publishes a number whenever a table is finished, also in the middle of a batch.
#[test]
fn a_view_shows_whole_batches_while_tables_are_written() {
    const ROWS: u32 = 2000;
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::open(dir.path(), CACHE_BYTES).unwrap());
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..40_u8 {
                let mut batch = store.batch();
                for row in 0..ROWS {
                    batch.put_setting(GroupId(1), &row.to_be_bytes(), Some(&[round]));
                }
                // This table is finished in the background, during the commit.
                let (_, tables) = store.tables().unwrap();
                tables.groups.insert(group_key(GroupId(2)), "").unwrap();
                tables.groups.rotate_memtable().unwrap();
                batch.commit().unwrap();
            }
        });
        while !writer.is_finished() {
            let (_, tables) = store.tables().unwrap();
            let view = store.view();
            let (_, snapshot) = view.look().unwrap();
            let round_of = |row: u32| {
                let key = row_key(GroupId(1), &row.to_be_bytes());
                snapshot.get(&tables.settings, key).unwrap()
            };
            assert_eq!(round_of(0), round_of(ROWS - 1));
        }
    });
}

#[test]
fn a_write_merges_where_nobody_does() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    store.pile_up();
    let mut batch = store.batch();
    batch.put_row(GroupId(1), RowKind::Setting, b"key", b"value");
    batch.commit().unwrap();
}

/// A small file system in memory.
pub struct Disk(tempfile::TempDir);

impl Disk {
    /// Why there can be none.
    pub fn mount(mib: u64) -> Result<Self, String> {
        let disk = Self(tempfile::tempdir().unwrap());
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "none"]);
        let output = mount.arg(disk.0.path()).output();
        let output = output.map_err(|error| error.to_string())?;
        let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        output.status.success().then_some(disk).ok_or(reason)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Fills it up to so many bytes. What fills it can be removed.
    pub fn fill(&self, left_bytes: u64) -> PathBuf {
        let ballast = self.path().join("ballast");
        let bytes = free_bytes(self.path()).unwrap() - left_bytes;
        let flags = rustix::fs::FallocateFlags::empty();
        rustix::fs::fallocate(File::create(&ballast).unwrap(), flags, 0, bytes).unwrap();
        ballast
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        Command::new("umount").arg(self.0.path()).status().ok();
    }
}

/// There is room for what is written, but not for the merge that has to come before it.
#[test]
fn a_merge_that_lacks_room_gets_it_and_reads_go_on_meanwhile() {
    const DISK_MIB: u64 = 700;
    /// More than the store asks for at first, and less than the merge takes.
    const FREE_MIB: u64 = 140;
    let disk = match Disk::mount(DISK_MIB) {
        Ok(disk) => disk,
        Err(reason) => return skip::skip("merges without room", &reason, &["mount"]),
    };
    let store = Arc::new(Store::open(&disk.path().join("kv"), CACHE_BYTES).unwrap());
    let mut value = vec![0; 3 << 19];
    StdRng::seed_from_u64(1).fill_bytes(&mut value); // cannot be compressed
    store.pile_up_rows(&[Place::Settings, Place::Revisions], &value);
    let ballast = disk.fill(FREE_MIB << 20);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            store.insist(StoreError::passes, || {
                let mut batch = store.batch();
                batch.put_row(GroupId(1), RowKind::Setting, b"key", b"value");
                batch.commit()
            })
        });
        while !store.lacks_room() {
            assert!(!writer.is_finished(), "there was room");
            thread::yield_now();
        }
        let view = store.view();
        assert_eq!(view.rows(GroupId(0), RowKind::Revision).count(), 1);
        assert!(
            view.rows(GroupId(0), RowKind::Revision)
                .all(|row| row.is_ok())
        );
        fs::remove_file(&ballast).unwrap();
        writer.join().unwrap().unwrap();
    });
    assert_eq!(store.view().rows(GroupId(1), RowKind::Setting).count(), 1);
}

#[test]
fn what_brings_nothing_new_has_room_for_longer() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    for (free_mib, lacks_room_to_grow, lacks_room) in [
        (1000, false, false),
        (320, false, false),
        (319, true, false),
        (256, true, false),
        (255, true, true),
        (1000, false, false),
    ] {
        store.note_free(free_mib << 20);
        let lacks = (store.lacks_room_to_grow(), store.lacks_room());
        assert_eq!(lacks, (lacks_room_to_grow, lacks_room), "{free_mib} MiB");
    }
}

#[test]
fn memtables_are_small_in_old_directories_too() {
    let dir = tempfile::tempdir().unwrap();
    let old = Database::builder(dir.path()).open().unwrap();
    for name in [GROUPS, "keys", REVISIONS] {
        old.keyspace(name, KeyspaceCreateOptions::default).unwrap();
    }
    drop(old);
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    let value = vec![0; FULL_BYTES];
    for row in 0..64_u32 {
        let mut batch = store.batch();
        batch.put_row(GroupId(1), RowKind::Revision, &row.to_be_bytes(), &value);
        batch.commit().unwrap();
        let (_, tables) = store.tables().unwrap();
        let in_memory = tables.revisions.tree.active_memtable().size();
        assert!(in_memory < 20 << 20, "row {row}: {in_memory} bytes");
    }
}
