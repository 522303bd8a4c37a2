//! Cells, balance, disks and limits.

use std::collections::BTreeMap;

use multiraft_server_planner::{Health, RECEIVING_MOVES, Reason, SENDING_MOVES, Step, Wish};

use crate::cluster::{Cluster, FIRST_GROUP, GIB, deviation};

impl Cluster {
    fn fill(&mut self, id: u32, percent: u64) {
        self.edit_node(id, |node| {
            node.used_bytes = node.capacity_bytes / 100 * percent;
        });
    }
}

#[test]
fn cells_mix_zones_that_are_enrolled_one_after_the_other() {
    let mut cluster = Cluster::new(
        &[
            "abc".repeat(10),
            "a".repeat(20),
            "b".repeat(20),
            "c".repeat(15),
        ]
        .concat(),
    );
    let mut counts = BTreeMap::<_, u32>::new();
    for node in cluster.nodes.values() {
        *counts.entry((node.cell, &node.zone)).or_default() += 1;
    }
    assert_eq!(
        counts.into_values().collect::<Vec<_>>(),
        [10, 10, 10, 10, 10, 10, 10, 10, 5]
    );
    assert_eq!(
        (
            cluster.planner.cell_for("c", None),
            cluster.planner.cell_for("c", Some(3))
        ),
        (2, 0)
    );
    cluster.edit_node(51, |node| node.wish = Wish::Retired);
    assert_eq!(cluster.planner.cell_for("b", None), 1);
    assert!(
        Cluster::new(&"a".repeat(30))
            .nodes
            .values()
            .all(|node| node.cell == 0)
    );
}

#[test]
fn leaders_are_even_also_in_cells_and_zones_of_unequal_size() {
    for (nodes, groups) in [(9, 300), (10, 3000), (45, 10_000)] {
        let mut cluster = Cluster::new(&"abc".repeat(15)[..nodes]);
        cluster.create(groups, 3, 0);
        assert!(
            deviation(&cluster.leaders()) < 0.15,
            "{:?}",
            cluster.leaders()
        );
        assert_eq!(cluster.planner.round(), []);
    }
}

#[test]
fn a_new_node_is_filled_with_few_moves() {
    for (zones, zone, voters, share) in [
        ("abcabcabc", 'a', 3, 250),
        ("abcabcabc", 'd', 3, 300),
        ("abcdabcd", 'a', 3, 333),
        ("abcabcabc", 'a', 5, 500),
        ("aaaaa", 'a', 3, 500),
    ] {
        let mut cluster = Cluster::new(zones);
        cluster.create(1000, voters, 100 << 10);
        let new = cluster.enrol(zone, None);
        let moves = cluster.settle().len() as u64;
        let replicas = cluster.replicas()[&new];
        assert!(
            replicas * 100 >= share * 95 && moves * 10 <= share * 11,
            "{zones} and {zone}: {replicas} by {moves} moves"
        );
    }
}

#[test]
fn replicas_follow_capacity() {
    let mut cluster = Cluster::new("abcabc");
    cluster.create(300, 3, 0);
    cluster.edit_node(1, |node| node.capacity_bytes *= 2);
    cluster.settle();
    assert!(
        (195..=200).contains(&cluster.replicas()[&1]),
        "{:?}",
        cluster.replicas()
    );
}

#[test]
fn a_small_imbalance_and_a_passing_failure_cause_no_move() {
    let mut cluster = Cluster::new("abcabcabc");
    cluster.create(300, 3, 0);
    cluster.edit_node(1, |node| node.capacity_bytes += node.capacity_bytes / 8);
    for health in [Health::Up, Health::Late, Health::Silent, Health::Up] {
        cluster.set_health(4, health);
        assert_eq!(cluster.settle(), []);
    }
}

#[test]
fn bytes_are_evened_out_by_exchanges() {
    let mut cluster = Cluster::new("aa");
    cluster.create(40, 1, 1 << 20);
    for id in FIRST_GROUP..FIRST_GROUP + 40 {
        cluster.edit_group(id, |group| {
            group.bytes *= if group.voters == [1] { 100 } else { 1 }
        });
    }
    assert_eq!(cluster.settle().len(), 20);
    assert!(
        deviation(&cluster.replicas()) < 0.001
            && deviation(&cluster.loads(|_, group, _| group.bytes)) <= 0.05
    );
}

#[test]
fn a_full_disk_is_relieved_down_to_the_threshold() {
    let mut cluster = Cluster::new("abcabc");
    cluster.create(20, 3, 20 * GIB);
    cluster.fill(1, 85);
    let steps = cluster.settle();
    let is_relief = |step: &&Step| matches!(step, Step::Start(_, moving) if (moving.reason, moving.from) == (Reason::Disk, Some(1)));
    assert_eq!(
        (steps.iter().filter(is_relief).count(), steps.len()),
        (3, 3)
    );
}

#[test]
fn groups_without_a_size_leave_only_a_disk_that_is_full() {
    let mut cluster = Cluster::new("abcc");
    cluster.create(10, 3, 0);
    cluster.settle();
    cluster.fill(3, 85);
    assert_eq!(cluster.settle(), []);
    cluster.fill(3, 100);
    cluster.settle();
    assert_eq!(cluster.replicas()[&3], 0);
}

#[test]
fn a_disk_above_the_limit_is_the_last_resort() {
    let mut cluster = Cluster::new("abcc");
    cluster.fill(3, 93);
    cluster.create(10, 3, 0);
    assert_eq!((cluster.settle(), cluster.replicas()[&3]), (vec![], 0));
    cluster.set_health(4, Health::Dead);
    assert_eq!((cluster.settle().len(), cluster.replicas()[&3]), (10, 10));
}

#[test]
fn a_shared_disk_that_others_have_filled_neither_causes_nor_stops_moves() {
    for percent in [85, 95] {
        let mut cluster = Cluster::new("abc");
        (1..=3).for_each(|node| cluster.fill(node, percent));
        cluster.create(20, 3, 100 << 10);
        assert_eq!(cluster.settle(), []);
        let new = cluster.enrol('a', None);
        cluster.fill(new, percent);
        assert_eq!(cluster.settle().len(), 10);
        cluster.edit_node(1, |node| node.wish = Wish::Leaving);
        assert_eq!(cluster.settle().len(), 10);
    }
}

#[test]
fn limits_bound_receivers_and_senders_but_not_a_dead_node() {
    for (bytes, spares, moves) in [
        (0, 1, RECEIVING_MOVES),
        (100 << 20, 1, 2),
        (GIB, 1, 1),
        (0, 3, 3 * RECEIVING_MOVES),
        (0, 9, 2 * SENDING_MOVES),
    ] {
        let mut cluster = Cluster::new("abc");
        cluster.create(600, 3, bytes);
        (0..spares).for_each(|_| _ = cluster.enrol('a', None));
        cluster.set_health(1, Health::Dead);
        assert_eq!(
            cluster.planner.round().len(),
            moves,
            "{bytes} bytes, {spares} spare nodes"
        );
        assert_eq!(
            (cluster.planner.round(), cluster.planner.blocked()),
            (vec![], vec![])
        );
    }
}
