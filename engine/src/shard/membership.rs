//! Puts committed configuration changes into effect, stores the new membership, and responds to the callers.
//!
//! A *shard* is an event loop that runs many replicas, and one iteration of that loop is a *turn*. Each replica has a *core*, which is
//! its Raft logic (the field `raft`). A separate worker, the *apply stage*, applies committed entries to the state machine.
//! A *witness* is a voter without a state machine, and receives only the headers of entries.
//!
//! A change *takes effect* when the core starts to use the new membership. That happens just before the change's entry is applied,
//! not when it is appended. The steps are:
//! 1. The core returns the committed entry. The shard holds it and all later entries back from the apply stage.
//! 2. The next turn passes the change to the core. It also writes the new membership to the replica's *description*, which is
//!    its metadata in the log.
//! 3. When that write is durable, the held entries go to the apply stage.
//!
//! If the entries were applied earlier, a crash could leave a state machine that is past the change, and a description without it.
//! The change would then be lost, because its entry is never applied again.
//!
//! The field `Replica::transitions` holds the state of these steps. It is usually `None`, and the method `transitions()` allocates it.
//!
//! The module `callers` tracks the callers that wait for a change, and `description` writes the description.

mod callers;
mod description;

pub(super) use self::callers::{AppendedChange, ProposedChange};
use super::replica::Replica;
use super::transitions::Transitions;
use super::turn::Turn;
use super::{ApplyTask, Shard};
use crate::block::{Block, EntryKind};
use crate::events::GroupEvent;
use crate::raft::conf_change::ConfChange;
use crate::raft::effects::Input;
use crate::raft::membership::Membership;
use crate::types::{Index, NodeId};

impl<P, R> Shard<P, R> {
    /// Runs step 2 for all groups that reached a change in the previous turn.
    pub(super) fn reconfigure_groups(&mut self) {
        for group in std::mem::take(&mut self.turn.groups_to_reconfigure) {
            self.with_replica(group, Replica::reconfigure);
        }
    }
}

impl<P, R> Replica<P, R> {
    /// Submits committed blocks (runs of entries) to the apply stage, or holds them back if a change is pending (step 1).
    ///
    /// Only a witness is sent headers without payloads. A replica with data that gets such entries has therefore been made a witness,
    /// and abandons its state.
    pub(super) fn submit_committed(&mut self, turn: &mut Turn<P, R>, blocks: Vec<Block>) {
        let Some(last_index) = blocks.last().map(Block::last) else {
            return;
        };
        self.submitted_index = last_index;
        if !self.is_witness && blocks.iter().any(Block::is_headers_only) {
            return self.abandon_state_as_new_witness(turn);
        }
        if blocks.iter().any(Block::has_conf_change) {
            self.transitions()
                .committed_changes
                .extend(decode_changes(&blocks));
            // Step 2 runs even if no change decodes, because the held tasks would otherwise never be released.
            turn.groups_to_reconfigure.insert(self.group);
            self.transitions().held_apply_tasks.get_or_insert_default(); // starts to hold tasks back
            turn.out.wants_turn = true;
        } else if self.transitions.is_some() {
            // The leader appends a no-op in place of a change that it refuses. These blocks contain no change, so a caller
            // that waits for one of their indexes has been refused.
            self.fail_refused_changes(turn, last_index);
        }
        let bytes = blocks.iter().map(|block| block.bytes().len()).sum();
        let entries = blocks.iter().map(Block::count).sum();
        self.load.add(turn.ticks, entries); // measures the group's load, for balancing between shards
        let task = if self.is_witness {
            ApplyTask::Pass(self.group, last_index) // only advances the applied index
        } else {
            ApplyTask::Apply(self.group, blocks)
        };
        match self
            .transitions
            .as_mut()
            .and_then(|transitions| transitions.held_apply_tasks.as_mut())
        {
            Some(held_apply_tasks) => held_apply_tasks.push(task),
            None => turn.out.apply.push(task),
        }
        self.on_bytes_submitted(turn, bytes);
    }

    /// Schedules step 2 for the committed changes of a replica that cannot apply entries, and therefore never reaches step 1. Such a
    /// replica waits for a snapshot, or is halted at an entry that its state machine cannot apply.
    ///
    /// Without this function, the group could deadlock:
    /// 1. The replica has the group's newest entry, so no other replica can be elected.
    /// 2. It may not campaign while a committed change is not in effect.
    /// 3. The group has no leader, so the replica never gets a snapshot.
    pub(super) fn reconfigure_without_state(&mut self, turn: &mut Turn<P, R>) {
        let cannot_apply = self.awaits_state() || self.raft.log().is_halted();
        if !cannot_apply || self.has_transition(Transitions::is_reconfiguring) {
            return;
        }
        self.transitions().committed_changes = self.raft.waiting_conf_changes();
        if !self.transitions().committed_changes.is_empty() {
            turn.groups_to_reconfigure.insert(self.group);
            turn.out.wants_turn = true;
        }
    }

    /// Runs step 2: passes the committed changes to the core, and writes the new membership.
    fn reconfigure(&mut self, turn: &mut Turn<P, R>) {
        let old_membership_index = self.raft.membership().index;
        // The index of the last change that the replica has handled as a witness. If the replica is no longer a witness after the loop,
        // that change has ended the role.
        let mut last_change_as_witness = Index::ZERO;
        for (index, change) in std::mem::take(&mut self.transitions().committed_changes) {
            let old = self.raft.shared_membership();
            if self.raft.is_witness() {
                last_change_as_witness = index;
            }
            self.step_core(turn, Input::ConfChange(index, Box::new(change)));
            turn.memberships.share(&mut self.raft); // groups with equal memberships share one copy
            let membership = self.raft.membership();
            if *membership != *old {
                turn.emit(GroupEvent::MembershipChanged {
                    group: self.group,
                    membership: self.raft.shared_membership(),
                    changed: changed_nodes(&old, membership),
                });
                // The change is in effect, so its result is stored for the caller that waits at this index. A different term would
                // mean that another leader has overwritten the caller's entry.
                let term = self.raft.log().term(index);
                if let Some(transitions) = &mut self.transitions
                    && let Some(appended) = transitions.appended_changes.get_mut(&index)
                    && term == Some(appended.term)
                {
                    appended.membership = Some(membership.clone());
                }
            }
        }
        let has_ceased_to_be_witness = self.update_witness_flag();
        self.refuse_reads_as_witness(turn);
        // `submitted_index` is the last committed entry that has reached step 1. The core has seen all changes up to that index, so
        // `fail_refused_changes` below can fail those that have not taken effect.
        let submitted_index = self.submitted_index;
        if self.raft.membership().index == old_membership_index {
            self.release_held_apply_tasks(turn); // no change has taken effect, so step 3 has no write to wait for
        } else {
            self.write_description(turn);
        }
        if has_ceased_to_be_witness {
            self.request_state_as_former_witness(turn, last_change_as_witness);
        }
        self.mark_dirty(turn); // the core's output is collected at the end of the turn
        self.on_membership_changed(turn);
        self.update_leadership_request(turn); // the change may have made this replica the group's preferred leader
        self.fail_refused_changes(turn, submitted_index);
    }

    /// Updates the transport's peer addresses, and the counts with which leaders are balanced across nodes, after a membership change.
    pub(super) fn on_membership_changed(&mut self, turn: &mut Turn<P, R>) {
        turn.memberships.share(&mut self.raft);
        self.update_leader_balance(turn);
        let peers = turn.peers_in(self.raft.membership());
        turn.out.peers.push((self.group, peers));
    }

    /// Runs step 3, unless a change still waits for step 2, or a description write is not durable yet.
    fn release_held_apply_tasks(&mut self, turn: &mut Turn<P, R>) {
        if !self.has_transition(Transitions::is_reconfiguring) {
            let held_apply_tasks = self
                .transitions()
                .held_apply_tasks
                .take()
                .unwrap_or_default();
            turn.out.apply.extend(held_apply_tasks);
            self.maybe_save(turn); // starts a snapshot or a flush, if one is due
        }
    }
}

/// Decodes the changes in these blocks. Every replica ignores a change that does not decode.
fn decode_changes(blocks: &[Block]) -> Vec<(Index, ConfChange)> {
    let blocks = blocks.iter().filter(|block| block.has_conf_change());
    let entries = blocks.flat_map(|block| block.entries().collect::<Vec<_>>());
    let changes = entries.filter(|entry| entry.kind == EntryKind::ConfChange);
    changes
        .filter_map(|entry| Some((entry.index, ConfChange::decode(&entry.payload).ok()?)))
        .collect()
}

/// Returns the nodes that were added or removed, or whose role or address has changed.
pub(super) fn changed_nodes(old: &Membership, new: &Membership) -> Vec<NodeId> {
    let all = old.members.keys().chain(new.members.keys());
    let mut changed: Vec<NodeId> = all
        .copied()
        .filter(|id| old.members.get(id) != new.members.get(id))
        .collect();
    changed.sort_unstable();
    changed.dedup();
    changed
}
