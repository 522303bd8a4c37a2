//! Runs the three nodes of a benchmark in this process, and tracks the leader of each group.
//!
//! A node's position is its index from 0 to 2, which is its id minus one.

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
/// Upper bound for the time until all groups have a leader.
const SETUP_TIMEOUT: Duration = Duration::from_secs(120);

/// The replicated state machine of a group: the number of applied entries, and the last one.
#[derive(Debug, Default)]
pub(super) struct EntryCounter {
    entries: u64,
    last: Vec<u8>,
}

impl State for EntryCounter {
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

/// The latest known leader of each group.
pub(super) struct Leaders {
    /// One value for each group id, with the term in the high bits and the leader's id in the low `NODE_BITS`. A later leader
    /// therefore has a greater value. Zero means that no leader is known yet.
    term_and_node: Vec<AtomicU64>,
    /// Wakes the clients that wait for a leader, by group id.
    elected: Vec<Notify>,
}

impl Leaders {
    const NODE_BITS: u32 = 8;

    /// Returns the position of the group's latest known leader.
    fn get(&self, group: u32) -> Option<usize> {
        let term_and_node = self.term_and_node[group as usize].load(Ordering::Relaxed);
        let node = usize::try_from(term_and_node & ((1 << Self::NODE_BITS) - 1)).ok()?;
        node.checked_sub(1)
    }

    /// Returns the number of groups that have had a leader.
    fn elected_count(&self) -> usize {
        self.term_and_node
            .iter()
            .filter(|term_and_node| term_and_node.load(Ordering::Relaxed) > 0)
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
                && let Some(term_and_node) = self.term_and_node.get(group.0 as usize)
            {
                let packed = term.0 << Self::NODE_BITS | u64::from(leader.get());
                term_and_node.fetch_max(packed, Ordering::Relaxed);
                self.elected[group.0 as usize].notify_waiters();
            }
        }
    }
}

/// The durations of the three consecutive startup phases, and the memory in use between the first two.
pub(super) struct Setup {
    /// The time for opening the nodes.
    pub open_time: Duration,
    /// The time for starting the replicas.
    pub start_time: Duration,
    /// The time for electing all leaders.
    pub election_time: Duration,
    /// The resident memory of the process after the nodes were opened, and before the groups were created.
    pub resident_kib: u64,
}

type BenchNode = Node<InMemory<EntryCounter>>;
pub(super) type BenchHost = Host<InMemory<EntryCounter>>;

/// The three nodes of a benchmark.
pub(super) struct Cluster {
    /// The nodes by position. A node that was killed is `None`.
    nodes: RwLock<Vec<Option<Arc<BenchNode>>>>,
    leaders: Arc<Leaders>,
    /// The position of the node that was killed last, or [`NODES`] if none was.
    killed_position: AtomicUsize,
    groups: u32,
}

impl Cluster {
    /// Starts the nodes, creates the groups that do not exist yet, and waits until each group has a leader.
    pub async fn start(dir: &Path, plan: &Plan) -> Result<(Self, Setup), BenchError> {
        let started_at = Instant::now();
        let term_and_node = (0..=plan.groups).map(|_| AtomicU64::new(0)).collect();
        let leaders = Arc::new(Leaders {
            term_and_node,
            elected: (0..=plan.groups).map(|_| Notify::new()).collect(),
        });
        let shards = plan.shards;
        let configure = move |config: &mut Config| {
            config.snapshot_entries = u64::MAX; // no snapshots, as in the other libraries' benchmarks
            config.snapshot_bytes = u64::MAX;
            config.shards = shards.unwrap_or(config.shards);
        };
        let mut nodes = Vec::new();
        for (position, id) in (1..).take(NODES).enumerate() {
            // The cleanup after a signal or a timeout waits for this lock, so that no data directory is deleted while a node opens it.
            let _opening = plan.opening_lock.lock().await;
            let port_file = node_dir(dir, position).join("port"); // a restarted node must listen on the same port
            let port = std::fs::read_to_string(&port_file).unwrap_or_else(|_| "0".to_owned());
            let authentication = if let Some(issue_certificate) = plan.tls {
                issue_certificate(dir, id).map_err(BenchError::Node)?
            } else {
                Authentication::None
            };
            let node = Node::builder(id, node_dir(dir, position))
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
        let open_time = started_at.elapsed();
        let resident_kib = resident_kib();
        let started_at = Instant::now();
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
        let start_time = started_at.elapsed();
        let started_at = Instant::now();
        while leaders.elected_count() < plan.groups as usize {
            if started_at.elapsed() > SETUP_TIMEOUT {
                return Err(BenchError::Node("groups have no leader".to_owned()));
            }
            sleep(Duration::from_millis(1)).await;
        }
        let cluster = Self {
            nodes: RwLock::new(nodes.into_iter().map(Some).collect()),
            leaders,
            killed_position: AtomicUsize::new(NODES),
            groups: plan.groups,
        };
        let setup = Setup {
            open_time,
            start_time,
            election_time: started_at.elapsed(),
            resident_kib,
        };
        Ok((cluster, setup))
    }

    /// Returns the position of the group's leader, or `None` if the leader is unknown or was killed.
    pub fn leader(&self, group: u32) -> Option<usize> {
        let leader = self.leaders.get(group);
        leader.filter(|&leader| leader != self.killed_position.load(Ordering::Relaxed))
    }

    /// Waits until the group has a leader, for at most a second.
    ///
    /// The wait uses a notification, because thousands of clients that poll each millisecond would starve the elections of CPU
    /// time.
    pub async fn wait_for_leader(&self, group: u32) {
        let elected = self.leaders.elected[group as usize].notified();
        if self.leader(group).is_none() {
            timeout(Duration::from_secs(1), elected).await.ok();
        }
    }

    /// Returns the number of groups that each node leads.
    pub fn leaders_by_node(&self) -> [u32; NODES] {
        let mut led = [0; NODES];
        for position in (1..=self.groups).filter_map(|group| self.leader(group)) {
            led[position] += 1;
        }
        led
    }

    /// Returns the hosts of the running nodes, so that callers need not lock `nodes`. A host is the engine that runs a node's groups.
    pub fn hosts(&self) -> Vec<Arc<BenchHost>> {
        let nodes = self.nodes.read();
        let running = nodes.iter().flatten();
        running.map(|node| Arc::clone(node.host())).collect()
    }

    /// Returns the total number of syncs of the running nodes' logs.
    pub fn syncs(&self) -> u64 {
        let nodes = self.nodes.read();
        let running = nodes.iter().flatten();
        running.map(|node| node.log().metrics().syncs.get()).sum()
    }

    /// Stops the node at this position without transferring its leaderships.
    pub async fn kill(&self, position: usize) {
        self.killed_position.store(position, Ordering::Relaxed);
        let node = self.nodes.write()[position].take();
        let Some(node) = node else {
            return;
        };
        let stopped = spawn_blocking(move || {
            // The error type has no values, so this call cannot fail.
            if let Err(never) = node.host().shut_down() {
                match never {}
            }
            node.log().close();
        });
        drop(stopped.await); // the task is cancelled only if the runtime is shutting down
    }

    pub async fn shut_down(&self) {
        for position in 0..NODES {
            self.kill(position).await;
        }
    }

    /// Commits one entry of `payload` bytes in each group. Returns the time from `started_at` until each commit.
    pub async fn commit_in_each_group(
        &self,
        payload: u32,
        started_at: Instant,
    ) -> Result<Vec<Duration>, BenchError> {
        let payload = Bytes::from(vec![7; payload as usize]);
        let mut probes = JoinSet::new();
        let hosts = self.hosts();
        for group in 1..=self.groups {
            let host = Arc::clone(&hosts[self.leader(group).unwrap_or_default()]);
            let payload = payload.clone();
            probes.spawn(async move {
                let done = host.propose_within(GroupId(group), payload, SETUP_TIMEOUT);
                done.await.map(|_| started_at.elapsed())
            });
        }
        let mut commit_times = Vec::new();
        while let Some(probe) = probes.join_next().await {
            let probe = probe.map_err(|error| BenchError::Node(error.to_string()))?;
            commit_times.push(probe.map_err(|error| BenchError::Node(error.to_string()))?);
        }
        Ok(commit_times)
    }

    /// Returns the total number of entries in the leaders' state machines, minus the one for each group from
    /// [`Self::commit_in_each_group`].
    pub fn entries(&self) -> u64 {
        let hosts = self.hosts();
        let entries_of_group = |group: u32| {
            let host = &hosts[self.leader(group).unwrap_or_default()];
            let machine = host.machine();
            machine.peek(GroupId(group), |counter| counter.entries)
        };
        let entries: u64 = (1..=self.groups).filter_map(entries_of_group).sum();
        entries - u64::from(self.groups)
    }
}
