//! Collects the **effects** of a replica's **core** (its Raft logic): log writes, messages, committed entries, and changes of its status.
//!
//! A **shard** is an event loop that runs many replicas, and a **turn** is one iteration of that loop. At the end of a turn, the shard
//! calls `collect_effects` for each replica that may have effects (`is_dirty`). That method has five steps:
//!
//! 1. It gives the core the inputs that were deferred: ticks, proposals and reads.
//! 2. It takes the core's effects (`take_core_effects`).
//! 3. It adds the core's log write to the shard's batch of writes.
//! 4. It handles the other effects (`dispatch_effects`). Committed entries go to the **apply stage**, which runs the state machine.
//! 5. It frees unused memory, and schedules the replica's later work.

use super::Replica;
use crate::error::ReadError;
use crate::events::GroupEvent;
use crate::raft::effects::{Effects, ReadOutcome};
use crate::raft::membership::Membership;
use crate::shard::snapshots::ReplicaSource;
use crate::shard::turn::Turn;
use crate::shard::{BatchInFlight, MergedWrites};
use crate::traits::GroupWrite;
use crate::types::{NodeId, Term};

impl<P, R> Replica<P, R> {
    /// Takes the core's effects at the end of the turn, and distributes them:
    /// - `writes` gets the log writes.
    /// - `batch` gets the work that must wait until those writes are durable.
    /// - `turn`, the state that the shard shares with all its replicas, gets all other effects.
    pub(in crate::shard) fn collect_effects(
        &mut self,
        turn: &mut Turn<P, R>,
        batch: &mut BatchInFlight,
        writes: &mut MergedWrites,
    ) {
        self.is_dirty = false;
        self.pass_skipped_ticks(turn.ticks); // an idle replica skips ticks, and catches up here
        self.load.add(turn.ticks, 1); // measures the group's load, for balancing between shards
        self.release_held_proposals(turn); // proposals may have been delayed, so that this group does not slow down the others
        self.start_reads(turn);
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
        // A configuration change normally takes effect when it is applied. A replica whose state machine cannot apply entries must
        // still put the committed changes into effect.
        self.reconfigure_without_state(turn);
        // `transitions` holds the state of a membership change, a repair or a move to another shard. Freeing it keeps the replica small.
        self.transitions
            .take_if(|transitions| transitions.is_finished());
        // A periodic sweep releases the entries, files and disk reservations that the replica no longer needs.
        if self.needs_sweep(turn) {
            turn.groups_to_sweep.insert(self.group);
        }
        self.update_tick_mode(turn); // an idle replica gets fewer ticks, or none
    }

    /// Takes the core's effects, and updates the replica's share of the shard's memory budgets.
    fn take_core_effects(&mut self, turn: &mut Turn<P, R>) -> Box<Effects> {
        let held_bytes = self.held_proposals.as_ref().map_or(0, |held| held.bytes);
        let uncommitted = self.raft.uncommitted_bytes() + held_bytes;
        turn.uncommitted_bytes += uncommitted;
        turn.uncommitted_bytes -= std::mem::replace(&mut self.uncommitted_bytes, uncommitted);
        let is_moving = self.is_moving(); // a replica applies no entries while it moves to another shard
        // The core does no I/O, so it gets stored entries and snapshots through `source`:
        // - `fetches` holds the requests to read entries from the disk, and their results.
        // - `rewrites` counts the log's truncations and installed snapshots. Each of them makes the results of earlier fetches stale.
        // - `needs_payloads` is false for a witness, which votes but stores no data.
        let mut source = ReplicaSource {
            group: self.group,
            rewrites: self.raft.log().rewrites(),
            fetches: &mut turn.fetches,
            snapshots: &mut self.snapshots,
            needs_payloads: !self.is_witness,
        };
        // This call acts only in a *conflict*: the log has diverged from a peer's, for example because the group was bootstrapped twice.
        // A replica in a conflict may be deleted only if its log holds no client data.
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
        self.raft.release_entries(); // drops the cached entries that are not needed
        let cached_bytes = self.raft.log().cache_memory_bytes();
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
            self.on_leader_updated(turn, term, leader);
        }
        // Pass on the newly learned peer addresses.
        turn.out.learned.append(&mut effects.learned);
        if let Some(membership) = effects.left.take() {
            self.on_removed_from_group(turn, *membership);
        }
        if let Some(membership) = effects.joins.take() {
            self.join_instead(turn, *membership);
        }
        // A replica whose disk was wiped must join its group again.
        self.advance_rejoin(turn);
        // A replica stops serving if its log has diverged from a peer's. The call also handles a request to leave the group that waits
        // for an *export*: a backup of the replica's data, which is written if the group may lack some of that data.
        self.handle_conflict_or_waiting_leave(turn);
        // An export is also needed if the replica is too far behind to check that its log has not diverged from the group's.
        self.maybe_export_unverified_replica(turn);
        self.respond_to_join_callers(turn, effects.join_refused.take());
        self.delete_refused_sole_voter(turn);
        self.respond_to_bootstrap_callers(turn);
        if let Some(index) = effects.unreadable.take() {
            self.on_unreadable(turn, index);
        }
        self.serve_only_if_sure(turn);
        for node in effects.awaited.drain(..) {
            turn.log_awaited(self.group, node);
        }
        self.maybe_serve_again(turn); // a replica that has stopped serving clients resumes once it is repaired
        self.maybe_save(turn); // saves a snapshot, for example because a peer needs one
    }

    /// Handles a change of the group's term or leader.
    fn on_leader_updated(&mut self, turn: &mut Turn<P, R>, term: Term, leader: Option<NodeId>) {
        // The node keeps track of the groups that it leads, in order to spread the leaders evenly.
        self.update_leader_balance(turn);
        if let Some(leader) = leader {
            self.check_deposition(turn, leader);
            self.retry_reads_at_new_leader(turn);
            self.update_leadership_request(turn);
        }
        turn.emit(GroupEvent::LeaderUpdated {
            group: self.group,
            term,
            leader,
        });
    }

    /// Handles the group's removal of this replica. `membership` is the membership after that removal.
    fn on_removed_from_group(&mut self, turn: &mut Turn<P, R>, membership: Membership) {
        if turn.supervision.has_control_plane() && self.raft.is_excluded_by_recovery() {
            // The replica is an *outcast*: after a loss of quorum, an operator has continued the group without it. It stops, and stays
            // until the control plane has exported its data. The control plane is an optional layer that manages the node's groups.
            self.stop_as_outcast(turn);
        } else {
            self.delete_or_keep_for_export(turn, membership);
        }
    }
}
