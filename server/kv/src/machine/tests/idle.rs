//! Idle groups stay out of memory.

use std::time::{Duration, Instant};

use multiraft_engine::leading::Leading;
use multiraft_engine::state_machine::StateMachine;
use multiraft_proto::etcdserverpb::LeaseGrantRequest;

use super::digests::{fingerprint, stored_group};
use super::loading::large;
use super::*;
use crate::machine::scheduler::MIN_IDLE_TIME;

/// Runs the keeper's choice of idle groups as if so much time had passed since their last use.
fn pass(machine: &KvMachine, time: Duration) {
    let slots = machine.inner.all_slots();
    machine.inner.queue_idle_unloads(&slots, Instant::now());
    machine
        .inner
        .queue_idle_unloads(&slots, Instant::now() + time);
}

fn unload(machine: &KvMachine) {
    until("the group is unloaded", || {
        pass(machine, Duration::from_secs(3600));
        machine.usage().loaded_groups == 0
    });
}

fn led_for(time: Duration) -> Leading {
    [(GROUP, time)].into_iter().collect()
}

#[test]
fn an_idle_group_is_stored_and_unloaded_and_comes_back_as_it_was() {
    let mut bench = stored_group();
    let leased = PutRequest {
        lease: 9,
        ..put("leased", "")
    };
    bench.put(leased).unwrap();
    let before = (bench.range(&all_at(3)), fingerprint(&bench.machine));
    let size = bench.machine.size(GROUP).unwrap();
    unload(&bench.machine);
    let usage = bench.machine.usage();
    let bytes = (usage.index_bytes, usage.value_bytes, usage.unstored_bytes);
    assert_eq!((bytes, usage.live_bytes), ((0, 0, 0), size.1));
    assert_eq!(
        (bench.range(&all_at(3)), fingerprint(&bench.machine)),
        before
    );
    let (_, lease) = bench.machine.lease(GROUP, Index::ZERO, 9).unwrap();
    assert_eq!(lease.unwrap().keys, ["leased"]);
    assert_eq!(bench.set("k", "3"), 7);
}

#[test]
fn a_restart_an_election_a_watcher_a_snapshot_and_a_lease_that_is_not_due_load_nothing() {
    let mut bench = large();
    let grant = LeaseGrantRequest { id: 9, ttl: 600 };
    bench.machine.load(GROUP).unwrap();
    bench.request(Request::LeaseGrant(grant)).unwrap();
    let known = (
        bench.machine.size(GROUP).unwrap(),
        fingerprint(&bench.machine),
    );
    StateMachine::flush_before_stop(&*bench.machine).unwrap();
    let mut bench = restarted(bench);
    let machine = Arc::clone(&bench.machine);
    let pass = |seconds: u64| {
        let slot = machine.inner.find_or_create_slot(GROUP);
        slot.with_group_mut(|group| group.leases.advance_time(Duration::from_secs(seconds)));
        machine.maintain_leases(&led_for(Duration::from_secs(seconds)))
    };

    let noop = bench.entry(EntryKind::Noop, Bytes::new());
    let (_, checkpoint) = pass(100).pop().unwrap();
    let checkpoint = bench.entry(EntryKind::Normal, checkpoint);
    let done = CompactionRequest {
        revision: 0,
        physical: false,
    };
    let done = bench.request_entry(Request::AutoCompact(done));
    machine.apply(&[noop, checkpoint, done]).unwrap();
    assert_eq!(machine.applied(GROUP).unwrap(), bench.last());
    assert_eq!(machine.size(GROUP).unwrap(), known.0);
    assert_eq!(
        machine
            .inner
            .read_without_index(GROUP, Group::fingerprint)
            .unwrap(),
        known.1
    );
    assert_eq!(machine.changes(GROUP, 2, 1).unwrap().unwrap().next, 3);
    restore::state_of(&machine, GROUP);
    assert!(StateMachine::flush_group(&*machine, GROUP).unwrap());
    assert!(machine.is_auth_disabled(GROUP));
    let watch = crate::auth::Need::Read {
        key: "k".into(),
        range_end: Bytes::new(),
    };
    machine.check(GROUP, &Credentials::None, &watch).unwrap();
    assert_eq!(machine.usage().loaded_groups, 0);
    assert_eq!(
        crashed(bench.dir.path()).1.applied(GROUP).unwrap(),
        bench.last()
    );

    let expiry = bench.entry(EntryKind::Normal, pass(600).remove(0).1);
    machine.apply(&[expiry]).unwrap();
    assert!(machine.leases(GROUP, bench.last()).unwrap().1.is_empty());
}

#[test]
fn indexes_beyond_their_budget_are_unloaded_but_not_those_in_use() {
    let Bench { dir, machine, .. } = large();
    drop(machine);
    let machine = KvMachine::open_within(dir.path(), 1, 100_000, None).unwrap();
    let slot = machine.inner.find_or_create_slot(GROUP);
    machine.load(GROUP).unwrap();
    assert!(machine.usage().index_bytes > 100_000);
    let no_flusher = slot.checkpoint_lock.lock();
    pass(&machine, 2 * MIN_IDLE_TIME);
    assert!(machine.is_loaded(GROUP), "a proposer asks");
    drop(no_flusher);
    until("the group is unloaded", || {
        pass(&machine, 2 * MIN_IDLE_TIME);
        machine.usage().index_bytes == 0
    });
}

#[test]
fn checkpoints_keep_unstored_changes_within_their_budget() {
    let mut bench = Bench::new();
    let dir = tempfile::tempdir().unwrap();
    let machine = KvMachine::open_within(dir.path(), 1, 8 << 20, None).unwrap();
    let request = PutRequest {
        value: vec![1; 50_000].into(),
        ..put("k", "")
    };
    for _ in 0..20 {
        let (_, entry) = bench.request_entry(Request::Put(request.clone()));
        for group in 0..10 {
            machine.apply(&[(GroupId(group), entry.clone())]).unwrap();
            assert!(machine.usage().unstored_bytes < (2 << 20) + 200_000);
        }
    }
    until("checkpoints", || machine.usage().unstored_bytes <= 1 << 20);
}

#[test]
fn the_cache_grows_for_values_that_are_read_and_not_for_those_that_are_written() {
    let mut bench = Bench::new();
    let dir = tempfile::tempdir().unwrap();
    bench.machine = KvMachine::open_within(dir.path(), 1, 1 << 30, None).unwrap();
    let keys = || (0..40).map(|key| Bytes::from(format!("{key}")));
    for key in keys() {
        let value = vec![1; 512 << 10].into();
        bench
            .put(PutRequest {
                key,
                value,
                ..put("", "")
            })
            .unwrap();
    }
    bench.machine.flush().unwrap();
    until("eviction", || bench.machine.usage().value_bytes <= 8 << 20);
    until("the cache holds them all", || {
        for key in keys() {
            bench.range(&RangeRequest {
                key,
                ..range("", "")
            });
        }
        bench.machine.inner.evict_values();
        bench.machine.usage().value_bytes >= 18 << 20
    });
}

/// A machine with room for two indexes, into which five groups were restored. The bench has the log of each.
fn crowded() -> (Bench, [GroupId; 5]) {
    let mut bench = Bench::new();
    for key in 0..100 {
        let key = format!("{key}").into();
        bench.put(PutRequest { key, ..put("", "") }).unwrap();
    }
    let state = restore::state_of(&bench.machine, GROUP);
    let dir = tempfile::tempdir().unwrap();
    bench.machine = KvMachine::open_within(dir.path(), 1, 40_000, None).unwrap();
    bench.dir = dir;
    let groups = [1, 2, 3, 4, 5].map(GroupId);
    for group in groups {
        let source = crate::snapshot::tests::Source::new(&state);
        restore::restore(&bench.machine, group, bench.last(), source).unwrap();
        assert!(bench.machine.usage().loaded_groups <= 2);
    }
    (bench, groups)
}

fn set_unloaded_at(machine: &KvMachine, group: GroupId, at: Option<Instant>) {
    *machine.inner.find_or_create_slot(group).unloaded_at.lock() = at;
}

#[test]
fn a_walk_over_idle_groups_displaces_all_indexes_but_the_pinned_ones() {
    let (mut bench, [walked @ .., pinned]) = crowded();
    let (_, entry) = bench.request_entry(Request::Put(put("k", "v")));
    let machine = &bench.machine;
    let pin = machine.pin(pinned);
    for count in [100, 101] {
        for group in walked {
            set_unloaded_at(machine, group, None);
            assert_eq!(machine.range(group, &all_at(0)).unwrap().count, count);
            machine.apply(&[(group, entry.clone())]).unwrap();
            assert!(pin.is_loaded() && machine.usage().loaded_groups <= 2);
        }
    }
}

#[test]
fn busy_groups_do_not_displace_each_other() {
    let (bench, groups) = crowded();
    for group in groups {
        let just_now = Instant::now() + Duration::from_secs(3600);
        set_unloaded_at(&bench.machine, group, Some(just_now));
        bench.machine.load(group).unwrap();
    }
    assert_eq!(bench.machine.usage().loaded_groups, groups.len());
}

#[test]
fn a_stop_leaves_most_small_groups_to_the_log() {
    let mut bench = Bench::new();
    let (_, small) = bench.request_entry(Request::Put(put("k", "v")));
    let mut entries: Vec<_> = (1..=50).map(|id| (GroupId(id), small.clone())).collect();
    entries[49].1.payload = payload(&PutRequest {
        value: vec![0; 1100 << 10].into(),
        ..put("k", "")
    });
    bench.machine.apply(&entries).unwrap();
    StateMachine::flush_before_stop(&*bench.machine).unwrap();
    let stored = bench.machine.inner.store.groups();
    assert_eq!((stored.len(), stored.last()), (33, Some(&GroupId(50))));
}
