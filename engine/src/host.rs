//! [`Host`], the engine's entry point: it runs all Raft groups of a node on a fixed set of threads.
//!
//! The groups are divided among *shards*. A shard is an event loop, and one iteration of that loop is a *turn*. A request, such as
//! a proposal, is pushed into the mailbox of its group's shard, and the next turn handles it.
//!
//! Each shard has one thread for its turns, and one that applies committed entries. A few more threads serve all shards: they
//! write and restore snapshots, read old entries from the log, and call [`StateMachine::on_time`].
//!
//! An idle group is *quiesced*: its replicas pause their heartbeats and election timers until a *wake-up* message restarts them.

mod addresses;
mod applying;
mod backup;
mod balance;
mod leadership;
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

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

use self::addresses::AddressBook;
use self::applying::ApplyStage;
use self::balance::BusyTime;
pub use self::leadership::HandedOver;
use self::observer::Observer;
pub use self::requests::Pending;
use self::shard_map::ShardMap;
use self::snapshots::SnapshotQueues;
use self::threads::Thread;
pub use self::timeline::{Stage, Timeline};
use self::turns::ShardRunner;
use crate::budget::Budget;
use crate::config::Config;
use crate::error::{ChangeMembershipError, ReadError, StartError};
use crate::events::{EventSink, GroupEvent};
use crate::leading::Leading;
use crate::mailbox::Mailbox;
use crate::metrics::Metrics;
use crate::raft::conf_change::ConfChange;
use crate::raft::membership::Membership;
use crate::shard::{Fetch, PeerBudget, RejoinPolicy, Shard, ShardInput, Supervision, TurnEffects};
use crate::snapshot::SnapshotStore;
use crate::start::Start;
use crate::state_machine::{GroupError, StateMachine};
use crate::task_queue::TaskQueue;
use crate::traits::{
    ConnectionKind, ConnectionState, Log, LogError, PeerAddress, Transport, Unsent,
};
use crate::types::{GroupId, Index, Moment, NodeId};

/// Under light load, the transport may *defer* (briefly delay) messages to batch them. If a turn produces more messages than this,
/// they are already a batch, and are sent at once.
const MAX_DEFERRED_MESSAGES: usize = 16;

/// The client that waits for a proposal's result. The result is dropped if the client has gone.
type Proposal<M> = requests::Client<<M as StateMachine>::Output>;
/// The client that waits for a read index.
type Read = oneshot::Sender<Result<Index, ReadError>>;
type ShardMailbox<M> = Mailbox<ShardInput<Proposal<M>, Read>>;
/// A callback through which a shard responds to a request.
type Reply<T> = Box<dyn FnOnce(T) + Send>;

/// A request to a shard that has no response and can wait for the shard's next tick.
enum TickTask {
    /// Compacts a group's log down to this number of applied entries. See [`Host::shorten_log`].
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
    /// The origin of the shards' clock.
    started_at: Instant,
    mailboxes: Vec<ShardMailbox<M>>,
    /// Each shard's Raft state, and what is needed to run its turns.
    runners: Vec<ShardRunner<M>>,
    /// Maps each group to its shard.
    shard_map: ShardMap,
    /// The time that each shard has spent working, by which groups are balanced across shards.
    busy_times: Vec<BusyTime>,
    /// The tasks that each shard runs at its next tick.
    tick_tasks: Vec<Mutex<Vec<TickTask>>>,
    /// The queue of committed entries of each shard, and the state for applying them.
    apply_stages: Vec<ApplyStage<M>>,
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
    /// Whether [`Host::shut_down`] has been called.
    stopping: AtomicBool,
}

impl<M: StateMachine> Host<M> {
    /// Starts all groups that the log holds, and the threads that run them.
    pub fn start(config: Config, parts: Parts<M>) -> Result<Self, StartError> {
        Self::start_with(config, parts, RejoinPolicy::Automatic)
    }

    /// Like [`Host::start`], but a replica that has lost its data waits for an operator instead of rejoining its group.
    #[doc(hidden)]
    pub fn start_without_rejoins(config: Config, parts: Parts<M>) -> Result<Self, StartError> {
        Self::start_with(config, parts, RejoinPolicy::Manual)
    }

    fn start_with(
        config: Config,
        parts: Parts<M>,
        rejoin_policy: RejoinPolicy,
    ) -> Result<Self, StartError> {
        config.validate()?;
        let seed = config.seed.unwrap_or_else(rand::random);
        let shard_count = config.shards as usize;
        let inner = Arc::new(Inner {
            started_at: Instant::now(),
            mailboxes: (0..shard_count).map(|_| Mailbox::default()).collect(),
            runners: (0..shard_count).map(|_| ShardRunner::new()).collect(),
            shard_map: ShardMap::default(),
            tick_tasks: (0..shard_count).map(|_| Mutex::default()).collect(),
            busy_times: (0..shard_count).map(|_| BusyTime::default()).collect(),
            apply_stages: (0..shard_count)
                .map(|_| ApplyStage::new(&parts.machine))
                .collect(),
            snapshot_queues: SnapshotQueues::new(),
            fetches: TaskQueue::default(),
            addresses: AddressBook::default(),
            leading: Leading::default(),
            membership_calls: Mutex::default(),
            proposal_budget: Budget::new(config.queue_bytes),
            // The snapshot store's `account` tracks the disk's free space. If the store has none, the space counts as unlimited.
            peer_budget: Arc::new(
                parts
                    .snapshots
                    .account()
                    .map(PeerBudget::new)
                    .unwrap_or_default(),
            ),
            supervision: Arc::default(),
            metrics: Metrics::default(),
            runtime: Handle::try_current()
                .ok()
                .filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread),
            is_drained: Mutex::new(false),
            stalled_shards: AtomicU32::new(0),
            last_slow_write_at: Mutex::default(),
            stopping: AtomicBool::new(false),
            config,
            parts,
        });
        let start = Start {
            config: &inner.config,
            log: &inner.parts.log,
            machine: &inner.parts.machine,
            snapshots: &*inner.parts.snapshots,
        };
        let mut shards =
            start.new_shards(seed, rejoin_policy, &inner.peer_budget, &inner.supervision);
        start.restore_groups(&mut shards, |group| inner.shard_of(group))?;
        // The observer receives the callbacks of the log and of the transport.
        let observer = Arc::new(Observer {
            host: Arc::downgrade(&inner),
        });
        inner.parts.log.set_observer(observer.clone());
        let host = Self {
            inner,
            threads: Mutex::default(),
        };
        for (shard_id, shard) in shards.into_iter().enumerate() {
            host.spawn(Thread::Shard(shard_id), move |inner| {
                inner.run_shard(shard_id, shard);
            })?;
            host.spawn(Thread::Applier(shard_id), move |inner| {
                inner.run_applier(shard_id);
            })?;
        }
        for index in 0..host.inner.config.snapshot_threads {
            host.spawn(Thread::Snapshots(index), |inner| inner.run_snapshots())?;
        }
        // Snapshots below `small_snapshot_bytes` get threads of their own. With a limit of 0, no snapshot counts as small.
        if host.inner.parts.machine.small_snapshot_bytes() > 0 {
            host.spawn(Thread::SmallSnapshots, |inner| inner.run_small_snapshots())?;
        }
        for index in 0..host.inner.config.reader_threads {
            host.spawn(Thread::Reader(index), |inner| inner.run_reader())?;
        }
        host.spawn(Thread::Timer, |inner| inner.run_timer())?;
        host.inner.parts.transport.set_observer(observer);
        Ok(host)
    }

    /// Changes a group's membership, and returns the new membership once the change has taken effect on this node.
    ///
    /// A follower forwards the request to the leader. Set [`ConfChange::expected`] to make the change conditional on the
    /// current configuration.
    pub async fn change_membership(
        &self,
        group: GroupId,
        change: ConfChange,
    ) -> Result<Membership, ChangeMembershipError> {
        let input = |reply| ShardInput::ChangeMembership(group, change, reply);
        let response = self.inner.call_shard(group, input).await;
        response.unwrap_or(Err(ChangeMembershipError::Stopped))
    }

    /// Asks a group's leader to transfer its leadership to `to`, which must be a voter. The leader aborts the transfer after an
    /// election timeout. The outcome appears in the group's status and events.
    pub fn transfer_leadership(&self, group: GroupId, to: NodeId) {
        if self
            .inner
            .push(group, ShardInput::TransferLeadership(group, to))
            .is_err()
        {
            tracing::debug!(%group, "a leadership transfer was dropped: the host is stopping");
        }
    }

    /// Requests a snapshot of the local replica, if it has applied entries since its last snapshot. The outcome appears in the
    /// group's status and events.
    ///
    /// If the state machine keeps its state across restarts ([`StateMachine::keeps_state`]), the snapshot file serves only peers and
    /// exports. The file is then deleted after 15 s without use, provided that another voter has the data.
    pub fn make_snapshot(&self, group: GroupId) {
        if self
            .inner
            .push(group, ShardInput::MakeSnapshot(group))
            .is_err()
        {
            tracing::debug!(%group, "a snapshot request was dropped: the host is stopping");
        }
    }

    /// Reports that a read has found corruption in a group's local state. The replica rebuilds its state, and refuses clients
    /// meanwhile. `what` describes the corruption.
    pub fn report_damage(&self, group: GroupId, what: String) {
        let damaged = ShardInput::Damaged(group, GroupError::Damaged(what));
        if self.inner.push(group, damaged).is_err() {
            tracing::debug!(%group, "a damage report was dropped: the host is stopping");
        }
    }

    /// Moves a group to another shard of this node, unless the group is busy with a long operation. The host also moves groups
    /// automatically when the load of its shards is uneven, and counts all moves in [`Metrics::moved`].
    pub fn move_to_shard(&self, group: GroupId, shard: u32) {
        if self
            .inner
            .push(group, ShardInput::Move(group, shard))
            .is_err()
        {
            tracing::debug!(%group, "a move request was dropped: the host is stopping");
        }
    }

    /// Asks a group to make its state durable, and then to compact its log down to at most `kept` applied entries. The request is
    /// ignored if the group is moving to another shard.
    ///
    /// Unlike `Host::compact`, this also keeps the entries that a live peer still needs, up to the node's limit for such entries.
    pub fn shorten_log(&self, group: GroupId, kept: u64) {
        self.add_tick_task(group, TickTask::ShortenLog(group, kept));
    }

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

    /// Makes the replicas of these groups decline new entries, as if the disk were full, from the next tick on. Each call replaces
    /// the previous set.
    #[doc(hidden)]
    pub fn decline_entries(&self, groups: &Arc<BTreeSet<GroupId>>) {
        for tick_tasks in &self.inner.tick_tasks {
            tick_tasks
                .lock()
                .push(TickTask::TreatAsFull(Arc::clone(groups)));
        }
    }

    /// Deletes the local replica without a membership change. Its term and vote are kept. A group that is moving to another
    /// shard ignores the request.
    ///
    /// Use this only for a group that is being deleted on all its nodes, or that removed this node long ago. Otherwise the
    /// group loses a replica that it counts on.
    pub fn discard(&self, group: GroupId) {
        self.add_tick_task(group, TickTask::Discard(group));
    }

    /// Reports that a replica's data has been exported (saved to a file).
    ///
    /// A replica that may hold the last copy of a write waits for this call before it gives up its data. It is then deleted, or
    /// resumes as a follower. See [`Shard::discard_exported`].
    #[doc(hidden)]
    pub fn discard_exported(&self, group: GroupId) {
        self.add_tick_task(group, TickTask::DiscardExported(group));
    }

    /// Stops a replica that is about to be exported and discarded. See [`Shard::stop_replica_for_export`].
    #[doc(hidden)]
    pub fn stop_replica_for_export(&self, group: GroupId) {
        self.add_tick_task(group, TickTask::StopForExport(group));
    }

    fn add_tick_task(&self, group: GroupId, task: TickTask) {
        let tick_tasks = &self.inner.tick_tasks[self.inner.shard_of(group)];
        tick_tasks.lock().push(task);
    }

    /// Returns the busy time of each shard since the start, including the time spent in applying its entries.
    pub fn shard_times(&self) -> Vec<Duration> {
        self.inner.busy_times.iter().map(BusyTime::total).collect()
    }

    /// Compacts a group's log up to `index`. The compaction stops earlier if the local state is not durable up to `index`, either in
    /// a snapshot ([`Host::make_snapshot`]) or in the state machine itself. A peer that needs a compacted entry is sent a snapshot.
    /// The outcome appears in the group's status and events.
    pub fn compact(&self, group: GroupId, index: Index) {
        if self
            .inner
            .push(group, ShardInput::Compact(group, index))
            .is_err()
        {
            tracing::debug!(%group, "a compaction request was dropped: the host is stopping");
        }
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

    /// Stops all groups and threads, and flushes the state machine. Blocks, and may be called again. The log stays open: the
    /// code that opened it must close it.
    pub fn shut_down(&self) -> Result<(), M::Error> {
        self.inner.stopping.store(true, Ordering::Release);
        self.inner.parts.transport.shut_down();
        for mailbox in &self.inner.mailboxes {
            mailbox.close();
        }
        self.inner.snapshot_queues.close();
        self.inner.fetches.close();
        for thread in self.threads.lock().drain(..) {
            thread.thread().unpark(); // the timer thread sleeps by parking
            if thread.join().is_err() {
                tracing::error!("a thread of the host panicked");
            }
        }
        self.inner.parts.machine.flush_before_stop()
    }
}

impl<M: StateMachine> Drop for Host<M> {
    fn drop(&mut self) {
        if !self.inner.stopping.load(Ordering::Acquire)
            && let Err(error) = self.shut_down()
        {
            tracing::error!(%error, "the state machine could not be flushed");
        }
    }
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

    /// Executes the effects of a turn: its log write, messages, tasks, events and responses. Returns the `AppendEntries` messages
    /// that the transport has dropped.
    ///
    /// The order matters:
    ///
    /// - The log write comes first, so that everything sent is at least queued for the disk.
    /// - Events come before responses. If a request fails because this node has left the group, its client can thus already see the
    ///   `Left` event.
    fn execute_effects(
        &self,
        shard_id: usize,
        shard: &Shard<Proposal<M>, Read>,
        mut effects: TurnEffects<Proposal<M>, Read>,
    ) -> Vec<Unsent> {
        if let Some(batch) = effects.write
            && let Err(error) = self.parts.log.append(batch)
        {
            tracing::error!(%error, "the log refused a batch: this node stops serving");
            self.on_fatal_error(&error);
            // Wake-ups are still sent, because quiesced peers would otherwise not notice that this node has stopped. They depend on
            // no durable state. All other messages are dropped.
            effects
                .send
                .retain(|envelope| envelope.message.is_wake_up_call());
            if !effects.send.is_empty() {
                self.parts.transport.send(effects.send);
            }
            return Vec::new();
        }
        for (to, input) in effects.for_shards {
            self.forward_to_shard(shard_id, to as usize, input);
        }
        let transport = &self.parts.transport;
        for (group, peers) in effects.peers {
            self.addresses.set(group, peers, &**transport);
        }
        // The transport must also reach nodes that are in no membership yet, for example because they are asking to join.
        for (node, address) in effects.learned {
            transport.introduce_peer(node, address);
        }
        // A node that has lost its data sends join requests, which make its groups replace the old member with its node id. That member
        // might still run in another process, a "twin". These requests are therefore dropped until `may_displace` has probed the old
        // member's address and found no twin. All other messages have no address to check, and pass.
        effects.send.retain(|envelope| {
            let address_to_check = shard.address_to_check_for_twin(envelope);
            // A twin that no longer responds may just be restarting. Replacing it takes an explicit `Host::join` call (`has_join_caller`).
            address_to_check.is_none_or(|(address, has_join_caller)| {
                transport.may_displace(address, has_join_caller)
            })
        });
        let unsent = if effects.send.is_empty() {
            Vec::new()
        } else if effects.send.len() > MAX_DEFERRED_MESSAGES || self.runners[shard_id].is_busy() {
            transport.send(effects.send)
        } else {
            // The load is light, so the messages for which no client waits may be deferred.
            transport.send_deferring(effects.send, &|envelope| shard.may_defer(envelope))
        };
        for envelope in effects.send_snapshots {
            transport.send_snapshot(envelope);
        }
        // Committed entries are queued for the shard's apply thread. A small batch is returned instead, and this thread applies it
        // after sending the responses.
        let inline_apply_tasks = self.queue_or_return_tasks(shard_id, effects.apply);
        for task in effects.snapshot_tasks {
            if !self.route_snapshot_task(task) {
                break; // the host is stopping
            }
        }
        for fetch in effects.fetches {
            if self.fetches.push(fetch).is_err() {
                break; // the host is stopping
            }
        }
        if !effects.events.is_empty() {
            self.publish_events(effects.events);
        }
        // The responses: failed proposals, read indexes, and the results of administrative requests.
        for (waiter, error) in effects.refused {
            drop(waiter.response.send(Err(error)));
        }
        self.send_responses(effects.reads);
        for response in effects.answers {
            response.deliver();
        }
        self.apply_inline(shard_id, inline_apply_tasks);
        unsent
    }

    /// Updates the metrics and the set of groups that this node leads, and passes the events to the application.
    fn publish_events(&self, events: Vec<GroupEvent>) {
        for event in &events {
            match event {
                GroupEvent::LeaderUpdated { leader, .. } if leader.is_some() => {
                    self.metrics.leader_changes.inc();
                }
                GroupEvent::Halted { .. } => drop(self.metrics.halted.inc()),
                // Other events have no metric.
                _ => {}
            }
        }
        self.leading.on_events(&events, self.config.node);
        self.parts.events.on_events(events);
    }

    /// Passes an input from one shard to another.
    ///
    /// An `Adopt` input carries a group that moves to shard `to`. The group's inputs that still wait in the old mailbox move with
    /// it. If they stayed behind, later requests would go straight to the new mailbox and overtake them.
    fn forward_to_shard(&self, from: usize, to: usize, input: ShardInput<Proposal<M>, Read>) {
        let push = |inputs| {
            if self.mailboxes[to].push_all(inputs).is_err() {
                tracing::debug!("an input for another shard was dropped: the host is stopping");
            }
        };
        let ShardInput::Adopt(moved) = &input else {
            return push(vec![input]);
        };
        let group = moved.group();
        // The closure runs under the map's lock, so no request for the group can be pushed while its inputs move.
        self.shard_map.set(group, to, self.mailboxes.len(), || {
            let mut inputs = vec![input];
            inputs.extend(self.mailboxes[from].extract(|input| input.group() == Some(group)));
            push(inputs);
        });
        self.metrics.moved.inc();
    }

    /// Handles a fatal error of the log or the state machine by *fencing* the node: it serves nothing until it is restarted.
    fn on_fatal_error(&self, error: &LogError) {
        self.metrics.fenced.set(1);
        self.broadcast(|| ShardInput::Fence(error.clone()));
    }
}
