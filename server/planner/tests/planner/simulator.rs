//! Histories from a seed: nodes fail, return, join and leave, while moves take time and the leader changes.
//!
//! A tick is a second. `SEEDS=FROM..TO` chooses the seeds.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_server_planner::{Group, Health, Hold, Step, Wish};
use multiraft_tests_seeds as seeds;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use crate::cluster::{Cluster, GIB, new_voters};

const LAYOUTS: [&str; 8] = [
    "abc",
    "aaaaa",
    "aabb",
    "abcabcabc",
    "aaaabbc",
    "abcdabcd",
    "abcdefg",
    "abcabcabcabcabcabcabcabcabcabcabcabc",
];
const SIZES: [u64; 6] = [0, 100 << 10, 100 << 10, 100 << 10, 40 << 20, 400 << 20];
const DIRECTORY: u32 = 1;
const STORMY_TICKS: u32 = 150;
const MAX_CALM_TICKS: u32 = 5000;
/// A move that makes no progress for so long is given up.
const STALL_TICKS: u32 = 60;

#[test]
fn every_history_keeps_the_rules_and_comes_to_rest() {
    let kind = |step: &Step| match step {
        Step::Start(_, moving) => Some(moving.reason),
        Step::Undo(_) => None,
    };
    let histories = seeds::sweep(0..64, history);
    let kinds: BTreeSet<_> = histories.iter().flatten().map(kind).collect();
    if seeds::requires_common_events() {
        assert!(kinds.len() >= 4, "little happened: {kinds:?}");
    }
    if seeds::requires_rare_events() {
        assert_eq!(kinds.len(), 8, "a kind of step is missing: {kinds:?}");
    }
}

#[test]
fn a_seed_repeats_exactly() {
    let steps = [3, 4, 5].map(history);
    assert_eq!(steps, [3, 4, 5].map(history));
    assert_ne!(steps, [6, 7, 8].map(history));
}

#[test]
fn a_lost_zone_causes_no_move_although_its_nodes_fail_seconds_apart() {
    let mut cluster = Cluster::new("abcabcabc");
    cluster.create(100, 3, 0);
    let mut world = World::new(cluster, SmallRng::seed_from_u64(0));
    world.dead_after = 10;
    for node in [1, 4, 7] {
        world.stopped.insert(node);
        (0..3).for_each(|_| world.tick());
    }
    (0..60).for_each(|_| world.tick());
    assert_eq!(world.cluster.planner.guarded_cells(), [0]);
    assert_eq!(world.steps, []);
}

fn history(seed: u64) -> Vec<Step> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut cluster = Cluster::new(LAYOUTS.choose(&mut random).expect("a layout"));
    cluster.edit_group(DIRECTORY, |group| {
        *group = Group {
            voters: vec![1],
            is_essential: true,
            ..Group::default()
        }
    });
    for _ in 0..random.random_range(1..12) {
        cluster.create(
            random.random_range(1..40),
            *[1, 3, 3, 3, 5].choose(&mut random).expect("a size"),
            *SIZES.choose(&mut random).expect("a size"),
        );
    }
    let mut world = World::new(cluster, random);
    for _ in 0..STORMY_TICKS {
        if world.random.random_ratio(1, 4) {
            world.disturb();
        }
        world.tick();
    }
    world.calm();
    world.cluster.check_rest();
    world.steps
}

struct World {
    cluster: Cluster,
    random: SmallRng,
    now: u32,
    dead_after: u32,
    is_calm: bool,
    is_paused: bool,
    leader_since: u32,
    /// The nodes that do not run.
    stopped: BTreeSet<u32>,
    /// The last report of each node to this leader.
    reports: BTreeMap<u32, u32>,
    /// The reports of these nodes are lost until that tick.
    muted: BTreeMap<u32, u32>,
    /// Other programs' part of each disk.
    foreign_bytes: BTreeMap<u32, u64>,
    /// The start of each move.
    moves: BTreeMap<u32, u32>,
    undoing: BTreeSet<u32>,
    steps: Vec<Step>,
}

impl World {
    fn new(cluster: Cluster, mut random: SmallRng) -> Self {
        Self {
            reports: cluster.nodes.keys().map(|node| (*node, 0)).collect(),
            cluster,
            dead_after: if random.random() { 10 } else { 40 },
            random,
            now: 0,
            is_calm: false,
            is_paused: false,
            leader_since: 0,
            stopped: BTreeSet::new(),
            muted: BTreeMap::new(),
            foreign_bytes: BTreeMap::new(),
            moves: BTreeMap::new(),
            undoing: BTreeSet::new(),
            steps: Vec::new(),
        }
    }

    fn tick(&mut self) {
        self.now += 1;
        self.advance_moves();
        self.observe();
        for step in self.cluster.planner.round() {
            match step {
                Step::Start(id, moving) => {
                    assert!(!self.is_paused, "{step:?} during a pause");
                    self.cluster.check_start(id, moving);
                    self.moves.insert(id, self.now);
                }
                Step::Undo(id) => {
                    assert!(self.moves.contains_key(&id), "{step:?} without a move");
                    self.undoing.insert(id);
                }
            }
            self.cluster.take(step);
            self.steps.push(step);
        }
        for id in self.moves.keys().filter(|id| !self.undoing.contains(id)) {
            self.cluster
                .check_goes_on(self.cluster.groups[id].moving.expect("the group moves"));
        }
    }

    /// Turns reports into health, as the directory's leader does.
    fn observe(&mut self) {
        for (id, bytes) in self.cluster.loads(|_, group, _| group.bytes) {
            let is_heard = !self.stopped.contains(&id)
                && self.muted.get(&id).is_none_or(|end| *end <= self.now);
            if is_heard {
                self.reports.insert(id, self.now);
            }
            let health = match self.now - self.reports.get(&id).unwrap_or(&self.leader_since) {
                age if age >= self.dead_after => Health::Dead,
                30.. => Health::Absent,
                10.. => Health::Silent,
                0..3 if self.reports.contains_key(&id) => Health::Up,
                _ => Health::Late,
            };
            self.cluster.edit_node(id, |node| {
                node.health = health;
                if is_heard {
                    node.is_confirmed_down = false;
                    node.used_bytes = bytes + self.foreign_bytes.get(&id).unwrap_or(&0);
                }
            });
        }
        let nodes = self
            .cluster
            .nodes
            .values()
            .filter(|node| node.wish != Wish::Retired)
            .count();
        if self.cluster.groups.contains_key(&DIRECTORY) {
            self.cluster.edit_group(DIRECTORY, |group| {
                group.wanted = nodes.min(if nodes < 7 { 3 } else { 5 });
            });
        }
    }

    /// A group's leader swaps voters only while a majority of both configurations runs.
    fn advance_moves(&mut self) {
        for (id, start) in self.moves.clone() {
            let group = &self.cluster.groups[&id];
            let runs = |voters: &[u32]| {
                voters
                    .iter()
                    .filter(|voter| !self.stopped.contains(voter))
                    .count()
                    > voters.len() / 2
            };
            let is_copied = group
                .moving
                .and_then(|moving| moving.to)
                .is_none_or(|to| !self.stopped.contains(&to));
            let can_swap = is_copied && runs(&group.voters) && runs(&new_voters(group));
            if self.random.random_ratio(2, 3) {
                continue;
            }
            if self.undoing.remove(&id) {
                self.cluster.edit_group(id, |group| group.moving = None);
            } else if self.now - start > STALL_TICKS
                || (!self.is_calm && self.random.random_ratio(1, 20))
            {
                self.cluster.edit_group(id, |group| {
                    (group.moving, group.hold) = (None, Some(Hold::Stalled));
                });
            } else if can_swap {
                self.cluster.finish(id);
            } else {
                continue;
            }
            self.moves.remove(&id);
        }
        if self.now.is_multiple_of(20) {
            let stalled = self
                .cluster
                .groups
                .iter()
                .filter(|(_, group)| group.hold == Some(Hold::Stalled));
            for id in stalled.map(|(id, _)| *id).collect::<Vec<_>>() {
                self.cluster.edit_group(id, |group| group.hold = None);
            }
        }
    }

    fn disturb(&mut self) {
        let (id, node) = self
            .cluster
            .nodes
            .iter()
            .choose(&mut self.random)
            .expect("a node");
        let (id, node) = (*id, node.clone());
        let zone = node.zone.chars().next().expect("a letter");
        let in_zone = self
            .cluster
            .nodes
            .iter()
            .filter(|(_, other)| other.zone == node.zone);
        let has_successor = self
            .cluster
            .nodes
            .values()
            .any(|other| other.predecessor == Some(id));
        match self.random.random_range(0..24) {
            0..=2 => _ = self.stopped.insert(id),
            3 => self.stopped.extend(in_zone.map(|(id, _)| *id)),
            4 => _ = self.stopped.remove(&id),
            5 => self.stopped.clear(),
            6 | 7 => {
                _ = self
                    .muted
                    .insert(id, self.now + self.random.random_range(1..15));
            }
            8 | 9 => {
                let new = self.cluster.enrol(
                    if self.random.random_ratio(1, 4) {
                        'z'
                    } else {
                        zone
                    },
                    None,
                );
                let capacity_bytes = self.random.random_range(1..=4) * 500 * GIB;
                self.cluster
                    .edit_node(new, |node| node.capacity_bytes = capacity_bytes);
            }
            10 if !has_successor => {
                self.stopped.insert(id);
                self.cluster.enrol(zone, Some(id));
            }
            11 | 12 if node.wish != Wish::Retired => {
                let wish = [
                    Wish::Active,
                    Wish::Maintenance,
                    Wish::Leaving,
                    Wish::Leaving,
                    Wish::Retired,
                ]
                .choose(&mut self.random);
                self.cluster
                    .edit_node(id, |node| node.wish = *wish.expect("a wish"));
            }
            13 => {
                _ = self.foreign_bytes.insert(
                    id,
                    node.capacity_bytes / 100 * self.random.random_range(70..95),
                );
            }
            14 => self
                .cluster
                .edit_node(id, |node| node.is_confirmed_down = true),
            15 => self.change_leader(),
            16 => {
                self.is_paused = self.random.random_ratio(1, 3);
                self.cluster.planner.set_paused(self.is_paused);
            }
            17 => self.cluster.create(10, 3, 100 << 10),
            _ => self.disturb_group(),
        }
    }

    fn disturb_group(&mut self) {
        let idle = self
            .cluster
            .groups
            .iter()
            .filter(|(_, group)| group.moving.is_none() && !group.is_essential);
        let Some((&id, group)) = idle.choose(&mut self.random) else {
            return;
        };
        let mut group = group.clone();
        let cell = self.cluster.nodes[&group.voters[0]].cell;
        match self.random.random_range(0..5) {
            0 => group.wanted = if group.wanted == 3 { 5 } else { 3 },
            1 => group.hold = Some(Hold::Pinned),
            2 => group.bytes = self.random.random_range(0..2 * GIB),
            3 => {
                let nodes = self
                    .cluster
                    .nodes
                    .iter()
                    .filter(|(_, node)| node.cell == cell)
                    .map(|(id, _)| *id);
                let count = self.random.random_range(1..=5);
                group.destination = nodes.sample(&mut self.random, count);
                group.destination.sort_unstable();
                if group.destination == group.voters {
                    return;
                }
            }
            _ => {
                self.cluster.groups.remove(&id);
                return self.cluster.planner.remove_group(id);
            }
        }
        self.cluster.edit_group(id, |old| *old = group);
    }

    fn change_leader(&mut self) {
        self.leader_since = self.now;
        self.reports.clear();
        self.cluster
            .nodes
            .values_mut()
            .for_each(|node| node.health = Health::Late);
        self.cluster.planner = self.cluster.rebuilt();
        self.cluster.planner.set_paused(self.is_paused);
    }

    /// Some stopped nodes return, and the operator confirms the others. Then time passes until nothing moves.
    fn calm(&mut self) {
        (self.is_calm, self.is_paused) = (true, false);
        self.cluster.planner.set_paused(false);
        self.stopped.retain(|_| self.random.random_ratio(1, 3));
        for id in self.cluster.nodes.keys().copied().collect::<Vec<_>>() {
            self.cluster.edit_node(id, |node| {
                node.is_confirmed_down = true;
                if node.wish == Wish::Maintenance {
                    node.wish = Wish::Active;
                }
            });
        }
        let mut quiet_ticks = 0;
        while quiet_ticks <= self.dead_after.max(20) {
            self.tick();
            quiet_ticks = if self.moves.is_empty() {
                quiet_ticks + 1
            } else {
                0
            };
            assert!(
                self.now < STORMY_TICKS + MAX_CALM_TICKS,
                "no rest: {:?}",
                self.steps.last()
            );
        }
    }
}
