#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! Trees on real files.

use std::process::Command;

use multiraft_proto::mvccpb::KeyValue;

use multiraft_engine::space::{Account, Volume};

use super::*;
use crate::disk_space::free_bytes;
use crate::keys::ObsoleteChange;
use crate::rows::{Revision, encode_change};

const CACHE_BYTES: u64 = 1 << 20;
const GROUP: GroupId = GroupId(1);

/// All files below a directory.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let below = |path: PathBuf| {
        if path.is_dir() {
            files(&path)
        } else {
            vec![path]
        }
    };
    entries.flat_map(|entry| below(entry.path())).collect()
}

pub fn bytes_of(dir: &Path) -> u64 {
    let sizes = files(dir)
        .into_iter()
        .filter_map(|file| file.metadata().ok());
    sizes.map(|about| about.len()).sum()
}

/// Copies all files, over those that are there.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Bytes that cannot be compressed.
pub fn noise(seed: u64, bytes: usize) -> bytes::Bytes {
    use rand::{Rng, SeedableRng};
    let mut value = vec![0; bytes];
    rand::rngs::SmallRng::seed_from_u64(seed).fill_bytes(&mut value);
    value.into()
}

/// One disk exists at a time. A starting `mount` or `umount` has copies of all descriptors, and keeps another test's deleted files.
static MOUNTED: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// A small file system in memory.
pub struct Disk {
    dir: tempfile::TempDir,
    _turn: parking_lot::MutexGuard<'static, ()>,
}

impl Disk {
    /// Why there can be none.
    pub fn mount(mib: u64) -> Result<Self, String> {
        Self::mount_with(&format!("size={mib}m"))
    }

    fn mount_with(options: &str) -> Result<Self, String> {
        let disk = Self {
            dir: tempfile::tempdir().unwrap(),
            _turn: MOUNTED.lock(),
        };
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", options, "none"]);
        let output = mount.arg(disk.path()).output();
        let output = output.map_err(|error| error.to_string())?;
        let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        output.status.success().then_some(disk).ok_or(reason)
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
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
        Command::new("umount").arg(self.dir.path()).status().ok();
    }
}

fn at(main: i64) -> Revision {
    Revision { main, sub: 0 }
}

fn row(main: i64, bytes: usize) -> bytes::Bytes {
    let kv = KeyValue {
        key: "key".into(),
        value: noise(main.unsigned_abs(), bytes),
        mod_revision: main,
        version: 1,
        ..KeyValue::default()
    };
    encode_change(Revision::default(), &kv)
}

fn put(
    store: &Store,
    mut revisions: impl Iterator<Item = i64>,
    bytes: usize,
) -> Result<(), StoreError> {
    store.write(GROUP, 0, |batch| {
        revisions.try_for_each(|main| batch.put_change(at(main), &row(main, bytes)))
    })
}

fn delete(store: &Store, mut revisions: impl Iterator<Item = i64>, bytes: u32) {
    let dropped = |main| ObsoleteChange {
        revision: at(main),
        bytes,
    };
    let fill =
        |batch: &mut Batch<'_>| revisions.try_for_each(|main| batch.remove_change(dropped(main)));
    store.write(GROUP, 0, fill).unwrap();
}

fn revisions(view: &View) -> Vec<i64> {
    let changes = view.changes(at(0), at(i64::MAX));
    changes
        .map(|change| change.unwrap().revision.main)
        .collect()
}

#[test]
fn a_view_keeps_its_rows_and_their_files_go_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), 0).unwrap();
    put(&store, 1..=100, 10_000).unwrap();
    let view = store.view(GROUP).unwrap();
    delete(&store, 1..100, 10_000);
    assert!(!store.needs_gc(GROUP, true), "nothing can be freed yet");
    store.collect_garbage(GROUP, Effort::Complete).unwrap();
    store.close(GROUP);
    assert_eq!(revisions(&store.view(GROUP).unwrap()), [100]);
    assert_eq!(revisions(&view).len(), 100);
    drop(view);
    assert!(store.needs_gc(GROUP, true));
    store.collect_garbage(GROUP, Effort::Amortized).unwrap();
    assert!(bytes_of(dir.path()) < 20_000, "{}", bytes_of(dir.path()));
    assert!(!store.needs_gc(GROUP, true));
}

#[test]
fn deleted_rows_are_reclaimed_after_a_restart_too() {
    for bytes in [500, 10_000] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
        put(&store, 1..=1000, bytes as usize).unwrap();
        let full = bytes_of(dir.path());
        delete(&store, 1..=100, bytes);
        assert!(
            !store.needs_gc(GROUP, true),
            "a tenth is not worth a rewrite"
        );
        delete(&store, (101..=1000).step_by(2), bytes);
        drop(store);
        let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
        let kept = revisions(&store.view(GROUP).unwrap());
        assert!(store.needs_gc(GROUP, true));
        store.collect_garbage(GROUP, Effort::Amortized).unwrap();
        assert!(bytes_of(dir.path()) < full / 2, "{bytes}");
        assert_eq!(revisions(&store.view(GROUP).unwrap()), kept);
        assert!(!store.needs_gc(GROUP, true));
    }
}

#[test]
fn many_checkpoints_leave_few_files() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    // More than a manifest can hold unmerged.
    for main in 1..=270 {
        put(&store, main..=main, 2000).unwrap();
    }
    while store.needs_gc(GROUP, true) {
        store.collect_garbage(GROUP, Effort::Amortized).unwrap();
    }
    assert!(files(dir.path()).len() < 20);
    store.close(GROUP);
    assert_eq!(revisions(&store.view(GROUP).unwrap()).len(), 270);
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn space_comes_back_on_a_disk_with_far_less_room_than_the_live_values() {
    let disk = Disk::mount(64).unwrap();
    let store = Store::open(&disk.path().join("kv"), CACHE_BYTES).unwrap();
    put(&store, 1..=400, 100_000).unwrap();
    disk.fill(8 << 20);
    assert!(matches!(
        put(&store, 401..=600, 100_000),
        Err(StoreError::Full)
    ));
    assert!(
        store.space.free_bytes() > 7 << 20,
        "the failed batch leaves no files"
    );
    delete(&store, (1..=400).step_by(2), 100_000);
    store.collect_garbage(GROUP, Effort::Eager).unwrap();
    assert!(store.space.free_bytes() > 26 << 20);
    assert_eq!(revisions(&store.view(GROUP).unwrap()).len(), 200);
    store.remove(GROUP).unwrap();
    assert!(
        store.space.free_bytes() > 45 << 20,
        "no descriptor keeps a file"
    );
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_rewrite_under_a_backup_stops_before_it_fills_the_disk() {
    let disk = Disk::mount(64).unwrap();
    let store = Store::open(&disk.path().join("kv"), CACHE_BYTES).unwrap();
    put(&store, 1..=400, 100_000).unwrap();
    delete(&store, (1..=400).step_by(2), 100_000);
    disk.fill(9 << 20);
    let backup = store.view(GROUP).unwrap();
    store.collect_garbage(GROUP, Effort::Complete).unwrap();
    assert!(store.space.free_bytes() > 5 << 20);
    assert_eq!(revisions(&backup).len(), 200);
    drop(backup);
    store.collect_garbage(GROUP, Effort::Eager).unwrap();
    assert!(store.space.free_bytes() > 26 << 20);
}

#[test]
fn a_checkpoint_does_not_wait_for_a_merge() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&store, 1..=1, 2000).unwrap();
    let tree = store.tree(GROUP).unwrap();
    let _merge = tree.merging.lock();
    put(&store, 2..=2, 2000).unwrap();
    assert_eq!(revisions(&store.view(GROUP).unwrap()), [1, 2]);
}

#[test]
fn a_tree_without_its_value_files_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&store, 1..=1, 2000).unwrap();
    store.close(GROUP);
    fs::remove_dir_all(dir.path().join("groups/1.0").join(tree::VALUES)).unwrap();
    assert!(store.view(GROUP).is_err_and(|error| error.is_damage()));
}

#[test]
fn an_open_store_and_a_newer_one_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    let refusal = || {
        Store::open(dir.path(), CACHE_BYTES)
            .err()
            .unwrap()
            .to_string()
    };
    assert!(refusal().contains("is in use"), "{}", refusal());
    drop(store);
    fs::write(dir.path().join("version"), b"FJL\xc8").unwrap();
    assert!(refusal().contains("another version"), "{}", refusal());
}

#[test]
fn what_brings_nothing_new_has_room_for_longer() {
    let dir = tempfile::tempdir().unwrap();
    let mut space = Space::new(dir.path());
    space.account = Account::fixed(Volume::large(1000 << 20));
    for (free_mib, lacks_room_to_grow, lacks_room) in [
        (1000, false, false),
        (320, false, false),
        (319, true, false),
        (256, true, false),
        (255, true, true),
        (1000, false, false),
    ] {
        space.measure((1000 - free_mib) << 20);
        let lacks = (
            !space.admits(Priority::Puts),
            !space.admits(Priority::Entries),
        );
        assert_eq!(lacks, (lacks_room_to_grow, lacks_room), "{free_mib} MiB");
    }
}

#[test]
fn a_short_file_or_a_damaged_end_is_damage_that_names_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&store, 1..=1, 2000).unwrap();
    store.close(GROUP);
    let listed = manifest::files(&dir.path().join("groups/1.0")).unwrap();
    assert_eq!(listed.len(), 2);
    for path in listed.into_iter().map(|file| file.path) {
        let whole = fs::read(&path).unwrap();
        let flipped = |at: usize| {
            let mut bytes = whole.clone();
            bytes[at] ^= 0x80;
            bytes
        };
        let sections = whole.windows(4).rposition(|mark| mark == b"TOC!").unwrap() + 7;
        let offset = whole.len() - 9;
        for bytes in [
            Vec::new(),
            whole[..100].to_vec(),
            flipped(offset),
            flipped(sections),
        ] {
            fs::write(&path, bytes).unwrap();
            let error = store.view(GROUP).err().unwrap();
            assert!(error.is_damage(), "{error}");
            assert!(
                error.to_string().contains(path.to_str().unwrap()),
                "{error}"
            );
        }
        fs::write(&path, whole).unwrap();
    }
    assert_eq!(revisions(&store.view(GROUP).unwrap()), [1]);
}

#[test]
fn a_value_with_a_damaged_length_is_neither_copied_nor_rewritten() {
    const TOP_OF_LENGTH: usize = 33;
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&store, 1..=2, 2000).unwrap();
    delete(&store, 2..=2, 2000);
    let path = dir.path().join("groups/1.0/blobs/0");
    let mut bytes = fs::read(&path).unwrap();
    bytes[TOP_OF_LENGTH] ^= 0x10;
    fs::write(path, bytes).unwrap();
    let error = store.view(GROUP).unwrap().change(at(1)).unwrap_err();
    assert!(error.to_string().contains("longer than any row"), "{error}");
    assert!(
        store
            .collect_garbage(GROUP, Effort::Complete)
            .unwrap_err()
            .is_damage()
    );
}

#[test]
fn the_manifest_of_a_failed_change_is_withdrawn_before_it_is_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&store, 1..=1, 2000).unwrap();
    let (tree, keeps_it_open) = (dir.path().join("groups/1.0"), store.view(GROUP).unwrap());
    let late_failure = store.write(GROUP, 0, |_| {
        fs::copy(tree.join("v1"), tree.join("v2")).unwrap();
        manifest::set_current(&tree, 2).unwrap();
        Err(StoreError::Full)
    });
    let early_failure = store.write(GROUP, 0, |_| {
        fs::write(tree.join("v2"), "").unwrap();
        Err(StoreError::Full)
    });
    assert!(late_failure.is_err() && early_failure.is_err());
    drop(keeps_it_open);
    store.close(GROUP);
    assert_eq!(revisions(&store.view(GROUP).unwrap()), [1]);
}

#[test]
fn a_get_reads_little_of_a_large_table() {
    let read_bytes = || -> u64 {
        let counts = fs::read_to_string("/proc/thread-self/io").unwrap();
        counts.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), 0).unwrap();
    put(&store, 1..=5000, 900).unwrap();
    let (view, before) = (store.view(GROUP).unwrap(), read_bytes());
    view.required_change(at(2500)).unwrap();
    let read = read_bytes() - before;
    assert!(read < 12 << 10, "{read}");
}

#[test]
fn a_rewrite_waits_while_another_has_reserved_the_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&store, 1..=4, 2000).unwrap();
    delete(&store, 1..=1, 2000);
    let small = store.space.reserve_for_rewrite(1);
    store.collect_garbage(GROUP, Effort::Complete).unwrap();
    drop(small);
    delete(&store, 2..=2, 2000);
    let before = store.disk_bytes();
    std::thread::scope(|scope| {
        let _all = store.space.reserve_for_rewrite(u64::MAX / 2);
        let rewrite = scope.spawn(|| store.collect_garbage(GROUP, Effort::Complete).unwrap());
        while !store.space.has_waiting_rewrite() {
            assert!(!rewrite.is_finished());
            std::thread::yield_now();
        }
        assert_eq!(store.disk_bytes(), before);
    });
    assert!(store.disk_bytes() < before);
}

#[test]
fn a_scrub_finds_a_flipped_bit_in_any_file_and_leaves_the_tree_closed() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&store, 1..=3, 200_000).unwrap();
    store.collect_garbage(GROUP, Effort::Complete).unwrap();
    put(&store, 4..=4, 2000).unwrap();
    store.close(GROUP);
    let scrub = || store.scrub(GROUP, &|| true);
    for path in files(&dir.path().join(GROUPS)) {
        scrub().unwrap();
        let whole = fs::read(&path).unwrap();
        let mut bytes = whole.clone();
        bytes[whole.len() / 2] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(scrub().is_err_and(|error| error.is_damage()), "{path:?}");
        assert!(store.take_damage_report(GROUP).is_some());
        fs::write(&path, whole).unwrap();
    }
    assert!(!store.needs_gc(GROUP, false), "the tree is open");
    fs::remove_file(dir.path().join("groups/1.0/blobs/0")).unwrap();
    scrub().unwrap_err();
    store.clear(GROUP).unwrap();
    assert_eq!(
        store.take_damage_report(GROUP),
        None,
        "the tree is a new one"
    );
}

#[test]
fn files_that_are_rewritten_during_a_scrub_are_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&store, 1..=2, 2000).unwrap();
    delete(&store, 1..=1, 2000);
    let rewrite = || store.collect_garbage(GROUP, Effort::Complete).is_ok();
    store.scrub(GROUP, &rewrite).unwrap();
    assert!(!dir.path().join("groups/1.0/blobs/0").exists());
}

#[test]
fn a_start_deletes_the_temporary_files_of_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Store::open(dir.path(), CACHE_BYTES).unwrap();
    put(&open(), 1..=1, 10).unwrap();
    let left = dir.path().join("groups/1.0/.tmpAb12Cd");
    fs::write(&left, "").unwrap();
    assert_eq!(revisions(&open().view(GROUP).unwrap()), [1]);
    assert!(!left.exists());
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_disk_without_inodes_stays_full() {
    let disk = Disk::mount_with("nr_inodes=64").unwrap();
    let (space, ballast) = (Space::new(disk.path()), disk.path().join("ballast"));
    fs::create_dir(&ballast).unwrap();
    assert!((0..64).any(|name| File::create(ballast.join(name.to_string())).is_err()));
    space.record_checkpoint_outcome(true);
    space.measure(0);
    assert!(space.is_full());
    fs::remove_dir_all(ballast).unwrap();
    space.measure(0);
    assert!(!space.is_full());
}
