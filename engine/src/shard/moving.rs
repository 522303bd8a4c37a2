//! Moves a group from an overloaded shard to another shard of the same node.
//!
//! A shard is an event loop that runs many groups. Its **apply stage** is the worker that applies their committed entries. That
//! worker keeps each group's [`ApplyState`]: its last applied entry and its waiting proposals. The apply state moves
//! with the group. A shard receives all its work as inputs, and each of the three steps of a move is named after its [`ShardInput`]:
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

use std::collections::BTreeSet;

use super::replica::Replica;
use super::ticks::TickState;
use super::turn::Turn;
use super::{ApplyTask, Shard, ShardInput};
use crate::apply::ApplyState;
use crate::error::ProposeError;
use crate::raft::lifecycle::Phase;
use crate::raft::message::Message;
use crate::raft::rpc::Rpc;
use crate::snapshot::Travelling;
use crate::traits::Unsent;
use crate::types::{GroupId, Term};

/// The ticks for which a move waits for the group's last write. The replica handles no messages meanwhile, so the wait is short.
/// Its peers would otherwise consider it dead.
const MOVE_TIMEOUT_TICKS: u64 = 3;
/// The length of one window of the load measurement, in ticks.
const WINDOW_TICKS: u64 = 20;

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

/// The recent load of a replica, in units of work. One unit is counted for each entry to apply, and one each time that the shard
/// collects the replica's messages and writes. The units are summed in fixed windows of time.
#[derive(Debug, Default)]
pub(super) struct RecentLoad {
    /// The number of the current window, which is the last one in which load was added.
    window: u32,
    /// The load of the current window.
    units: u32,
    /// The load of the previous window. It is kept because the current window may just have begun.
    previous_units: u32,
}

impl RecentLoad {
    pub(super) fn add(&mut self, tick: u64, units: u32) {
        let window = window(tick);
        if self.window != window {
            self.previous_units = if self.window.saturating_add(1) == window {
                self.units
            } else {
                0
            };
            (self.window, self.units) = (window, 0);
        }
        self.units = self.units.saturating_add(units);
    }

    /// Returns the load of the window that contains `tick`, plus that of the window before it.
    fn recent(&self, tick: u64) -> u64 {
        match window(tick).saturating_sub(self.window) {
            0 => u64::from(self.previous_units) + u64::from(self.units),
            1 => self.units.into(), // the window of `tick` has no load yet, so `units` belongs to the window before it
            _ => 0,
        }
    }
}

/// Returns the number of the window that contains `tick`.
fn window(tick: u64) -> u32 {
    u32::try_from(tick / WINDOW_TICKS).unwrap_or(u32::MAX)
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
            // The replica has left its group during the move, and was stopped. Its waiting proposals could not be failed until now.
            // A stopped replica is kept until its data is exported, hence the name of this method.
            self.fail_requests_before_export(turn);
        }
        self.mark_dirty(turn);
    }

    /// Whether the apply state is detached for a move to another shard. No entries are applied meanwhile.
    pub(super) fn is_moving(&self) -> bool {
        self.has_transition(|transitions| transitions.detached_proposals.is_some())
    }

    /// Converts the replica's timestamps from the source shard's tick count to the destination's, because each shard counts its
    /// own ticks. Also resets the state that was valid only on the source shard.
    fn rebase_ticks(&mut self, source_tick: u64, destination_tick: u64) {
        let rebase =
            |tick: &mut u64| *tick = (*tick + destination_tick).saturating_sub(source_tick);
        for proposal in self.proposals.iter_mut() {
            rebase(&mut proposal.requested_at);
        }
        for change in self.transitions().proposed_changes.values_mut() {
            rebase(&mut change.requested_at);
        }
        for change in self.transitions().appended_changes.values_mut() {
            rebase(&mut change.requested_at);
        }
        for read_request in self.read_requests.iter_mut() {
            rebase(&mut read_request.requested_at);
            for read in &mut read_request.reads {
                rebase(&mut read.requested_at);
            }
        }
        for read in &mut self.new_reads {
            rebase(&mut read.requested_at);
        }
        for (_, read) in &mut self.reads_awaiting_apply {
            rebase(&mut read.requested_at);
        }
        rebase(self.snapshots.paused_until_mut());
        rebase(&mut self.pacing_resumes_at); // pacing delays a group's proposals in favour of other groups
        self.tick_state = TickState::after_move();
        self.is_dirty = false; // the flag meant that the source shard had yet to collect the replica's output
        self.load = RecentLoad::default();
        self.leadership_request_tick = 0; // 0 means that no request for the leadership is scheduled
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

    /// Moves one group to the shard `to`. `target_permille` is the load to move, in thousandths of this shard's load.
    ///
    /// The group whose load is closest to that target is chosen. A group with 7/4 of the target or more is excluded, because it
    /// would only overload the destination.
    pub(super) fn move_group_by_load(&mut self, to: u32, target_permille: u32) {
        let tick = self.turn.ticks;
        let group_loads = self.groups.iter();
        let group_loads: Vec<(GroupId, u64)> = group_loads
            .map(|(group, replica)| (group, replica.load.recent(tick)))
            .filter(|&(_, load)| load > 0)
            .collect();
        let total_load: u64 = group_loads.iter().map(|&(_, load)| load).sum();
        let target_load = u64::from(target_permille) * total_load / 1000;
        let is_eligible = |(group, load): &(GroupId, u64)| {
            *load < target_load * 7 / 4 && self.groups.get(group).is_some_and(Replica::may_move)
        };
        let eligible = group_loads.into_iter().filter(is_eligible);
        if let Some((group, _)) = eligible.min_by_key(|&(_, load)| load.abs_diff(target_load)) {
            self.on_move(group, to);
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

    /// Adds a group that arrives from another shard.
    pub(super) fn on_group_arrived(&mut self, moved: Moved<P, R>) {
        let Moved {
            mut replica,
            apply_state,
            source_tick,
            next_request,
            running_transfers,
            queued_inputs,
        } = moved;
        let (group, turn) = (replica.group, &mut self.turn);
        self.moved_groups.remove(&group);
        replica.rebase_ticks(source_tick, turn.ticks);
        turn.next_request = turn.next_request.max(next_request);
        turn.running_transfers.extend(running_transfers);
        turn.tick_scheduler.add_moved(group);
        replica.update_leadership_request(turn);
        // If this shard has stopped, the arriving replica stops too.
        if let Some(error) = turn.fatal_error.clone() {
            replica.on_fatal_error(turn, &error);
            self.fail_waiting_proposals(apply_state);
        } else {
            replica.attach(turn, apply_state);
        }
        self.groups.insert(group, replica);
        for input in queued_inputs {
            self.route_input(input);
        }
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

    /// Handles an input. An input for a moving group is queued instead, and one for a moved group is forwarded.
    pub(super) fn route_input(&mut self, input: ShardInput<P, R>) {
        if self.moving.is_none() && self.moved_groups.is_empty() {
            return self.on_input(input); // the usual case
        }
        match input {
            ShardInput::Messages(mut envelopes) => {
                let diverted =
                    envelopes.extract_if(.., |envelope| self.must_queue_or_forward(envelope.group));
                for envelope in diverted.collect::<Vec<_>>() {
                    let group = envelope.group;
                    if matches!(envelope.message, Message::Rest { .. }) {
                        // `Rest` asks a follower to quiesce. The shard declines it with `WakeUp`. Passing it on would allow this:
                        // 1. The leader dies after it has sent `Rest`.
                        // 2. The notification that the leader is down reaches the destination before the forwarded `Rest`.
                        // 3. The follower suspends its timer, and never notices that its leader is dead.
                        //
                        // `WakeUp` is valid in any term, so the response can carry term zero.
                        self.turn
                            .out
                            .send
                            .push(envelope.reply(Rpc::WakeUp, Term::ZERO));
                    } else {
                        self.queue_or_forward(group, ShardInput::Messages(vec![envelope]));
                    }
                }
                self.on_input(ShardInput::Messages(envelopes));
            }
            ShardInput::Unsent(mut appends) => {
                // The transport has dropped these appends. The shard that now runs the group must learn that.
                let has_moved = |unsent: &mut Unsent| self.moved_groups.contains_key(&unsent.group);
                for unsent in appends.extract_if(.., has_moved).collect::<Vec<_>>() {
                    let group = unsent.group;
                    self.queue_or_forward(group, ShardInput::Unsent(vec![unsent]));
                }
                self.on_input(ShardInput::Unsent(appends));
            }
            input => {
                // An input that may need the apply state is queued from step 1 on. All others are queued only from step 2 on.
                let is_diverted = |&group: &GroupId| {
                    let is_queued_early =
                        self.is_group_moving(group) && may_need_apply_state(&input);
                    self.must_queue_or_forward(group) || is_queued_early
                };
                match input.group().filter(is_diverted) {
                    Some(group) => self.queue_or_forward(group, input),
                    None => self.on_input(input),
                }
            }
        }
    }

    /// Whether all inputs for the group must be queued (from step 2 on) or forwarded (after step 3).
    fn must_queue_or_forward(&self, group: GroupId) -> bool {
        let is_queuing =
            |moving: &PendingMove<P, R>| moving.group == group && moving.detached.is_some();
        self.moving.as_ref().is_some_and(is_queuing) || self.moved_groups.contains_key(&group)
    }

    /// Whether the group's move has begun (step 1), and has not ended yet.
    fn is_group_moving(&self, group: GroupId) -> bool {
        let moving = self.moving.as_ref();
        moving.is_some_and(|moving| moving.group == group)
    }

    fn queue_or_forward(&mut self, group: GroupId, input: ShardInput<P, R>) {
        match (&mut self.moving, self.moved_groups.get(&group)) {
            (Some(moving), _) if moving.group == group => moving.queued_inputs.push(input),
            (_, Some(&to)) => self.turn.out.for_shards.push((to, input)),
            (_, None) => self.on_input(input),
        }
    }
}

/// Whether handling an input may need the group's apply state. That is assumed for all inputs except those listed here.
///
/// The listed inputs give the apply stage no task during a move. A proposal or a membership change is only appended to the log, and is
/// applied after the move. A read only waits until its index is applied.
fn may_need_apply_state<P, R>(input: &ShardInput<P, R>) -> bool {
    !matches!(
        input,
        ShardInput::Propose(..)
            | ShardInput::Read(..)
            | ShardInput::ChangeMembership(..)
            | ShardInput::TransferLeadership(..)
            | ShardInput::SnapshotSending(..)
    )
}
