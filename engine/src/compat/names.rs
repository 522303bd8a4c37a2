//! Public wrappers that keep the function names of earlier releases, after the engine has renamed those functions internally.
//!
//! Each wrapper only calls the crate-private function that has the logic. The wrappers exist for other crates, and the engine
//! does not call them. A renamed type needs no wrapper: its public module re-exports it under the released name.

use crate::error::StartError;
use crate::mailbox::Mailbox;
use crate::raft::Group;
use crate::raft::effects::Source;
use crate::raft::extensions::recovery::RecoveryBasis;
use crate::raft::log::RaftLog;
use crate::raft::membership::Member;
use crate::raft::message::Envelope;
use crate::raft::progress::{Progress, Wanted, Window};
use crate::raft::read_index::ReadRounds;
use crate::snapshot::{self, SnapshotStore};
use crate::start;
use crate::state_machine::StateMachine;
use crate::traits::{LogError, Room};
use crate::types::{GroupId, Index, NodeId};

impl Group {
    /// Whether the replica is quarantined: it may have lost a vote or an acknowledged entry.
    pub fn is_lost(&self) -> bool {
        self.is_quarantined()
    }

    /// Whether the group may already count this replica as a member, although its join is not complete. Its node must then not simply
    /// delete it.
    pub fn is_counted(&self) -> bool {
        self.may_count_as_member()
    }

    /// Returns the number of ticks for which the replica stays quiesced ([`Self::is_resting`]) if no other input arrives, or 0 if it
    /// needs each tick.
    ///
    /// The caller may skip these ticks, and report them with [`Self::go_on_resting`].
    pub fn rest(&self) -> u32 {
        self.skippable_ticks()
    }

    /// Whether the replica is quiesced because its group is idle: a leader then sends no heartbeats, and a follower expects none.
    pub fn is_resting(&self) -> bool {
        self.is_quiesced()
    }

    /// Records the ticks that the caller has skipped. `left` is the result of [`Self::rest`] minus those ticks.
    pub fn go_on_resting(&mut self, left: u32) {
        self.advance_quiescence(left);
    }

    /// Returns a message for each peer that ends the peer's quiescence. A node sends them when it stops serving while its connections
    /// stay open, because a quiesced peer would not notice the missing heartbeats.
    pub fn last_call(&self) -> Vec<Envelope> {
        self.wake_ups_before_stop()
    }

    /// Returns the role and address with which this node is asking to join, if any.
    pub fn wished_place(&self) -> Option<Member> {
        self.requested_member()
    }

    /// Whether the join is complete: the applied membership lists this node with the role and address in `requested`.
    pub fn has_place(&self, requested: &Member) -> bool {
        self.is_member_as(requested)
    }

    /// Whether this replica should request the leadership: it is the group's preferred leader, does not lead, and has not
    /// transferred the leadership away.
    pub fn misses_leadership(&self) -> bool {
        self.should_request_leadership()
    }

    /// Forgets that this replica has transferred the leadership away, so that it may request the leadership again.
    pub fn forget_hand_over(&mut self) {
        self.clear_transfer_record();
    }

    /// Returns the index of this replica's membership, and its last log entry. An operator must confirm both before forcing the group
    /// to continue from this replica without a quorum.
    pub fn seen(&self) -> RecoveryBasis {
        self.recovery_basis()
    }

    /// Sets whether the node's log has free space for new entries.
    pub fn set_room(&mut self, room: Room) {
        self.set_log_space(room);
    }

    /// Returns the bytes of entries that are queued for the state machine, and whether more committed entries fit into the group's
    /// limit for that queue.
    pub fn at_apply(&self) -> (usize, bool) {
        self.apply_backlog()
    }
}

impl Progress {
    /// Records a response from the peer at the leader's `tick`.
    pub fn on_word(&mut self, tick: u64) {
        self.on_response(tick);
    }

    /// Excludes `ticks` from the time since the peer's last response, because the group was quiesced for them.
    pub fn on_rested(&mut self, ticks: u32) {
        self.on_ticks_skipped(ticks);
    }

    /// Handles a response from a peer whose disk is full, and whose log matches up to `last`. Returns whether the peer's match index
    /// has risen.
    pub fn on_no_room(&mut self, last: Index) -> bool {
        self.on_disk_full(last)
    }

    /// Whether the peer is reachable, and holds the log up to `end`.
    pub fn keeps_up(&self, end: Index) -> bool {
        self.is_reachable_and_holds(end)
    }

    /// Whether the peer's state machine needs no snapshot, and its log is at most `max_lag` entries behind `commit`.
    pub fn is_near(&self, commit: Index, max_lag: u64) -> bool {
        self.is_within_lag(commit, max_lag)
    }

    /// Whether the peer may be sent more entries, given the `window` of unacknowledged appends. An empty append is not limited.
    pub fn takes_entries(&self, window: Window) -> bool {
        self.can_send_entries(window)
    }

    /// Schedules the `wanted` kind of append for this peer. It is sent the next time that the leader composes appends.
    pub fn want(&mut self, wanted: Wanted) {
        self.schedule(wanted);
    }
}

impl RaftLog {
    /// Records that the state is lost, or that a new replica has none yet. Nothing is applied until a snapshot is restored.
    pub fn await_state(&mut self) {
        self.mark_state_lost();
    }

    /// Whether the replica needs a snapshot that has not arrived yet.
    pub fn is_state_missing(&self) -> bool {
        self.needs_snapshot()
    }

    /// Whether the replica needs a snapshot, or has received one that the state machine has not restored yet.
    pub fn has_pending_snapshot(&self) -> bool {
        self.needs_or_restores_snapshot()
    }

    /// Returns the size of the entries that are queued for the state machine. Returns 0 if the replica has halted at an entry that it
    /// cannot apply.
    pub fn at_apply_bytes(&self) -> usize {
        self.applying_bytes()
    }

    /// Whether unapplied entries from before the restart must still be scanned for configuration changes.
    pub fn has_unknown_kinds(&self) -> bool {
        self.has_unscanned_entries()
    }

    /// Scans the entries from before the restart for configuration changes, as far as they can be read without waiting.
    ///
    /// # Errors
    /// Returns the source's error if a read fails.
    pub fn learn_kinds(&mut self, source: &mut dyn Source) -> Result<(), LogError> {
        self.scan_for_conf_changes(source)
    }
}

impl ReadRounds {
    /// Records a peer's response to the heartbeat of `round`. A round that was never sent is ignored.
    pub fn on_echo(&mut self, from: NodeId, round: u64) {
        self.on_heartbeat_response(from, round);
    }
}

impl<T> Mailbox<T> {
    /// Does periodic maintenance: wakes the consumer for the items of [`Self::push_quietly`], and shrinks an empty mailbox after a
    /// burst.
    pub fn tend(&self) {
        self.run_maintenance();
    }
}

/// Deletes the snapshots of a group that is not on this node, and returns their indexes. If that fails, the node's next start
/// deletes them.
pub fn forget(store: &dyn SnapshotStore, group: GroupId) -> Vec<Index> {
    snapshot::delete_snapshots(store, group)
}

/// Finishes deleting the state and snapshots of a group that this node has left, in case a crash interrupted the deletion.
///
/// # Errors
/// The state machine failed.
pub fn forget_left<M: StateMachine>(
    group: GroupId,
    machine: &M,
    store: &dyn SnapshotStore,
) -> Result<(), StartError> {
    start::finish_deletion(group, machine, store)
}
