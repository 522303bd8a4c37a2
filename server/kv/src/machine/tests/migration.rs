//! Stores and snapshots of earlier releases.

use fjall::{Database, KeyspaceCreateOptions};

use super::digests::{fingerprint, stored_group};
use super::restore::{restore, state_of};
use super::*;
use crate::rows::head::Head;
use crate::rows::{encode_change, revision_key};
use crate::snapshot::tests::{Source, old_key_row, old_state_bytes, stored_rows};
use crate::store::tests::Disk;

fn row_key(group: GroupId, key: &[u8]) -> Vec<u8> {
    [&group.0.to_be_bytes(), key].concat()
}

fn change_key(main: i64) -> Vec<u8> {
    row_key(GROUP, &revision_key(Revision { main, sub: 0 }))
}

/// A store of release 09a7341 with [`stored_group`], and a copy of it as [`OTHER`].
fn old_store() -> tempfile::TempDir {
    let Bench { dir, machine, log } = stored_group();
    let of_other: Vec<_> = log.into_iter().map(|(_, entry)| (OTHER, entry)).collect();
    machine.apply(&of_other).unwrap();
    machine.flush().unwrap();
    drop(machine);
    crate::convert_to_old_store(dir.path()).unwrap();
    dir
}

fn edit(dir: &Path, keyspace: &str, edit: impl FnOnce(&fjall::Keyspace)) {
    let database = Database::builder(dir).open().unwrap();
    edit(
        &database
            .keyspace(keyspace, KeyspaceCreateOptions::default)
            .unwrap(),
    );
}

/// A group with two keys and a deleted one, and the state that the first version wrote of it.
fn history() -> (Bench, Vec<u8>) {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    bench.set("l", "1"); // 3
    bench.set("gone", ""); // 4
    bench.set("k", "2"); // 5
    bench.delete(delete("gone", "")).unwrap(); // 6
    let mut rows = vec![
        old_key_row("gone", 6, 0, 0),
        old_key_row("k", 5, 2, 2),
        old_key_row("l", 3, 3, 1),
    ];
    rows.extend(stored_rows(&state_of(&bench.machine, GROUP)));
    let state = old_state_bytes((bench.last(), TERM, 6), &rows, [3, 5]);
    (bench, state)
}

#[test]
fn a_snapshot_of_the_first_version_is_taken_over() {
    let (bench, state) = history();
    let other = Bench::new();
    restore(&other.machine, GROUP, bench.last(), Source::new(&state)).unwrap();
    restore::assert_same((&bench.machine, GROUP), (&other.machine, GROUP));
}

#[test]
fn a_store_of_the_first_version_is_opened_and_has_its_data() {
    let (bench, state) = history();
    let dir = tempfile::tempdir().unwrap();
    let old = Database::builder(dir.path()).open().unwrap();
    let keyspace = |name| old.keyspace(name, KeyspaceCreateOptions::default).unwrap();
    let (groups, keys, revisions) = (keyspace("groups"), keyspace("keys"), keyspace("revisions"));
    let row = [&[1], &state[12..36]].concat(); // present; applied, term and revision
    assert_eq!(row.len(), 25);
    groups.insert(row_key(GROUP, b""), row).unwrap();
    keys.insert(row_key(GROUP, b"k"), "not read").unwrap();
    for (_, key, value) in stored_rows(&state_of(&bench.machine, GROUP)) {
        revisions.insert(row_key(GROUP, &key), value).unwrap();
    }
    drop((old, groups, keys, revisions));

    for _ in 0..2 {
        let machine = open(dir.path());
        restore::assert_same((&bench.machine, GROUP), (&machine, GROUP));
        assert!(!dir.path().join("keyspaces").exists());
        // A crash right behind that.
        let copy = tempfile::tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        let copied = open(copy.path());
        restore::assert_same((&bench.machine, GROUP), (&copied, GROUP));
    }
    let bench = Bench {
        machine: open(dir.path()),
        dir,
        log: bench.log,
    };
    let mut bench = bench.reopen();
    assert_eq!(bench.set("k", "3"), 7);
    assert_eq!(bench.range(&range("k", "")).kvs, [kv("k", "3", (2, 7, 3))]);
}

#[test]
fn heads_without_checksums_get_them_and_the_digest_is_that_of_the_peers() {
    let dir = old_store();
    edit(dir.path(), "revisions", |revisions| {
        let row = revisions.get(change_key(4)).unwrap().unwrap();
        let mut head = Head::decode(&row.to_vec().into()).unwrap();
        head.kv.value.clear();
        let old = [&row[..5], &encode_change(head.previous, &head.kv)].concat();
        revisions.insert(change_key(4), old).unwrap();
    });
    let (machine, reference) = (open(dir.path()), stored_group());
    assert_eq!(fingerprint(&machine), fingerprint(&reference.machine));
    for group in [GROUP, OTHER] {
        restore::assert_same((&reference.machine, GROUP), (&machine, group));
    }
}

/// The old release has run again after the kill: it has changed one group and deleted the other.
#[test]
fn an_interrupted_migration_keeps_no_stale_tree() {
    let interrupted = old_store();
    let finished = old_store();
    drop(open(finished.path()));
    let trees = |dir: &tempfile::TempDir| dir.path().join("groups");
    copy_dir(&trees(&finished), &trees(&interrupted));
    let names = |dir| {
        let names = std::fs::read_dir(trees(dir)).unwrap();
        names
            .map(|tree| tree.unwrap().file_name())
            .collect::<BTreeSet<_>>()
    };
    let changed = tempfile::tempdir().unwrap();
    copy_dir(interrupted.path(), changed.path());
    drop(open(interrupted.path()));
    assert_eq!(
        names(&interrupted),
        names(&finished),
        "no group is copied twice"
    );

    edit(changed.path(), "groups", |groups| {
        let mut row = groups.get(row_key(GROUP, b"")).unwrap().unwrap().to_vec();
        row[1] += 1;
        groups.insert(row_key(GROUP, b""), row).unwrap();
        groups.insert(row_key(OTHER, b""), [2]).unwrap();
    });
    let machine = open(changed.path());
    assert_eq!(machine.groups().unwrap(), [GROUP]);
    assert_eq!(
        machine.applied(GROUP).unwrap(),
        stored_group().last().next()
    );
}

#[test]
fn a_damaged_group_is_left_to_be_refilled_and_the_old_files_are_kept() {
    let damages: [(&str, Vec<u8>); 2] = [("values", change_key(4)), ("revisions", change_key(5))];
    for (keyspace, key) in damages {
        let dir = old_store();
        edit(dir.path(), keyspace, |rows| rows.remove(key).unwrap());
        let machine = open(dir.path());
        restore::assert_emptied(&machine, GROUP);
        restore::assert_same((&stored_group().machine, GROUP), (&machine, OTHER));
        let kept = dir.path().with_extension("damaged-1");
        edit(&kept, "groups", |groups| {
            assert_eq!(groups.len().unwrap(), 2);
        });
        std::fs::remove_dir_all(kept).unwrap();
    }
}

#[test]
fn the_working_directory_of_an_interrupted_downgrade_is_deleted() {
    let Bench { dir, machine, .. } = stored_group();
    drop(machine);
    let working_dir = dir.path().join("downgrade");
    copy_dir(old_store().path(), &working_dir);
    let machine = open(dir.path());
    restore::assert_same((&stored_group().machine, GROUP), (&machine, GROUP));
    assert!(!working_dir.exists());
}

#[test]
fn an_old_store_that_cannot_be_opened_is_moved_aside() {
    for file in ["keyspaces/1/current", "version"] {
        let dir = old_store();
        std::fs::write(dir.path().join(file), [7; 25]).unwrap();
        assert_eq!(open(dir.path()).groups().unwrap(), [], "{file}");
        std::fs::remove_dir_all(dir.path().with_extension("damaged-1")).unwrap();
    }
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_disk_that_is_too_small_is_named_before_anything_is_copied() {
    let disk = Disk::mount(200).unwrap();
    let dir = disk.path().join("kv");
    copy_dir(old_store().path(), &dir);
    edit(&dir, "groups", |_| ()); // trims the journal, which was copied with its holes filled
    let ballast = disk.fill(512 << 10);
    let error = KvMachine::open(&dir, KvConfig::default()).err().unwrap();
    assert!(
        error.to_string().contains("needs 2 MiB of free space"),
        "{error}"
    );
    assert_eq!(std::fs::read_dir(dir.join("groups")).unwrap().count(), 0);
    std::fs::remove_file(ballast).unwrap();
    restore::assert_same((&stored_group().machine, GROUP), (&open(&dir), GROUP));
}
