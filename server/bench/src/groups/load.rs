//! Generates closed-loop load for the benchmarks of groups. Each client is a task that keeps a fixed number of operations (its
//! *window*) in flight at its group's leader.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::iter::{Cycle, StepBy};
use std::ops::RangeInclusive;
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
use super::tracks::CommitTimes;

/// The number of shared [`ResultBucket`]s in which clients record results. One histogram for each client would take more memory
/// than the groups under test.
const RESULT_BUCKETS: usize = 16;
/// The pause before a client retries a failed operation. It is also the polling interval of [`Load::wait_for_completions`].
const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// The groups of one client.
type Groups = StepBy<RangeInclusive<u32>>;

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Propose,
    /// A linearizable read: gets a read index from the leader, and then reads the state machine.
    Read,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    WarmUp = 0,
    Measure = 1,
    Stop = 2,
}

/// The results of one subset of the clients.
#[derive(Debug)]
struct ResultBucket {
    latency: Histogram<u64>,
    /// The number of failed attempts for each error message, including the warm-up.
    errors: BTreeMap<String, u64>,
}

/// The combined results of all clients.
pub(super) struct Measurement {
    pub latency: Histogram<u64>,
    pub errors: BTreeMap<String, u64>,
    /// The commit times of each group.
    pub commit_times: Arc<CommitTimes>,
    /// The number of completed operations, including the warm-up.
    pub done: u64,
}

/// The state that all clients share.
struct Shared {
    kind: Kind,
    phase: AtomicU8,
    cluster: Arc<Cluster>,
    /// The engines of the three nodes, by node index.
    hosts: Vec<Arc<BenchHost>>,
    payload: Bytes,
    buckets: Vec<Mutex<ResultBucket>>,
    /// The number of completed operations, including the warm-up.
    done: AtomicU64,
    /// Whether a proposal has failed because a disk is full.
    is_disk_full: AtomicBool,
    commit_times: Arc<CommitTimes>,
}

/// The running clients.
pub(super) struct Load {
    shared: Arc<Shared>,
    clients: JoinSet<()>,
    pub commit_times: Arc<CommitTimes>,
}

impl Load {
    pub fn start(cluster: &Arc<Cluster>, kind: Kind, plan: &Plan) -> Self {
        let bucket = || {
            Mutex::new(ResultBucket {
                latency: new_histogram(),
                errors: BTreeMap::new(),
            })
        };
        let commit_times = Arc::new(CommitTimes::new(plan.groups));
        let shared = Arc::new(Shared {
            kind,
            phase: AtomicU8::new(Phase::WarmUp as u8),
            cluster: Arc::clone(cluster),
            hosts: cluster.hosts(),
            payload: Bytes::from(vec![7; plan.payload as usize]),
            buckets: (0..RESULT_BUCKETS).map(|_| bucket()).collect(),
            done: AtomicU64::new(0),
            is_disk_full: AtomicBool::new(false),
            commit_times: Arc::clone(&commit_times),
        });
        let mut clients = JoinSet::new();
        for (index, (groups, window)) in assign_clients(plan).into_iter().enumerate() {
            let client = Client {
                shared: Arc::clone(&shared),
                bucket: index % RESULT_BUCKETS,
                groups: groups.cycle(),
                window,
                in_flight: VecDeque::with_capacity(window),
                retries: Vec::new(),
            };
            clients.spawn(client.run());
        }
        Self {
            shared,
            clients,
            commit_times,
        }
    }

    fn set_phase(&self, phase: Phase) {
        self.shared.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Ends the warm-up, and starts recording latencies.
    pub fn start_measuring(&self) {
        self.set_phase(Phase::Measure);
    }

    /// Stops the clients from starting new operations.
    pub fn stop(&self) {
        self.set_phase(Phase::Stop);
    }

    /// Waits until `done` operations have completed. Fails if a node's disk is full.
    pub async fn wait_for_completions(&self, done: u64) -> Result<(), BenchError> {
        while self.shared.done.load(Ordering::Relaxed) < done {
            if self.shared.is_disk_full.load(Ordering::Relaxed) {
                return Err(BenchError::Node("its disk is full".to_owned()));
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Waits for the operations in flight, and returns the combined results.
    pub async fn finish(mut self) -> Measurement {
        while self.clients.join_next().await.is_some() {}
        let mut measurement = Measurement {
            latency: new_histogram(),
            errors: BTreeMap::new(),
            commit_times: self.commit_times,
            done: self.shared.done.load(Ordering::Relaxed),
        };
        for bucket in &self.shared.buckets {
            let bucket = bucket.lock();
            measurement.latency += &bucket.latency;
            for (error, count) in &bucket.errors {
                *measurement.errors.entry(error.clone()).or_default() += count;
            }
        }
        measurement
    }
}

/// Divides the load among clients. Returns each client's groups, and its number of operations in flight.
///
/// With fewer operations than groups, each client cycles through a share of the groups. Otherwise each client serves one group,
/// with at most `plan.chunk` operations in flight.
fn assign_clients(plan: &Plan) -> Vec<(Groups, usize)> {
    let (groups, inflight, chunk) = (plan.groups, plan.inflight, plan.chunk);
    if inflight < groups {
        let share = |index: u32| (index + 1..=groups).step_by(inflight as usize);
        return (0..inflight).map(|index| (share(index), 1)).collect();
    }
    let clients_of_group = |group: u32| {
        let group_inflight = inflight / groups + u32::from(group <= inflight % groups);
        let windows = (0..group_inflight).step_by(chunk as usize);
        let window = move |offset: u32| chunk.min(group_inflight - offset) as usize;
        windows.map(move |offset| ((group..=group).step_by(1), window(offset)))
    };
    (1..=groups).flat_map(clients_of_group).collect()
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
    started_at: Instant,
    /// The index of the node to which the request was sent.
    leader: usize,
    request: PendingRequest,
}

/// One client task, which keeps up to `window` operations in flight.
struct Client {
    shared: Arc<Shared>,
    /// The index of the [`ResultBucket`] in which this client records its results.
    bucket: usize,
    groups: Cycle<Groups>,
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
                self.fill_window();
            } else if self.in_flight.is_empty() {
                return;
            }
            poll_fn(|context| self.poll_collect(context)).await;
            if let Some(&(group, _)) = self.retries.last() {
                sleep(RETRY_PAUSE).await;
                self.shared.cluster.wait_for_leader(group).await;
            }
        }
    }

    /// Starts operations until the window is full, or until a group has no leader.
    fn fill_window(&mut self) {
        let now = Instant::now();
        while self.in_flight.len() < self.window {
            let next = || (self.groups.next().expect("a client has a group"), now);
            let (group, started_at) = self.retries.pop().unwrap_or_else(next);
            let Some(leader) = self.shared.cluster.leader(group) else {
                self.retries.push((group, started_at));
                return;
            };
            let request = self.shared.submit(leader, GroupId(group));
            self.in_flight.push_back(Operation {
                group,
                started_at,
                leader,
                request,
            });
        }
    }

    /// Waits for the oldest operation, and also collects the completed operations after it. The search stops at the first pending
    /// operation, because a group completes operations in order.
    fn poll_collect(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut is_first = true;
        while let Some(oldest) = self.in_flight.front_mut() {
            let result = match self.shared.poll(oldest, context) {
                Poll::Pending if is_first => return Poll::Pending,
                Poll::Pending => break,
                Poll::Ready(result) => result,
            };
            is_first = false;
            let (group, started_at) = (oldest.group, oldest.started_at);
            match result {
                Ok(()) => self.shared.record(self.bucket, oldest),
                Err(error) => {
                    let mut bucket = self.shared.buckets[self.bucket].lock();
                    *bucket.errors.entry(error).or_default() += 1;
                    self.retries.push((group, started_at));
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
                    let is_disk_full = matches!(error, ProposeError::DiskFull);
                    self.is_disk_full.fetch_or(is_disk_full, Ordering::Relaxed);
                    error.to_string()
                })
            }
            PendingRequest::Read(read) => {
                let index = ready!(Pin::new(read).poll(context));
                let machine = self.hosts[operation.leader].machine();
                let read_state = || machine.peek(GroupId(operation.group), |_| ());
                let found = index
                    .map(|_| read_state())
                    .map_err(|error| error.to_string());
                found.and_then(|found| found.ok_or_else(|| "the group is not here".to_owned()))
            }
        })
    }

    /// Records a completed operation. Its latency counts only during the measurement phase.
    fn record(&self, bucket: usize, operation: &Operation) {
        let end = Instant::now();
        self.done.fetch_add(1, Ordering::Relaxed);
        self.commit_times
            .record_commit(operation.group, operation.leader, end);
        if self.is_in(Phase::Measure) {
            let nanos = (end - operation.started_at).as_nanos();
            self.buckets[bucket].lock().latency += u64::try_from(nanos).unwrap_or(u64::MAX); // the histogram resizes itself
        }
    }
}
