//! Bounded runs of the simulator: rules hold, and a seed is a run.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use multiraft_judges::sim::{
    self, Cases, Counters, Enrolment, Fault, FaultSet, Judged, Options, Plan,
};

fn run(seed: u64, options: &Options) -> sim::Outcome {
    let plan = Plan::draw(seed, options);
    sim::run(&plan, false).unwrap_or_else(|failure| {
        panic!(
            "{}\nreplay: cargo run --release -p multiraft-judges --bin simulate -- --seed {seed} \
             --ticks {} {}",
            failure.what,
            options.ticks,
            options.mode_flag()
        )
    })
}

/// Runs so many seeds, on all cores.
fn run_all(seeds: u64, options: &Options) -> Vec<sim::Outcome> {
    let next = AtomicU64::new(0);
    let outcomes = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().unwrap().get();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds {
                        return;
                    }
                    let outcome = run(seed, options);
                    outcomes.lock().unwrap().push(outcome);
                }
            });
        }
    });
    outcomes.into_inner().unwrap()
}

#[test]
#[ignore = "takes long"]
fn every_rule_holds_under_every_fault() {
    let options = Options {
        ticks: 1_000,
        ..Options::default()
    };
    let (mut counters, mut committed, mut judged) = (Counters::default(), 0, Judged::default());
    for outcome in run_all(300, &options) {
        counters.add(&outcome.counters);
        committed += outcome.committed;
        judged.add(outcome.judged);
    }
    assert!(committed > 25_000, "little happened: {committed} entries");
    assert!(
        judged.histories > 1_000 && judged.proves_enough(),
        "too little was judged: {judged:?}"
    );
    for fault in FaultSet::all().iter() {
        assert!(counters.of(fault) > 0, "{fault} never happened");
    }
}

#[test]
#[ignore = "takes long"]
fn a_wiped_node_that_is_bootstrapped_again_returns_without_an_operator() {
    let options = Options {
        ticks: 2_000,
        groups: Some(1),
        faults: FaultSet::of(&[Fault::Wipe, Fault::Crash, Fault::Partition, Fault::Delay]),
        ..Options::default()
    };
    let rejoined: u64 = run_all(60, &options)
        .iter()
        .map(|outcome| outcome.rejoined)
        .sum();
    assert!(rejoined > 20, "only {rejoined} replicas rejoined");
}

#[test]
#[ignore = "takes long"]
fn enrolled_nodes_lose_nothing_when_a_minority_is_wiped_at_any_time() {
    let options = Options {
        ticks: 700,
        enrolment: Enrolment::On,
        ..Options::default()
    };
    let (mut cases, mut judged) = (Cases::default(), Judged::default());
    for outcome in run_all(40, &options) {
        cases.add(outcome.cases);
        judged.add(outcome.judged);
    }
    assert!(
        judged.histories > 150 && judged.proves_enough(),
        "{judged:?}"
    );
    let wipes = [
        cases.early_wipes,
        cases.unsafe_wipes,
        cases.second_bootstraps,
    ];
    assert!(wipes.iter().all(|&count| count > 30), "{cases:?}");
    assert!(
        cases.refused_frames > 0 && cases.swaps > 30 && cases.moves > 0,
        "{cases:?}"
    );
}

/// Each wipe takes a new id, and the judge's sets of nodes have 32 bits.
#[test]
#[ignore = "takes long"]
fn a_long_enrolled_run_is_judged_with_its_large_ids() {
    let options = Options {
        ticks: 20_000,
        nodes: Some(3),
        groups: Some(1),
        faults: FaultSet::of(&[Fault::Wipe]),
        enrolment: Enrolment::On,
        ..Options::default()
    };
    let wipes = run(1, &options).counters.of(Fault::Wipe);
    assert!(wipes > 32, "only {wipes} wipes");
}

/// A wiped founder and an absent one elect a leader that lacks committed entries, unless rosters keep them apart.
#[test]
#[ignore = "takes long"]
fn the_same_wipes_lose_entries_when_no_node_checks_its_peers() {
    let plan = |seed, enrolment| Plan {
        swaps_volumes: false,
        seed,
        nodes: 3,
        groups: 2,
        ticks: 400,
        faults: FaultSet::of(&[Fault::Wipe, Fault::Partition]),
        enrolment,
    };
    let is_loss = |failure: Box<sim::Failure>| {
        // As a rule the second founding is noticed first by its leader, whose term has had one already.
        let signs = [
            "lead group",
            "again after a restart",
            "without committed entry",
            "writes another entry",
        ];
        signs.iter().any(|sign| failure.what.contains(sign))
    };
    let loses =
        |&seed: &u64| sim::run(&plan(seed, Enrolment::Unchecked), false).is_err_and(is_loss);
    // The search begins at a seed that loses an entry with the present core.
    let seed = (764..1_764).find(loses).expect("no seed lost an entry");
    let enrolled = sim::run(&plan(seed, Enrolment::On), false);
    enrolled.unwrap_or_else(|failure| panic!("seed {seed}: {}", failure.what));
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

/// The replica's snapshot file has expired, and it crashes while it applies its whole log again.
#[test]
fn a_replica_restarts_during_a_refill_from_its_log() {
    let options = Options {
        ticks: 2_000,
        enrolment: Enrolment::Off,
        swaps_volumes: false,
        ..Options::default()
    };
    run(1074, &options);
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
    let enrolled = Options {
        enrolment: Enrolment::On,
        ..options.clone()
    };
    for (seed, options) in (0..20)
        .map(|seed| (seed, &options))
        .chain([(2, &enrolled), (3, &enrolled)])
    {
        let (one, two) = (run(seed, options), run(seed, options));
        assert_eq!(one.hash, two.hash, "seed {seed}");
    }
}

#[test]
#[ignore = "takes long"]
fn another_process_does_the_same() {
    gives_the_hashes_of_this_build(&mut Command::new(env!("CARGO_BIN_EXE_simulate")));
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

/// The seeds go on until each kind of fault has happened. The program rejects a run that lacks one.
fn gives_the_hashes_of_this_build(simulate: &mut Command) {
    let options = Options {
        ticks: 600,
        ..Options::default()
    };
    let (mut counters, mut lines) = (Counters::default(), Vec::new());
    for seed in 0.. {
        let missing = options.faults.iter().find(|&it| counters.of(it) == 0);
        if seed >= 40 && missing.is_none() {
            break;
        }
        assert!(seed < 400, "{missing:?} never happens");
        let outcome = run(seed, &options);
        counters.add(&outcome.counters);
        lines.push(format!("seed {seed} hash {:016x}", outcome.hash));
    }
    let output = simulate
        .args(["--print-hash", "--ticks", "600", "--seeds"])
        .arg(lines.len().to_string())
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}{errors}");
    for line in lines {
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

/// If a lineage always drops its oldest mark, 16 elections without a commit hide the conflict of this run.
#[test]
fn repeated_elections_do_not_end_a_conflict() {
    let options = Options {
        ticks: 2_000,
        ..Options::default()
    };
    run(4_080_085_455, &options.with_volumes());
}

#[test]
fn no_history_is_mixed_or_lost_while_volumes_are_swapped() {
    let options = Options {
        ticks: 2_000,
        ..Options::default()
    };
    let outcomes = run_all(20, &options.with_volumes());
    assert!(outcomes.iter().map(|it| it.rejoined).sum::<u64>() > 20);
}
