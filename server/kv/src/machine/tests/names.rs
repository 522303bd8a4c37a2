//! A group's name is part of its state: it outlives restarts, and travels with snapshots.

use multiraft_proto::kv_command::{Fence, GroupName};

use super::restore::{restore, state_of};
use super::*;
use crate::fence;
use crate::snapshot::tests::Source;

fn name(name: &str, replaces: &str) -> Request {
    Request::Name(GroupName {
        name: name.to_owned(),
        replaces: replaces.to_owned(),
    })
}

#[test]
fn a_group_is_found_by_its_newest_name() {
    let mut bench = Bench::new();
    assert_eq!(bench.request(name("orders", "")), Ok(Response::Named));
    assert_eq!(bench.request(name("orders", "")), Ok(Response::Named));
    assert_eq!(bench.request(name("bills", "")), Err(Refusal::Renamed));
    assert_eq!(
        bench.request(name("Bills", "orders")),
        Err(Refusal::BadName)
    );
    assert_eq!(bench.machine.groups_named("orders"), [GROUP]);
    bench.request(name("bills", "orders")).unwrap();
    assert_eq!(bench.machine.groups_named("orders"), []);
    assert_eq!(bench.machine.groups_named("bills"), [GROUP]);
    bench.request(name("", "bills")).unwrap();
    assert!(bench.machine.names().is_empty());
}

#[test]
fn a_name_is_known_before_the_group_is_used() {
    let mut bench = Bench::new();
    bench.request(name("orders", "")).unwrap();
    bench.machine.flush().unwrap();
    let Bench { dir, machine, .. } = bench;
    drop(machine);
    let machine = open(dir.path());
    assert_eq!(machine.groups_named("orders"), [GROUP]);
    assert!(!machine.is_loaded(GROUP));
    machine.remove_group(GROUP).unwrap();
    assert_eq!(machine.groups_named("orders"), []);
    assert_eq!(machine.group_once_named("orders"), Some(GROUP));
}

#[test]
fn a_snapshot_brings_the_name() {
    let mut bench = Bench::new();
    bench.set("k", "v");
    bench.request(name("orders", "")).unwrap();
    let state = state_of(&bench.machine, GROUP);
    let other = Bench::new();
    restore(&other.machine, GROUP, bench.last(), Source::new(&state)).unwrap();
    assert_eq!(other.machine.groups_named("orders"), [GROUP]);
    assert_eq!(other.machine.group_once_named("orders"), None);
}

#[test]
fn a_name_that_was_taken_away_leads_nowhere() {
    let mut bench = Bench::new();
    bench.set("k", "v");
    let nameless = state_of(&bench.machine, GROUP);
    let at = bench.last();
    bench.request(name("orders", "")).unwrap();
    restore(&bench.machine, GROUP, at, Source::new(&nameless)).unwrap();
    assert_eq!(bench.machine.groups_named("orders"), []);
    assert_eq!(bench.machine.group_once_named("orders"), None);
}

/// Whether the command has taken effect.
fn applies(bench: &mut Bench, command: Bytes) -> bool {
    let entry = bench.entry(EntryKind::Normal, command);
    let outcome = bench.machine.apply(&[entry]).unwrap().pop().unwrap();
    outcome.unwrap().result.is_ok()
}

#[test]
fn a_fence_refuses_older_names_and_older_fences() {
    let at = |revision, is_sealed| Fence {
        generation: 0,
        revision,
        is_sealed,
        port: None,
    };
    let by_id = encode_command(Request::Put(put("k", "v"))).unwrap();
    let by_name = |name| fence::addressed(&by_id, name, 0);
    // The form in stored logs: field 22.
    let stored = || Bytes::from([&by_id[..], b"\xb2\x01\x06orders"].concat());
    let mut bench = Bench::new();
    for (step, (command, want)) in [
        (stored(), true),
        (by_name("orders"), false),
        (fence::encode(at(5, false), "bills"), true),
        (fence::encode(at(4, false), "orders"), false),
        (encode_command(name("orders", "bills")).unwrap(), false),
        (by_name("orders"), false),
        (stored(), false),
        (by_name("bills"), true),
        (by_id.clone(), true),
        (fence::encode(at(6, true), ""), true),
        (by_name("bills"), false),
        (by_id.clone(), false),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(applies(&mut bench, command), want, "step {step}");
    }
    let (state, other) = (state_of(&bench.machine, GROUP), Bench::new());
    restore(&other.machine, GROUP, bench.last(), Source::new(&state)).unwrap();
    bench.machine.flush().unwrap();
    let mut bench = bench.reopen();
    for machine in [&bench.machine, &other.machine] {
        assert_eq!(
            machine.with_fence(GROUP, |fence, _| fence),
            Some(at(6, true))
        );
    }
    let recovered = Fence {
        generation: 1,
        ..at(2, false)
    };
    assert!(applies(&mut bench, fence::encode(recovered, "orders")));
    assert!(applies(&mut bench, by_name("orders")));
}

#[test]
fn a_group_refuses_its_former_name_and_port() {
    use crate::command::{OptionChange, encode_options};
    let fence = |revision, port| {
        let fence = Fence {
            revision,
            port,
            ..Fence::default()
        };
        fence::encode(fence, "bills")
    };
    let by_id = encode_command(Request::Put(put("k", "v"))).unwrap();
    let by_name = |name| fence::addressed(&by_id, name, 0);
    let by_port = |port| fence::addressed(&by_id, "", port);
    let mut bench = Bench::new();
    for (step, (command, want)) in [
        (encode_command(name("orders", "")).unwrap(), true),
        (by_name("orders"), true),
        (encode_command(name("bills", "orders")).unwrap(), true),
        (by_name("orders"), false),
        (encode_options(OptionChange::Port(7)), true),
        (by_port(7), true),
        (encode_options(OptionChange::Port(0)), true),
        (by_port(7), false),
        (fence(1, None), true),
        (by_port(7), true),
        (fence(2, Some(8)), true),
        (by_port(7), false),
        (by_port(8), true),
        (by_id.clone(), true),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(applies(&mut bench, command), want, "step {step}");
    }
}
