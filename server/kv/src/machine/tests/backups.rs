//! Groups as files of etcd, and groups that begin with one.

use std::io::Cursor;

use proptest::prelude::*;
use prost::Message;

use super::leases::grant;
use super::*;
use crate::backup::{self, BEGINNING, revision_bytes};
use crate::bolt::{self, Buckets};
use crate::snapshot::tests::{Memory, Source};

fn backup_of(machine: &KvMachine, group: GroupId) -> Vec<u8> {
    let backup = machine.backup(group, Index::ZERO, &|| true).unwrap();
    let mut bytes = Vec::new();
    backup.write_to(&mut bytes).unwrap();
    assert_eq!(bytes.len() as u64, backup.bytes());
    bytes
}

/// The state that a new group begins with.
fn state_from(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    restored_from(bytes).map(|(state, _)| state)
}

fn restored_from(bytes: &[u8]) -> std::io::Result<(Vec<u8>, backup::Restored)> {
    let mut state = Memory::default();
    let file = (Cursor::new(bytes), bytes.len() as u64);
    let restored = backup::restore(file, [7; 32], &mut state)?;
    Ok((state.0, restored))
}

/// Puts, deletions, leases, a compaction, and changes after it, some of them only in memory.
fn lived_in() -> Bench {
    let mut bench = Bench::new();
    grant(&mut bench, 0x7b, 60).unwrap();
    for value in ["1", "2", "3"] {
        bench.set("a", value);
        bench.set("b", value);
    }
    bench.delete(delete("b", "")).unwrap();
    let leased = PutRequest {
        lease: 0x7b,
        ..put("leased", "x")
    };
    bench.put(leased).unwrap();
    bench.machine.flush().unwrap();
    bench.compact(6).unwrap();
    bench.set("b", "4");
    bench.set("c", "1");
    bench.delete(delete("a", "d")).unwrap(); // three at one revision
    bench.set("c", "2");
    bench
}

#[test]
fn a_group_goes_on_from_a_file_of_etcd_as_it_was() {
    let bench = lived_in();
    let (state, told) = restored_from(&backup_of(&bench.machine, GROUP)).unwrap();
    let other = Bench::new();
    let (index, _) = BEGINNING;
    let restored = multiraft_engine::state_machine::StateMachine::restore(
        &*other.machine,
        OTHER,
        index,
        BEGINNING.1,
        &mut Source::new(&state),
    );
    restored.unwrap();
    let (newest, bytes) = other.machine.size(OTHER).unwrap();
    assert_eq!(told.revision, newest);
    assert!(
        told.bytes >= bytes,
        "rows of before the compaction count too"
    );
    for revision in 0..=newest {
        let read = |machine: &KvMachine, group| {
            let answer = machine.range(group, &all_at(revision));
            let answer = answer.map(|answer| (answer.header.unwrap().revision, answer.kvs));
            answer.map_err(|error| error.to_string())
        };
        let (was, is) = (read(&bench.machine, GROUP), read(&other.machine, OTHER));
        assert_eq!(is, was, "at {revision}");
    }
    let lease =
        |machine: &KvMachine, group| machine.lease(group, Index::ZERO, 0x7b).unwrap().1.unwrap();
    let (was, is) = (lease(&bench.machine, GROUP), lease(&other.machine, OTHER));
    assert_eq!((is.ttl, is.keys), (was.ttl, was.keys));
    // And from there again: the files have the same keys.
    let again = state_from(&backup_of(&other.machine, OTHER)).unwrap();
    let rows = crate::snapshot::tests::stored_rows;
    assert_eq!(rows(&again).last(), rows(&state).last());
}

#[test]
fn a_copy_that_nobody_wants_any_more_is_not_begun() {
    let bench = lived_in();
    let backup = bench.machine.backup(GROUP, Index::ZERO, &|| false);
    assert!(backup.is_err());
}

#[test]
fn a_group_without_keys_is_a_file_too() {
    let mut bench = Bench::new();
    bench.compact(1).unwrap();
    let state = state_from(&backup_of(&bench.machine, GROUP)).unwrap();
    restore_at_beginning(&bench.machine, &state);
    assert_eq!(bench.machine.size(OTHER).unwrap().0, 1);
}

/// Only the newest deletion was left, and it is compacted: the revision does not go back.
#[test]
fn a_revision_without_changes_is_kept() {
    let mut bench = Bench::new();
    bench.set("a", "1");
    bench.delete(delete("a", "")).unwrap();
    bench.compact(3).unwrap();
    bench.set("b", "1");
    bench.delete(delete("b", "")).unwrap();
    bench.compact(5).unwrap();
    let state = state_from(&backup_of(&bench.machine, GROUP)).unwrap();
    restore_at_beginning(&bench.machine, &state);
    assert_eq!(bench.machine.size(OTHER).unwrap().0, 5);
}

/// `etcdutl snapshot restore --bump-revision --mark-compacted` leaves a revision that has no change, and is compacted.
#[test]
fn a_revision_that_was_raised_is_kept() {
    const RAISED: i64 = 1_000_000_002;
    let change = kv("a", "1", (2, 2, 1));
    let file = |compacted: i64| {
        let revision = |main| revision_bytes(Revision { main, sub: 0 });
        let fill = |file: &mut Buckets<'_>| {
            file.add("key", |rows| {
                rows.put(&revision(2), &change.encode_to_vec())?;
                rows.put(&revision(RAISED), &[])
            })?;
            file.add("lease", |_| Ok(()))?;
            file.add("meta", |rows| {
                rows.put(b"scheduledCompactRev", &revision(compacted))
            })
        };
        let layout = bolt::measure(&mut std::io::sink(), fill).unwrap();
        let mut bytes = Vec::new();
        bolt::write(&mut bytes, layout, fill).unwrap();
        bytes
    };
    let Bench {
        machine, dir: _dir, ..
    } = Bench::new();
    restore_at_beginning(&machine, &state_from(&file(RAISED)).unwrap());
    let read = machine.range(OTHER, &all_at(0)).unwrap();
    assert_eq!(read.header.unwrap().revision, RAISED);
    assert_eq!(read.kvs.first(), Some(&change));
    let error = state_from(&file(2)).unwrap_err().to_string();
    assert!(error.contains("newest change"), "{error}");
}

/// `etcdutl` bumps from the last row of the bucket `key`.
#[test]
fn an_export_ends_with_the_bumped_revision() {
    let bench = lived_in();
    let (revision, _) = bench.machine.size(GROUP).unwrap();
    let (file, mut state) = (backup_of(&bench.machine, GROUP), Memory::default());
    let source = (Cursor::new(&file), file.len() as u64);
    let bump = backup::Bump {
        amount: 1000,
        least: 0,
    };
    backup::import(source, [7; 32], bump, None, &mut state).unwrap();
    restore_at_beginning(&bench.machine, &state.0);
    let read = |group, revision| bench.machine.range(group, &all_at(revision));
    assert_eq!(read(OTHER, 0).unwrap().kvs, read(GROUP, 0).unwrap().kvs);
    assert!(read(OTHER, revision + 999).is_err(), "it is compacted");

    let (file, main) = (backup_of(&bench.machine, OTHER), revision + 1000);
    let mut database = bolt::Database::open(Cursor::new(&file), file.len() as u64).unwrap();
    let last = database.bucket("key").unwrap().unwrap().last_key().unwrap();
    assert_eq!(last.unwrap(), revision_bytes(Revision { main, sub: 0 }));
    assert_eq!(restored_from(&file).unwrap().1.revision, main);
}

#[test]
fn a_damaged_backup_of_the_first_release_is_refused() {
    /// The header's fields about the source group end here. No checksum covers them, and none is used.
    const HEADER_END: usize = 101;
    let whole = include_bytes!("../../../../tests/fixtures/ef8e1ed-group.backup");
    let import = |file: &[u8]| {
        backup::migrate::import(file, backup::Bump::default(), None, &mut Memory::default())
    };
    assert_eq!(import(whole).unwrap().0.restored.revision, 11);
    assert!(import(&[&whole[..], &[0]].concat()).is_err());
    for at in 0..whole.len() {
        assert!(import(&whole[..at]).is_err(), "cut at {at}");
    }
    for at in HEADER_END..whole.len() {
        let mut flipped = *whole;
        flipped[at] ^= 1 << (at % 8);
        assert!(import(&flipped).is_err(), "flipped at {at}");
    }
}

#[test]
fn users_come_along_but_not_the_key_of_their_tokens() {
    let bench = super::auth::guarded();
    let state = state_from(&backup_of(&bench.machine, GROUP)).unwrap();
    restore_at_beginning(&bench.machine, &state);
    let caller = |group| bench.machine.caller(group, &super::auth::ann()).unwrap();
    assert_eq!(caller(OTHER), caller(GROUP));
    assert!(!bench.machine.is_auth_disabled(OTHER));
    let keys = [GROUP, OTHER].map(|group| {
        let rules = |group: &Group| group.settings.rows().get(&[2][..]).cloned();
        bench
            .machine
            .inner
            .read_with_index(group, rules)
            .unwrap()
            .unwrap()
    });
    assert_eq!(keys[0][..8], keys[1][..8], "the revision");
    assert_ne!(keys[0][8..], keys[1][8..]);
}

fn restore_at_beginning(machine: &KvMachine, state: &[u8]) {
    let (index, term) = BEGINNING;
    let mut source = Source::new(state);
    machine
        .restore_group(OTHER, index, term, &mut source)
        .unwrap();
}

#[test]
fn a_file_that_is_no_backup_of_etcd_says_so() {
    let cases: [&[u8]; 3] = [b"", b"hello", &[0; 8192]];
    for bytes in cases {
        let error = state_from(bytes).unwrap_err();
        assert!(error.to_string().contains("database of etcd"), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// What is taken over can be restored, whatever is in the file.
    #[test]
    fn a_damaged_file_gives_a_sound_state_or_none(
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        thread_local!(static FILE: Vec<u8> = backup_of(&lived_in().machine, GROUP));
        let mut bytes = FILE.with(Clone::clone);
        let used: Vec<usize> = (8192..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        for (at, byte) in damage {
            bytes[*at.get(&used)] = byte;
        }
        if let Ok(state) = state_from(&bytes) {
            let mut source = Source::new(&state);
            let mut reader = crate::snapshot::Reader::open(&mut source).unwrap();
            while reader.next().unwrap().is_some() {}
        }
    }
}
