//! The digest: rows that were lost, kept or changed are never served, and members agree whatever their stores hold.

use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use multiraft_engine::state_machine::StateMachine;
use multiraft_proto::etcdserverpb::LeaseGrantRequest;

use super::restore::{assert_same, restore, state_of};
use super::*;
use crate::keys::Dropped;
use crate::rows::head::{Head, is_head};
use crate::rows::{Setting, encode_change, group_key, revision_key, row_key};
use crate::snapshot::tests::{Memory, Source};

fn long_put(byte: u8) -> PutRequest {
    PutRequest {
        value: vec![byte; 5000].into(),
        ..put("long", "")
    }
}

/// A group with history, a long value and a lease, all in the store.
fn stored_group() -> Bench {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    bench.set("k", "2"); // 3
    bench.put(long_put(1)).unwrap(); // 4
    let grant = LeaseGrantRequest { id: 9, ttl: 600 };
    bench.request(Request::LeaseGrant(grant)).unwrap();
    bench.set("last", ""); // 5
    bench.machine.flush().unwrap();
    bench
}

/// Changes the closed store, and opens it again without applying anything.
fn edited(bench: Bench, edit: impl FnOnce(&Database)) -> Bench {
    let Bench { dir, machine, log } = bench;
    drop(machine);
    edit(&Database::builder(dir.path()).open().unwrap());
    let machine = open(dir.path());
    Bench { dir, machine, log }
}

fn keyspace(database: &Database, name: &str) -> Keyspace {
    let keyspace = database.keyspace(name, KeyspaceCreateOptions::default);
    keyspace.unwrap()
}

fn change_key(main: i64) -> Vec<u8> {
    revision_key(GROUP, Revision { main, sub: 0 }).to_vec()
}

fn fingerprint(machine: &KvMachine) -> u32 {
    machine.inner.look(GROUP, Group::fingerprint).unwrap()
}

#[test]
fn no_lost_or_changed_row_is_served_and_the_log_refills_the_group() {
    let changed = encode_change(Revision::default(), &kv("k", "x", (2, 2, 1)));
    let lease = |id| row_key(GROUP, &Setting::lease_key(id));
    for (name, key, value) in [
        ("revisions", change_key(2), None),
        ("revisions", change_key(3), None),
        ("revisions", change_key(2), Some(changed.to_vec())),
        ("values", change_key(4), None),
        ("values", change_key(4), Some(vec![2; 5000])),
        ("settings", lease(9), None),
        ("settings", lease(10), Some(vec![1; 16])),
        ("digests", group_key(GROUP).to_vec(), None),
        ("groups", group_key(GROUP).to_vec(), None),
    ] {
        let case = format!("{name} {key:?} {:?}", value.as_ref().map(Vec::len));
        let bench = edited(stored_group(), |database| match value {
            Some(value) => keyspace(database, name).insert(key, value).unwrap(),
            None => keyspace(database, name).remove(key).unwrap(),
        });
        let machine = &bench.machine;
        if name == "settings" {
            assert!(machine.applied(GROUP).unwrap_err().is_damage(), "{case}");
        }
        if name == "groups" {
            // The group looks new, and its first entry meets the rows that are left.
            assert!(machine.apply(&bench.log).unwrap()[0].is_err(), "{case}");
        }
        let error = machine.range(GROUP, &all_at(0)).unwrap_err();
        assert!(error.is_damage(), "{case}: {error}");
        machine.remove_group(GROUP).unwrap();
        assert!(machine.apply(&bench.log).unwrap().iter().all(Result::is_ok));
        assert_same((machine, GROUP), (&stored_group().machine, GROUP));
    }
}

#[test]
fn a_snapshot_or_an_export_that_lacks_a_row_is_not_written() {
    let bench = stored_group();
    let mut batch = bench.machine.inner.store.batch();
    let revision = Revision { main: 3, sub: 0 };
    batch.remove_change(GROUP, Dropped { revision, bytes: 0 });
    batch.commit().unwrap();
    let mut view = StateMachine::snapshot(&*bench.machine, GROUP).unwrap();
    let error = view.write_to(&mut Memory::default()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
    let export = bench.machine.backup(GROUP, Index::ZERO, &|| true);
    assert!(export.is_err_and(|error| error.is_damage()));
}

#[test]
fn the_fingerprint_does_not_depend_on_the_sweep_a_restart_or_a_snapshot() {
    let mut bench = stored_group();
    bench.delete(delete("long", "")).unwrap(); // 6
    bench.set("k", "3"); // 7
    let before = fingerprint(&bench.machine);
    // Applied to the group alone, so that the keeper does not sweep.
    let unswept = bench.machine.inner.with_loaded(GROUP, |group| {
        group.compact(7);
        assert!(group.is_unswept());
        let unswept = (group.fingerprint(), group.digest());
        group.state.compacted = 0;
        unswept
    });
    let (unswept, unswept_digest) = unswept.unwrap();
    assert_ne!(unswept, before);
    bench.compact(7).unwrap();
    let other = Bench::new();
    let state = state_of(&bench.machine, GROUP);
    restore(&other.machine, GROUP, bench.last(), Source::new(&state)).unwrap();
    compaction::settle(&bench.machine);
    let swept_digest = bench.machine.inner.look(GROUP, Group::digest).unwrap();
    assert_ne!(swept_digest, unswept_digest, "rows were dropped");
    assert_eq!(fingerprint(&bench.machine), unswept);
    assert_eq!(fingerprint(&other.machine), unswept);
    assert_eq!(fingerprint(&bench.reopen().machine), unswept);
}

/// What a version without digests does to a store: it deletes the guard, writes heads without checksums, and leaves the
/// digests stale.
fn run_earlier_version(database: &Database) {
    let guard = keyspace(database, "keys");
    database.delete_keyspace(guard).unwrap();
    let revisions = keyspace(database, "revisions");
    let row = revisions.get(change_key(4)).unwrap().unwrap();
    assert!(is_head(&row));
    let mut head = Head::decode(&row.to_vec().into()).unwrap();
    head.kv.value.clear();
    let old = [&row[..5], &encode_change(head.previous, &head.kv)].concat();
    revisions.insert(change_key(4), old).unwrap();
    let lease = row_key(GROUP, &Setting::lease_key(9));
    keyspace(database, "settings").remove(lease).unwrap();
}

#[test]
fn a_store_of_an_earlier_version_gets_its_digests_at_the_first_load() {
    let bench = edited(stored_group(), run_earlier_version);
    let mut reference = stored_group();
    let revoke = multiraft_proto::etcdserverpb::LeaseRevokeRequest { id: 9 };
    reference.request(Request::LeaseRevoke(revoke)).unwrap();
    assert_eq!(fingerprint(&bench.machine), fingerprint(&reference.machine));
    assert_eq!(bench.range(&all_at(0)), reference.range(&all_at(0)));
    let view = bench.machine.inner.store.view();
    let mut heads = view.heads(GROUP);
    assert!(heads.all(|head| head.unwrap().1.checksum.is_some()));
    drop(heads);
    drop(view);

    let bench = edited(bench, |database| {
        let revisions = keyspace(database, "revisions");
        revisions.remove(change_key(2)).unwrap();
    });
    let error = bench.machine.range(GROUP, &all_at(0)).unwrap_err();
    assert!(error.is_damage(), "{error}");
}
