use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const MIB: u64 = 1 << 20;

struct Node {
    limit_bytes: u64,
    /// The memory beside the indexes.
    other_bytes: u64,
    /// The allocator keeps all pages that indexes have ever had.
    peak_bytes: u64,
    groups: Vec<Footprint>,
    verdict: Verdict,
}

impl Node {
    fn new(limit_mib: u64, sizes: impl IntoIterator<Item = u64>) -> Self {
        let footprint = |(id, bytes)| Footprint {
            group: GroupId(id),
            resident_bytes: bytes,
            loaded_bytes: bytes,
        };
        Self {
            limit_bytes: limit_mib * MIB,
            other_bytes: 40 * MIB,
            peak_bytes: 0,
            groups: (1..).zip(sizes).map(footprint).collect(),
            verdict: Verdict::default(),
        }
    }

    fn resize(&mut self, position: usize, bytes: u64) {
        self.groups[position].resident_bytes = bytes;
        self.groups[position].loaded_bytes = bytes;
    }

    fn step(&mut self) -> Memory {
        let index_bytes = self.groups.iter().map(|it| it.resident_bytes).sum();
        self.peak_bytes = self.peak_bytes.max(index_bytes);
        let memory = Memory {
            limit_bytes: self.limit_bytes,
            available_bytes: self
                .limit_bytes
                .saturating_sub(self.peak_bytes + self.other_bytes),
            index_bytes,
        };
        self.verdict = decide(memory, &self.groups, &self.verdict);
        memory
    }

    fn stopped(&mut self) -> Vec<u32> {
        self.step();
        self.verdict.stops.keys().map(|group| group.0).collect()
    }
}

/// The figures are those of the manual's example.
#[test]
fn a_growing_tenant_gets_a_warning_and_then_stops_alone() {
    let mut node = Node::new(1024, [0, 1024]);
    for (mib, is_warned, stop) in [
        (458, false, None),
        (459, true, None),
        (589, true, None),
        (590, true, Some(Stop::Large)),
        (635, true, Some(Stop::Large)),
        (636, true, Some(Stop::All)),
        (630, true, Some(Stop::All)),
        (580, true, Some(Stop::Large)),
        (570, true, None),
        (1, false, None),
    ] {
        node.resize(0, mib * MIB);
        node.step();
        let want = Verdict {
            stops: stop.map(|stop| (GroupId(1), stop)).into_iter().collect(),
            warning: is_warned.then_some(GroupId(1)),
        };
        assert_eq!(node.verdict, want, "{mib} MiB");
    }
}

#[test]
fn an_unloaded_index_keeps_its_stop_and_causes_no_other() {
    let mut node = Node::new(1024, [650, 300, 300, 300].map(|mib| mib * MIB));
    for group in &mut node.groups {
        group.resident_bytes = 0;
    }
    assert_eq!(node.stopped(), [1]);
}

#[test]
fn other_memory_stops_only_indexes_that_matter() {
    let mut node = Node::new(1024, [100 * MIB, MIB]);
    node.other_bytes = 900 * MIB;
    assert!(node.stopped().is_empty());
    node.resize(0, 130 * MIB);
    assert_eq!(node.stopped(), [1]);
}

#[test]
fn other_memory_ends_a_load_only_just_before_a_kill() {
    for (index_mib, other_mib, ends) in [(130, 820, false), (130, 850, true), (100, 900, false)] {
        let mut node = Node::new(1024, [index_mib * MIB]);
        node.other_bytes = other_mib * MIB;
        assert_eq!(node.step().is_exhausted(), ends);
    }
}

#[test]
fn a_load_is_refused_only_if_the_kernel_confirms_the_estimate() {
    assert!(!Node::new(1024, [800 * MIB]).step().is_exhausted());
    assert!(Node::new(1024, [900 * MIB]).step().is_exhausted());
}

#[test]
fn the_directory_never_stops() {
    let mut node = Node::new(256, [200 * MIB]);
    node.groups[0].group = GroupId(u32::MAX);
    assert!(node.stopped().is_empty());
}

#[test]
fn tenants_that_grow_without_end_stay_within_the_limit() {
    for seed in 0..60 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let tenants = *[2, 3, 10, 100].choose(rng).expect("not empty");
        let mut node = Node::new(256 << rng.random_range(0..8), vec![1024; tenants]);
        node.other_bytes += rng.random_range(0..node.limit_bytes / 3);
        grow(&mut node, rng, seed);
        assert!(!node.stopped().is_empty(), "seed {seed}: nobody stops");
        for position in 0..tenants {
            node.resize(position, 1024);
        }
        node.step();
        assert_eq!(
            node.verdict,
            Verdict::default(),
            "seed {seed}: after the deletion"
        );
    }
}

/// All tenants but the first grow, at equal or at random rates. They learn of a verdict some steps late, as through a peer.
fn grow(node: &mut Node, rng: &mut StdRng, seed: u64) {
    let fastest = node.limit_bytes / 128 / node.groups.len() as u64;
    let slowest = if rng.random() { fastest } else { fastest / 4 };
    let rates: Vec<_> = node
        .groups
        .iter()
        .map(|_| rng.random_range(slowest..=fastest))
        .collect();
    let mut notices = VecDeque::from(vec![Stops::new(); rng.random_range(0..4)]);
    for _ in 0..1000 {
        let before = node.verdict.clone();
        let memory = node.step();
        check(node, memory, &before, seed);
        notices.push_back(node.verdict.stops.clone());
        let known = notices.pop_front().expect("one was added");
        for (position, rate) in rates.iter().enumerate().skip(1) {
            let tenant = node.groups[position];
            if known.get(&tenant.group) != Some(&Stop::All) {
                node.resize(position, tenant.loaded_bytes + rate);
            }
        }
    }
}

fn check(node: &Node, memory: Memory, before: &Verdict, seed: u64) {
    let stops = &node.verdict.stops;
    assert!(
        memory.available_bytes > node.limit_bytes / 16,
        "seed {seed}: {memory:?}"
    );
    assert!(
        !stops.contains_key(&GroupId(1)),
        "seed {seed}: the quiet tenant stops"
    );
    for (group, stop) in &before.stops {
        assert!(stops.get(group) >= Some(stop), "seed {seed}: a stop flaps");
    }
    let (stopped, free): (Vec<&Footprint>, Vec<_>) = node
        .groups
        .iter()
        .partition(|it| stops.contains_key(&it.group));
    if let Some(smallest) = stopped.iter().map(|it| it.loaded_bytes).min() {
        assert!(
            before.warning.is_some(),
            "seed {seed}: no warning came first"
        );
        assert!(
            memory.available_bytes < node.limit_bytes / 2,
            "seed {seed}: the node has room"
        );
        assert!(
            free.iter().all(|it| it.loaded_bytes < smallest),
            "seed {seed}: a larger one grows"
        );
    }
}

#[test]
fn unloaded_indexes_that_would_not_fit_together_cause_a_warning() {
    for (count, warns) in [(2, false), (3, true)] {
        let mut node = Node::new(1024, vec![300 * MIB; count]);
        for group in &mut node.groups {
            group.resident_bytes = 0;
        }
        assert!(node.stopped().is_empty());
        assert_eq!(node.verdict.warning.is_some(), warns);
    }
}

#[test]
fn large_indexes_that_return_together_stop_no_bystander_while_the_kernel_has_memory() {
    let mut node = Node::new(256, [70 * MIB, 70 * MIB, 8 * MIB, 4 * MIB, 1024]);
    assert_eq!(node.stopped(), [1, 2]);
    node.other_bytes = 90 * MIB;
    assert_eq!(node.stopped(), [1, 2, 3, 4]);
    node.other_bytes = 40 * MIB;
    node.resize(3, 7 * MIB);
    assert_eq!(node.stopped(), [1, 2, 3, 4], "they exceed their share");
}
