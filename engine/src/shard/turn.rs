//! The context that a shard passes to each of its replicas.
//!
//! A shard is an event loop that runs many Raft groups, and a **turn** is one iteration of that loop. [`Turn`] holds the settings,
//! the time, the shared budgets, and the output of the current turn. Most of its fields keep their values between turns.
//!
//! Each replica has a **core**, which implements the Raft protocol without I/O. The core returns its **effects** instead: the writes,
//! messages and committed entries that the shard must handle. A separate worker, the **apply stage**, applies those entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::apply_budget::ApplyBudget;
use super::cache_budget::CacheBudget;
use super::effects::{AdminResponse, TurnEffects};
use super::fetches::Fetches;
use super::leader_balance::LeaderBalance;
use super::leader_transfers::LeadershipRequests;
use super::pacing::LogSharing;
use super::peer_budget::PeerBudget;
use super::peer_silence::SilenceDetector;
use super::rejoining::RejoinPolicy;
use super::supervision::Supervision;
use super::ticks::TickScheduler;
use crate::config::Config;
use crate::error::NodeFailure;
use crate::events::{GroupEvent, SnapshotEvent};
use crate::raft::Limits;
use crate::raft::effects::Effects;
use crate::raft::log::ApplyRule;
use crate::raft::membership::{Membership, SharedMemberships};
use crate::snapshot::Travelling;
use crate::traits::{Log, PeerAddress, Room};
use crate::types::{GroupId, Index, Moment, NodeId};

/// The state that all replicas of a shard share. `P` and `R` are the handles of clients that wait for a proposal and for a read.
pub(super) struct Turn<P, R> {
    pub config: Config,
    /// The settings of the cores, which are the same for all groups.
    pub limits: Arc<Limits>,
    pub log: Arc<dyn Log>,
    /// Whether the state machine's flushed state survives a restart.
    pub is_state_persistent: bool,
    /// Asks the state machine for the estimated size of a group's snapshot.
    pub estimate_snapshot_bytes: Box<dyn Fn(GroupId) -> u64 + Send + Sync>,
    /// Asks the state machine whether a command is an internal one without client data. A replica with only such commands can be
    /// deleted without loss.
    pub has_no_client_data: Box<dyn Fn(&Bytes) -> bool + Send + Sync>,
    /// The number of ticks since the shard was created.
    pub ticks: u64,
    /// The ticket (sequence number) of the newest durable batch of log writes, or 0 if none is durable yet.
    pub durable_ticket: u64,
    /// The latest clock reading that the shard has received.
    pub now: Moment,
    /// The log's capacity for new entries (`Free`, `Busy` or `Full`) at the start of the turn.
    pub log_space: Room,
    /// Whether `uncommitted_bytes` was at its limit at the start of the turn. The shard's leaders then refuse proposals. The limit is
    /// the setting `queue_bytes`, divided by the number of shards.
    pub is_over_uncommitted_budget: bool,
    /// Tracks whether the log is *shared*: several groups have written to it recently. A leader then delays the proposals of a busy
    /// group, so that this group does not crowd out the others.
    pub log_sharing: LogSharing,
    /// The error that has permanently stopped the shard. The shard then acknowledges and serves nothing.
    pub fatal_error: Option<NodeFailure>,
    /// The number that identifies the next proposal, read or membership change. It starts at a random value, so that a response to a
    /// request from before a restart is not mistaken for a response to a new one.
    pub next_request: u64,
    /// Replicas whose effects are collected at the end of the turn.
    pub dirty: Vec<GroupId>,
    /// Replicas with committed configuration changes that the next turn passes to the core.
    pub groups_to_reconfigure: BTreeSet<GroupId>,
    /// Replicas that the next turn deletes. The node keeps the given membership as the record of each removal.
    pub scheduled_removals: BTreeMap<GroupId, Membership>,
    /// The *descriptions* to write in this turn. A description is a replica's encoded metadata, such as its membership.
    pub descriptions: BTreeMap<GroupId, Bytes>,
    /// Lets groups with equal memberships share one copy in memory.
    pub memberships: SharedMemberships,
    /// Decides which replicas receive ticks.
    pub tick_scheduler: TickScheduler,
    /// Detects peers that have sent nothing for an election timeout.
    pub silence: SilenceDetector,
    /// If this node is a group's preferred leader, it asks the current leader for a transfer. This field schedules those requests.
    pub leadership_requests: LeadershipRequests,
    /// Counts and limits the groups that this node leads.
    pub leader_balance: Arc<Mutex<LeaderBalance>>,
    /// The policy for a replica that its group no longer counts as a member, for example after its disk was wiped.
    pub rejoin_policy: RejoinPolicy,
    /// For each node whose disk was wiped, the new incarnation (data directory id) that a leader on this shard has accepted.
    pub accepted_incarnations: BTreeMap<NodeId, u64>,
    /// The node's [count of rollbacks](crate::meetings::Meetings::rollbacks), at the start of the turn.
    pub rollbacks: u32,
    /// The tick from which the next warning about each awaited node is due.
    pub awaited_warnings: BTreeMap<NodeId, u64>,
    /// The groups for which a peer has sent a message, although this node has no replica of them.
    pub groups_of_peers: BTreeSet<GroupId>,
    /// Whether invariants are checked after each step. Simulators set this.
    pub checks_invariants: bool,
    #[cfg(feature = "scenarios")]
    pub observer: Option<Arc<dyn super::scenarios::Observer>>,
    /// The total size of the proposals that this shard's leaders have accepted. Despite the name, a proposal counts until it is applied.
    pub uncommitted_bytes: usize,
    /// Entries that are being read from the log.
    pub fetches: Fetches,
    /// The budget for entries in the apply stage.
    pub apply_budget: ApplyBudget,
    /// The budget for cached log entries.
    pub cache_budget: CacheBudget,
    /// The ids of the running snapshot transfers whose start event has been emitted.
    pub running_transfers: BTreeSet<Travelling>,
    /// Replicas that keep old entries or snapshot files for lagging peers. A periodic *sweep* checks whether the peers still need
    /// them ([`super::retention`]).
    pub groups_to_sweep: BTreeSet<GroupId>,
    /// The node's limits on the entries and snapshot files that are kept for peers.
    pub peer_budget: Arc<PeerBudget>,
    /// How many requests for disk space the node had refused at the last sweep. An increase since then means that space is low.
    pub space_refusals_seen: u64,
    /// The state that is shared with the node's control plane, which is the layer that manages its groups.
    pub supervision: Arc<Supervision>,
    /// Groups that behave as if the disk were full, which leaves the remaining space to other groups.
    pub groups_treated_as_full: Arc<BTreeSet<GroupId>>,
    /// The buffer for a core's effects, which the replicas reuse one after the other.
    pub spare_effects: Option<Box<Effects>>,
    /// The output of the current turn.
    pub out: TurnEffects<P, R>,
}

impl<P, R> Turn<P, R> {
    pub fn new(
        shard: u32,
        config: Config,
        log: Arc<dyn Log>,
        is_state_persistent: bool,
        seed: u64,
    ) -> Self {
        Self {
            // A shard applies only durable entries. `ApplyRule::WithWrite` would make it wait for a log write, and a shard never blocks.
            limits: Arc::new(Limits {
                apply_rule: ApplyRule::Durable,
                ..config.limits
            }),
            is_state_persistent,
            estimate_snapshot_bytes: Box::new(|_| 0),
            has_no_client_data: Box::new(|_| false),
            ticks: 0,
            durable_ticket: 0,
            now: Moment::UNKNOWN,
            log_space: Room::Free,
            is_over_uncommitted_budget: false,
            log_sharing: LogSharing::default(),
            fatal_error: None,
            next_request: seed >> 1, // halved, so that counting up from it cannot overflow
            dirty: Vec::new(),
            groups_to_reconfigure: BTreeSet::new(),
            scheduled_removals: BTreeMap::new(),
            descriptions: BTreeMap::new(),
            memberships: SharedMemberships::default(),
            tick_scheduler: TickScheduler::default(),
            silence: SilenceDetector::default(),
            leadership_requests: LeadershipRequests::default(),
            leader_balance: Arc::default(),
            rejoin_policy: RejoinPolicy::Automatic,
            accepted_incarnations: BTreeMap::new(),
            rollbacks: 0,
            awaited_warnings: BTreeMap::new(),
            groups_of_peers: BTreeSet::new(),
            checks_invariants: false,
            #[cfg(feature = "scenarios")]
            observer: None,
            uncommitted_bytes: 0,
            fetches: Fetches::new(shard, config.share_of(config.fetch_bytes)),
            apply_budget: ApplyBudget::new(config.share_of(config.apply_bytes)),
            cache_budget: CacheBudget::new(config.share_of(config.entry_cache_bytes)),
            running_transfers: BTreeSet::new(),
            groups_to_sweep: BTreeSet::new(),
            peer_budget: Arc::default(),
            space_refusals_seen: 0,
            supervision: Arc::default(),
            groups_treated_as_full: Arc::default(),
            spare_effects: None,
            out: TurnEffects::default(),
            config,
            log,
        }
    }

    /// Returns the number for a new proposal, read or membership change.
    pub fn next_request_number(&mut self) -> u64 {
        let request = self.next_request;
        self.next_request += 1;
        request
    }

    /// Starts a turn. Free space and budgets are sampled once, so that all groups of the turn see the same values.
    pub fn begin(&mut self) {
        self.log_space = self.log.room();
        // If several groups have written since the last turn, the log counts as shared until one election timeout from now.
        let shared_until = self.ticks + u64::from(self.limits.election_ticks);
        self.log_sharing
            .update(&self.supervision.log_writers, shared_until);
        self.is_over_uncommitted_budget = self.uncommitted_bytes >= self.max_uncommitted_bytes();
    }

    fn max_uncommitted_bytes(&self) -> usize {
        self.config.queue_bytes / self.config.shards as usize
    }

    /// Whether both budgets for unapplied entries are almost unused.
    pub fn has_ample_budgets(&self) -> bool {
        self.uncommitted_bytes < self.max_uncommitted_bytes() / 8
            && self.apply_budget.is_almost_unused()
    }

    /// Returns the log's capacity for new entries of this group. The result can differ from `log_space`, because some
    /// groups are treated as full, and some may use a reserve when the disk is full.
    pub fn log_space_for(&self, group: GroupId) -> Room {
        if self.groups_treated_as_full.contains(&group) {
            Room::Full
        } else {
            self.supervision
                .log_space_for(group, self.log_space, &*self.log)
        }
    }

    /// Returns the addresses of all members except this node.
    pub fn peers_in(&self, membership: &Membership) -> Vec<(NodeId, PeerAddress)> {
        let others = membership.addresses();
        let others = others.filter(|(node, _)| *node != self.config.node);
        others
            .map(|(node, address)| (node, address.clone()))
            .collect()
    }

    /// Queues the response to an administrative request.
    pub fn respond(&mut self, response: AdminResponse) {
        self.out.answers.push(response);
    }

    pub fn emit(&mut self, event: GroupEvent) {
        self.out.events.push(event);
    }

    pub fn emit_snapshot_event(&mut self, group: GroupId, index: Index, event: SnapshotEvent) {
        self.emit(GroupEvent::Snapshot {
            group,
            index,
            event,
        });
    }

    /// Emits the event `Compacted`, which reports a deleted snapshot file, for each index in `removed`.
    pub fn emit_snapshots_deleted(&mut self, group: GroupId, removed: &[Index]) {
        for &index in removed {
            self.emit_snapshot_event(group, index, SnapshotEvent::Compacted);
        }
    }
}
