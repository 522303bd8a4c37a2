//! Histories of real clusters: processes that run `multiraft serve`, faults that overlap, clients on few keys, and
//! judges who say whether what the clients were told can be true.
//!
//! ```text
//! seed ─▶ Plan ─▶ nodes ◀─ links that can be cut, delayed, slowed ─▶ nodes      faults: in rounds, each ends in a heal
//!                   ▲
//!         clients ──┤ put, get, delete through every node ─▶ history ─▶ linearize, porcupine
//!                   └ transactions, ranges, watches, leases ─▶ history ─▶ `mixed/judge`, by revisions
//! ```
//! With a directory, the nodes also forward calls, and the faults include wipes, retirements and moves.
//! `campaign` runs many tenants on such a cluster, with one fault at a time.
//! `controller` replaces the rounds of faults with the steps of a controller that uses only the Node API.
//! After each heal every group must take a write, and serve a read, through every node that has its data, in time.
//! A violation is shown by the smallest part of the history that no order of its operations explains.
//!
//! A history passes only if these rules hold too:
//! - The groups serve within ten election timeouts of each heal.
//! - `linearize` and porcupine agree, and leave at most 1 % of the keys undecided.
//! - A write that was reported as not accepted has no effect.
//! - Leases expire in time after the faults end, and all replicas end with the same keys and history.
//! - No process exits by itself.
//!
//! A run must also have tested something. With ten or more histories, it fails if a kind of fault never took effect, or if a
//! check never had input.
#![forbid(unsafe_code)]

mod call;
pub mod campaign;
mod cgroup;
mod clients;
pub mod controller;
mod directory;
mod disk;
mod events;
mod faults;
mod files;
mod harm;
mod history;
mod inflict;
mod judge;
mod mixed;
mod node;
mod recovery;
mod run;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role;
use multiraft_tests_harness::Network;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use tokio::time::Instant;

pub use disk::check_small_disks;
pub use faults::{Choice, Fault, Plan};
pub use history::Register;
pub use judge::{Porcupine, PorcupineError};
pub use mixed::Check;
pub use run::{Outcome, Settings, run};

use disk::SmallDisk;
use node::{Node, raft_address};

/// A running cluster, and what has happened to it.
struct Cluster {
    plan: Plan,
    /// The nodes end before their disks and the network.
    nodes: BTreeMap<u32, Node>,
    network: Network,
    disks: BTreeMap<u32, SmallDisk>,
    began: Instant,
    /// Moments and what happened then.
    timeline: Mutex<Vec<String>>,
    /// How often each kind of fault had an effect.
    fired: Mutex<BTreeMap<Fault, u64>>,
    /// Nodes that may not be members of a group at present, with the group first.
    away: Mutex<BTreeSet<(u32, u32)>>,
    /// The longest time that this process had to wait for the machine. The nodes had to as well.
    stall: Mutex<Duration>,
    /// For choices that belong to no client or fault.
    rng: Mutex<SmallRng>,
}

/// Something that must not happen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem(pub String);

impl<E: std::error::Error> From<E> for Problem {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

impl Cluster {
    async fn start(plan: Plan, program: &Path, dir: &Path) -> Result<Self, Problem> {
        let cluster = Self::prepare(plan, program, dir).await?;
        cluster.start_nodes()?;
        Ok(cluster)
    }

    fn choose(&self, nodes: impl Iterator<Item = u32>) -> u32 {
        nodes
            .choose(&mut *self.rng.lock())
            .expect("a cluster has nodes")
    }

    /// Starts the nodes that are down.
    fn start_nodes(&self) -> std::io::Result<()> {
        self.nodes.values().try_for_each(Node::start)
    }

    fn kill_nodes(&self) {
        for node in self.nodes.values() {
            node.process.kill();
        }
    }

    /// The network, the disks, and nodes that do not run yet.
    async fn prepare(plan: Plan, program: &Path, dir: &Path) -> Result<Self, Problem> {
        static CLUSTERS: AtomicU32 = AtomicU32::new(0);
        let cluster = CLUSTERS.fetch_add(1, Ordering::Relaxed);
        let host = |node| multiraft_tests_harness::host(cluster, node);
        let raft = plan.nodes().map(|node| (node, raft_address(host(node))));
        let (network, all_advertised) = Network::start(&raft.collect()).await?;
        let mut nodes = BTreeMap::new();
        for (&id, &advertised) in &all_advertised {
            let mut node = Node::new(id, program, host(id), advertised, dir)?;
            if plan.has_directory() {
                node.join(all_advertised.values(), id <= plan.founders());
            }
            nodes.insert(id, node);
        }
        let mut disks = BTreeMap::new();
        for &node in &plan.small_disks {
            let disk = SmallDisk::mount(&nodes[&node].data_dir);
            let disk = disk.map_err(|error| Problem(format!("no small disk: {error}")))?;
            disks.insert(node, disk);
        }
        Ok(Self {
            rng: Mutex::new(SmallRng::seed_from_u64(plan.seed)),
            plan,
            nodes,
            network,
            disks,
            began: Instant::now(),
            timeline: Mutex::default(),
            fired: Mutex::default(),
            away: Mutex::default(),
            stall: Mutex::default(),
        })
    }

    fn node(&self, id: u32) -> &Node {
        &self.nodes[&id]
    }

    /// The nodes that serve a group's data at present.
    fn serving(&self, group: u32) -> Vec<u32> {
        let away = self.away.lock();
        (1..=self.plan.members)
            .filter(|&node| !away.contains(&(group, node)))
            .collect()
    }

    /// The members of every group that is bootstrapped.
    fn members(&self) -> Vec<MemberConfig> {
        let member = |id| {
            let role = if id > self.plan.members {
                Role::Witness
            } else {
                Role::Member
            };
            MemberConfig {
                role: role.into(),
                ..self.node(id).member(id)
            }
        };
        (1..=self.plan.founders()).map(member).collect()
    }

    fn note(&self, what: impl std::fmt::Display) {
        let moment = self.began.elapsed().as_secs_f64();
        self.timeline
            .lock()
            .push(format!("{moment:10.6} s  {what}"));
    }

    /// Measures how late a sleeper wakes up, for ever.
    async fn watch_machine(&self) {
        const SLEEP: Duration = Duration::from_millis(10);
        loop {
            let began = Instant::now();
            tokio::time::sleep(SLEEP).await;
            let late = began.elapsed().saturating_sub(SLEEP);
            let mut stall = self.stall.lock();
            *stall = late.max(*stall);
        }
    }

    fn fire(&self, fault: Fault) {
        *self.fired.lock().entry(fault).or_default() += 1;
    }
}
