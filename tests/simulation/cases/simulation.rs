//! Bounded runs of the simulator: rules hold, and a seed is a run.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

use std::process::Command;

use multiraft_judges::sim::{
    self, Cases, Counters, Enrolment, Fault, FaultSet, Judged, Options, Plan,
};
use multiraft_tests_seeds as seeds;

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

/// Runs so many seeds, or those that `SEEDS` chooses.
fn run_all(count: u64, options: &Options) -> Vec<sim::Outcome> {
    seeds::sweep(0..count, |seed| run(seed, options))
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
    println!("{committed} entries, {judged:?}, {counters:?}");
    assert!(judged.proves_enough(), "too little was judged: {judged:?}");
    if seeds::requires_common_events() {
        assert!(committed > 25_000 && judged.histories > 1_000);
        for fault in FaultSet::all().iter() {
            assert!(counters.of(fault) > 0, "{fault} never happened");
        }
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
    println!("{rejoined} replicas rejoined");
    assert!(rejoined > 20 || !seeds::requires_common_events());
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
    println!("{judged:?}, {cases:?}");
    assert!(judged.proves_enough());
    let frequent = [
        cases.early_wipes,
        cases.unsafe_wipes,
        cases.second_bootstraps,
        cases.swaps,
    ];
    if seeds::requires_common_events() {
        assert!(judged.histories > 150 && frequent.iter().all(|&count| count > 10));
        assert!(cases.refused_frames > 0);
    }
    if seeds::requires_rare_events() {
        assert!(frequent.iter().all(|&count| count > 30) && cases.moves > 0);
    }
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
    let wipes = |seed| run(seed, &options).counters.of(Fault::Wipe);
    assert!((0..20).any(|seed| wipes(seed) > 32), "too few wipes");
}

/// A wiped founder and an absent one elect a leader that lacks committed entries, unless rosters keep them apart. Few seeds
/// reach that case, which the scenarios `limit_absent_founder` and `enrolled_absent_founder` have as scripts.
#[test]
#[ignore = "takes long"]
fn enrolled_nodes_survive_the_wipes_that_cost_unchecked_nodes_entries() {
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
    let losses = seeds::sweep(0..20, |seed| {
        let enrolled = sim::run(&plan(seed, Enrolment::On), false);
        enrolled.unwrap_or_else(|failure| panic!("{}", failure.what));
        sim::run(&plan(seed, Enrolment::Unchecked), false).is_err_and(is_loss)
    });
    let losses = losses.iter().filter(|&&is_lost| is_lost).count();
    println!("{losses} seeds lost entries on unchecked nodes");
    assert!(losses > 0 || !seeds::requires_rare_events());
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
    let full_disks = seeds::sweep(0..12, |seed| {
        let plan = Plan {
            faults: FaultSet::of(&[Fault::DiskFull, Fault::Snapshot]),
            ..Plan::draw(seed, &options)
        };
        let outcome = sim::run(&plan, false).unwrap_or_else(|failure| panic!("{}", failure.what));
        assert!(outcome.acknowledged > 100, "{outcome:?}");
        outcome.counters.of(Fault::DiskFull)
    });
    let full_disks: u64 = full_disks.iter().sum();
    println!("{full_disks} disks were full");
    assert!(full_disks > 30 || !seeds::requires_common_events());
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

#[test]
fn no_history_is_mixed_or_lost_while_volumes_are_swapped() {
    let options = Options {
        ticks: 2_000,
        ..Options::default()
    };
    let outcomes = run_all(20, &options.with_volumes());
    let rejoined: u64 = outcomes.iter().map(|it| it.rejoined).sum();
    println!("{rejoined} replicas rejoined");
    assert!(rejoined > 20 || !seeds::requires_common_events());
}
