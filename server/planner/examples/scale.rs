//! Places 1,000,000 groups on 1,000 nodes, kills one node, and prints the times, the memory and the evenness.
//!
//! Usage: `cargo run --release -p multiraft-server-planner --example scale`

#![expect(clippy::cast_precision_loss, reason = "loads are compared as ratios")]

#[path = "../tests/planner/cluster.rs"]
mod cluster;

use std::time::Instant;

use cluster::{Cluster, deviation};
use multiraft_server_planner::{Health, Step};

fn main() {
    let zones: String = "abc".chars().cycle().take(1000).collect();
    let mut cluster = timed("enrol 1,000 nodes", || Cluster::new(&zones));
    timed("place 1,000,000 groups", || {
        cluster.create(1_000_000, 3, 100 << 10);
    });
    assert_eq!(cluster.groups.len(), 1_000_000);
    let moves = timed("first round, and moves until rest", || {
        cluster.settle().len()
    });
    println!("  moves: {moves}");
    println!(
        "replicas: within {:.1} % of the mean",
        100.0 * deviation(&cluster.replicas())
    );
    println!(
        "leaders: within {:.1} % of the mean",
        100.0 * deviation(&cluster.leaders())
    );
    timed("1,000 reports and an idle round", || {
        (1..=1000).for_each(|id| cluster.edit_node(id, |node| node.used_bytes += 4096));
        cluster.planner.round()
    });
    let steps = timed("round after a node's death", || {
        cluster.edit_node(500, |node| node.health = Health::Dead);
        cluster.planner.round()
    });
    println!("  moves: {}", steps.len());
    println!(
        "  blocked: {}",
        timed("list of blocked groups", || cluster.planner.blocked().len())
    );
    for step in steps {
        let (Step::Start(id, _) | Step::Undo(id)) = step;
        cluster.take(step);
        cluster.finish(id);
    }
    println!(
        "  moves: {}",
        timed("further rounds until rest", || cluster.settle().len())
    );
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    println!(
        "peak memory, with the model's records: {}",
        peak.map_or("unknown", str::trim)
    );
}

fn timed<T>(name: &str, work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = work();
    println!("{name}: {:.1?}", start.elapsed());
    result
}
