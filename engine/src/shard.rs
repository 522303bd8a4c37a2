//! A shard: the single-threaded event loop that drives some of a node's Raft groups.
//!
//! One iteration of the loop is a **turn**. [`Shard::turn`] takes all inputs since the previous turn, and passes them to each
//! replica's **core**, which is its Raft logic ([`crate::raft::Group`]). It returns the resulting work, in order: write, send, apply,
//! respond.
//!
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
//!
//! The module `inputs` has phase 1, and `batches` has phases 2 and 3. The module `loading` adds replicas to the shard.

mod apply_budget;
mod batches;
mod bootstrap;
mod cache_budget;
mod doubt;
mod durability;
mod effects;
mod exports;
mod fetches;
mod inputs;
mod joining;
mod leader_balance;
mod leader_transfers;
mod loading;
mod membership;
mod moving;
mod pacing;
mod peer_budget;
mod peer_silence;
mod postponed;
mod probation;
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
pub mod scenarios;
mod snapshots;
mod status;
mod supervision;
mod ticks;
mod transitions;
mod turn;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use self::batches::{BatchInFlight, MergedWrites};
use self::effects::AdminResponse;
pub use self::effects::{
    AdminResponse as Answer, ApplyTask, BootstrapReply, JoinReply, LeaveReply, MembershipReply,
    RecoverReply, ShardInput, StatusReply, TurnEffects,
};
pub use self::fetches::{Fetch, Fetched};
pub use self::loading::Loaded;
pub use self::moving::Moved;
use self::moving::PendingMove;
pub use self::peer_budget::{Backlog, PeerBudget};
pub(crate) use self::rejoining::RejoinPolicy;
use self::removal::{OrphanSnapshots, PendingRemoval};
use self::replica::Replica;
use self::replicas::Replicas;
use self::run_queue::RunQueue;
pub use self::status::{FollowerStatus, GroupStatus, GroupSummary};
pub use self::supervision::Supervision;
use self::turn::Turn;
use crate::config::Config;
use crate::raft::effects::{Input, Snapshot};
use crate::raft::membership::Membership;
use crate::raft::message::Envelope;
use crate::traits::{GroupWrite, Log};
use crate::types::{GroupId, HardState};

/// The replicas of some of a node's groups, and the event loop that drives them.
///
/// `P` and `R` are the handles of waiting proposals and reads. They are one-shot senders in production.
pub struct Shard<P, R> {
    id: u32,
    groups: Replicas<P, R>,
    /// The run queue.
    queue: RunQueue<P, R>,
    /// The groups that may have [postponed inputs](postponed).
    postponing: Vec<GroupId>,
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
    repeated_bootstraps: Vec<(GroupId, BootstrapReply)>,
    /// This turn's writes that remove groups from the log.
    removal_writes: Vec<GroupWrite>,
    /// The node record that this turn writes.
    node_record: Option<Bytes>,
    /// Replicas that are being deleted.
    removing: BTreeMap<GroupId, PendingRemoval>,
    /// Pending deletions of snapshots that arrived for groups without a replica here.
    orphan_snapshots: BTreeMap<GroupId, OrphanSnapshots>,
    /// Groups that this node has left, each with its last hard state and the membership that removed the node.
    left_groups: BTreeMap<GroupId, (HardState, Arc<Membership>)>,
    /// The `(group, write number)` pairs that the next turn reports to their cores as durable. `submit_batch` puts a pair here if its
    /// turn has no data to write, and no batch is in flight.
    notifications_without_batch: Vec<(GroupId, u64)>,
    /// The snapshots that the next turn restores. Like `notifications_without_batch`, they have no batch to wait for.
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
            postponing: Vec::new(),
            ticket: 0,
            in_flight: VecDeque::new(),
            spare_batch: BatchInFlight::default(),
            creation_writes: Vec::new(),
            repeated_bootstraps: Vec::new(),
            removal_writes: Vec::new(),
            node_record: None,
            removing: BTreeMap::new(),
            orphan_snapshots: BTreeMap::new(),
            left_groups: BTreeMap::new(),
            notifications_without_batch: Vec::new(),
            installs_without_batch: Vec::new(),
            moving: None,
            moved_groups: BTreeMap::new(),
        }
    }

    /// Checks each replica's invariants after each of its steps, for simulators.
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
        if let Some(replica) = self.groups.get_current(group, &mut self.turn) {
            action(replica, &mut self.turn);
        }
    }

    /// Runs one turn: handles all inputs in `inbox`, and returns the work that they cause.
    pub fn turn(&mut self, inbox: impl IntoIterator<Item = ShardInput<P, R>>) -> TurnEffects<P, R> {
        self.turn.begin();
        self.follow_rollbacks();
        self.start_scheduled_removals();
        for (group, number) in std::mem::take(&mut self.notifications_without_batch) {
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
        if !self.turn.has_ample_budgets() {
            self.release_postponed(); // their entries count towards the budgets
        }
        // `advance_move` may have cancelled a move, which puts the group's waiting inputs into the run queue.
        self.run_steps();
        // This turn's effects are already collected, so a replica that is dirty now needs another turn.
        self.turn.out.wants_turn |= !self.turn.dirty.is_empty();
        self.turn.out.fetches = self.turn.fetches.take_startable();
        self.turn.out.visits = self.groups.take_lookup_count(); // a measure of the turn's cost
        std::mem::take(&mut self.turn.out)
    }

    /// Sets the state that all shards of the node share with the server, the layer above the engine that manages their replicas.
    pub fn supervise(&mut self, supervision: Arc<Supervision>) {
        self.turn.rollbacks = supervision.meetings.rollbacks();
        self.turn.supervision = supervision;
    }

    /// Whether the transport may delay a message that the last turn has returned. It may if no client waits for that message.
    pub fn may_defer(&self, envelope: &Envelope) -> bool {
        let replica = self.groups.get(&envelope.group);
        replica.is_some_and(|replica| replica.raft.may_defer(envelope.to, &envelope.message))
    }
}
