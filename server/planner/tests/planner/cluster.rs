//! A model of the planner's caller: the records, and a planner that is told of each change.

use std::collections::BTreeMap;

use multiraft_server_planner::{Group, Node, Planner, Step};

pub const FIRST_GROUP: u32 = 1_000_000_000;
pub const GIB: u64 = 1 << 30;

#[derive(Default)]
pub struct Cluster {
    pub planner: Planner,
    pub nodes: BTreeMap<u32, Node>,
    pub groups: BTreeMap<u32, Group>,
}

impl Cluster {
    /// One node for each letter, which is its zone. Ids count from 1.
    pub fn new(zones: &str) -> Self {
        let mut cluster = Self::default();
        for zone in zones.chars() {
            cluster.enrol(zone, None);
        }
        cluster
    }

    pub fn enrol(&mut self, zone: char, predecessor: Option<u32>) -> u32 {
        let id = self.nodes.keys().next_back().map_or(1, |last| last + 1);
        let zone = zone.to_string();
        let cell = self.planner.cell_for(&zone, predecessor);
        self.edit_node(id, |node| {
            *node = Node {
                zone,
                cell,
                capacity_bytes: 1000 * GIB,
                predecessor,
                ..Node::default()
            }
        });
        id
    }

    /// Places groups, and stops at the first that has no place.
    pub fn create(&mut self, count: usize, wanted: usize, bytes: u64) {
        for _ in 0..count {
            let id = self
                .groups
                .keys()
                .next_back()
                .map_or(FIRST_GROUP, |last| FIRST_GROUP.max(last + 1));
            let Ok(voters) = self.planner.place(id, wanted) else {
                return;
            };
            self.edit_group(id, |group| {
                *group = Group {
                    wanted,
                    voters,
                    bytes,
                    ..Group::default()
                }
            });
        }
    }

    pub fn edit_node(&mut self, id: u32, edit: impl FnOnce(&mut Node)) {
        let node = self.nodes.entry(id).or_default();
        edit(node);
        self.planner.set_node(id, node.clone());
    }

    pub fn edit_group(&mut self, id: u32, edit: impl FnOnce(&mut Group)) {
        let group = self.groups.entry(id).or_default();
        edit(group);
        self.planner.set_group(id, group.clone());
    }

    /// Records a step, and echoes it to the planner.
    pub fn take(&mut self, step: Step) {
        match step {
            Step::Start(id, moving) => self.edit_group(id, |group| group.moving = Some(moving)),
            Step::Undo(id) => self.edit_group(id, |_| {}),
        }
    }

    /// Ends a group's move with success.
    pub fn finish(&mut self, id: u32) {
        self.edit_group(id, |group| {
            group.voters = new_voters(group);
            group.moving = None;
        });
    }

    /// Lets every move succeed until none starts. Returns all steps.
    pub fn settle(&mut self) -> Vec<Step> {
        let mut all = Vec::new();
        loop {
            let steps = self.planner.round();
            if steps.is_empty() {
                return all;
            }
            for step in &steps {
                let Step::Start(id, _) = step else {
                    panic!("{step:?} without a failure")
                };
                self.take(*step);
                self.finish(*id);
            }
            all.extend(steps);
            assert!(
                all.len() < 100 + 10 * self.groups.len(),
                "the plan does not come to rest"
            );
        }
    }

    /// The sum of `load` over the replicas of each node.
    pub fn loads(&self, load: impl Fn(u32, &Group, u32) -> u64) -> BTreeMap<u32, u64> {
        let mut loads: BTreeMap<u32, u64> = self.nodes.keys().map(|node| (*node, 0)).collect();
        for (id, group) in &self.groups {
            for voter in &group.voters {
                *loads.entry(*voter).or_default() += load(*id, group, *voter);
            }
        }
        loads
    }

    pub fn replicas(&self) -> BTreeMap<u32, u64> {
        self.loads(|_, _, _| 1)
    }

    pub fn leaders(&self) -> BTreeMap<u32, u64> {
        self.loads(|id, group, voter| {
            u64::from(group.voters[id as usize % group.voters.len()] == voter)
        })
    }
}

/// The sorted voters after the group's move.
pub fn new_voters(group: &Group) -> Vec<u32> {
    let moving = group.moving.expect("the group moves");
    let staying = group
        .voters
        .iter()
        .copied()
        .filter(|voter| Some(*voter) != moving.from);
    let mut voters: Vec<u32> = staying.chain(moving.to).collect();
    voters.sort_unstable();
    voters
}

/// The largest distance from the mean, as a part of the mean.
pub fn deviation(loads: &BTreeMap<u32, u64>) -> f64 {
    let mean = loads.values().sum::<u64>() as f64 / loads.len() as f64;
    loads
        .values()
        .map(|load| (*load as f64 / mean - 1.0).abs())
        .fold(0.0, f64::max)
}
