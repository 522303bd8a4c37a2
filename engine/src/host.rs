//! [`Host`], the engine's entry point: it runs all Raft groups of a node on a fixed set of threads.
//!
//! The groups are divided among *shards*. A shard is an event loop, and one iteration of that loop is a *turn*. A request, such as
//! a proposal, is pushed into the mailbox of its group's shard, and the next turn handles it.
//!
//! Each shard has one thread for its turns, and one that applies committed entries. A few more threads serve all shards: they
//! write and restore snapshots, read old entries from the log, and call [`StateMachine::on_time`].
//!
//! This file has the host's state, and the functions that pass an input to a shard. The main parts are:
//!
//! - `lifecycle` starts and stops the host.
//! - `requests` submits proposals and reads, and `admin` submits administrative requests.
//! - `turns` runs the turns of a shard, and `effects` executes the work that they return.

mod addresses;
mod admin;
mod applied;
mod applying;
mod backup;
mod balance;
mod effects;
mod failure;
mod leadership;
mod lifecycle;
mod members;
mod observer;
mod requests;
mod retries;
mod shard_map;
mod snapshots;
mod stalls;
mod status;
mod threads;
mod timeline;
mod timer;
mod turns;
mod wake_ups;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use self::addresses::AddressBook;
use self::applied::AppliedIndexes;
use self::applying::ApplyStage;
use self::balance::BusyTime;
use self::failure::FailureState;
pub use self::failure::panic_message;
pub use self::leadership::HandedOver;
pub use self::requests::Pending;
use self::shard_map::ShardMap;
use self::snapshots::SnapshotQueues;
pub use self::timeline::{Stage, Timeline};
use self::turns::ShardRunner;
use crate::budget::Budget;
use crate::config::Config;
use crate::error::ReadError;
use crate::events::EventSink;
use crate::leading::Leading;
use crate::mailbox::Mailbox;
use crate::metrics::Metrics;
use crate::shard::{Fetch, PeerBudget, ShardInput, Supervision};
use crate::snapshot::SnapshotStore;
use crate::state_machine::StateMachine;
use crate::task_queue::TaskQueue;
use crate::traits::{ConnectionKind, ConnectionState, Log, PeerAddress, Transport};
use crate::types::{GroupId, Index, Moment, NodeId};

/// The client that waits for a proposal's result. The result is dropped if the client has gone.
type Proposal<M> = requests::Client<<M as StateMachine>::Output>;
/// The client that waits for a read index.
type Read = oneshot::Sender<Result<Index, ReadError>>;
type ShardMailbox<M> = Mailbox<ShardInput<Proposal<M>, Read>>;
/// A callback through which a shard responds to a request.
type Reply<T> = Box<dyn FnOnce(T) + Send>;

/// A request that needs no response, and can wait for its shard's next tick.
enum TickTask {
    /// Compacts a group's log, and keeps this number of applied entries. See [`Host::shorten_log`].
    ShortenLog(GroupId, u64),
    /// Deletes a replica. See [`Host::discard`].
    Discard(GroupId),
    /// Reports that a replica's data has been exported (saved to a file). See [`Host::discard_exported`].
    DiscardExported(GroupId),
    /// Stops a replica before its export. See [`Host::stop_replica_for_export`].
    StopForExport(GroupId),
    /// A connection to this peer was established.
    PeerUp(NodeId),
    /// Makes these groups behave as on a full disk. See [`Host::decline_entries`].
    TreatAsFull(Arc<BTreeSet<GroupId>>),
}

/// Receives the state changes of peer connections. It is called on the transport's threads, so it must not block.
pub trait ConnectionSink: Send + Sync + 'static {
    /// Called when the state of an outgoing connection to `node` has changed.
    fn on_connection(
        &self,
        node: NodeId,
        address: &PeerAddress,
        kind: ConnectionKind,
        state: ConnectionState,
    );
}

/// The components that a [`Host`] runs on.
pub struct Parts<M> {
    /// The log of all groups.
    pub log: Arc<dyn Log>,
    /// The connections to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The state machine, which holds the state of all groups.
    pub machine: Arc<M>,
    /// The snapshot files. The transport must send from and receive into the same store.
    pub snapshots: Arc<dyn SnapshotStore>,
    /// Receives the events of groups.
    pub events: Arc<dyn EventSink>,
    /// Receives the state changes of connections.
    pub connections: Arc<dyn ConnectionSink>,
}

/// Runs all Raft groups of one node.
///
/// | Purpose | Methods |
/// |---|---|
/// | Start and stop | [`start`](Self::start), [`drain`](Self::drain), [`shut_down`](Self::shut_down) |
/// | Create, join or leave a group | [`bootstrap`](Self::bootstrap), [`join`](Self::join), [`leave`](Self::leave) |
/// | Write | [`propose`](Self::propose), [`propose_within`](Self::propose_within) |
/// | Read linearizably | [`read_index`](Self::read_index), [`read_index_within`](Self::read_index_within) |
/// | Reconfigure | [`change_membership`](Self::change_membership), [`transfer_leadership`](Self::transfer_leadership) |
/// | Monitor | [`status`](Self::status), [`survey`](Self::survey), [`metrics`](Self::metrics) |
///
/// Dropping the host shuts it down.
pub struct Host<M: StateMachine> {
    inner: Arc<Inner<M>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// The state that the host shares with its threads. Each field that is a `Vec` has one element for each shard.
struct Inner<M: StateMachine> {
    config: Config,
    parts: Parts<M>,
    /// The origin of the shards' clock, as a time since the machine's boot.
    started_at: Duration,
    mailboxes: Vec<ShardMailbox<M>>,
    /// Each shard's Raft state, and what is needed to run its turns.
    runners: Vec<ShardRunner<M>>,
    /// Maps each group to its shard.
    shard_map: ShardMap,
    /// The time that each shard has spent working. The host uses it to balance the groups across the shards.
    busy_times: Vec<BusyTime>,
    /// The tasks that each shard runs at its next tick.
    tick_tasks: Vec<Mutex<Vec<TickTask>>>,
    /// The queue of committed entries of each shard, and the state for applying them.
    apply_stages: Vec<ApplyStage<M>>,
    /// Notifies the callers that wait for an applied index.
    applied_indexes: AppliedIndexes,
    snapshot_queues: SnapshotQueues,
    /// Pending reads of log entries that the shards do not have in memory.
    fetches: TaskQueue<Fetch>,
    addresses: AddressBook,
    /// The groups that this node leads.
    leading: Leading,
    /// For each group, the number of calls that wait for this node to join or leave it.
    membership_calls: Mutex<BTreeMap<GroupId, usize>>,
    /// Limits the bytes of local clients' pending proposals.
    proposal_budget: Arc<Budget>,
    /// Limits the disk space of log entries that are kept only for lagging peers.
    peer_budget: Arc<PeerBudget>,
    /// The state that the shards share with a control plane, which is the layer that manages the groups of a cluster.
    supervision: Arc<Supervision>,
    metrics: Metrics,
    /// The Tokio runtime in which the host was started, if it is multi-threaded. Batches of responses are sent from its tasks.
    runtime: Option<Handle>,
    /// Whether [`Host::drain`] has given up this node's leaderships for maintenance. [`Host::lead_again`] holds the lock while it
    /// requests leaderships back, so that it cannot undo a concurrent drain.
    is_drained: Mutex<bool>,
    /// The number of shards that are stalled in writing the log or in applying entries.
    stalled_shards: AtomicU32,
    /// When a log write was last observed to be slow.
    last_slow_write_at: Mutex<Option<std::time::Instant>>,
    failure: FailureState<M::Error>,
    /// Whether [`Host::shut_down`] has been called.
    stopping: AtomicBool,
}

impl<M: StateMachine> Host<M> {
    /// The node's budget for entries that only lagging peers need.
    #[doc(hidden)]
    pub fn peer_budget(&self) -> &PeerBudget {
        &self.inner.peer_budget
    }

    /// The state that the shards share with a control plane, which is the layer that manages the groups of a cluster.
    #[doc(hidden)]
    pub fn supervision(&self) -> &Arc<Supervision> {
        &self.inner.supervision
    }

    /// Returns the busy time of each shard since the start, including the time spent in applying its entries.
    pub fn shard_times(&self) -> Vec<Duration> {
        self.inner.busy_times.iter().map(BusyTime::total).collect()
    }

    /// The state machine.
    pub fn machine(&self) -> &Arc<M> {
        &self.inner.parts.machine
    }

    /// Whether the log's disk has free space for new entries. Without it, this node's followers stop accepting entries.
    pub fn has_room(&self) -> bool {
        self.inner.parts.log.has_room()
    }

    /// The host's counters.
    pub fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }
}

impl<M: StateMachine> Inner<M> {
    /// Returns the time since the host's start.
    fn uptime(&self) -> Duration {
        time_since_boot().saturating_sub(self.started_at)
    }
}

/// Returns the time since the machine's boot. Unlike [`Instant`](std::time::Instant), it runs on while the machine is suspended, so a
/// leader's read lease cannot outlast a suspend.
fn time_since_boot() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    Duration::try_from(time).expect("the time since the boot is not negative")
}

/// Converts the time since the host's start into a reading of the shards' clock, whose unit is a thousandth of a tick.
fn to_shard_time(since_start: Duration, tick: Duration) -> Moment {
    let thousandths = since_start.as_nanos().saturating_mul(1000) / tick.as_nanos().max(1);
    Moment(u64::try_from(thousandths).unwrap_or(u64::MAX))
}

impl<M: StateMachine> Inner<M> {
    fn shard_of(&self, group: GroupId) -> usize {
        self.shard_map.get(group, self.mailboxes.len())
    }

    /// Pushes an input into the mailbox of a group's shard. Fails if the host is stopping.
    fn push(&self, group: GroupId, input: ShardInput<Proposal<M>, Read>) -> Result<(), ()> {
        let push = |shard_id: usize| self.mailboxes[shard_id].push(input).map_err(drop);
        self.shard_map
            .with_shard_of(group, self.mailboxes.len(), push)
    }

    /// Sends a request to the shard of a group, and waits for its reply. `None` if the shard has stopped.
    async fn call_shard<T: Send + 'static>(
        &self,
        group: GroupId,
        request: impl FnOnce(Reply<T>) -> ShardInput<Proposal<M>, Read>,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |result| drop(sender.send(result)));
        self.push(group, request(reply)).ok()?;
        receiver.await.ok()
    }

    /// Puts an input into the mailbox of each shard.
    fn broadcast(&self, input: impl Fn() -> ShardInput<Proposal<M>, Read>) {
        for mailbox in &self.mailboxes {
            if mailbox.push(input()).is_err() {
                tracing::debug!("an input for all shards was dropped: the host is stopping");
            }
        }
    }
}
