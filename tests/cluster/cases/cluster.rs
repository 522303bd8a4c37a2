//! Short histories of real clusters. `cargo run --release -p multiraft-tests --bin cluster` runs longer ones, and
//! as many as one likes.
#![cfg(target_os = "linux")] // each node has a loopback address of its own
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use clap::Parser;
use multiraft_judges::linearize::{Call, Operation, Verdict, check};
use multiraft_tests::campaign::disaster;
use multiraft_tests::controller::volumes;
use multiraft_tests::{
    Check, Choice, Fault, Plan, Porcupine, Register, Settings, campaign, controller,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Long beyond anything that works, also where many tests run at once.
const RECOVERY: Duration = Duration::from_secs(60);
const ATTEMPTS: u32 = 3;

fn settings(dir: &str) -> Settings {
    Settings {
        program: env!("CARGO_BIN_EXE_cluster").into(),
        out: Path::new(env!("CARGO_TARGET_TMPDIR")).join(dir),
        porcupine: None, // a test must not need the network
        recovery: RECOVERY,
    }
}

async fn run(seed: u64, witnesses: u32, faults: &[Fault]) {
    // A round lasts a fixed time, so a slow machine needs more of them. Each history must be sound.
    for attempt in 0..ATTEMPTS {
        let choice = Choice {
            faults: faults.to_vec(),
            rounds: 1 << attempt,
            witnesses: Some(witnesses),
        };
        let plan = Plan::draw(seed, &choice);
        let outcome = multiraft_tests::run(&plan, &settings("cluster"))
            .await
            .unwrap();
        let problems = outcome.problems.join("\n");
        let dir = outcome.dir.display();
        assert!(problems.is_empty(), "{problems}\nwritten down in {dir}");
        let checks = [Check::Events, Check::Transactions, Check::Reads];
        if outcome.answered > 100
            && checks.iter().all(|check| outcome.checked[check] > 0)
            && outcome.undecided == 0
            && !outcome.fired.is_empty()
        {
            return;
        }
        println!("{outcome:?}");
    }
    panic!("no history of {ATTEMPTS} had enough to check");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn partitions_and_slow_links_leave_answers_right() {
    use Fault::{Delay, IsolateLeader, IsolateMinority, OneWay, Reset, Ring, SlowLinks};
    let faults = [
        IsolateLeader,
        IsolateMinority,
        OneWay,
        Ring,
        SlowLinks,
        Delay,
        Reset,
    ];
    run(1, 1, &faults).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_and_killed_nodes_leave_answers_right() {
    run(
        2,
        0,
        &[Fault::Pause, Fault::Kill, Fault::KillAll, Fault::Stop],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn what_operators_do_leaves_answers_right() {
    run(
        3,
        1,
        &[Fault::Drain, Fault::Transfer, Fault::Leave, Fault::Compact],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn wiped_nodes_and_moving_groups_leave_answers_right() {
    run(4, 0, &[Fault::Wipe, Fault::Move, Fault::Kill]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_sick_node_hurts_no_tenant() {
    let flags = "campaign --tenants 3 --rate 5 --hold 0 --faults hung-disk,short-pause,kill,store-reads:fails:all:short,log-writes:fails:one:short \
                 --healing 600 --silence 90 --ledgers 1 --points 1 --mishaps outage,recover-quorum --backup-keep 3600 \
                 --volumes --memory-limits";
    let options = campaign::Options::parse_from(flags.split(' '));
    let report = campaign::run(1, &options, &settings("campaign"))
        .await
        .unwrap();
    assert!(report.problems.is_empty(), "{}", report.problems.join("\n"));
    for kind in [
        "answers by name",
        "answers by certificate",
        "answers forwarded",
        "calls without credentials",
        "watch events",
        "watches resumed",
        "puts through ready nodes",
        "lease renewals",
        "locks passed",
        "recreate",
        "rename",
        "move",
        "restore",
        "protect",
        "points by revision",
        "points in gaps",
        "points of former timelines",
    ] {
        assert!(report.counts[kind] > 0, "no {kind}: {report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_controller_loses_no_write_to_missing_or_earlier_volumes() {
    let flags = "volumes --stories all-empty,earlier-copy --nodes 3 --short-logs false --pause 300";
    let options = volumes::Options::parse_from(flags.split(' '));
    let report = volumes::run(1, &options, &settings("volumes"))
        .await
        .unwrap();
    assert!(report.problems.is_empty(), "{}", report.problems.join("\n"));
    for kind in ["AllEmpty", "EarlierCopy", "writes found"] {
        assert!(report.counts[kind] > 0, "no {kind}: {report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_controller_runs_nodes_unattended() {
    let flags = "controller --steps grow,wipe,slow-link,shrink --passes 1 --bulk 8 --no-tmpfs";
    let options = controller::Options::parse_from(flags.split(' '));
    let outcome = controller::run(3, &options, &settings("controller"))
        .await
        .unwrap();
    let (problems, dir) = (outcome.problems.join("\n"), outcome.dir.display());
    assert!(problems.is_empty(), "{problems}\nwritten down in {dir}");
    assert!(outcome.registers > outcome.undecided, "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn a_lost_cluster_comes_back_on_a_bad_day() {
    let options = disaster::Options::parse_from(["disaster", "--points", "1"]);
    let report = disaster::run(1, &options, &settings("disaster"))
        .await
        .unwrap();
    assert!(report.problems.is_empty(), "{}", report.problems.join("\n"));
    for kind in [
        "loss",
        "bases",
        "gaps",
        "open ways",
        "refused ways",
        "lease clocks",
    ] {
        assert!(report.counts.contains_key(kind), "no {kind}: {report}");
    }
}

/// Few operations that overlap, with few values, so that about half of the histories are sound.
fn draw_history(rng: &mut SmallRng) -> Vec<Call> {
    let mut time = 0;
    let call = |_| {
        time += rng.random_range(1..10);
        let found = rng.random_range(0..3);
        let (told, new) = (
            rng.random_bool(0.5).then_some(found),
            rng.random_range(0..3),
        );
        let (operation, is_answered) = match rng.random_range(0..10) {
            0..5 => (Operation::Get(found), true),
            5..9 => (Operation::Put(told, new), true),
            _ => (Operation::Put(None, new), false),
        };
        Call {
            operation,
            start: time,
            end: is_answered.then(|| time + rng.random_range(0..30)),
        }
    };
    (0..7).map(call).collect()
}

#[test]
#[ignore = "needs Go"]
fn both_judges_say_the_same_of_drawn_histories() {
    let dir = tempfile::tempdir().unwrap();
    let porcupine = Porcupine::build(dir.path()).unwrap();
    let mut rng = SmallRng::seed_from_u64(1);
    let register = |key| Register { group: 1, key };
    let histories = (0..2_000).map(|key| (register(key), draw_history(&mut rng)));
    let histories: BTreeMap<Register, Vec<Call>> = histories.collect();
    let mut sound = 0;
    for (register, verdict) in porcupine.judge(&histories).unwrap() {
        let calls = &histories[&register];
        assert_eq!(check(calls), verdict, "{calls:?}");
        sound += u32::from(verdict == Verdict::Linearizable);
    }
    assert!((200..1_800).contains(&sound), "{sound} of 2000 are sound");
}
