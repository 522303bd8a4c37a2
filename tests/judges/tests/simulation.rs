//! Bounded runs of the simulator: rules hold, and a seed is a run.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use multiraft_judges::sim::{self, Counters, Fault, FaultSet, Judged, Options, Plan};

fn run(seed: u64, options: &Options) -> sim::Outcome {
    let plan = Plan::draw(seed, options);
    sim::run(&plan, false).unwrap_or_else(|failure| {
        panic!(
            "{}\nreplay: cargo run --release -p multiraft-judges --bin simulate -- --seed {seed} \
             --ticks {}",
            failure.what, options.ticks
        )
    })
}

#[test]
fn every_rule_holds_under_every_fault() {
    const SEEDS: u64 = 300;
    let options = Options {
        ticks: 1_000,
        ..Options::default()
    };
    let next = AtomicU64::new(0);
    let sum = Mutex::new((Counters::default(), 0, Judged::default()));
    let threads = std::thread::available_parallelism().unwrap().get();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= SEEDS {
                        return;
                    }
                    let outcome = run(seed, &options);
                    let mut sum = sum.lock().unwrap();
                    sum.0.add(&outcome.counters);
                    sum.1 += outcome.committed;
                    sum.2.add(outcome.judged);
                }
            });
        }
    });
    let (counters, committed, judged) = sum.into_inner().unwrap();
    assert!(committed > 25_000, "little happened: {committed} entries");
    assert!(
        judged.histories > 1_000 && judged.proves_enough(),
        "too little was judged: {judged:?}"
    );
    for fault in FaultSet::all().iter() {
        assert!(counters.of(fault) > 0, "{fault} never happened");
    }
}

/// The disks of one node, of two or of all are full under load, again and again; nobody restarts anything.
#[test]
fn full_disks_have_room_again_and_the_groups_go_on() {
    let options = Options {
        nodes: Some(3),
        groups: Some(3),
        ticks: 4_000,
        ..Options::default()
    };
    let mut counters = Counters::default();
    for seed in 0..12 {
        let plan = Plan {
            faults: FaultSet::of(&[Fault::DiskFull, Fault::Snapshot]),
            ..Plan::draw(seed, &options)
        };
        let outcome = sim::run(&plan, false);
        let outcome = outcome.unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.what));
        assert!(outcome.acknowledged > 100, "seed {seed}: {outcome:?}");
        counters.add(&outcome.counters);
    }
    assert!(counters.of(Fault::DiskFull) > 30, "{counters:?}");
}

/// A replica without its state has the newest entry, and a committed change of the membership that no apply stage comes to.
#[test]
fn a_group_is_led_though_its_last_log_has_lost_the_state() {
    let options = Options {
        ticks: 1_500,
        ..Options::default()
    };
    run(2_000_265, &options);
}

/// The preferred leader reaches the leader, but no quorum.
#[test]
fn a_group_is_led_though_its_preferred_leader_cannot_win() {
    run(
        3520,
        &Options {
            ticks: 600,
            ..Options::default()
        },
    );
}

#[test]
fn a_seed_is_a_run() {
    let options = Options {
        ticks: 600,
        ..Options::default()
    };
    for seed in 0..20 {
        let (one, two) = (run(seed, &options), run(seed, &options));
        assert_eq!(one.hash, two.hash, "seed {seed}");
    }
}

/// A seed that fails in a release build must replay in this one, so no debug assertion may have an effect.
#[test]
fn a_build_without_debug_assertions_does_the_same() {
    let built = Path::new(env!("CARGO_BIN_EXE_simulate")).parent().unwrap();
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("without-assertions");
    let mut cargo = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../cargo-apart"));
    cargo.args([built, &target]);
    cargo.args([
        "build",
        "--quiet",
        "--locked",
        "--workspace",
        "--bin",
        "simulate",
    ]);
    for name in ["engine", "judges", "logdb", "transport"] {
        let settings = ["debug-assertions=false", "opt-level=0", "debug=false"];
        cargo.args(
            settings
                .map(|setting| format!("--config=profile.dev.package.multiraft-{name}.{setting}")),
        );
    }
    assert!(
        cargo
            .env("CARGO_INCREMENTAL", "0")
            .status()
            .unwrap()
            .success()
    );
    gives_the_hashes_of_this_build(&mut Command::new(target.join("debug/simulate")));
}

#[test]
#[ignore = "its build takes minutes"]
fn a_release_build_does_the_same() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args([
        "run",
        "--quiet",
        "--locked",
        "--release",
        "--bin",
        "simulate",
    ]);
    gives_the_hashes_of_this_build(cargo.args(["-p", "multiraft-judges", "--"]));
}

fn gives_the_hashes_of_this_build(simulate: &mut Command) {
    let options = Options {
        ticks: 600,
        ..Options::default()
    };
    let output = simulate
        .args(["--print-hash", "--seeds", "20", "--ticks", "600"])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout).unwrap();
    for seed in 0..20 {
        let line = format!("seed {seed} hash {:016x}", run(seed, &options).hash);
        assert!(
            text.lines().any(|other| other == line),
            "{line} is not in\n{text}"
        );
    }
}

#[test]
fn the_program_counts_prints_hashes_and_refuses_unknown_faults() {
    let simulate = |arguments: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_simulate"))
            .args(arguments)
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        (
            output.status.code(),
            text,
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    let arguments = [
        "--seeds",
        "2",
        "--ticks",
        "200",
        "--faults",
        "crash,drop",
        "--print-hash",
    ];
    let (code, text, _) = simulate(&arguments);
    assert_eq!(code, Some(0), "{text}");
    assert!(
        text.contains("seed 1 hash ") && text.contains("all rules held"),
        "{text}"
    );
    let (code, _, error) = simulate(&["--faults", "earthquake"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("known are crash"), "{error}");
}
