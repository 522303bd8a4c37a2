//! The state of a cluster, and its tick.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::space::{Priority, Slots};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_cluster::internal::health::{STEP_PERIOD, Standing};
use rand::prelude::*;

use crate::Counts;
use crate::clients::Load;
use crate::driver::Process;
use crate::faults::Ailment;
use crate::judge::Judge;
use crate::snapshots::{Fallback, Transfer};
use crate::volume::{File, MIB, Volume};

pub const SECOND: Duration = Duration::from_secs(1);
/// The bytes that a well link carries in a tick.
pub const FAST_LINK_BYTES: u64 = 20 * MIB;

pub struct World {
    pub rng: StdRng,
    pub now: Duration,
    pub nodes: BTreeMap<NodeId, Node>,
    pub groups: BTreeMap<GroupId, Group>,
    pub transfers: Vec<Transfer>,
    pub load: Load,
    /// The size of a put.
    pub put_bytes: u64,
    /// The node that leads the most groups has a full disk.
    pub leading_fills_disks: bool,
    /// That has been so at some time.
    pub may_have_relapses: bool,
    pub judge: Judge,
    pub counts: Counts,
    is_traced: bool,
}

pub struct Node {
    pub process: Process,
    pub volume: Volume,
    pub slots: Arc<Slots>,
    pub replicas: BTreeMap<GroupId, Replica>,
    pub ailment: Option<Ailment>,
    /// The bytes that the node can receive in a tick, and the rest of those in this tick.
    pub link_bytes: u64,
    pub link_budget: u64,
}

pub struct Group {
    /// The first is the preferred leader.
    pub voters: Vec<NodeId>,
    pub leader: Option<NodeId>,
    pub leader_changed_at: Duration,
    /// The committed entries. The first has index 1.
    pub entries: Vec<Entry>,
    /// An empty entry waits for a quorum. It stands for the writes that have timed out.
    pub has_pending: bool,
}

#[derive(Clone, Copy)]
pub struct Entry {
    pub bytes: u64,
    /// The size of the group's state after it.
    pub state_bytes: u64,
}

pub struct Replica {
    pub standing: Standing,
    pub leader: Option<NodeId>,
    pub last: usize,
    /// The log has the entries after this index.
    pub compacted: usize,
    pub log: File,
    pub store: File,
    pub fallback: Option<Fallback>,
    /// The replica hears its leader, and takes no entry.
    pub is_deaf: bool,
}

impl Group {
    pub fn commit(&self) -> usize {
        self.entries.len()
    }

    pub fn state_bytes(&self) -> u64 {
        self.entries.last().unwrap().state_bytes
    }

    pub fn has_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        2 * self.voters.iter().filter(|voter| counts(**voter)).count() > self.voters.len()
    }

    pub fn configuration(&self) -> Configuration {
        Configuration {
            voters: self.voters.iter().copied().collect(),
            ..Configuration::default()
        }
    }
}

impl Replica {
    pub fn empty(volume: &Volume) -> Self {
        Self {
            standing: Standing::NoState,
            leader: None,
            last: 0,
            compacted: 0,
            log: volume.file(0),
            store: volume.file(0),
            fallback: None,
            is_deaf: false,
        }
    }

    pub fn install(&mut self, index: usize, state_bytes: u64) {
        self.log.resize(0);
        self.store.resize(state_bytes);
        self.last = index;
        self.compacted = index;
        if self.standing == Standing::NoState {
            self.standing = Standing::Replaying;
        }
    }
}

impl World {
    pub fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let count = *[1, 3, 3, 3, 5].choose(&mut rng).unwrap();
        let capacity = *[256, 384, 512, 1024, 4096].choose(&mut rng).unwrap() * MIB;
        let nodes = (1..=count).filter_map(NodeId::new).map(|id| {
            let node = Node {
                process: Process::new(id),
                volume: Volume::new(capacity + rng.random_range(0..3) * capacity / 8),
                slots: Arc::default(),
                replicas: BTreeMap::new(),
                ailment: None,
                link_bytes: FAST_LINK_BYTES,
                link_budget: 0,
            };
            (id, node)
        });
        let mut world = Self {
            nodes: nodes.collect(),
            rng,
            now: Duration::ZERO,
            groups: BTreeMap::new(),
            transfers: Vec::new(),
            load: Load::Steady,
            put_bytes: capacity.min(1024 * MIB) / 2048,
            leading_fills_disks: false,
            may_have_relapses: false,
            judge: Judge::default(),
            counts: Counts::new(),
            is_traced: std::env::var_os("TRACE").is_some(),
        };
        world.trace(format_args!(
            "{count} nodes with {} MiB or more",
            capacity / MIB
        ));
        world.found_groups();
        world
    }

    /// The tenants' data takes up to three quarters of the smallest room for puts. A single node leaves room for a copy.
    fn found_groups(&mut self) {
        let mut ids = self.node_ids();
        let (count, percent) = match ids.len() {
            1 => (self.rng.random_range(1..=3), self.rng.random_range(10..=35)),
            _ => (
                self.rng.random_range(6..=20),
                self.rng.random_range(20..=75),
            ),
        };
        let rooms = self
            .nodes
            .values()
            .map(|node| node.volume.account.room(Priority::Puts));
        let share = rooms.min().unwrap() * percent / 100 / u64::from(count);
        for id in (1..=count).map(GroupId) {
            ids.rotate_left(1);
            let voters: Vec<_> = ids.iter().copied().take(3).collect();
            let state_bytes = self.rng.random_range(share / 2..=share);
            for &voter in &voters {
                let node = self.node(voter);
                let mut replica = Replica::empty(&node.volume);
                replica.install(1, state_bytes);
                node.replicas.insert(id, replica);
            }
            let group = Group {
                leader: Some(voters[0]),
                voters,
                leader_changed_at: Duration::ZERO,
                has_pending: false,
                entries: vec![Entry {
                    bytes: 0,
                    state_bytes,
                }],
            };
            self.groups.insert(id, group);
        }
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.now += STEP_PERIOD;
        self.follow_leaders_with_files();
        for id in self.running() {
            let node = self.node(id);
            node.link_budget = node.link_bytes;
            if node.volume.tend_spares() {
                self.count("returned spare");
            }
            self.compact_logs(id);
            self.note_room(id);
            self.step_health(id);
        }
        for group in self.group_ids() {
            self.elect(group);
            self.replicate(group);
            self.commit_pending(group);
        }
        self.advance_transfers();
        self.run_clients();
        if self.now.subsec_nanos() == 0 {
            self.check_rules();
        }
    }

    pub fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub fn replica(&mut self, node: NodeId, group: GroupId) -> &mut Replica {
        self.node(node).replicas.get_mut(&group).unwrap()
    }

    pub fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub fn running(&self) -> Vec<NodeId> {
        let mut ids = self.node_ids();
        ids.retain(|id| self.nodes[id].ailment != Some(Ailment::Down));
        ids
    }

    pub fn group_ids(&self) -> Vec<GroupId> {
        self.groups.keys().copied().collect()
    }

    pub fn led_by(&self, node: NodeId) -> Vec<GroupId> {
        let mut ids = self.group_ids();
        ids.retain(|id| self.groups[id].leader == Some(node));
        ids
    }

    pub fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    pub fn trace(&self, line: Arguments) {
        if self.is_traced {
            println!("{:7.1} {line}", self.now.as_secs_f64());
        }
    }
}
