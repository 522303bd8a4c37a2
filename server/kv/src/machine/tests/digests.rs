//! The digest: rows that were lost, kept or changed are never served, and members agree whatever their stores hold.

use multiraft_engine::state_machine::StateMachine;
use multiraft_proto::etcdserverpb::LeaseGrantRequest;

use super::restore::{assert_same, restore, state_of};
use super::*;
use crate::keys::ObsoleteChange;
use crate::rows::key::{self, Part};
use crate::rows::{Setting, encode_change};
use crate::snapshot::tests::{Memory, Source};

fn long_put(byte: u8) -> PutRequest {
    PutRequest {
        value: vec![byte; 5000].into(),
        ..put("long", "")
    }
}

/// A group with history, a long value and a lease, all in the store.
pub(super) fn stored_group() -> Bench {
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

fn change_key(main: i64, part: Part) -> Vec<u8> {
    key::change(Revision { main, sub: 0 }, part).to_vec()
}

pub(super) fn fingerprint(machine: &KvMachine) -> u32 {
    machine
        .inner
        .read_with_index(GROUP, Group::fingerprint)
        .unwrap()
}

#[test]
fn no_lost_or_changed_row_is_served_and_the_log_refills_the_group() {
    let changed = encode_change(Revision::default(), &kv("k", "x", (2, 2, 1)));
    let lease = |id| key::setting(&Setting::lease_key(id));
    for (key, value) in [
        (change_key(2, Part::Head), None),
        (change_key(3, Part::Head), None),
        (change_key(2, Part::Head), Some(changed.to_vec())),
        (change_key(4, Part::Value), None),
        (change_key(4, Part::Value), Some(vec![2; 5000])),
        (lease(9), None),
        (lease(10), Some(vec![1; 16])),
    ] {
        let case = format!("{key:?} {:?}", value.as_ref().map(Vec::len));
        let bench = stored_group();
        edit_rows(&bench.machine, |batch| {
            batch.put_raw(&key, value.as_deref())
        });
        let bench = restarted(bench);
        let machine = &bench.machine;
        if key.starts_with(&key::setting(&[])) {
            assert!(machine.applied(GROUP).unwrap_err().is_damage(), "{case}");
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
    let revision = Revision { main: 3, sub: 0 };
    edit_rows(&bench.machine, |batch| {
        batch.remove_change(ObsoleteChange { revision, bytes: 0 })
    });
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
    let unswept = bench.machine.inner.with_loaded_group(GROUP, |group| {
        group.compact(7);
        assert!(group.has_unfinished_sweep());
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
    settle(&bench.machine);
    let swept_digest = bench
        .machine
        .inner
        .read_with_index(GROUP, Group::digest)
        .unwrap();
    assert_ne!(swept_digest, unswept_digest, "rows were dropped");
    assert_eq!(fingerprint(&bench.machine), unswept);
    assert_eq!(fingerprint(&other.machine), unswept);
    assert_eq!(fingerprint(&bench.reopen().machine), unswept);
}
