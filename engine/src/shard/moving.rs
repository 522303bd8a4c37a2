//! Moves a group from an overloaded shard to another shard of the same node.
//!
//! A shard is an event loop that runs many groups. Its **apply stage** is the worker that applies their committed entries. That worker
//! keeps each group's [`ApplyState`]: its last applied entry and its waiting proposals. The apply state moves with the group.
//!
//! A move has three steps, each named after the [`ShardInput`] that belongs to it:
//!
//! ```text
//! 1. Move      The source shard stops applying the group's entries, and asks its apply stage for the apply state.
//!              It queues the group's inputs that may need that state.
//! 2. Detached  The apply stage returns the group's apply state. All inputs for the group are queued from now on.
//! 3. Adopt     When the group's last write is durable, the destination gets the replica and the queued inputs.
//! ```
//! The move is cancelled if that write takes too long, or if the replica starts work that cannot move, such as a snapshot. The apply
//! state then returns to the source shard's apply stage.
//!
//! The log and the state machine are unaffected, because the group has no work in flight when it moves. The source shard forwards
//! inputs that still arrive for the group.
//!
//! This file has the steps on the source shard. The module `load` chooses the group to move, `routing` queues and forwards its inputs,
//! and `arrival` adds it to the destination shard.

mod arrival;
mod load;
mod routing;

use std::collections::BTreeSet;

pub(super) use self::load::RecentLoad;
use super::replica::Replica;
use super::turn::Turn;
use super::{ApplyTask, Shard, ShardInput};
use crate::apply::ApplyState;
use crate::error::ProposeError;
use crate::raft::lifecycle::Phase;
use crate::snapshot::Travelling;
use crate::types::GroupId;

/// The ticks for which a move waits for the group's last write. The replica handles no messages meanwhile, so the wait is short.
/// Its peers would otherwise consider it dead.
const MOVE_TIMEOUT_TICKS: u64 = 3;

/// A move in progress, on the source shard.
pub(super) struct PendingMove<P, R> {
    group: GroupId,
    /// The destination shard.
    to: u32,
    /// `None` until step 2.
    detached: Option<DetachedState<P>>,
    queued_inputs: Vec<ShardInput<P, R>>,
}

/// The apply state that the apply stage has returned in step 2.
struct DetachedState<P> {
    apply_state: ApplyState<P>,
    /// The tick in which it was returned.
    detached_at: u64,
}

/// A replica in transit between two shards, with all the state that the source shard had for it.
pub struct Moved<P, R> {
    replica: Replica<P, R>,
    apply_state: ApplyState<P>,
    /// The tick count of the source shard.
    source_tick: u64,
    /// The source shard's counter for numbering its replicas' requests. The destination raises its own counter to this value,
    /// because a replica's request numbers must keep increasing.
    next_request: u64,
    /// The group's running snapshot transfers.
    running_transfers: BTreeSet<Travelling>,
    /// Inputs that arrived during the move.
    queued_inputs: Vec<ShardInput<P, R>>,
}

impl<P, R> Moved<P, R> {
    /// Returns the id of the group.
    pub fn group(&self) -> GroupId {
        self.replica.group
    }
}

impl<P, R> Replica<P, R> {
    /// Whether the replica is a healthy member without work that ties it to this shard.
    ///
    /// A *quiesced* replica is idle and has suspended its timers, so it relies on a notification when its leader is down. It must
    /// not move, because it could miss that notification in transit.
    fn may_move(&self) -> bool {
        self.has_applied_current_membership()
            && self.snapshots.running_tasks() == 0
            && self.failure().is_none()
            && self.raft.phase() == Phase::Member
            && !self.raft.is_quiesced()
    }

    /// Ends a completed or cancelled move: gives the apply state to this shard's apply stage. That stage also gets the proposals that
    /// were appended during the move, because it responds to their clients.
    ///
    /// `turn` is the state that a shard shares with its replicas. Its field `out` collects the output of one iteration of the loop.
    fn attach(&mut self, turn: &mut Turn<P, R>, apply_state: ApplyState<P>) {
        turn.out
            .apply
            .push(ApplyTask::Attach(self.group, apply_state));
        // `transitions()` returns the state that a replica needs only temporarily, as during a move or a membership change.
        let proposals = self.transitions().detached_proposals.take();
        for (index, term, waiter) in proposals.unwrap_or_default() {
            let task = ApplyTask::Await(self.group, index, term, waiter);
            turn.out.apply.push(task);
        }
        if self.raft.is_stopped() {
            // The replica has left its group during the move, and is kept only until its data is exported to a file. Its waiting
            // proposals can be failed only now, when the apply stage has them again.
            self.fail_requests_before_export(turn);
        }
        self.mark_dirty(turn);
    }

    /// Whether the apply state is detached for a move to another shard. No entries are applied meanwhile.
    pub(super) fn is_moving(&self) -> bool {
        self.has_transition(|transitions| transitions.detached_proposals.is_some())
    }
}

impl<P, R> Shard<P, R> {
    /// Runs step 1: starts to move a group to the shard `to`, if it can move now. A shard moves one group at a time.
    pub(super) fn on_move(&mut self, group: GroupId, to: u32) {
        let Self { groups, turn, .. } = self;
        let is_possible = self.moving.is_none()
            && turn.fatal_error.is_none()
            && to != self.id
            && to < turn.config.shards
            && !turn.scheduled_removals.contains_key(&group);
        let replica = groups.get_mut(&group).filter(|replica| replica.may_move());
        if let Some(replica) = replica.filter(|_| is_possible) {
            // `Some` marks the replica as moving. Newly appended proposals wait in the list until the apply state is attached again.
            replica.transitions().detached_proposals = Some(Vec::new());
            replica.mark_dirty(turn); // its pending writes must start in this turn, because the move waits for them
            turn.out.apply.push(ApplyTask::Detach(group));
            self.moving = Some(PendingMove {
                group,
                to,
                detached: None,
                queued_inputs: Vec::new(),
            });
        }
    }

    /// Runs step 2: receives a group's apply state from the apply stage.
    pub(super) fn on_detached(&mut self, group: GroupId, apply_state: ApplyState<P>) {
        let detached_at = self.turn.ticks;
        match self.moving.as_mut().filter(|moving| moving.group == group) {
            Some(moving) => {
                moving.detached = Some(DetachedState {
                    apply_state,
                    detached_at,
                });
            }
            None => self.fail_waiting_proposals(apply_state), // a failure of the log has cancelled the move
        }
    }

    /// Fails the proposals that wait in this apply state, with an unknown outcome.
    fn fail_waiting_proposals(&mut self, apply_state: ApplyState<P>) {
        let waiters = apply_state.into_waiters();
        let unknown = waiters.map(|waiter| (waiter, ProposeError::Unknown));
        self.turn.out.refused.extend(unknown);
    }

    /// Completes the move, cancels it, or keeps waiting for the group's last write. Called in each iteration of the loop.
    pub(super) fn advance_move(&mut self) {
        let Some(mut moving) = self.moving.take_if(|moving| moving.detached.is_some()) else {
            return; // no move is in progress, or it has not reached step 2
        };
        let Some(DetachedState {
            apply_state,
            detached_at,
        }) = moving.detached.take()
        else {
            return;
        };
        let group = moving.group;
        // Some messages are held until a batch of log writes is durable, even if the batch has no write of their group. The move
        // waits until the group's held messages are sent. Otherwise this shard could send an acknowledgement after the destination has
        // truncated the acknowledged entries.
        let mut held_messages = self.in_flight.iter().flat_map(|batch| &batch.messages);
        let turn = &mut self.turn;
        let has_held_messages = held_messages.any(|envelope| envelope.group == group);
        // A replica that is about to be deleted stays here too. Its deletion then ends the move.
        let must_wait = has_held_messages || turn.scheduled_removals.contains_key(&group);
        let has_timed_out = turn.ticks > detached_at + MOVE_TIMEOUT_TICKS;
        match self.groups.get_mut(&group) {
            None => self.fail_waiting_proposals(apply_state), // the replica was deleted
            Some(replica) if !replica.may_move() || has_timed_out => {
                replica.attach(turn, apply_state); // cancels the move
            }
            Some(replica) if must_wait || replica.raft.has_writes() => {
                // The move is put back unchanged, and the next call checks it again.
                moving.detached = Some(DetachedState {
                    apply_state,
                    detached_at,
                });
                self.moving = Some(moving);
                return;
            }
            Some(_) => return self.complete_move(moving, apply_state),
        }
        // The move has ended without moving the group, so this shard handles the queued inputs itself.
        self.turn.out.wants_turn = true;
        for input in moving.queued_inputs {
            self.route_input(input);
        }
    }

    /// Runs step 3: sends the replica and its queued inputs to the destination shard.
    fn complete_move(&mut self, moving: PendingMove<P, R>, apply_state: ApplyState<P>) {
        let PendingMove {
            group,
            to,
            queued_inputs,
            ..
        } = moving;
        let Some(mut replica) = self.groups.remove(&group) else {
            return;
        };
        let turn = &mut self.turn;
        replica.release_budgets(turn);
        turn.tick_scheduler.remove(group);
        turn.fetches.remove_groups(|other| other == group);
        let all_transfers = std::mem::take(&mut turn.running_transfers).into_iter();
        let (running_transfers, others) =
            all_transfers.partition(|transfer| transfer.group == group);
        turn.running_transfers = others;
        let moved = Moved {
            replica,
            apply_state,
            source_tick: turn.ticks,
            next_request: turn.next_request,
            running_transfers,
            queued_inputs,
        };
        self.moved_groups.insert(group, to);
        let adopt = ShardInput::Adopt(Box::new(moved));
        turn.out.for_shards.push((to, adopt));
    }

    /// Cancels the move after the log has failed.
    pub(super) fn cancel_move(&mut self) {
        let Some(moving) = self.moving.take() else {
            return;
        };
        if let Some(detached) = moving.detached {
            self.fail_waiting_proposals(detached.apply_state);
        }
        for input in moving.queued_inputs {
            self.route_input(input);
        }
    }
}
