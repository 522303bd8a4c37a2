//! A shard: the single-threaded event loop that drives some of a node's Raft groups.
//!
//! One iteration of the loop is a **turn**. [`Shard::turn`] takes all inputs since the previous turn, and passes them to each
//! replica's **core**, which is its Raft logic ([`Group`]). It returns the resulting work, in order: write, send, apply, respond.
//! The caller does that work, so a shard never reads a clock, blocks, or uses a file or a socket. Even log entries that are not in
//! memory are read by another thread ([`Fetch`]). A test can therefore run a shard without any threads.
//!
//! A turn has these phases:
//!
//! 1. `on_input` handles each input. Passing an input to one replica is a **step**. Most steps wait in the **run queue**, so that
//!    each replica's steps run together.
//! 2. `collect_effects` runs the queued steps, and collects the replicas' output, their **effects**. A replica is **dirty** while it
//!    may have effects that are not collected yet.
//! 3. `submit_batch` returns all log writes of the turn as one **batch**, whose sequence number is its **ticket**. The work that
//!    depends on those writes waits until a later turn learns that the batch is durable (`on_durable`).
//!
//! Committed entries go to the [apply stage](crate::apply), which runs the application's state machine.

mod apply_budget;
mod bootstrap;
mod cache_budget;
mod durability;
mod effects;
mod exports;
mod fetches;
mod joining;
mod leader_balance;
mod leader_transfers;
mod membership;
mod moving;
mod pacing;
mod peer_budget;
mod peer_silence;
mod recovery;
mod refill;
mod rejoining;
mod removal;
mod replica;
mod replicas;
mod requests;
mod reservation;
mod retention;
mod run_queue;
#[cfg(feature = "scenarios")]
#[doc(hidden)]
pub mod scenarios;
mod snapshots;
mod status;
mod supervision;
mod ticks;
mod transitions;
mod turn;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use self::effects::AdminResponse;
pub use self::effects::{
    AdminResponse as Answer, ApplyTask, BootstrapReply, JoinReply, LeaveReply, MembershipReply,
    RecoverReply, ShardInput, StatusReply, TurnEffects,
};
pub use self::fetches::{Fetch, Fetched};
pub use self::moving::Moved;
use self::moving::PendingMove;
#[doc(hidden)]
pub use self::peer_budget::{Backlog, PeerBudget};
pub(crate) use self::rejoining::RejoinPolicy;
use self::removal::{OrphanSnapshots, PendingRemoval};
use self::replica::Replica;
use self::replicas::Replicas;
use self::run_queue::{RunQueue, Step};
pub use self::status::{FollowerStatus, GroupStatus, GroupSummary};
#[doc(hidden)]
pub use self::supervision::Supervision;
use self::turn::Turn;
use crate::apply::Halted;
use crate::config::Config;
use crate::description::Description;
use crate::error::BootstrapError;
use crate::events::SnapshotEvent;
use crate::raft::Group;
use crate::raft::effects::{Input, Snapshot};
use crate::raft::extensions::incarnation::Identity;
use crate::raft::membership::Membership;
use crate::raft::message::Envelope;
use crate::traits::{GroupWrite, Log, LogError, StoredGroup, Unsent, WriteBatch};
use crate::types::{GroupId, HardState, Index, NodeId};

/// The state of a replica at startup, apart from its log.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The replica's metadata in the log, such as its membership.
    pub description: Description,
    /// The state machine's applied index. A witness (a voter without data) has no state machine, and uses the start of its log.
    pub applied: Index,
    /// The newest snapshot that matches the log.
    pub newest: Option<Snapshot>,
    /// The index of the snapshot from which this startup has restored the state machine, if any.
    pub recovered: Option<Index>,
    /// Whether the membership in `description` comes from a snapshot, and is newer than the one in the log. The shard must then write
    /// it to the log. Without that write:
    /// 1. The state machine is past the membership change, so that change is never applied again.
    /// 2. The snapshot is deleted.
    /// 3. The next startup loads the older membership, and keeps it forever.
    pub is_renewed: bool,
}

/// The work that waits until a batch is durable.
#[derive(Default)]
struct BatchInFlight {
    /// The batch's sequence number, by which the log reports it as durable.
    ticket: u64,
    /// The tick in which the batch was submitted to the log.
    queued_at: u64,
    /// The cores to notify when the batch is durable, as `(group, write number)`. Each core numbers its own writes, independently of
    /// tickets. The data to write is not kept here.
    writes: Vec<(GroupId, u64)>,
    /// Messages that may be sent only when this batch and all earlier ones are durable.
    messages: Vec<Envelope>,
    /// Callbacks of the calls to bootstrap (create) a group that the batch completes.
    replies: Vec<BootstrapReply>,
    /// Groups whose new [`Description`] (metadata such as the membership) is in the batch.
    descriptions: Vec<GroupId>,
    /// Snapshots that the state machine may restore once the batch is durable.
    installs: Vec<(GroupId, Snapshot)>,
    /// Groups that the batch removes from the log.
    removed_groups: Vec<GroupId>,
}

/// The replicas of some of a node's groups, and the event loop that drives them.
///
/// `P` and `R` are the handles of waiting proposals and reads. They are one-shot senders in production.
pub struct Shard<P, R> {
    id: u32,
    groups: Replicas<P, R>,
    /// The run queue.
    queue: RunQueue<P, R>,
    /// The context that all replicas share. Despite its name, it lives as long as the shard. Its field `out` collects the work that the
    /// current turn returns.
    turn: Turn<P, R>,
    /// The ticket of the last batch that was submitted to the log.
    ticket: u64,
    /// The submitted batches that are not durable yet, oldest first.
    in_flight: VecDeque<BatchInFlight>,
    /// An empty batch, kept to reuse its allocations.
    spare_batch: BatchInFlight,
    /// The initial writes of the replicas that this turn has created, each with the callback of its bootstrap call, if any.
    creation_writes: Vec<(GroupWrite, Option<BootstrapReply>)>,
    /// The callbacks of this turn's bootstrap calls for groups that already exist.
    repeated_bootstraps: Vec<BootstrapReply>,
    /// This turn's writes that remove groups from the log.
    removal_writes: Vec<GroupWrite>,
    /// Replicas that are being deleted.
    removing: BTreeMap<GroupId, PendingRemoval>,
    /// Pending deletions of snapshots that arrived for groups without a replica here.
    orphan_snapshots: BTreeMap<GroupId, OrphanSnapshots>,
    /// Groups that this node has left, each with its last hard state and the membership that removed the node.
    left_groups: BTreeMap<GroupId, (HardState, Arc<Membership>)>,
    /// The writes that the next turn reports to their cores as durable, as `(group, write number)`. They have no data of their own,
    /// and `submit_batch` has found no earlier batch for them to wait for.
    writes_without_batch: Vec<(GroupId, u64)>,
    /// The snapshots that the next turn restores, because `submit_batch` has found no batch for them to wait for.
    installs_without_batch: Vec<(GroupId, Snapshot)>,
    /// The move of a group to another shard, if one is in progress.
    moving: Option<PendingMove<P, R>>,
    /// Groups that have moved away, each with its destination shard.
    moved_groups: BTreeMap<GroupId, u32>,
}

impl<P, R> Shard<P, R> {
    /// Creates an empty shard. `is_state_persistent` is whether the state machine's flushed state survives a restart.
    /// `seed` initializes the random election timeouts, and the numbers that identify this node's requests.
    pub fn new(
        id: u32,
        config: Config,
        log: Arc<dyn Log>,
        is_state_persistent: bool,
        seed: u64,
    ) -> Self {
        Self {
            id,
            groups: Replicas::default(),
            turn: Turn::new(id, config, log, is_state_persistent, seed),
            queue: RunQueue::default(),
            ticket: 0,
            in_flight: VecDeque::new(),
            spare_batch: BatchInFlight::default(),
            creation_writes: Vec::new(),
            repeated_bootstraps: Vec::new(),
            removal_writes: Vec::new(),
            removing: BTreeMap::new(),
            orphan_snapshots: BTreeMap::new(),
            left_groups: BTreeMap::new(),
            writes_without_batch: Vec::new(),
            installs_without_batch: Vec::new(),
            moving: None,
            moved_groups: BTreeMap::new(),
        }
    }

    /// Checks each replica's invariants after each of its steps, for simulators.
    #[doc(hidden)]
    #[must_use]
    pub fn checking_invariants(mut self) -> Self {
        self.turn.checks_invariants = true;
        self
    }

    /// Calls `action` on the group's replica, if this shard has one.
    fn with_replica(
        &mut self,
        group: GroupId,
        action: impl FnOnce(&mut Replica<P, R>, &mut Turn<P, R>),
    ) {
        if let Some(replica) = self.groups.get_mut(&group) {
            action(replica, &mut self.turn);
        }
    }

    /// Adds a replica that was found in the log at startup.
    pub fn restore(&mut self, stored: &StoredGroup, loaded: Loaded) {
        let group = stored.group;
        if let Some(index) = loaded.recovered {
            (self.turn).emit_snapshot_event(group, index, SnapshotEvent::Recovered);
        }
        self.insert(stored, loaded);
        self.with_replica(group, |replica, turn| {
            // A replica whose disk may have lost votes or entries is *quarantined*. It must *rejoin*: leave its group, and join again
            // with its former role and address. `desired_after_quarantine` returns that join request, and the core then pursues it.
            // No new request is needed if `rejoins_as` is set, because `insert` has then resumed an interrupted rejoin.
            if let Some(desired_membership) = replica.desired_after_quarantine()
                && replica.raft.rejoins_as().is_none()
            {
                replica.set_desired_membership(turn, Some(desired_membership));
            }
        });
    }

    /// Creates a replica from its stored state, and adds it to the shard.
    fn insert(&mut self, stored: &StoredGroup, loaded: Loaded) {
        let Loaded {
            description,
            applied,
            newest,
            is_renewed,
            ..
        } = loaded;
        let turn = &mut self.turn;
        let (group, node) = (stored.group, turn.config.node);
        // Each group has a preferred leader (`first_candidate`), which campaigns before the other replicas.
        let campaigns_first = description.membership.first_candidate(group.0) == Some(node);
        // The core draws the numbers that identify its requests from this seed. The seed includes the node's id, because two replicas
        // of a group in one process must not draw the same numbers.
        let seed = turn.next_request_number() ^ (u64::from(group.0) << 32) ^ u64::from(node.get());
        let limits = Arc::clone(&turn.limits);
        let identity = Identity {
            node,
            incarnation: turn.config.incarnation,
            format: turn.config.command_format,
        };
        let is_witness = description.is_witness;
        let raft = Group::restore(
            identity,
            stored,
            description,
            applied,
            limits,
            campaigns_first,
            seed,
        );
        #[cfg(feature = "scenarios")]
        turn.observe(|observer| observer.on_created(&raft));
        let needs_snapshot = raft.log().needs_snapshot();
        let mut replica = Replica::new(group, raft, newest);
        replica.is_witness = is_witness;
        // The restart may have interrupted two activities, which the stored metadata records:
        // - A rejoin after a loss of data. `rejoins_as` is the role and address to request.
        // - An *export*, in which the replica stays stopped until its data has been saved to a file.
        let rejoins_as = Description::rejoins_as(&stored.meta);
        if Description::is_exporting(&stored.meta) {
            replica.raft.set_rejoins_as(rejoins_as);
            replica.stop_for_export(turn, replica.raft.membership().clone());
        } else if let Some(desired_member) = rejoins_as {
            replica.start_or_resume_rejoin(turn, desired_member);
        }
        if is_renewed {
            replica.write_description(turn);
        }
        replica.on_membership_changed(turn);
        if !needs_snapshot {
            replica.announce_ready(turn);
        }
        replica.mark_dirty(turn);
        self.groups.insert(group, replica);
    }

    /// Runs one turn: handles all inputs in `inbox`, and returns the work that they cause.
    pub fn turn(&mut self, inbox: impl IntoIterator<Item = ShardInput<P, R>>) -> TurnEffects<P, R> {
        self.turn.begin();
        self.start_scheduled_removals();
        for (group, number) in std::mem::take(&mut self.writes_without_batch) {
            self.step(group, Input::Durable(number));
        }
        for (group, snapshot) in std::mem::take(&mut self.installs_without_batch) {
            self.with_replica(group, |replica, turn| replica.restore_state(turn, snapshot));
        }
        self.reconfigure_groups(); // puts into effect the membership changes that the previous turn found committed
        for input in inbox {
            self.route_input(input);
        }
        self.resume_applying(); // resumes the groups that have waited for room in the apply stage
        self.collect_effects();
        // `wants_turn` asks the caller to run the next turn at once, without waiting for an input.
        self.turn.out.wants_turn |= self.can_resume_applying();
        self.evict_entries(); // keeps the cache of log entries within its budget
        self.advance_move(); // continues the move of a group to another shard, if there is one
        // `advance_move` may have cancelled a move, which puts the group's waiting inputs into the run queue.
        self.run_steps();
        // This turn's effects are already collected, so a replica that is dirty now needs another turn.
        self.turn.out.wants_turn |= !self.turn.dirty.is_empty();
        self.turn.out.fetches = self.turn.fetches.take_startable();
        self.turn.out.visits = self.groups.take_lookup_count(); // a measure of the turn's cost
        std::mem::take(&mut self.turn.out)
    }

    /// Returns the batch to write at shutdown, which holds the commit indexes that have not been written yet. The next startup can
    /// then apply every entry that this node has served, even without a quorum.
    pub(crate) fn write_at_shutdown(&mut self) -> Option<WriteBatch> {
        let writes = self.groups.iter_mut().filter_map(|(_, replica)| {
            Some(GroupWrite {
                hard_state: Some(replica.raft.unwritten_commit()?),
                ..GroupWrite::new(replica.group)
            })
        });
        let writes: Vec<_> = writes.collect();
        (self.turn.fatal_error.is_none() && !writes.is_empty()).then(|| WriteBatch {
            shard: self.id,
            ticket: self.ticket + 1,
            writes,
        })
    }

    /// Sets the state that all shards of the node share with the server, the layer above the engine that manages their replicas.
    #[doc(hidden)]
    pub fn supervise(&mut self, supervision: Arc<Supervision>) {
        self.turn.supervision = supervision;
    }

    /// Whether a message of the previous turn may be delayed, because no client waits for it.
    #[doc(hidden)]
    pub fn may_defer(&self, envelope: &Envelope) -> bool {
        let replica = self.groups.get(&envelope.group);
        replica.is_some_and(|replica| replica.raft.may_defer(envelope.to, &envelope.message))
    }

    /// Handles one input. [`ShardInput`] documents each kind. `route_input` calls this, unless the input's group is moving or has
    /// moved to another shard.
    fn on_input(&mut self, input: ShardInput<P, R>) {
        // Most inputs go into the run queue. Any other input must not overtake them, so the queued steps run first.
        if !input.uses_run_queue() {
            self.run_steps();
        }
        match input {
            ShardInput::Time(now) => self.turn.now = now,
            ShardInput::Status(groups, reply) => reply(self.status(&groups)),
            ShardInput::Survey(reachable_peers, reply) => reply(self.summaries(&reachable_peers)),
            ShardInput::Fence(error) => self.on_fence(error),
            ShardInput::Propose(group, payload, waiter) => self.on_propose(group, payload, waiter),
            ShardInput::Read(group, waiter) => self.on_read(group, waiter),
            ShardInput::Bootstrap(group, membership, reply) => {
                self.on_bootstrap(group, membership, reply);
            }
            ShardInput::Import(group, snapshot, reply) => self.on_import(group, snapshot, reply),
            ShardInput::ChangeMembership(group, change, reply) => {
                self.on_change_membership(group, change, reply);
            }
            ShardInput::Join(group, membership, reply) => self.on_join(group, membership, reply),
            ShardInput::Leave(group, reply) => self.on_leave(group, reply),
            ShardInput::Recover(group, survivors, basis, reply) => {
                self.on_recover(group, survivors, basis, reply);
            }
            ShardInput::Applied(applied_indexes) => {
                for (group, index) in applied_indexes {
                    self.queue.push(group, Step::Applied(index));
                }
            }
            ShardInput::Halted(halted) => self.on_halted(halted),
            ShardInput::Unreadable(group, index) => self.step(group, Input::Unreadable(index)),
            ShardInput::Damaged(group, error) => self.with_replica(group, |_, turn| {
                // The group's state is corrupt. The apply stage stops the group after its pending tasks.
                turn.out.apply.push(ApplyTask::Stop(group, error));
            }),
            ShardInput::Detached(group, apply_state) => self.on_detached(group, apply_state),
            ShardInput::Adopt(moved) => self.on_group_arrived(*moved),
            ShardInput::SnapshotDone(group, done) => self.on_snapshot_done(group, done),
            ShardInput::SnapshotSending(transfer, status) => {
                self.on_snapshot_sending(transfer, status);
            }
            // After a fatal error (`on_fence`), the shard ignores the inputs below. It stays silent, so that its peers elect new leaders.
            _ if self.turn.fatal_error.is_some() => {}
            ShardInput::Tick => self.on_tick(),
            ShardInput::Messages(envelopes) => {
                for envelope in envelopes {
                    self.queue.push(envelope.group, Step::Message(envelope));
                }
            }
            ShardInput::SnapshotReceived(envelope) => self.on_snapshot_received(envelope),
            ShardInput::MakeSnapshot(group) => {
                self.with_replica(group, Replica::snapshot_on_request);
            }
            ShardInput::BeginSnapshot(group) => self.on_begin_snapshot(group),
            ShardInput::GiveUp(group) => self.with_replica(group, Replica::cancel_join_or_leave),
            ShardInput::Durable(ticket) => self.on_durable(ticket),
            ShardInput::Unsent(appends) => {
                for Unsent { group, to, prev } in appends {
                    self.step(group, Input::Unsent(to, prev));
                }
            }
            ShardInput::Fetched(fetched) => {
                self.with_replica(fetched.group(), Replica::mark_dirty);
                self.turn.fetches.on_fetched(fetched);
            }
            ShardInput::TransferLeadership(group, to) => {
                self.step(group, Input::TransferLeadership(to));
            }
            ShardInput::Move(group, to) => self.on_move(group, to),
            // Moves a group that causes about `target_permille` thousandths of this shard's load to shard `to`.
            ShardInput::Relieve(to, target_permille) => {
                self.move_group_by_load(to, target_permille);
            }
            // A node normally requests the leadership of the groups whose preferred leader it is. It must not do so while it hands
            // its leaderships to other nodes.
            ShardInput::GiveWay => self.turn.leadership_requests.is_suspended = true,
            ShardInput::LeadAgain => self.resume_leadership_requests(),
            ShardInput::Compact(group, index) => {
                self.with_replica(group, |replica, turn| {
                    replica.compact_within_durable_state(turn, index);
                });
            }
            ShardInput::Reclaimed(group, index) => self.with_replica(group, |_, turn| {
                turn.emit_snapshot_event(group, index, SnapshotEvent::LogDbCompacted);
            }),
            ShardInput::PeerDown(node) => self.on_peer_down(node),
        }
    }

    /// Passes an input to the group's core at once, without the run queue. Does nothing if this shard lacks the group.
    fn step(&mut self, group: GroupId, input: Input) {
        self.with_replica(group, |replica, turn| replica.step(turn, input));
    }

    /// Notifies each replica whose group includes `node` that the connection to it has ended.
    fn on_peer_down(&mut self, node: NodeId) {
        let Self { groups, turn, .. } = self;
        // A node that leads too many groups offers some leaderships to other nodes. It keeps those that it has received without asking,
        // for example from a node that was shutting down. The ones from `node` may be offered again, because `node` may be restarting.
        turn.leader_balance.lock().allow_offers_from(node);
        for (_, replica) in groups.iter_mut() {
            if replica.raft.configuration().contains(node) {
                replica.fail_forwarded(turn, node);
                replica.step(turn, Input::PeerDown(node));
            }
        }
    }

    /// Handles the groups that the apply stage has *halted* (stopped), because the state machine has failed for only those groups.
    fn on_halted(&mut self, halted: Vec<Halted>) {
        for (group, index, error) in halted {
            match self.groups.get_mut(&group) {
                Some(replica) => replica.on_halted(&mut self.turn, index, error),
                // The group is not on this shard, so no replica will repair its state and end the halt.
                None => self.turn.out.apply.push(ApplyTask::Resume(group)),
            }
        }
    }

    /// Releases the work that has waited for the batches up to `ticket`.
    fn on_durable(&mut self, ticket: u64) {
        while self
            .in_flight
            .front()
            .is_some_and(|batch| batch.ticket <= ticket)
        {
            let Some(mut batch) = self.in_flight.pop_front() else {
                return;
            };
            self.turn.durable_ticket = batch.ticket;
            for (group, number) in batch.writes.drain(..) {
                self.queue.push(group, Step::Durable(number));
            }
            // Descriptions and installs are handled below without the run queue, and must not overtake the queued steps.
            if !batch.descriptions.is_empty() || !batch.installs.is_empty() {
                self.run_steps();
            }
            self.turn.out.send.append(&mut batch.messages);
            (self.spare_batch.writes, self.spare_batch.messages) = (batch.writes, batch.messages);
            for group in batch.descriptions {
                self.with_replica(group, Replica::on_description_durable);
            }
            for (group, snapshot) in batch.installs {
                self.with_replica(group, |replica, turn| replica.restore_state(turn, snapshot));
            }
            self.on_removals_durable(batch.removed_groups);
            let replies = batch.replies.into_iter();
            let responses = replies.map(|reply| AdminResponse::Bootstrap(reply, Ok(())));
            self.turn.out.answers.extend(responses);
        }
    }

    /// *Fences* the shard: stops it permanently, because the log or the whole state machine has failed. All waiting and later requests
    /// fail. `turn.fatal_error` keeps the cause.
    fn on_fence(&mut self, error: LogError) {
        let Self { groups, turn, .. } = self;
        for (_, replica) in groups.iter_mut() {
            replica.on_fatal_error(turn, &error);
        }
        self.fail_removals(&error);
        let out = &mut self.turn.out;
        let in_flight_replies = self.in_flight.drain(..).flat_map(|batch| batch.replies);
        let creation_replies = self
            .creation_writes
            .drain(..)
            .filter_map(|(_, reply)| reply);
        for reply in in_flight_replies
            .chain(creation_replies)
            .chain(self.repeated_bootstraps.drain(..))
        {
            let fenced = Err(BootstrapError::Fenced(error.clone()));
            out.answers.push(AdminResponse::Bootstrap(reply, fenced));
        }
        out.apply.push(ApplyTask::GiveUp); // fails the proposals that wait in the apply stage
        self.turn.fatal_error = Some(error);
        self.cancel_move();
    }

    /// Runs the queued steps, collects the effects of all dirty replicas, and merges their writes into one batch.
    fn collect_effects(&mut self) {
        let mut batch = std::mem::take(&mut self.spare_batch);
        batch.ticket = self.ticket + 1;
        let mut meta_writes = Vec::new();
        self.take_removal_writes(&mut batch, &mut meta_writes);
        for (write, reply) in self.creation_writes.drain(..) {
            batch.replies.extend(reply);
            meta_writes.push(write);
        }
        let descriptions = std::mem::take(&mut self.turn.descriptions);
        for (group, meta) in descriptions {
            batch.descriptions.push(group);
            meta_writes.push(GroupWrite {
                meta: Some(meta),
                ..GroupWrite::new(group)
            });
        }
        let mut writes = MergedWrites::new(meta_writes);
        for group in std::mem::take(&mut self.turn.dirty) {
            // A visit has no input. It only collects the replica's effects.
            self.queue.push(group, Step::Visit);
        }
        let mut in_flight = std::mem::take(&mut self.in_flight);
        self.run_queue(|replica, turn| {
            if turn.fatal_error.is_none() {
                replica.collect_effects(turn, &mut batch, &mut writes);
                // A replica learns that its write is durable in one of two ways. Normally it checks that itself, at its next input.
                // If work waits for the write, the replica *subscribes*: it adds itself to the batch's `writes`, and `on_durable`
                // notifies it.
                replica.subscribe_to_write_if_needed(&mut in_flight, &mut batch);
            }
        });
        self.in_flight = in_flight;
        batch.replies.append(&mut self.repeated_bootstraps);
        self.submit_batch(batch, writes.all);
    }

    /// Submits the turn's `writes` (the data for the log), and decides when the waiting work in `batch` is released:
    ///
    /// - If there are writes, the work waits until they are durable.
    /// - Otherwise, it waits for the newest batch in flight.
    /// - If no batch is in flight either, messages and replies are released at once, and the rest in the next turn.
    fn submit_batch(&mut self, mut batch: BatchInFlight, writes: Vec<GroupWrite>) {
        let out = &mut self.turn.out;
        if !writes.is_empty() {
            // The module `pacing` tracks which groups write. It delays a busy group's proposals only while several groups compete.
            self.turn.supervision.log_writers.on_batch(&writes);
            self.ticket = batch.ticket;
            batch.queued_at = self.turn.ticks;
            self.in_flight.push_back(batch);
            out.write = Some(WriteBatch {
                shard: self.id,
                ticket: self.ticket,
                writes,
            });
            return;
        }
        if let Some(newest) = self.in_flight.back_mut() {
            newest.writes.append(&mut batch.writes);
            newest.messages.append(&mut batch.messages);
            newest.replies.append(&mut batch.replies);
            newest.installs.append(&mut batch.installs);
        } else {
            out.wants_turn |= !batch.writes.is_empty() || !batch.installs.is_empty();
            self.writes_without_batch.append(&mut batch.writes);
            self.installs_without_batch = batch.installs;
            out.send.append(&mut batch.messages);
            let replies = batch.replies.into_iter();
            let responses = replies.map(|reply| AdminResponse::Bootstrap(reply, Ok(())));
            out.answers.extend(responses);
        }
        (self.spare_batch.writes, self.spare_batch.messages) = (batch.writes, batch.messages);
    }
}

/// The writes of one turn, merged into one for each group.
struct MergedWrites {
    all: Vec<GroupWrite>,
    /// The positions in `all` of the *metadata writes*, which create or remove a group, or change its description. A linear search for
    /// each write would take quadratic time after a bootstrap of thousands of groups.
    meta_positions: BTreeMap<GroupId, usize>,
}

impl MergedWrites {
    /// Starts with the turn's metadata writes.
    fn new(meta_writes: Vec<GroupWrite>) -> Self {
        let positions = meta_writes.iter().enumerate();
        Self {
            meta_positions: positions
                .map(|(position, write)| (write.group, position))
                .collect(),
            all: meta_writes,
        }
    }

    /// Adds the write of a group's core. It replaces the group's metadata write, if there is one, and inherits that write's `meta`
    /// unless it has its own.
    fn merge(&mut self, write: GroupWrite) {
        if write.is_empty() {
            return;
        }
        match self.meta_positions.get(&write.group) {
            Some(&position) => {
                let meta = write.meta.or(self.all[position].meta.take());
                self.all[position] = GroupWrite { meta, ..write };
            }
            None => self.all.push(write),
        }
    }
}
