//! A deterministic simulation of space and health: each node's real account and real step function, on model groups.
//!
//! ```text
//! tenants' data ─▶ three times: one or two faults ─▶ they end, and tenants delete ─▶ all is well ─▶ an idle minute
//! ```
//! `SEEDS=FROM..TO` chooses the seeds, and `TRACE=1` prints the faults and the nodes' logs. [`faults`] lists what a seed draws,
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

use multiraft_tests_seeds::{self as seeds, Counts};
use world::World;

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
    let common = ["put", "refused put", "installed snapshot", "returned spare"];
    let rare = [
        "deletion on a full disk",
        "last resort",
        "hand-over",
        "declined group",
        "snapshot without room",
        "snapshot without a slot",
        "kept fallback",
        "lossy peer",
        "stalled voter",
    ];
    seeds::check_events(seeds::sweep(0..24, run), &common, &rare);
}

#[test]
fn a_seed_replays() {
    assert_eq!(run(1), run(1));
}
