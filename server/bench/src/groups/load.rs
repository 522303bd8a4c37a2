//! Generates closed-loop load. Each client is a task that keeps a fixed number of operations in flight at its group's leader.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use multiraft_engine::error::{ProposeError, ReadError};
use multiraft_engine::host::Pending;
use multiraft_engine::types::{GroupId, Index};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::super::BenchError;
use super::super::measure::new_histogram;
use super::Plan;
use super::cluster::{BenchHost, Cluster};
use super::tracks::Tracks;

/// The number of shared [`Part`]s in which clients record results. A histogram for each client would outweigh the groups' memory.
const PARTS: usize = 16;
/// The pause before a client retries a failed operation. It is also the polling interval of [`Load::until`].
const PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Propose,
    /// A linearizable read: gets a read index from the leader, and then reads the state machine.
    Read,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Warm = 0,
    Measure = 1,
    Stop = 2,
}

/// The results of one subset of the clients.
#[derive(Debug)]
struct Part {
    latency: Histogram<u64>,
    /// The number of failed attempts for each error message, including the warm-up.
    errors: BTreeMap<String, u64>,
}

/// The combined results of all clients.
pub(super) struct Measurement {
    pub latency: Histogram<u64>,
    pub errors: BTreeMap<String, u64>,
    /// The commit times of each group.
    pub tracks: Arc<Tracks>,
    /// The number of completed operations, including the warm-up.
    pub done: u64,
}

/// The state that all clients share.
struct Shared {
    kind: Kind,
    phase: AtomicU8,
    cluster: Arc<Cluster>,
    hosts: Vec<Arc<BenchHost>>,
    payload: Bytes,
    parts: Vec<Mutex<Part>>,
    done: AtomicU64,
    /// Whether a proposal has failed because a disk is full.
    is_full: AtomicBool,
    tracks: Arc<Tracks>,
}

/// The running clients.
pub(super) struct Load {
    shared: Arc<Shared>,
    clients: JoinSet<()>,
    pub tracks: Arc<Tracks>,
}

impl Load {
    pub fn start(cluster: &Arc<Cluster>, kind: Kind, plan: &Plan) -> Self {
        let part = || {
            Mutex::new(Part {
                latency: new_histogram(),
                errors: BTreeMap::new(),
            })
        };
        let tracks = Arc::new(Tracks::new(plan.groups));
        let shared = Arc::new(Shared {
            kind,
            phase: AtomicU8::new(Phase::Warm as u8),
            cluster: Arc::clone(cluster),
            hosts: cluster.hosts(),
            payload: Bytes::from(vec![7; plan.payload as usize]),
            parts: (0..PARTS).map(|_| part()).collect(),
            done: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            tracks: Arc::clone(&tracks),
        });
        let mut clients = JoinSet::new();
        for (at, (groups, window)) in assign_clients(plan).into_iter().enumerate() {
            let client = Client {
                shared: Arc::clone(&shared),
                part: at % PARTS,
                groups: groups.into_iter().cycle(),
                window,
                in_flight: VecDeque::with_capacity(window),
                retries: Vec::new(),
            };
            clients.spawn(client.run());
        }
        Self {
            shared,
            clients,
            tracks,
        }
    }

    fn set(&self, phase: Phase) {
        self.shared.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Ends the warm-up, and starts recording latencies.
    pub fn measure(&self) {
        self.set(Phase::Measure);
    }

    /// Stops the clients from starting new operations.
    pub fn stop(&self) {
        self.set(Phase::Stop);
    }

    /// Waits until `done` operations have completed. Fails if a node's disk is full.
    pub async fn until(&self, done: u64) -> Result<(), BenchError> {
        while self.shared.done.load(Ordering::Relaxed) < done {
            if self.shared.is_full.load(Ordering::Relaxed) {
                return Err(BenchError::Node("its disk is full".to_owned()));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Waits for the operations in flight, and returns the combined results.
    pub async fn finish(mut self) -> Measurement {
        while self.clients.join_next().await.is_some() {}
        let mut measurement = Measurement {
            latency: new_histogram(),
            errors: BTreeMap::new(),
            tracks: self.tracks,
            done: self.shared.done.load(Ordering::Relaxed),
        };
        for part in &self.shared.parts {
            let part = part.lock();
            measurement.latency += &part.latency;
            for (error, count) in &part.errors {
                *measurement.errors.entry(error.clone()).or_default() += count;
            }
        }
        measurement
    }
}

/// Divides the load among clients. Returns each client's groups, and its number of operations in flight.
///
/// With fewer operations than groups, each client cycles through a share of the groups.
fn assign_clients(plan: &Plan) -> Vec<(Vec<u32>, usize)> {
    let (groups, inflight, chunk) = (plan.groups, plan.inflight, plan.chunk);
    if inflight < groups {
        let share = |at: u32| (at + 1..=groups).step_by(inflight as usize).collect();
        return (0..inflight).map(|at| (share(at), 1)).collect();
    }
    let of_group = |group: u32| {
        let all = inflight / groups + u32::from(group <= inflight % groups);
        let windows = (0..all).step_by(chunk as usize);
        windows.map(move |begin| (vec![group], chunk.min(all - begin) as usize))
    };
    (1..=groups).flat_map(of_group).collect()
}

/// The pending result of a request to the leader.
enum PendingRequest {
    Propose(Pending<Option<()>, ProposeError>),
    Read(Pending<Index, ReadError>),
}

/// An operation in flight.
struct Operation {
    group: u32,
    /// The start of the first attempt. The latency thus includes rejected attempts and the wait for a leader.
    begin: Instant,
    /// The index of the node to which the request was sent.
    leader: usize,
    request: PendingRequest,
}

/// One client task, which keeps up to `window` operations in flight.
struct Client {
    shared: Arc<Shared>,
    /// The index of the [`Part`] in which this client records its results.
    part: usize,
    groups: std::iter::Cycle<std::vec::IntoIter<u32>>,
    window: usize,
    /// The pending operations, oldest first.
    in_flight: VecDeque<Operation>,
    /// The operations to retry: the group, and the start of the first attempt.
    retries: Vec<(u32, Instant)>,
}

impl Client {
    async fn run(mut self) {
        loop {
            if !self.shared.is_in(Phase::Stop) {
                self.fill();
            } else if self.in_flight.is_empty() {
                return;
            }
            poll_fn(|context| self.poll_collect(context)).await;
            if let Some(&(group, _)) = self.retries.last() {
                sleep(PAUSE).await;
                self.shared.cluster.wait_for_leader(group).await;
            }
        }
    }

    /// Starts operations until the window is full, or until a group has no leader.
    fn fill(&mut self) {
        let now = Instant::now();
        while self.in_flight.len() < self.window {
            let next = || (self.groups.next().expect("a client has a group"), now);
            let (group, begin) = self.retries.pop().unwrap_or_else(next);
            let Some(leader) = self.shared.cluster.leader(group) else {
                self.retries.push((group, begin));
                return;
            };
            let request = self.shared.submit(leader, GroupId(group));
            self.in_flight.push_back(Operation {
                group,
                begin,
                leader,
                request,
            });
        }
    }

    /// Waits for the oldest operation, and also collects the completed ones after it. A group completes operations in order.
    fn poll_collect(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut is_first = true;
        while let Some(oldest) = self.in_flight.front_mut() {
            let result = match self.shared.poll(oldest, context) {
                Poll::Pending if is_first => return Poll::Pending,
                Poll::Pending => break,
                Poll::Ready(result) => result,
            };
            is_first = false;
            let (group, begin) = (oldest.group, oldest.begin);
            match result {
                Ok(()) => self.shared.record(self.part, oldest),
                Err(error) => {
                    let mut part = self.shared.parts[self.part].lock();
                    *part.errors.entry(error).or_default() += 1;
                    self.retries.push((group, begin));
                }
            }
            self.in_flight.pop_front();
        }
        Poll::Ready(())
    }
}

impl Shared {
    fn is_in(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::Relaxed) == phase as u8
    }

    fn submit(&self, leader: usize, group: GroupId) -> PendingRequest {
        let host = &self.hosts[leader];
        match self.kind {
            Kind::Propose => PendingRequest::Propose(host.propose(group, self.payload.clone())),
            Kind::Read => PendingRequest::Read(host.read_index(group)),
        }
    }

    fn poll(
        &self,
        operation: &mut Operation,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), String>> {
        Poll::Ready(match &mut operation.request {
            PendingRequest::Propose(proposal) => {
                let done = ready!(Pin::new(proposal).poll(context));
                done.map(drop).map_err(|error| {
                    let is_full = matches!(error, ProposeError::DiskFull);
                    self.is_full.fetch_or(is_full, Ordering::Relaxed);
                    error.to_string()
                })
            }
            PendingRequest::Read(read) => {
                let index = ready!(Pin::new(read).poll(context));
                let machine = self.hosts[operation.leader].machine();
                let look = || machine.peek(GroupId(operation.group), |_| ());
                let found = index.map(|_| look()).map_err(|error| error.to_string());
                found.and_then(|found| found.ok_or_else(|| "the group is not here".to_owned()))
            }
        })
    }

    fn record(&self, part: usize, operation: &Operation) {
        let end = Instant::now();
        self.done.fetch_add(1, Ordering::Relaxed);
        self.tracks.record(operation.group, operation.leader, end);
        if self.is_in(Phase::Measure) {
            let nanos = (end - operation.begin).as_nanos();
            self.parts[part].lock().latency += u64::try_from(nanos).unwrap_or(u64::MAX); // the histogram resizes itself
        }
    }
}
