//! A deterministic simulation of space and health: each node's real account and real step function, on model groups.
//!
//! ```text
//! tenants' data ─▶ three times: one or two faults ─▶ they end, and tenants delete ─▶ all is well ─▶ an idle minute
//! ```
//! `SEEDS=FIRST..END` chooses the seeds, and `TRACE=1` prints the faults and the nodes' logs. [`faults`] lists what a seed draws,
//! and [`judge`] the rules.
//!
//! Raft, the log, the store and the transport are models, which call the account as the real ones do. A proposal commits at once
//! or not at all. The model has no directory, no change of members and no memory limit.

#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

mod clients;
mod driver;
mod faults;
mod judge;
mod replication;
mod snapshots;
mod volume;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::catch_unwind;

use world::World;

/// How often each kind of event has happened.
type Counts = BTreeMap<&'static str, u64>;

/// These seeds have each event that the test demands.
const SEEDS: Range<u64> = 0..24;
const EPISODES: u32 = 3;

fn run(seed: u64) -> Counts {
    let mut world = World::new(seed);
    world.await_recovery();
    for _ in 0..EPISODES {
        world.suffer();
        world.await_recovery();
    }
    world.check_idle();
    world.counts
}

#[test]
fn a_cluster_survives_its_limits() {
    let chosen = std::env::var("SEEDS").ok().map(|text| {
        let (first, end) = text.split_once("..").expect("SEEDS is FIRST..END");
        first.parse().unwrap()..end.parse().unwrap()
    });
    let mut all = Counts::new();
    for seed in chosen.clone().unwrap_or(SEEDS) {
        let counts = catch_unwind(|| run(seed)).unwrap_or_else(|panic| {
            let rule = panic.downcast_ref::<String>().map(String::as_str);
            let rule = rule.or(panic.downcast_ref::<&str>().copied());
            println!("seed {seed} failed: {}", rule.unwrap_or_default());
            panic!(
                "replay: TRACE=1 SEEDS={seed}..{} cargo test -p multiraft-server-cluster --test resources survives",
                seed + 1
            );
        });
        for (event, count) in counts {
            *all.entry(event).or_default() += count;
        }
    }
    println!("{all:?}");
    for event in [
        "put",
        "refused put",
        "deletion on a full disk",
        "last resort",
        "hand-over",
        "declined group",
        "installed snapshot",
        "snapshot without room",
        "snapshot without a slot",
        "kept fallback",
        "returned spare",
        "lossy peer",
        "stalled voter",
    ] {
        assert!(chosen.is_some() || all.contains_key(event), "no {event}");
    }
}

#[test]
fn a_seed_replays() {
    assert_eq!(run(1), run(1));
}
