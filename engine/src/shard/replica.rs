//! A replica of one group on this node: its Raft logic (the **core**), and the bookkeeping around that core.
//!
//! A **shard** is an event loop that runs many replicas, and a **turn** is one iteration of it. The core does no I/O. It takes inputs,
//! and returns **effects**: log writes, messages, and committed entries. Committed entries go to the **apply stage**, the worker that
//! runs the application's state machine.
//!
//! Inputs other than ticks reach the core through [`Replica::step`], which marks the replica as **dirty**. At the end of the turn,
//! [`Replica::collect_effects`] runs for each dirty replica. It adds the replica's writes to the turn's batch of log writes, and its
//! other effects to the [`Turn`].
//!
//! A replica passes through **phases**, from joining to removal, which determine what it may do ([`crate::raft::lifecycle`]).
//!
//! The module `core_effects` collects the effects, and `failure` fails the requests of a replica that stops.

mod core_effects;
mod failure;

use super::cache_budget::CacheUsage;
use super::durability::PolledWrite;
use super::moving::RecentLoad;
use super::pacing::HeldProposals;
use super::requests::{Proposal, ReadRequest, WaitingRead};
use super::reservation::SnapshotReservation;
use super::retention::Retention;
use super::snapshots::Snapshots;
use super::ticks::TickState;
use super::transitions::Transitions;
use super::turn::Turn;
use crate::events::GroupEvent;
use crate::raft::Group;
use crate::raft::effects::{Input, Snapshot};
use crate::raft::extensions::joining::DesiredMembership;
use crate::raft::lifecycle::Phase;
use crate::raft::membership::DataMembers;
use crate::raft::read_index::overlap::Overlap;
use crate::small_queue::SmallQueue;
use crate::types::{GroupId, Index};

/// One group on this node: its core, and the requests that wait for it. `P` and `R` are the handles of clients that wait for a
/// proposal and for a read.
pub(super) struct Replica<P, R> {
    pub(super) group: GroupId,
    pub(super) raft: Group,
    /// Proposals whose log index is not known yet, in the order of their request numbers.
    pub(super) proposals: SmallQueue<Proposal<P>>,
    /// Proposals that *pacing* holds back, so that this group's log writes do not slow down the other groups ([`super::pacing`]).
    pub(super) held_proposals: Option<Box<HeldProposals>>,
    /// The tick until which pacing is switched off.
    pub(super) pacing_resumes_at: u64,
    /// A pending log write whose completion the shard does not report to the replica. Instead, the replica checks at its next input
    /// whether that write is durable ([`super::durability`]).
    pub(super) polled_write: Option<PolledWrite>,
    /// Open read index requests, each with the reads that wait for it.
    pub(super) read_requests: SmallQueue<ReadRequest<R>>,
    /// Decides whether a read index request may start while another is open.
    pub(super) overlap: Overlap,
    /// Reads that wait until their index is applied.
    pub(super) reads_awaiting_apply: Vec<(Index, WaitingRead<R>)>,
    /// Reads that are not part of a read index request yet.
    pub(super) new_reads: Vec<WaitingRead<R>>,
    /// The index of the last committed entry that the core has returned for applying. The entry may not have reached the apply stage
    /// yet, because a membership change holds entries back.
    pub(super) submitted_index: Index,
    /// The progress of a membership change, a repair of the state machine, or a move to another shard. `None` if none is running.
    pub(super) transitions: Option<Box<Transitions<P>>>,
    pub(super) snapshots: Snapshots,
    /// Tracks the entries and snapshot files that are kept only because a peer needs them.
    pub(super) retention: Retention,
    /// The disk space and the transfer slot that are reserved for a snapshot file.
    pub(super) reservation: SnapshotReservation,
    /// This replica's share of [`Turn::uncommitted_bytes`], as last counted.
    pub(super) uncommitted_bytes: usize,
    /// The size of this replica's entries that wait in the apply stage, as last counted.
    pub(super) applying_bytes: usize,
    /// The size of this replica's cached log entries.
    pub(super) cache_usage: CacheUsage,
    /// The schedule on which the replica receives ticks.
    pub(super) tick_state: TickState,
    /// Whether the replica's effects will be collected at the end of the turn.
    pub(super) is_dirty: bool,
    /// The recent load, by which the shard chooses a group to move to another shard.
    pub(super) load: RecentLoad,
    /// The tick in which this replica next asks for the leadership ([`super::leader_transfers`]), or 0 if no request is planned.
    pub(super) leadership_request_tick: u64,
    /// Whether the replica is a witness: a voter without payloads or state.
    pub(super) is_witness: bool,
    /// The node's [count of rollbacks](crate::meetings::Meetings::rollbacks) that the core knows.
    pub(super) rollbacks: u32,
    /// Whether the replica has announced that it can serve.
    pub(super) is_ready: bool,
}

impl<P, R> Replica<P, R> {
    /// Creates the replica around its core. `newest` is the newest snapshot on the disk.
    pub(super) fn new(group: GroupId, mut raft: Group, newest: Option<Snapshot>) -> Self {
        // An *export* saves the replica's data to a file. This call lets the core ask for one before a leader overwrites data that
        // the group may lack (see `exports.rs`).
        raft.enable_exports();
        let snapshots = Snapshots::new(newest, raft.log().first().prev());
        let mut retention = Retention::default();
        retention.on_file_used(snapshots.index()); // registers the snapshot file that was found on the disk, if any
        Self {
            group,
            raft,
            proposals: SmallQueue::default(),
            held_proposals: None,
            pacing_resumes_at: 0,
            polled_write: None,
            read_requests: SmallQueue::default(),
            overlap: Overlap::default(),
            reads_awaiting_apply: Vec::new(),
            new_reads: Vec::new(),
            submitted_index: Index::ZERO,
            transitions: None,
            snapshots,
            retention,
            reservation: SnapshotReservation::default(),
            uncommitted_bytes: 0,
            applying_bytes: 0,
            cache_usage: CacheUsage::default(),
            tick_state: TickState::default(),
            is_dirty: false,
            load: RecentLoad::default(),
            leadership_request_tick: 0,
            is_witness: false,
            rollbacks: 0,
            is_ready: false,
        }
    }

    /// Returns the replica's main phase: the first that `phases` returns, or `Member` if there is none.
    pub(super) fn phase(&self) -> Phase {
        self.phases().next().unwrap_or(Phase::Member)
    }

    /// Returns the replica's phases, of which there can be several at once. A witness has no state, so the result never includes
    /// `Refilling` (the wait for a snapshot) for a witness.
    fn phases(&self) -> impl Iterator<Item = Phase> {
        let is_relevant = |phase: &Phase| !(self.is_witness && *phase == Phase::Refilling);
        self.raft.phases().filter(is_relevant)
    }

    /// Whether each of the replica's phases allows it to serve clients.
    pub(super) fn may_serve(&self) -> bool {
        self.phases().all(|phase| phase.rights().serves)
    }

    /// Returns the members that have the group's data, if this replica is a witness. A witness refuses all client requests,
    /// because it has no data to read, and cannot compute the result of a proposal.
    pub(super) fn data_members_if_witness(&self) -> Option<DataMembers> {
        let members = || self.raft.membership().data_members(self.raft.leader());
        self.is_witness.then(members)
    }

    /// Whether the state machine needs a snapshot or is restoring one. It may then lack entries that the log considers applied.
    ///
    /// No read is served meanwhile, which prevents this sequence:
    /// 1. A node restarts without its state, and its snapshot is damaged.
    /// 2. The leader confirms a read at an index that is compacted here, and therefore counts as applied.
    /// 3. The read runs at once, and finds no data.
    pub(super) fn awaits_state(&self) -> bool {
        !self.is_witness && self.raft.log().needs_or_restores_snapshot()
    }

    /// Passes an input to the core, and marks the replica as dirty.
    pub(super) fn step(&mut self, turn: &mut Turn<P, R>, input: Input) {
        self.step_core(turn, input);
        self.mark_dirty(turn);
    }

    /// Tells the core to ask its leader for this node to join or leave the group. `None` cancels the pending request.
    pub(super) fn set_desired_membership(
        &mut self,
        turn: &mut Turn<P, R>,
        desired: Option<DesiredMembership>,
    ) {
        self.step(turn, Input::Wish(desired));
    }

    /// Passes an input to the core without marking the replica as dirty. The caller ensures that its effects are collected.
    pub(super) fn step_core(&mut self, turn: &Turn<P, R>, input: Input) {
        // A deletion starts only in the next turn. Until then, the replica must acknowledge nothing that the deletion would erase.
        if matches!(input, Input::Message(_)) && turn.scheduled_removals.contains_key(&self.group) {
            return;
        }
        // The core is first told of the ticks that it has skipped while idle, the time, the disk space, and the nodes that seem down.
        self.pass_skipped_ticks(turn.ticks);
        self.raft.set_time(turn.now);
        self.raft.set_log_space(turn.log_space_for(self.group));
        self.raft.check_leader_silence(&turn.silence.silent, &input);
        #[cfg(feature = "scenarios")]
        turn.observe(|observer| observer.before_input(&self.raft, &input));
        let old_phase = turn.checks_invariants.then(|| self.phase());
        self.raft.step(input);
        if let Some(old_phase) = old_phase {
            let (group, new_phase) = (self.group, self.phase());
            assert!(
                old_phase.may_become(new_phase),
                "group {group}: {old_phase:?} became {new_phase:?}"
            );
        }
        #[cfg(feature = "scenarios")]
        turn.observe(|observer| observer.after_input(&mut self.raft));
        self.check_invariants(turn);
    }

    pub(super) fn check_invariants(&self, turn: &Turn<P, R>) {
        if turn.checks_invariants {
            assert_eq!(self.raft.check_invariants(), Ok(()), "group {}", self.group);
        }
    }

    /// Marks the replica as dirty, so that its effects are collected at the end of the turn.
    pub(super) fn mark_dirty(&mut self, turn: &mut Turn<P, R>) {
        if !std::mem::replace(&mut self.is_dirty, true) {
            turn.dirty.push(self.group);
        }
    }

    /// Handles the report that the state machine has applied all entries up to `index`.
    pub(super) fn on_applied(&mut self, turn: &mut Turn<P, R>, index: Index) {
        self.step(turn, Input::Applied(index));
        self.serve_reads(turn, index);
        self.respond_to_changes(turn, index); // responds to the callers of membership changes
        self.compact_witness(turn);
    }

    /// Announces that the replica can serve. The event is emitted once, and again after each repair of its state.
    pub(super) fn announce_ready(&mut self, turn: &mut Turn<P, R>) {
        let awaits_addition =
            self.raft.is_join_pending() && !self.raft.configuration().contains(self.raft.node());
        if self.may_serve() && !awaits_addition && !std::mem::replace(&mut self.is_ready, true) {
            turn.emit(GroupEvent::MemberReady {
                group: self.group,
                membership: self.raft.shared_membership(),
            });
        }
    }

    /// Resets the replica's usage to zero in the shard's three memory budgets: for cached entries, for entries in the apply stage, and
    /// for uncommitted entries.
    pub(super) fn release_budgets(&mut self, turn: &mut Turn<P, R>) {
        turn.cache_budget
            .update_usage(self.group, &mut self.cache_usage, 0);
        self.cache_usage = CacheUsage::default();
        let waits_for_budget = false; // the replica needs no more room in the apply stage
        (turn.apply_budget).update_usage(self.group, &mut self.applying_bytes, 0, waits_for_budget);
        turn.uncommitted_bytes -= std::mem::take(&mut self.uncommitted_bytes);
    }
}
