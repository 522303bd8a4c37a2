//! Each rule rejects a history that differs from a sound one in a single call.

use super::super::record::{Group, Selector};
use super::*;

const OLD: ClusterId = 1;
const RESTORED: ClusterId = 2;
const NEIGHBOUR: ClusterId = 3;

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn selector(group: ClusterId) -> Selector {
    Selector::Name(if group == NEIGHBOUR { "b" } else { "a" }.to_owned())
}

/// A call at a time, which member 1 of a group answers at a revision. A value is a serial and a revision.
fn call(start: u64, ask: Ask, (group, revision): (ClusterId, i64), values: &[(u64, i64)]) -> Call {
    let values = values
        .iter()
        .map(|&(serial, revision)| Value {
            key: 1,
            serial,
            revision,
        })
        .collect();
    Call {
        serial: 0,
        node: 1,
        selector: selector(group),
        token_of: Some(group),
        ask,
        during: at(start)..at(start + 1),
        outcome: Ok(Reply {
            group,
            member: 1,
            revision,
            values,
        }),
    }
}

fn at_member_2(mut call: Call) -> Call {
    call.outcome = call.outcome.map(|reply| Reply { member: 2, ..reply });
    call
}

/// A tenant puts at 10, is protected at 15, puts at 20, and is restored from 50 to 60. Node 2 restarts at 40.
fn broken_rules(last: Call) -> Vec<String> {
    let backup = Backup {
        of: OLD,
        during: at(50)..at(51),
        revision: 3,
    };
    let group = |id, protected, backup| Group {
        id,
        protected,
        backup,
    };
    let times = [(OLD, 0, 60), (RESTORED, 50, 99), (NEIGHBOUR, 0, 99)];
    let calls = [
        call(10, Ask::Put(1), (OLD, 2), &[]),
        call(20, Ask::Put(1), (OLD, 3), &[(1, 2)]),
        Call {
            outcome: Err("timed out".to_owned()),
            ..call(22, Ask::Put(1), (NEIGHBOUR, 0), &[])
        },
        last,
    ];
    let history = History {
        calls: (1..)
            .zip(calls)
            .map(|(serial, call)| Call { serial, ..call })
            .collect(),
        groups: [
            (OLD, group(1, Some((at(15), 2)), None)),
            (RESTORED, group(2, None, Some(backup))),
            (NEIGHBOUR, group(3, None, None)),
        ]
        .into(),
        bindings: times
            .map(|(group, start, end)| Binding {
                selector: selector(group),
                group,
                during: at(start)..at(end),
            })
            .into(),
        starts: vec![(2, at(40))],
        operating_since: None,
    };
    let problems = judge(&history, None);
    problems
        .iter()
        .filter_map(|it| Some(it.split_once(':')?.0.to_owned()))
        .collect()
}

#[test]
fn each_rule_rejects_its_violation_and_nothing_else() {
    let (get, local) = (Ask::Get(1), Ask::SerializableGet(1));
    let anonymous = |call| {
        at_member_2(Call {
            token_of: None,
            ..call
        })
    };
    for (rule, last) in [
        ("", call(30, Ask::Watch(2), (OLD, 3), &[(1, 2), (2, 3)])),
        ("", call(55, get, (OLD, 3), &[(2, 3)])),
        ("", call(70, get, (RESTORED, 100), &[(2, 3)])),
        ("", call(70, get, (NEIGHBOUR, 2), &[(3, 2)])),
        ("", anonymous(call(30, local, (OLD, 2), &[(1, 2)]))),
        ("isolation", call(70, get, (OLD, 3), &[(2, 3)])),
        ("isolation", call(30, get, (OLD, 4), &[(3, 4)])),
        ("isolation", call(30, local, (OLD, 4), &[(9, 4)])),
        (
            "credentials",
            anonymous(call(30, Ask::Watch(0), (OLD, 2), &[(2, 3)])),
        ),
        ("credentials", anonymous(call(17, get, (OLD, 2), &[(1, 2)]))),
        ("watch", call(30, Ask::Watch(2), (OLD, 3), &[(2, 3)])),
        (
            "watch",
            call(30, Ask::Watch(3), (OLD, 3), &[(2, 3), (2, 3)]),
        ),
        ("one history", call(30, Ask::Watch(0), (OLD, 3), &[(2, 4)])),
        ("past", call(30, local, (OLD, 2), &[(1, 2)])),
        (
            "stale start",
            at_member_2(call(45, local, (OLD, 2), &[(1, 2)])),
        ),
        ("restore", call(70, get, (RESTORED, 3), &[(2, 3)])),
        ("linearizability", call(30, get, (OLD, 3), &[(1, 2)])),
        ("linearizability", call(70, get, (RESTORED, 100), &[(1, 2)])),
        ("linearizability", call(70, get, (RESTORED, 100), &[])),
    ] {
        assert_eq!(broken_rules(last.clone()).join(", "), rule, "{last}");
    }
}
