//! Leases: what lives as long as them, and when they end.

use std::time::Duration;

use multiraft_engine::leading::Leading;
use multiraft_engine::state_machine::StateMachine;
use multiraft_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};
use multiraft_proto::kv_command::LeaseExpiry;

use super::restore::{restore, state_of};
use super::*;
use crate::check::MAX_LEASE_SECONDS;
use crate::command::decode;
use crate::lease::checkpoint::LeaseCheckpoint;
use crate::machine::leases::{LeaseTime, MAX_EXPIRIES_PER_CALL};
use crate::snapshot::tests::Source;

/// Seconds beyond all leases that are left to expire here.
const LONG: u64 = 200;

pub fn grant(bench: &mut Bench, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Refusal> {
    match bench.request(Request::LeaseGrant(LeaseGrantRequest { id, ttl }))? {
        Response::LeaseGrant(response) => Ok(response),
        other => panic!("{other:?}"),
    }
}

/// The revision after it.
fn revoke(bench: &mut Bench, id: i64) -> Result<i64, Refusal> {
    match bench.request(Request::LeaseRevoke(LeaseRevokeRequest { id }))? {
        Response::LeaseRevoke(response) => Ok(response.header.unwrap().revision),
        other => panic!("{other:?}"),
    }
}

/// The time that it lives from now on.
fn renew(bench: &mut Bench, id: i64) -> i64 {
    match bench.request(Request::LeaseRenew(LeaseKeepAliveRequest { id })) {
        Ok(Response::LeaseRenew(response)) => {
            assert_eq!(response.id, id);
            response.ttl
        }
        other => panic!("{other:?}"),
    }
}

fn leased(key: &'static str, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put(key, "1")
    }
}

/// The keys of a lease.
fn keys(machine: &KvMachine, id: i64) -> Option<Vec<Bytes>> {
    let (_, lease) = machine.lease(GROUP, Index::ZERO, id).unwrap();
    lease.map(|lease| lease.keys)
}

/// Nobody speaks for so long.
fn pass(machine: &KvMachine, seconds: u64) {
    let pass = |group: &mut Group| group.leases.advance_time(Duration::from_secs(seconds));
    machine
        .inner
        .find_or_create_slot(GROUP)
        .with_group_mut(pass)
        .unwrap();
}

/// The leases that have come to their end.
fn expired(machine: &KvMachine) -> Vec<(GroupId, LeaseExpiry)> {
    let due = machine.find_lease_work(&led_for(LONG)).into_iter();
    due.flat_map(|due| due.expired)
        .map(|e| (GROUP, e))
        .collect()
}

fn led_for(seconds: u64) -> Leading {
    Leading::from_iter([(GROUP, Duration::from_secs(seconds))])
}

/// The checkpoint that a leader of so many seconds proposes.
fn checkpoint(machine: &KvMachine, led: u64) -> Option<Bytes> {
    let due = machine.find_lease_work(&led_for(led)).pop();
    Some(due?.checkpoint?.to_command())
}

/// Applies an entry of this term.
fn apply_in_term(machine: &KvMachine, term: Term, kind: EntryKind, payload: Bytes) {
    let entry = Entry {
        index: machine.applied(GROUP).unwrap().next(),
        term,
        kind,
        payload,
    };
    machine.apply(&[(GROUP, entry)]).unwrap().remove(0).unwrap();
}

fn time(machine: &KvMachine) -> LeaseTime {
    machine.load(GROUP).unwrap();
    loop {
        if let Some(time) = machine.lease_time_now(GROUP, Index::ZERO, 5) {
            return time;
        }
    }
}

#[test]
fn a_lease_is_granted_once_and_for_no_longer_than_may_be() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    let granted = grant(&mut bench, 5, 60).unwrap();
    assert_eq!((granted.id, granted.ttl), (5, 60));
    assert_eq!(granted.header.unwrap().revision, 2, "none is taken");
    assert_eq!(grant(&mut bench, 5, 60), Err(Refusal::LeaseExists));
    assert_eq!(grant(&mut bench, 0, 60), Err(Refusal::LeaseNotFound));
    let too_long = grant(&mut bench, 6, MAX_LEASE_SECONDS + 1);
    assert_eq!(too_long, Err(Refusal::LeaseTooLong));
    assert_eq!(grant(&mut bench, 6, MAX_LEASE_SECONDS).unwrap().id, 6);
    assert_eq!(grant(&mut bench, -7, -1).unwrap().ttl, 1);
    assert_eq!(
        bench.machine.leases(GROUP, Index::ZERO).unwrap().1,
        [-7, 5, 6]
    );
    let (_, lease) = bench.machine.lease(GROUP, Index::ZERO, 5).unwrap();
    let lease = lease.unwrap();
    assert_eq!(lease.ttl, 60);
    assert!(lease.remaining <= Duration::from_secs(60));
    assert_eq!(keys(&bench.machine, 8), None);
}

#[test]
fn a_put_says_as_long_as_which_lease_its_key_lives() {
    let mut bench = Bench::new();
    for id in [1, 2] {
        grant(&mut bench, id, 60).unwrap();
    }
    let keeps_lease = PutRequest {
        ignore_lease: true,
        ..put("k", "2")
    };
    let keeps_value = PutRequest {
        ignore_value: true,
        value: Bytes::new(),
        ..leased("k", 2)
    };
    for (request, keys_of_1, keys_of_2, value) in [
        (leased("k", 1), &["k"][..], &[][..], "1"),
        (leased("k", 1), &["k"], &[], "1"),
        (keeps_lease.clone(), &["k"], &[], "2"),
        (keeps_value, &[], &["k"], "2"),
        (keeps_lease, &[], &["k"], "2"),
        (put("k", "3"), &[], &[], "3"),
        (leased("k", 1), &["k"], &[], "1"),
    ] {
        bench.put(request.clone()).unwrap();
        assert_eq!(keys(&bench.machine, 1).unwrap(), keys_of_1, "{request:?}");
        assert_eq!(keys(&bench.machine, 2).unwrap(), keys_of_2, "{request:?}");
        let kv = &bench.range(&range("k", "")).kvs[0];
        assert_eq!(kv.value, value);
        let lease =
            [0, 1, 2][usize::from(!keys_of_1.is_empty()) + 2 * usize::from(!keys_of_2.is_empty())];
        assert_eq!(kv.lease, lease);
    }
    bench.delete(delete("k", "")).unwrap();
    assert_eq!(keys(&bench.machine, 1), Some(vec![]));
    assert_eq!(bench.put(leased("k", 3)), Err(Refusal::LeaseNotFound));
}

#[test]
fn all_keys_of_a_revoked_lease_are_deleted_at_one_revision() {
    let mut bench = Bench::new();
    grant(&mut bench, 5, 60).unwrap();
    for key in ["c", "a", "b"] {
        bench.put(leased(key, 5)).unwrap();
    }
    bench.set("d", "1"); // 5
    assert_eq!(revoke(&mut bench, 5), Ok(6));
    assert_eq!(bench.keys(&all_at(0)).0, ["d"]);
    assert_eq!(bench.keys(&all_at(5)).0, ["a", "b", "c", "d"]);
    assert_eq!(revoke(&mut bench, 5), Err(Refusal::LeaseNotFound));
    grant(&mut bench, 5, 60).unwrap();
    assert_eq!(keys(&bench.machine, 5), Some(vec![]), "it is another one");
    assert_eq!(revoke(&mut bench, 5), Ok(6), "without keys none is taken");
    assert_eq!(bench.set("e", "1"), 7);
}

#[test]
fn a_renewal_prolongs_a_lease_that_is_there() {
    let mut bench = Bench::new();
    grant(&mut bench, 5, 60).unwrap();
    pass(&bench.machine, 59);
    assert_eq!(expired(&bench.machine), []);
    assert_eq!(renew(&mut bench, 5), 60);
    pass(&bench.machine, 59);
    assert_eq!(expired(&bench.machine), []);
    assert_eq!(renew(&mut bench, 6), 0, "there is none");
    assert_eq!(bench.machine.leases(GROUP, Index::ZERO).unwrap().1, [5]);
}

#[test]
fn an_expiry_behind_a_renewal_does_nothing() {
    let mut bench = Bench::new();
    grant(&mut bench, 5, 60).unwrap();
    bench.put(leased("k", 5)).unwrap(); // 2
    pass(&bench.machine, 61);
    let [(GROUP, expiry)] = expired(&bench.machine)[..] else {
        panic!("it has expired");
    };
    assert_eq!(
        expiry,
        LeaseExpiry {
            id: 5,
            renewed_by: 1
        }
    );
    assert_eq!(renew(&mut bench, 5), 60);
    let late = bench.request(Request::LeaseExpire(expiry));
    assert_eq!(late, Err(Refusal::LeaseNotFound));
    assert_eq!(keys(&bench.machine, 5).unwrap(), ["k"]);
    assert_eq!(expired(&bench.machine), []);
    pass(&bench.machine, 61);
    let (_, expiry) = expired(&bench.machine)[0];
    let Ok(Response::LeaseRevoke(ended)) = bench.request(Request::LeaseExpire(expiry)) else {
        panic!("it is the newest renewal");
    };
    assert_eq!(ended.header.unwrap().revision, 3);
    assert_eq!(bench.range(&all_at(0)).count, 0);
    assert_eq!(expired(&bench.machine), []);
}

#[test]
fn the_ends_of_leases_are_proposed_once_by_who_leads_for_a_while() {
    let mut bench = Bench::new();
    let ids = 1..=2 * i64::try_from(MAX_EXPIRIES_PER_CALL).unwrap();
    for id in ids.clone() {
        grant(&mut bench, id, 60).unwrap();
    }
    pass(&bench.machine, 61);
    let machine = Arc::clone(&bench.machine);
    let ends = |led: Option<u64>| {
        let led = led.map(|seconds| (GROUP, Duration::from_secs(seconds)));
        let leading = led.into_iter().collect();
        let mut commands = StateMachine::on_time(&*machine, &leading);
        commands.retain(|(_, command)| {
            LeaseCheckpoint::in_entry(command, time(&machine).term).is_none()
        });
        commands
    };
    assert_eq!(ends(None), [], "another node leads");
    assert_eq!(ends(Some(0)), [], "owners could not speak while nobody led");
    let mut ended: Vec<i64> = Vec::new();
    for _ in 0..3 {
        ended.extend(ends(Some(LONG)).into_iter().map(|(group, command)| {
            assert_eq!(group, GROUP);
            match decode(command).unwrap().unwrap().1 {
                Request::LeaseExpire(expiry) => expiry.id,
                other => panic!("{other:?}"),
            }
        }));
    }
    assert!(ended.into_iter().eq(ids), "each once, a part at a time");
    // Its owner has spoken, and is silent again: that is another end.
    assert_eq!(renew(&mut bench, 7), 60);
    pass(&bench.machine, 61);
    assert_eq!(ends(Some(LONG)).len(), 1);
}

#[test]
fn leases_survive_a_restart_and_travel_with_a_snapshot() {
    let mut bench = Bench::new();
    for id in [4, 5, -60] {
        grant(&mut bench, id, id.abs()).unwrap();
    }
    bench.put(leased("k", 5)).unwrap();
    bench.machine.flush().unwrap();
    revoke(&mut bench, 4).unwrap();
    bench.put(leased("l", 5)).unwrap();
    renew(&mut bench, 5); // entry 7
    let state = state_of(&bench.machine, GROUP);
    let other = Bench::new();
    restore(&other.machine, GROUP, bench.last(), Source::new(&state)).unwrap();
    bench.machine.flush().unwrap();
    let bench = bench.reopen();
    for machine in [&bench.machine, &other.machine] {
        // Nobody uses the group but those who look for leases that have expired.
        assert_eq!(expired(machine), []);
        pass(machine, 6);
        let expiry = LeaseExpiry {
            id: 5,
            renewed_by: 7,
        };
        assert_eq!(expired(machine), [(GROUP, expiry)]);
        assert_eq!(machine.leases(GROUP, Index::ZERO).unwrap().1, [-60, 5]);
        assert_eq!(keys(machine, 5).unwrap(), ["k", "l"]);
        assert_eq!(state_of(machine, GROUP), state);
    }
}

#[test]
fn a_term_starts_from_the_last_checkpoint_also_after_a_restart() {
    let mut bench = Bench::new();
    grant(&mut bench, 5, 1000).unwrap();
    let state = |machine| state_of(machine, GROUP).len();
    let (before, term) = (state(&bench.machine), time(&bench.machine).term);
    pass(&bench.machine, 150);
    let logged = checkpoint(&bench.machine, LONG).unwrap();
    let as_earlier_versions_read_it = decode(logged.clone()).unwrap().unwrap().1;
    let no_op = Request::LeaseExpire(LeaseExpiry::default());
    assert_eq!(as_earlier_versions_read_it, no_op);
    apply_in_term(&bench.machine, term, EntryKind::Normal, logged);
    assert_eq!(state(&bench.machine), before, "it is in no snapshot");

    pass(&bench.machine, 120); // without a quorum
    let late = checkpoint(&bench.machine, LONG).unwrap();
    let next = Term(term.0 + 1);
    apply_in_term(&bench.machine, next, EntryKind::Noop, Bytes::new());
    apply_in_term(&bench.machine, next, EntryKind::Normal, late);
    let has_850 = |machine| (790..850).contains(&time(machine).remaining.as_secs());
    assert!(has_850(&bench.machine), "{:?}", time(&bench.machine));
    bench.machine.flush().unwrap();
    drop(bench.machine);
    let remaining = time(&open(bench.dir.path())).remaining.as_secs();
    assert!((790..850).contains(&remaining), "{remaining}");
}

#[test]
fn checkpoints_are_rare_under_a_stable_leader() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    pass(&bench.machine, LONG);
    bench.machine.request_lease_checkpoint(GROUP);
    assert_eq!(checkpoint(&bench.machine, LONG), None, "there is no lease");
    grant(&mut bench, 5, 3600).unwrap();
    let (machine, term) = (&bench.machine, time(&bench.machine).term);
    let for_snapshot = checkpoint(machine, LONG).unwrap();
    apply_in_term(machine, term, EntryKind::Normal, for_snapshot);
    pass(machine, 5);
    assert_eq!(checkpoint(machine, LONG), None);
    assert!(
        checkpoint(machine, 1).is_some(),
        "a new leader may not last"
    );
}
