//! The estimates of a group's memory, and the bound on loads.

use multiraft_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};

use super::*;

const MIB: u64 = 1 << 20;

/// Two unloaded groups with indexes of 3 MiB, on a machine that has room for one.
fn tight() -> Bench {
    let mut bench = Bench::new();
    for number in 0..3000 {
        let key = format!("{number:840}").into();
        bench.put(PutRequest { key, ..put("", "") }).unwrap();
    }
    let entries = bench.log.iter().map(|(_, entry)| (OTHER, entry.clone()));
    bench.machine.apply(&entries.collect::<Vec<_>>()).unwrap();
    bench.machine.flush().unwrap();
    let bench = bench.reopen();
    bench.machine.bound_indexes(|bytes| bytes > 4 * MIB);
    bench
}

fn resident_mib(machine: &KvMachine) -> Vec<u64> {
    let footprints = machine.footprints().into_iter();
    footprints.map(|it| it.resident_bytes / MIB).collect()
}

#[test]
fn a_load_without_room_unloads_even_a_busy_index_whose_size_stays_known() {
    let bench = tight();
    let machine = &bench.machine;
    machine.load(GROUP).unwrap();
    machine
        .inner
        .find_or_create_slot(GROUP)
        .is_thrashing
        .store(true, Ordering::Relaxed);
    machine.load(OTHER).unwrap();
    assert_eq!(resident_mib(machine), [0, 3]);
    assert_eq!(machine.footprints()[0].loaded_bytes / MIB, 3);
}

#[test]
fn beside_a_pinned_index_a_read_fails_and_an_entry_waits() {
    let mut bench = tight();
    let entry = bench.request_entry(Request::Put(put("late", "value")));
    let machine = &bench.machine;
    let pin = machine.pin(OTHER);
    machine.load(OTHER).unwrap();
    let error = machine.load(GROUP).unwrap_err();
    assert!(
        matches!(&error, KvError::Store(it) if it.is_retryable()),
        "{error}"
    );
    assert!(crate::error::is_transient(&error) && !error.is_damage());
    assert_eq!(resident_mib(machine), [0, 3]);

    assert!(machine.apply(&[entry]).unwrap()[0].is_ok());
    drop(pin);
    until("the entry is applied", || {
        machine.applied(GROUP).unwrap() == bench.last()
    });
    assert_eq!(bench.range(&range("late", "")).count, 1);
}

#[test]
fn of_two_indexes_that_are_built_at_once_the_larger_goes_on() {
    let bench = tight();
    let inner = &bench.machine.inner;
    inner.reserve_memory(GROUP, MIB).unwrap();
    inner.reserve_memory(OTHER, 4 * MIB).unwrap();
    inner.reserve_memory(GROUP, 2 * MIB).unwrap_err();
    inner.reserve_memory(OTHER, 4 * MIB).unwrap();
}

#[test]
fn leases_and_their_keys_count_until_they_end() {
    let mut bench = Bench::new();
    let bytes = |bench: &Bench| bench.machine.footprints()[0].resident_bytes;
    let grant = LeaseGrantRequest { id: 1, ttl: 600 };
    bench.request(Request::LeaseGrant(grant)).unwrap();
    assert!(bytes(&bench) > 0);
    let leased = PutRequest {
        key: vec![b'k'; 10_000].into(),
        lease: 1,
        ..put("", "")
    };
    bench.put(leased).unwrap();
    assert!(bytes(&bench) > 20_000);
    bench
        .request(Request::LeaseRevoke(LeaseRevokeRequest { id: 1 }))
        .unwrap();
    assert!(bytes(&bench) < 10_300);
}

#[test]
fn a_range_without_room_ends_before_it_has_found_all_keys() {
    let mut bench = Bench::new();
    for number in 0..15_000 {
        let key = format!("k{number:200}").into();
        bench.put(PutRequest { key, ..put("", "") }).unwrap();
    }
    // In key order, descending, and by the last change.
    for (sort_order, sort_target) in [(0, 0), (2, 0), (1, 3)] {
        let mut announced = Vec::new();
        let mut refuse = |bytes: usize| {
            announced.push(bytes as u64 / MIB);
            false
        };
        let all = RangeRequest {
            sort_order,
            sort_target,
            ..range("k", "l")
        };
        let read =
            bench
                .machine
                .range_while(GROUP, Index::ZERO, &Credentials::None, &all, &mut refuse);
        assert!(matches!(read, Err(KvError::Interrupted)));
        assert_eq!(announced, [1]);
    }
}

#[test]
fn entries_that_waited_for_an_index_are_stored_on_the_way() {
    let mut bench = tight();
    let before = bench.last();
    let large = PutRequest {
        value: vec![1; 1 << 20].into(),
        ..put("large", "")
    };
    let entries: Vec<_> = (0..12)
        .map(|_| bench.request_entry(Request::Put(large.clone())))
        .collect();
    let machine = &bench.machine;
    machine.inner.scheduler.close();
    machine.inner.load_jobs.close();
    machine.apply(&entries).unwrap();
    machine.load(GROUP).unwrap();
    assert!(machine.usage().unstored_bytes < 10 << 20);
    assert!(crashed(bench.dir.path()).1.applied(GROUP).unwrap() > before);
    assert_eq!(bench.reopen().range(&range("large", "")).kvs[0].version, 12);
}
