//! Three nodes in this process, and who leads which group.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use multiraft::{Authentication, InMemory, Node, State};
use multiraft_engine::config::Config;
use multiraft_engine::events::{EventSink, GroupEvent};
use multiraft_engine::host::Host;
use multiraft_engine::types::GroupId;
use parking_lot::RwLock;
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::super::BenchError;
use super::window::resident_kib;
use super::{Plan, node_dir};

pub(super) const NODES: usize = 3;
/// How long all groups together may take to elect.
const MOST_SETUP: Duration = Duration::from_secs(120);

/// What a group replicates: how many entries there were, and the last one.
#[derive(Debug, Default)]
pub(super) struct Tally {
    entries: u64,
    last: Vec<u8>,
}

impl State for Tally {
    type Output = ();

    fn apply(&mut self, command: &[u8]) {
        self.entries += 1;
        self.last.clear();
        self.last.extend_from_slice(command);
    }

    fn save(&self) -> Vec<u8> {
        [self.entries.to_le_bytes().as_slice(), &self.last].concat()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        let (entries, last) = saved.split_first_chunk()?;
        Some(Self {
            entries: u64::from_le_bytes(*entries),
            last: last.to_vec(),
        })
    }
}

/// Of each group the newest term with a leader, and that.
pub(super) struct Leaders {
    known: Vec<AtomicU64>,
    /// Clients that wait for a leader of the group.
    elected: Vec<Notify>,
}

impl Leaders {
    const NODE_BITS: u32 = 8;

    fn get(&self, group: u32) -> Option<usize> {
        let known = self.known[group as usize].load(Ordering::Relaxed);
        let node = usize::try_from(known & ((1 << Self::NODE_BITS) - 1)).ok()?;
        node.checked_sub(1)
    }

    fn count(&self) -> usize {
        let known = self.known.iter();
        known
            .filter(|known| known.load(Ordering::Relaxed) > 0)
            .count()
    }
}

impl EventSink for Leaders {
    fn on_events(&self, events: Vec<GroupEvent>) {
        for event in events {
            if let GroupEvent::LeaderUpdated {
                group,
                term,
                leader: Some(leader),
            } = event
                && let Some(known) = self.known.get(group.0 as usize)
            {
                let told = term.0 << Self::NODE_BITS | u64::from(leader.get());
                known.fetch_max(told, Ordering::Relaxed);
                self.elected[group.0 as usize].notify_waiters();
            }
        }
    }
}

/// How long it took until all groups had a leader.
pub(super) struct Setup {
    pub opened: Duration,
    pub started: Duration,
    pub elected: Duration,
    /// Before there was any group.
    pub resident_kib: u64,
}

type BenchNode = Node<InMemory<Tally>>;
pub(super) type BenchHost = Host<InMemory<Tally>>;

pub(super) struct Cluster {
    /// `None`: it is dead.
    nodes: RwLock<Vec<Option<Arc<BenchNode>>>>,
    leaders: Arc<Leaders>,
    /// The node that has died; [`NODES`]: none has.
    dead: AtomicUsize,
    groups: u32,
}

impl Cluster {
    /// Starts the nodes, and the groups if they are new.
    pub async fn start(dir: &Path, plan: &Plan) -> Result<(Self, Setup), BenchError> {
        let begin = Instant::now();
        let known = (0..=plan.groups).map(|_| AtomicU64::new(0)).collect();
        let leaders = Arc::new(Leaders {
            known,
            elected: (0..=plan.groups).map(|_| Notify::new()).collect(),
        });
        let shards = plan.shards;
        let configure = move |config: &mut Config| {
            config.snapshot_entries = u64::MAX; // as the others that are measured
            config.snapshot_bytes = u64::MAX;
            config.shards = shards.unwrap_or(config.shards);
        };
        let mut nodes = Vec::new();
        for (at, id) in (1..).take(NODES).enumerate() {
            let _opening = plan.opening.lock().await;
            let port_file = node_dir(dir, at).join("port"); // the others know it by that one
            let port = std::fs::read_to_string(&port_file).unwrap_or_else(|_| "0".to_owned());
            let authentication = if let Some(issue) = plan.tls {
                issue(dir, id).map_err(BenchError::Node)?
            } else {
                Authentication::None
            };
            let node = Node::builder(id, node_dir(dir, at))
                .authenticate(authentication)
                .listen(format!("127.0.0.1:{port}"))
                .events(Arc::clone(&leaders) as Arc<dyn EventSink>)
                .configure(configure)
                .start(InMemory::default())
                .await
                .map_err(|error| BenchError::Node(error.to_string()))?;
            let port = node.address().rsplit(':').next().unwrap_or_default();
            std::fs::write(&port_file, port).map_err(BenchError::file("writing", &port_file))?;
            nodes.push(Arc::new(node));
        }
        let opened = begin.elapsed();
        let resident_kib = resident_kib();
        let begin = Instant::now();
        let addresses = nodes.iter().map(|node| node.address().to_owned());
        let members: Arc<Vec<(u32, String)>> = Arc::new((1..).zip(addresses).collect());
        let mut starting = JoinSet::new();
        for node in &nodes {
            let (node, members, groups) = (Arc::clone(node), Arc::clone(&members), 1..=plan.groups);
            starting.spawn(async move {
                let members = members.iter().map(|(id, address)| (*id, address));
                node.create_all(groups, members).await
            });
        }
        while let Some(started) = starting.join_next().await {
            let started = started.map_err(|error| BenchError::Node(error.to_string()))?;
            started.map_err(|error| BenchError::Node(error.to_string()))?;
        }
        let started = begin.elapsed();
        let begin = Instant::now();
        while leaders.count() < plan.groups as usize {
            if begin.elapsed() > MOST_SETUP {
                return Err(BenchError::Node("groups have no leader".to_owned()));
            }
            sleep(Duration::from_millis(1)).await;
        }
        let cluster = Self {
            nodes: RwLock::new(nodes.into_iter().map(Some).collect()),
            leaders,
            dead: AtomicUsize::new(NODES),
            groups: plan.groups,
        };
        let setup = Setup {
            opened,
            started,
            elected: begin.elapsed(),
            resident_kib,
        };
        Ok((cluster, setup))
    }

    /// Who leads, if it lives.
    pub fn leader(&self, group: u32) -> Option<usize> {
        let leader = self.leaders.get(group);
        leader.filter(|&leader| leader != self.dead.load(Ordering::Relaxed))
    }

    /// Waits until the group has a leader, for a second at most. Thousands of clients that look each millisecond would
    /// take the processor from the elections.
    pub async fn wait_for_leader(&self, group: u32) {
        let elected = self.leaders.elected[group as usize].notified();
        if self.leader(group).is_none() {
            timeout(Duration::from_secs(1), elected).await.ok();
        }
    }

    /// How many groups each node leads.
    pub fn leaders_by_node(&self) -> [u32; NODES] {
        let mut led = [0; NODES];
        for at in (1..=self.groups).filter_map(|group| self.leader(group)) {
            led[at] += 1;
        }
        led
    }

    /// The nodes' hosts, to be asked without a lock.
    pub fn hosts(&self) -> Vec<Arc<BenchHost>> {
        let nodes = self.nodes.read();
        let living = nodes.iter().flatten();
        living.map(|node| Arc::clone(node.host())).collect()
    }

    /// Syncs of all logs so far.
    pub fn syncs(&self) -> u64 {
        let nodes = self.nodes.read();
        let living = nodes.iter().flatten();
        living.map(|node| node.log().metrics().syncs.get()).sum()
    }

    /// Stops a node; it hands nothing over.
    pub async fn kill(&self, at: usize) {
        self.dead.store(at, Ordering::Relaxed);
        let node = self.nodes.write()[at].take();
        let Some(node) = node else {
            return;
        };
        let stopped = spawn_blocking(move || {
            if let Err(never) = node.host().shut_down() {
                match never {}
            }
            node.log().close();
        });
        drop(stopped.await); // the runtime stops: so does the benchmark
    }

    pub async fn shut_down(&self) {
        for at in 0..NODES {
            self.kill(at).await;
        }
    }

    /// Commits one entry in each group; gives when each had, from `begin` on.
    pub async fn probe(&self, payload: u32, begin: Instant) -> Result<Vec<Duration>, BenchError> {
        let payload = Bytes::from(vec![7; payload as usize]);
        let mut probes = JoinSet::new();
        let hosts = self.hosts();
        for group in 1..=self.groups {
            let host = Arc::clone(&hosts[self.leader(group).unwrap_or_default()]);
            let payload = payload.clone();
            probes.spawn(async move {
                let done = host.propose_within(GroupId(group), payload, MOST_SETUP);
                done.await.map(|_| begin.elapsed())
            });
        }
        let mut ready = Vec::new();
        while let Some(probe) = probes.join_next().await {
            let probe = probe.map_err(|error| BenchError::Node(error.to_string()))?;
            ready.push(probe.map_err(|error| BenchError::Node(error.to_string()))?);
        }
        Ok(ready)
    }

    /// Entries that the leaders' state machines have, without those of [`Self::probe`].
    pub fn entries(&self) -> u64 {
        let hosts = self.hosts();
        let of = |group: u32| {
            let host = &hosts[self.leader(group).unwrap_or_default()];
            let machine = host.machine();
            machine.peek(GroupId(group), |tally| tally.entries)
        };
        let entries: u64 = (1..=self.groups).filter_map(of).sum();
        entries - u64::from(self.groups)
    }
}
