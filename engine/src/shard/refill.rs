//! Repairs ("refills") a replica whose state is damaged, or whose log cannot be read. The **state** is the data of its state machine.
//!
//! The replica serves no requests during a repair, and leads only while no other member can. Other groups are unaffected.
//!
//! In the methods below, `self.raft` is the replica's Raft logic (the **Raft core**), and `self.step` passes an input to it. The
//! parameter `turn` collects the output of the current iteration of the event loop.
//!
//! # A damaged state
//!
//! The **apply stage** is the worker that applies committed entries. If the state machine fails at an entry, the apply stage stops
//! applying the group's entries, and reports the failure (`on_halted`). The replica then tries three remedies in order:
//!
//! | Step | Remedy | Input to the Raft core |
//! |---|---|---|
//! | 1 | Restore the replica's own snapshot, and replay the log | `StateLost(Some(snapshot))` |
//! | 2 | Request a snapshot from a peer | `StateLost(None)` |
//! | 3 | Apply nothing, and wait | `Halt` |
//!
//! The replica takes the next step if the state machine fails again at the same entry or an earlier one.
//!
//! One pass through the steps is a **round**. A timer runs while the replica waits, either in step 3 or for a peer's snapshot.
//! When the timer expires, the next round starts at step 1, with twice the timeout.
//!
//! # An unreadable log entry
//!
//! The repair (`on_unreadable`) depends on whether the entry is applied:
//!
//! - An applied entry is compacted once the durable state (a snapshot, or a flush of the state machine) covers it.
//! - Otherwise the state is restored from a snapshot that covers the entry: the replica's own if possible, or else a peer's.

use super::ApplyTask;
use super::replica::Replica;
use super::turn::Turn;
use crate::error::ReadError;
use crate::events::GroupEvent;
use crate::raft::effects::{Input, Snapshot};
use crate::state_machine::{GroupError, Withdrawal};
use crate::types::{Index, Term};

/// The wait before the second round of remedies, in election timeouts. The wait doubles with each round.
const FIRST_WAIT_ELECTION_TIMEOUTS: u32 = 8;
/// The maximum number of times that the wait doubles.
const MAX_DOUBLINGS: u32 = 6;

/// The ways to repair a failed state, in the order in which they are tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remedy {
    /// Restore this node's own snapshot, and replay the log.
    OwnSnapshot,
    /// Get a snapshot from a peer.
    PeerSnapshot,
    /// Do nothing for now. If every remedy fails, the cause may be something other than damaged data.
    Wait,
}

/// A replica's current failure, and the progress of its repair.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The reason why the replica does not serve. It is cleared when the state is repaired.
    current: Option<GroupError>,
    /// The index of the entry at which the state machine last failed, and the remedy that was chosen. The value is kept after the
    /// repair, so that another failure at that entry leads to the next remedy.
    last_attempt: Option<(Index, Remedy)>,
    /// The number of rounds that have failed to repair the failure in `last_attempt`.
    failed_rounds: u32,
    /// The ticks until the next round, or 0 if none is scheduled.
    pub wait_ticks: u32,
}

impl Failures {
    pub(super) fn is_empty(&self) -> bool {
        self.current.is_none() && self.last_attempt.is_none()
    }

    /// Returns the ticks to wait before the next round of remedies.
    fn next_wait_ticks<P, R>(&self, turn: &Turn<P, R>) -> u32 {
        let election_timeouts =
            FIRST_WAIT_ELECTION_TIMEOUTS << self.failed_rounds.min(MAX_DOUBLINGS);
        turn.config
            .limits
            .election_ticks
            .saturating_mul(election_timeouts)
    }

    /// Chooses and records the remedy for a failure at `index`.
    fn advance_to_next_remedy(&mut self, index: Index, error: &GroupError) -> Remedy {
        let remedy = match (error, self.last_attempt) {
            // The data is not damaged, so no snapshot can help.
            (GroupError::NewerVersion(_) | GroupError::Withdrawn(_), _) => Remedy::Wait,
            // The state machine has not got past the previous failure, so the remedy that was tried has not helped.
            (GroupError::Damaged(_), Some((failed_index, tried))) if index <= failed_index => {
                match tried {
                    Remedy::OwnSnapshot => Remedy::PeerSnapshot,
                    Remedy::PeerSnapshot | Remedy::Wait => Remedy::Wait,
                }
            }
            // This is the first failure, or one at a later entry. The first round begins.
            (GroupError::Damaged(_), _) => {
                self.failed_rounds = 0;
                Remedy::OwnSnapshot
            }
        };
        self.last_attempt = Some((index, remedy));
        remedy
    }
}

impl<P, R> Replica<P, R> {
    /// Returns the failure that keeps this replica from serving, if any.
    pub(super) fn failure(&self) -> Option<&GroupError> {
        // `transitions` is allocated only during a repair, a change of members or a move.
        self.transitions.as_ref()?.failures.current.as_ref()
    }

    /// Returns the reason why the replica does not serve, if its data is intact.
    pub(super) fn withdrawal(&self) -> Option<Withdrawal> {
        self.failure()?.withdrawal()
    }

    /// Returns the newest local snapshot from which the log can be replayed. If there is none and the log has never been
    /// compacted, returns an empty snapshot at index 0. `None` means that only a peer's snapshot can help.
    fn snapshot_to_replay_from(&self) -> Option<Snapshot> {
        let last_compacted = self.raft.log().first().prev();
        let newest = self
            .snapshots
            .newest()
            .filter(|snapshot| last_compacted <= snapshot.index);
        let empty = || Snapshot {
            index: Index::ZERO,
            term: Term::ZERO,
            membership: Box::new(self.raft.membership().clone()),
        };
        newest
            .cloned()
            .or_else(|| (last_compacted == Index::ZERO).then(empty))
    }

    /// Handles the apply stage's report that it has halted this group at `index`.
    ///
    /// The report normally starts a remedy. No remedy is needed if the replica has already given up the failed state:
    ///
    /// - The replica has meanwhile become a witness (a voter without state).
    /// - The replica already needs or restores a snapshot (`awaits_state`).
    ///
    /// In those cases, the apply stage is told to resume. That is safe, because it gets no further entry until a new state is in place.
    pub(super) fn on_halted(&mut self, turn: &mut Turn<P, R>, index: Index, error: GroupError) {
        if self.is_witness || self.awaits_state() {
            if self.raft.log().needs_snapshot() {
                // The Raft core already waits for a snapshot, but must still learn that the state has failed. Otherwise:
                // 1. The core waits for the snapshot only because a log entry is unreadable.
                // 2. A leader overwrites that entry, which ends the wait.
                // 3. The replica continues with the failed state.
                self.step(turn, Input::StateLost(None));
            }
            turn.out.apply.push(ApplyTask::Resume(self.group));
        } else {
            self.on_state_failed(turn, index, error);
        }
    }

    /// Stops serving and starts the next remedy. The state machine has failed to apply the entry at `index`, or its state
    /// after that entry is unusable.
    pub(super) fn on_state_failed(
        &mut self,
        turn: &mut Turn<P, R>,
        index: Index,
        error: GroupError,
    ) {
        let failures = &mut self.transitions().failures;
        let remedy = failures.advance_to_next_remedy(index, &error);
        // Only damage is retried. Data of a newer program stays unusable until this node is upgraded.
        let may_be_transient = matches!(error, GroupError::Damaged(_));
        failures.wait_ticks = if may_be_transient {
            failures.next_wait_ticks(turn)
        } else {
            0 // no further round is scheduled
        };
        let input = match remedy {
            Remedy::OwnSnapshot => Input::StateLost(self.snapshot_to_replay_from()),
            Remedy::PeerSnapshot => Input::StateLost(None),
            Remedy::Wait => Input::Halt,
        };
        let next_step = match remedy {
            Remedy::OwnSnapshot => "it restores its own snapshot, or a peer's if none is usable",
            Remedy::PeerSnapshot => "a peer sends its state",
            Remedy::Wait if may_be_transient => "it tries again later; other groups go on",
            Remedy::Wait => "it waits for another version of this node; other groups go on",
        };
        let group = self.group;
        tracing::error!(%group, %index, %error, "a replica cannot go on with its state: {next_step}");
        // While a configuration change takes effect, committed entries wait in `held_apply_tasks`, and the configuration changes
        // among them in `committed_changes`. Both were meant for the failed state, so both are dropped.
        self.transitions().held_apply_tasks = None;
        self.transitions().committed_changes.clear();
        self.step(turn, input);
        self.stop_serving(turn, error);
    }

    /// Starts the next remedy after the state machine has rejected the snapshot at `index`.
    ///
    /// A snapshot that fails during a repair counts as the same failure, even if its index is higher. Otherwise a group with ongoing writes
    /// would send one snapshot after another, without a pause.
    pub(super) fn on_restore_failed(
        &mut self,
        turn: &mut Turn<P, R>,
        index: Index,
        error: GroupError,
    ) {
        let failures = &mut self.transitions().failures;
        if let (Some(_), Some((failed_index, _))) = (&failures.current, &mut failures.last_attempt)
        {
            *failed_index = index.max(*failed_index);
        }
        self.on_state_failed(turn, index, error);
    }

    /// Advances the timer by one tick, and begins the next round of remedies when it expires.
    pub(super) fn maybe_retry_repair(&mut self, turn: &mut Turn<P, R>) {
        // `has_transition` tests the predicate without allocating `transitions`.
        if !self.has_transition(|transitions| transitions.failures.wait_ticks > 0) {
            return;
        }
        // The timer runs while the replica waits in step 3 (`is_halted`), or for a peer's snapshot (`needs_snapshot`).
        let is_waiting = self.raft.log().is_halted() || self.raft.log().needs_snapshot();
        if !is_waiting {
            return; // a snapshot is being restored
        }
        let failures = &mut self.transitions().failures;
        failures.wait_ticks -= 1;
        if failures.wait_ticks == 0 {
            failures.failed_rounds += 1;
            failures.wait_ticks = failures.next_wait_ticks(turn);
            failures.last_attempt = failures
                .last_attempt
                .map(|(index, _)| (index, Remedy::OwnSnapshot));
            self.step(turn, Input::StateLost(self.snapshot_to_replay_from()));
        }
    }

    /// Requests a snapshot for a former witness. A witness stores entries without their payloads, so its log cannot rebuild the state.
    ///
    /// This happens if the group removes a witness and adds it again as a member with data, before the replica is deleted.
    /// `added_at` is the index of the configuration change that has added it again.
    pub(super) fn request_state_as_former_witness(
        &mut self,
        turn: &mut Turn<P, R>,
        added_at: Index,
    ) {
        self.transitions().held_apply_tasks = None;
        self.raft.discard_witness_entries(added_at);
        // Cached entries may lack their payloads too. Only a read from disk detects that, so the cache is emptied.
        self.raft.evict_entries();
        self.step(turn, Input::StateLost(None));
        // The state is missing, which is reported like damage. A withdrawal would mean that the data is intact.
        let error = GroupError::Damaged("it was a witness, which has no data".to_owned());
        self.stop_serving(turn, error);
    }

    /// Abandons the state of a replica that has become a witness. This happens if the group removes a member and adds it again as a
    /// witness, before the replica is deleted.
    ///
    /// The leader then sends it entries without payloads. If the replica applied those, it would serve a wrong state.
    pub(super) fn abandon_state_as_new_witness(&mut self, turn: &mut Turn<P, R>) {
        self.transitions().held_apply_tasks = None;
        self.step(turn, Input::StateLost(None));
        let error = GroupError::Damaged("it is a witness now, which has no data".to_owned());
        self.stop_serving(turn, error);
        turn.out.wants_turn = true; // the shard runs its loop again at once, without waiting for an input
    }

    /// Starts the repair for an entry that the log cannot read.
    ///
    /// The Raft core learns of the error before this call. If the entry is not applied yet, the core then waits for a snapshot.
    /// `awaits_state` therefore shows whether the entry is unapplied.
    pub(super) fn on_unreadable(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let group = self.group;
        let is_entry_unapplied = self.awaits_state();
        if is_entry_unapplied {
            tracing::error!(%group, %index, "an entry that is not applied cannot be read: the replica restores its state from a snapshot");
            let is_covered_by_own_snapshot = self.snapshots.index() >= index;
            if self.raft.log().needs_snapshot() && is_covered_by_own_snapshot {
                self.step(turn, Input::StateLost(self.snapshot_to_replay_from()));
            }
            let error = GroupError::Damaged(format!("entry {index} cannot be read"));
            self.stop_serving(turn, error);
        } else {
            tracing::error!(%group, %index, "an old entry cannot be read: a snapshot takes its place");
            self.compact_unreadable(turn);
        }
    }

    /// Compacts unreadable entries once the durable state covers them. Until then, their log file and all later ones stay on the disk.
    pub(super) fn compact_unreadable(&mut self, turn: &mut Turn<P, R>) {
        let unreadable = self.raft.log().unreadable(); // the last unreadable index, or zero if there is none
        // A witness has no state to rebuild from its entries, so it needs no snapshot.
        let may_compact = self.is_witness || unreadable <= self.snapshots.durable_index();
        if unreadable > Index::ZERO && may_compact {
            self.compact(turn, unreadable);
        }
    }

    /// Fails the waiting reads and refuses new requests, so that clients try another node. This call starts no repair.
    pub(super) fn stop_serving(&mut self, turn: &mut Turn<P, R>, error: impl Into<GroupError>) {
        let (group, error) = (self.group, error.into());
        let reads = self.take_waiting_reads();
        let refused = reads.map(|reader| (reader, Err(ReadError::Stateless(group))));
        turn.out.reads.extend(refused);
        self.is_ready = false;
        self.transitions().failures.current = Some(error.clone());
        turn.emit(GroupEvent::Halted { group, error }); // this event reports a withdrawal too
    }

    /// Resumes serving if the replica had stopped, and the repair or the withdrawal has ended.
    pub(super) fn maybe_serve_again(&mut self, turn: &mut Turn<P, R>) {
        if self.failure().is_none() || !self.may_serve() {
            return;
        }
        let failures = &mut self.transitions().failures;
        (failures.current, failures.wait_ticks) = (None, 0);
        let group = self.group;
        tracing::info!(%group, "the replica has its state again");
        self.announce_ready(turn);
    }
}
