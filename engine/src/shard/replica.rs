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
//! A replica may have data that its group lacks, for example after an operator has continued the group without it. That data is
//! **exported** (saved to a file) before it is deleted or overwritten.

use super::cache_budget::CacheUsage;
use super::durability::PolledWrite;
use super::membership::AppendedChange;
use super::moving::RecentLoad;
use super::pacing::HeldProposals;
use super::requests::{Proposal, ReadRequest, WaitingRead};
use super::reservation::SnapshotReservation;
use super::retention::Retention;
use super::snapshots::{ReplicaSource, Snapshots};
use super::ticks::TickState;
use super::transitions::Transitions;
use super::turn::Turn;
use super::{AdminResponse, BatchInFlight, MergedWrites};
use crate::error::{JoinError, LeaveError, ProposeError, ReadError};
use crate::events::GroupEvent;
use crate::raft::Group;
use crate::raft::effects::{Effects, Input, ReadOutcome, Snapshot};
use crate::raft::extensions::joining::DesiredMembership;
use crate::raft::lifecycle::Phase;
use crate::raft::membership::DataMembers;
use crate::raft::read_index::overlap::Overlap;
use crate::small_queue::SmallQueue;
use crate::traits::{GroupWrite, LogError};
use crate::types::{GroupId, Index, Term};

/// One group on this node: its core, and the requests that wait for it. `P` and `R` are the handles of clients that wait for a
/// proposal and for a read.
pub(super) struct Replica<P, R> {
    pub(super) group: GroupId,
    pub(super) raft: Group,
    /// Proposals whose log index is not known yet, in the order of their request numbers.
    pub(super) proposals: SmallQueue<Proposal<P>>,
    /// Proposals that *pacing* holds back, so that this group's log writes do not slow down the other groups ([`super::pacing`]).
    pub(super) held_proposals: Option<Box<HeldProposals>>,
    /// Pacing is switched off until this tick, so no proposal is delayed before it.
    pub(super) pacing_resumes_at: u64,
    /// A log write that is not durable yet, and whose completion the replica polls for ([`super::durability`]). The completion of any
    /// other write is reported to the replica.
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
    /// The state of a membership change, a repair of the state machine, or a move to another shard. `None` if none is in progress.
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
    /// Whether the replica has announced that it can serve.
    pub(super) is_ready: bool,
}

impl<P, R> Replica<P, R> {
    /// Creates the replica around its core. `newest` is the newest snapshot on the disk.
    pub(super) fn new(group: GroupId, mut raft: Group, newest: Option<Snapshot>) -> Self {
        // This lets the core ask for an export before a leader overwrites the replica's data (see `exports.rs`).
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
            is_ready: false,
        }
    }

    /// The replica's main phase. A replica can be in several phases at once, and the main one is the first that `phases` returns.
    /// A replica in no special phase is a `Member`.
    pub(super) fn phase(&self) -> Phase {
        self.phases().next().unwrap_or(Phase::Member)
    }

    /// Returns all phases that the replica is in. `Refilling`, the wait for a snapshot, is left out for a witness, which needs no state.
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
        self.respond_to_changes(turn, index);
        self.compact_witness(turn);
    }

    /// Announces that the replica can serve. The event is emitted once, and again after each repair of its state.
    pub(super) fn announce_ready(&mut self, turn: &mut Turn<P, R>) {
        if self.may_serve() && !std::mem::replace(&mut self.is_ready, true) {
            turn.emit(GroupEvent::MemberReady {
                group: self.group,
                membership: self.raft.shared_membership(),
            });
        }
    }

    /// Takes the core's effects at the end of the turn, and distributes them:
    /// - `writes` gets the log writes.
    /// - `batch` gets the work that must wait until those writes are durable.
    /// - `turn` gets all other effects.
    pub(super) fn collect_effects(
        &mut self,
        turn: &mut Turn<P, R>,
        batch: &mut BatchInFlight,
        writes: &mut MergedWrites,
    ) {
        self.is_dirty = false;
        self.pass_skipped_ticks(turn.ticks);
        self.load.add(turn.ticks, 1);
        self.release_held_proposals(turn);
        self.start_reads(turn);
        self.rejoin_if_rolled_back(turn); // acts only if the disk was replaced by an older copy
        let mut effects = self.take_core_effects(turn);
        #[cfg(feature = "scenarios")]
        turn.observe(|observer| observer.on_effects(&self.raft, &effects));
        // The description is the replica's metadata in the log, such as its membership. It is written only when it has changed.
        let has_description_changed = self.raft.take_metadata_changed();
        let meta = has_description_changed.then(|| self.encoded_description());
        // The core numbers its writes, and is later told by that number that a write is durable.
        if let Some((write_number, mut write)) = effects.write.take() {
            write.meta = meta;
            // `install` is a leader's snapshot that replaces the log.
            if let Some(snapshot) = effects.install.take() {
                self.on_install(turn, snapshot, batch, &mut write);
            }
            let has_entries = !write.blocks.is_empty();
            self.track_write(write_number, has_entries, batch);
            writes.merge(write);
        } else if meta.is_some() {
            writes.merge(GroupWrite {
                meta,
                ..GroupWrite::new(self.group)
            });
        }
        batch.messages.append(&mut effects.send_when_durable);
        self.dispatch_effects(turn, &mut effects);
        // The buffers are reused for the next replica, so they must be empty.
        assert!(
            effects.is_empty(),
            "the next replica gets none of these effects"
        );
        turn.spare_effects = Some(effects);
        // A replica that cannot apply entries must still put committed configuration changes into effect.
        self.reconfigure_without_state(turn);
        // The state of finished transitions is freed, which keeps the replica small.
        self.transitions
            .take_if(|transitions| transitions.is_finished());
        // A periodic sweep releases the entries, files and disk reservations that the replica no longer needs.
        if self.needs_sweep(turn) {
            turn.groups_to_sweep.insert(self.group);
        }
        self.update_tick_mode(turn); // an idle replica gets fewer ticks, or none
    }

    /// Releases the replica's share of this shard's memory budgets.
    pub(super) fn release_budgets(&mut self, turn: &mut Turn<P, R>) {
        turn.cache_budget
            .update_usage(self.group, &mut self.cache_usage, 0);
        self.cache_usage = CacheUsage::default();
        let waits_for_budget = false; // the replica needs no more room in the apply stage
        (turn.apply_budget).update_usage(self.group, &mut self.applying_bytes, 0, waits_for_budget);
        turn.uncommitted_bytes -= std::mem::take(&mut self.uncommitted_bytes);
    }

    /// Fails all waiting proposals, reads and membership changes.
    pub(super) fn fail_requests(&mut self, turn: &mut Turn<P, R>, error: &ReadError) {
        self.held_proposals = None;
        let latest_arrival_tick = u64::MAX; // selects all proposals
        self.fail_proposals(turn, latest_arrival_tick);
        let out = &mut turn.out;
        let reads = self.take_waiting_reads();
        out.reads
            .extend(reads.map(|reader| (reader, Err(error.clone()))));
        let transitions = self.transitions();
        // These proposals were appended while the group was moving to another shard. They may still commit, so their outcome is
        // unknown.
        let detached_proposals = transitions
            .detached_proposals
            .iter_mut()
            .flat_map(std::mem::take);
        out.refused
            .extend(detached_proposals.map(|(_, _, waiter)| (waiter, ProposeError::Unknown)));
        let proposed = std::mem::take(&mut transitions.proposed_changes).into_values();
        // The caller of each membership change gets the response "unknown outcome", which `AppendedChange::into_response` builds.
        // The `proposed` changes are not appended yet, so they are converted with the placeholder `Term::ZERO`. The response ignores it.
        let proposed = proposed
            .map(|change| AppendedChange::new(change.reply, change.requested_at, Term::ZERO));
        let appended = std::mem::take(&mut transitions.appended_changes).into_values();
        out.answers
            .extend(proposed.chain(appended).map(AppendedChange::into_response));
    }

    /// Stops the replica permanently after the node's log has failed. Fails all waiting requests, and notifies the peers.
    pub(super) fn on_fatal_error(&mut self, turn: &mut Turn<P, R>, error: &LogError) {
        self.fail_requests(turn, &ReadError::Fenced(error.clone()));
        let (out, transitions) = (&mut turn.out, self.transitions());
        let fenced = || error.clone();
        let join_callers = transitions.join_callers.drain(..);
        let join_callers = join_callers
            .map(|(_, reply)| AdminResponse::Join(reply, Err(JoinError::Fenced(fenced()))));
        let leave_callers = transitions.leave_callers.drain(..);
        let leave_callers = leave_callers
            .map(|reply| AdminResponse::Leave(reply, Err(LeaveError::Fenced(fenced()))));
        out.answers.extend(join_callers.chain(leave_callers));
        out.send.extend(self.raft.wake_ups_before_stop()); // these messages wake idle peers, so that they stop relying on this node
        out.events.push(GroupEvent::LeaderUpdated {
            group: self.group,
            term: self.raft.term(),
            leader: None,
        });
    }

    /// Takes the core's effects, and updates the replica's share of the shard's memory budgets.
    fn take_core_effects(&mut self, turn: &mut Turn<P, R>) -> Box<Effects> {
        let held_bytes = self.held_proposals.as_ref().map_or(0, |held| held.bytes);
        let uncommitted = self.raft.uncommitted_bytes() + held_bytes;
        turn.uncommitted_bytes += uncommitted;
        turn.uncommitted_bytes -= std::mem::replace(&mut self.uncommitted_bytes, uncommitted);
        let is_moving = self.is_moving();
        // The core does no I/O, so it gets stored entries and snapshots through `source`. `fetches` are the reads from the disk.
        // `rewrites` counts the log's truncations and installed snapshots, which make the result of an earlier read stale.
        let mut source = ReplicaSource {
            group: self.group,
            rewrites: self.raft.log().rewrites(),
            fetches: &mut turn.fetches,
            snapshots: &mut self.snapshots,
            needs_payloads: !self.is_witness,
        };
        // This call acts only if the log conflicts with a peer's, for example after the group was bootstrapped twice. It then searches
        // the log for commands with client data, because the replica may be deleted only if it has none.
        self.raft
            .search_for_client_data(&mut source, &turn.has_no_client_data);
        let has_capacity = turn.apply_budget.has_capacity();
        self.raft.set_may_apply(has_capacity && !is_moving);
        let effects = self
            .raft
            .take_effects_buffer(&mut source)
            .unwrap_or_default();
        // The core reports its bytes in the apply stage, and whether more committed entries are ready to follow.
        let (applying_bytes, has_more_to_apply) = self.raft.apply_backlog();
        let waits_for_budget = has_more_to_apply && !has_capacity;
        (turn.apply_budget).update_usage(
            self.group,
            &mut self.applying_bytes,
            applying_bytes,
            waits_for_budget,
        );
        turn.fetches.drop_results(self.group); // the core has had its chance to use the entries that were read from the disk
        let cached_bytes = self.raft.release_entries(); // drops the cached entries that are not needed, and returns the size of the rest
        turn.cache_budget
            .update_usage(self.group, &mut self.cache_usage, cached_bytes);
        effects
    }

    /// Handles all effects other than writes.
    fn dispatch_effects(&mut self, turn: &mut Turn<P, R>, effects: &mut Effects) {
        self.queue_messages(turn, &mut effects.send);
        for outcome in effects.proposals.drain(..) {
            self.on_proposal_outcome(turn, outcome);
        }
        self.submit_committed(turn, std::mem::take(&mut effects.apply));
        for ReadOutcome { request, index } in effects.reads.drain(..) {
            self.on_read_outcome(turn, request, &index.map_err(ReadError::from));
        }
        if let Some((term, leader)) = effects.leader.take() {
            // The node keeps track of the groups that it leads, in order to spread the leaders evenly.
            self.update_leader_balance(turn);
            if leader.is_some() {
                self.retry_reads_at_new_leader(turn);
                self.update_leadership_request(turn);
            }
            turn.emit(GroupEvent::LeaderUpdated {
                group: self.group,
                term,
                leader,
            });
        }
        // Pass on the newly learned peer addresses.
        turn.out.learned.append(&mut effects.learned);
        // `left` is set if the group has removed this replica.
        let membership_after_removal = effects.left.take();
        if membership_after_removal.is_some()
            && turn.supervision.has_control_plane()
            && self.raft.is_excluded_by_recovery()
        {
            // The replica is an *outcast*: after a loss of quorum, an operator has continued the group without it. An outcast stops, and
            // stays until the control plane (the layer that manages the node's groups) has exported its data. Without a control plane,
            // the next branch handles an outcast like any other removed replica.
            self.stop_as_outcast(turn);
        } else if let Some(membership) = membership_after_removal {
            self.delete_or_keep_for_export(turn, *membership);
        }
        // The next three calls do nothing for a healthy member.
        self.advance_rejoin(turn); // acts after the disk was wiped or rolled back, so that the replica joins its group again
        self.handle_conflict_or_waiting_leave(turn); // acts if the log conflicts with a peer's, or a `Leave` call waits for an export
        self.maybe_export_unverified_replica(turn); // acts if the replica is too far behind to verify its log against the group's
        self.respond_to_join_callers(turn, effects.join_refused.take());
        if let Some(index) = effects.unreadable.take() {
            self.on_unreadable(turn, index);
        }
        self.maybe_serve_again(turn);
        self.maybe_save(turn); // saves a snapshot, for example because a peer needs one
    }
}
