//! Installs a leader's snapshot, which arrives as an `InstallSnapshot` message together with a file of the state machine's data.
//!
//! An installation has three steps:
//!
//! 1. `on_snapshot_received` passes the snapshot to the **core**, the replica's Raft logic.
//! 2. If the core accepts it, `on_install` adds the membership to the write that resets the log to continue after the snapshot.
//! 3. When that write is durable, `restore_state` restores the state machine from the snapshot's file.
//!
//! A **witness** is a voter without data. It receives only the message, and no file.
//!
//! Every peer message without a file enters through `on_message`. That function is here because it must filter out the
//! `InstallSnapshot` messages that lack their file.

use crate::events::{GroupEvent, SnapshotEvent};
use crate::raft::effects::{Input, Snapshot};
use crate::raft::message::{Envelope, Message};
use crate::shard::membership::{AppendedChange, changed_nodes};
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::shard::{ApplyTask, BatchInFlight, Shard};
use crate::traits::GroupWrite;
use crate::types::Index;

impl<P, R> Shard<P, R> {
    /// Handles an `InstallSnapshot` message whose file has arrived.
    pub(in crate::shard) fn on_snapshot_received(&mut self, envelope: Envelope) {
        let Message::InstallSnapshot { snapshot } = &envelope.message else {
            return;
        };
        let (group, turn) = (envelope.group, &mut self.turn);
        let Some(replica) = self.groups.get_mut(&group) else {
            self.delete_orphan_snapshot(group); // the node has no replica that could use the file
            return;
        };
        let received = SnapshotEvent::Received(envelope.from);
        turn.emit_snapshot_event(group, snapshot.index, received);
        replica.retention.on_file_used(snapshot.index); // `retention` decides when an unused file is deleted
        replica.on_snapshot_received(turn, envelope);
    }
}

impl<P, R> Replica<P, R> {
    /// Handles a peer's message that came without a snapshot file. An `InstallSnapshot` without its file would erase the replica's state,
    /// so only a witness accepts one.
    pub(in crate::shard) fn on_message(&mut self, turn: &mut Turn<P, R>, envelope: Envelope) {
        if let Message::InstallSnapshot { snapshot } = &envelope.message {
            if self.is_witness || self.snapshot_makes_witness(snapshot) {
                self.on_snapshot_received(turn, envelope);
            } else {
                let group = self.group;
                tracing::warn!(%group, from = %envelope.from, "a snapshot without its file: ignored");
            }
        } else if let Message::Join(request) = &envelope.message {
            let joiner = (request.node, request.incarnation);
            self.on_join_request(turn, joiner, envelope);
        } else if !matches!(envelope.message, Message::Propose { .. }) {
            self.step(turn, Input::Message(envelope));
        } else if !self.maybe_refuse_forwarded(turn, &envelope) {
            // A follower has forwarded proposals. `propose_or_hold` passes them to the core, or delays them under load.
            let bytes = envelope.message.payload_bytes();
            self.propose_or_hold(turn, Input::Message(envelope), bytes);
        }
    }

    /// Whether the snapshot shows that the group has re-added this member as a witness. The leader then sends no file, so the
    /// replica must accept the snapshot without one.
    fn snapshot_makes_witness(&self, snapshot: &Snapshot) -> bool {
        let witnesses = snapshot.membership.configuration().witnesses;
        snapshot.membership.index > self.raft.membership().index
            && witnesses.contains(&self.raft.node())
    }

    /// Passes a leader's snapshot to the core, and emits an event if it changes the membership.
    fn on_snapshot_received(&mut self, turn: &mut Turn<P, R>, envelope: Envelope) {
        let old = self.raft.membership().clone();
        self.step(turn, Input::Message(envelope));
        let membership = self.raft.membership();
        if old != *membership {
            turn.emit(GroupEvent::MembershipChanged {
                group: self.group,
                membership: self.raft.shared_membership(),
                changed: changed_nodes(&old, membership),
            });
            self.on_membership_changed(turn);
            self.update_leadership_request(turn);
        }
    }

    /// Handles a snapshot that the core has accepted.
    ///
    /// - `write` resets the log. The snapshot's membership is added to it, so that the reset and the membership are stored atomically.
    /// - `batch` lists the work that waits until `write` is durable. The restore of the state is added to it.
    pub(in crate::shard) fn on_install(
        &mut self,
        turn: &mut Turn<P, R>,
        snapshot: Snapshot,
        batch: &mut BatchInFlight,
        write: &mut GroupWrite,
    ) {
        self.update_witness_flag(); // the snapshot's membership may have changed this replica's role
        self.refuse_reads_as_witness(turn);
        self.supersede_changes(turn, snapshot.index);
        // The membership is stored in the replica's metadata, its *description*. A write replaces the description as a whole, so it must
        // also include the other parts, which `encoded_description` adds.
        write.meta = Some(self.encoded_description());
        self.transitions().pending_description_writes += 1;
        batch.descriptions.push(self.group);
        batch.installs.push((self.group, snapshot));
    }

    /// Ends the membership changes in progress that an installed snapshot covers, and responds to their callers. `transitions` tracks
    /// these changes. It also holds the state machine's tasks that wait for a change (`held_apply_tasks`), which are dropped.
    fn supersede_changes(&mut self, turn: &mut Turn<P, R>, snapshot_index: Index) {
        let transitions = self.transitions();
        transitions.held_apply_tasks = None;
        transitions.committed_changes.clear();
        let appended = &mut transitions.appended_changes;
        let later = appended.split_off(&snapshot_index.next());
        let superseded = std::mem::replace(appended, later).into_values();
        let responses = superseded.map(AppendedChange::into_response);
        turn.out.answers.extend(responses);
    }

    /// Starts to restore the state from a snapshot. The log must already be durably reset to continue after that snapshot.
    pub(in crate::shard) fn restore_state(&mut self, turn: &mut Turn<P, R>, snapshot: Snapshot) {
        if self.snapshots.is_restoring {
            self.snapshots.restore_next = Some(Box::new(snapshot)); // even a witness waits for the running restore
        } else if self.is_witness {
            // `Pass` only advances the applied index, after the pending tasks for earlier entries.
            let task = ApplyTask::Pass(self.group, snapshot.index);
            turn.out.apply.push(task);
            self.announce_ready(turn);
        } else {
            self.snapshots.is_restoring = true;
            let task = ApplyTask::Restore(self.group, snapshot);
            turn.out.apply.push(task);
        }
    }

    /// Ends a restore, successful or not, and starts the next one if another snapshot has arrived meanwhile.
    pub(super) fn finish_restore(&mut self, turn: &mut Turn<P, R>) {
        self.snapshots.is_restoring = false;
        if let Some(next) = self.snapshots.restore_next.take() {
            self.restore_state(turn, *next);
        }
    }
}
