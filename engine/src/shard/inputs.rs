//! Passes each input of a shard to its handler. A **shard** is an event loop that runs the replicas of many groups.
//!
//! Frequent inputs wait in the **run queue** (`self.queue`) as **steps**, so that the inputs of one replica are handled together. The
//! other inputs are handled at once.
//!
//! `self.turn` is the context of the loop's current iteration. Its field `out` collects the outputs, such as the tasks for the
//! **apply stage**, the worker that runs the state machine.

use super::effects::AdminResponse;
use super::replica::Replica;
use super::{ApplyTask, Shard, ShardInput};
use crate::apply::Halted;
use crate::error::{BootstrapError, NodeFailure};
use crate::events::SnapshotEvent;
use crate::raft::effects::Input;
use crate::traits::Unsent;
use crate::types::{GroupId, NodeId};

impl<P, R> Shard<P, R> {
    /// Handles one input. [`ShardInput`] documents each kind. `route_input` calls this, unless the input's group is moving or has
    /// moved to another shard.
    pub(super) fn on_input(&mut self, input: ShardInput<P, R>) {
        // Most inputs go into the run queue. Any other input must not overtake them, so the queued steps run first.
        if !input.uses_run_queue() {
            // The postponed inputs (see `postponed.rs`) must not be overtaken either. `Time` and `Unsent` are exempt, because they arrive
            // in each turn and depend on no postponed input.
            if !matches!(input, ShardInput::Time(_) | ShardInput::Unsent(_)) {
                self.release_postponed();
            }
            self.run_steps();
        }
        match input {
            ShardInput::Time(now) => self.turn.now = now,
            ShardInput::Status(groups, reply) => reply(self.status(&groups)),
            ShardInput::Survey(reachable_peers, reply) => reply(self.summaries(&reachable_peers)),
            ShardInput::Fence(error) => self.on_fence(error),
            ShardInput::Propose(group, payload, waiter) => self.on_propose(group, payload, waiter),
            ShardInput::Read(group, waiter) => self.on_read(group, waiter),
            ShardInput::Bootstrap(group, membership, reply) => {
                self.on_bootstrap(group, membership, reply);
            }
            ShardInput::Import(group, snapshot, reply) => self.on_import(group, snapshot, reply),
            ShardInput::ChangeMembership(group, change, reply) => {
                self.on_change_membership(group, change, reply);
            }
            ShardInput::Join(group, membership, reply) => self.on_join(group, membership, reply),
            ShardInput::Leave(group, reply) => self.on_leave(group, reply),
            ShardInput::Recover(group, survivors, basis, reply) => {
                self.on_recover(group, survivors, basis, reply);
            }
            ShardInput::ContinueWithout(groups, absent, reply) => {
                reply(self.continue_without(&groups, &absent));
            }
            ShardInput::Applied(applied_indexes) => self.on_applied(applied_indexes),
            ShardInput::Halted(halted) => self.on_halted(halted),
            ShardInput::Unreadable(group, index) => self.step(group, Input::Unreadable(index)),
            ShardInput::Damaged(group, error) => self.with_replica(group, |_, turn| {
                // The group's state is corrupt. The apply stage stops the group after its pending tasks.
                turn.out.apply.push(ApplyTask::Stop(group, error));
            }),
            ShardInput::Detached(group, apply_state) => self.on_detached(group, apply_state),
            ShardInput::Adopt(moved) => self.on_group_arrived(*moved),
            ShardInput::SnapshotDone(group, done) => self.on_snapshot_done(group, done),
            ShardInput::SnapshotSending(transfer, status) => {
                self.on_snapshot_sending(transfer, status);
            }
            // After a fatal error (`on_fence`), the shard ignores the inputs below. It stays silent, so that its peers elect new leaders.
            _ if self.turn.fatal_error.is_some() => {}
            ShardInput::Tick => self.on_tick(),
            ShardInput::Messages(envelopes) => {
                for envelope in envelopes {
                    self.queue_or_postpone(envelope);
                }
            }
            ShardInput::SnapshotReceived(envelope) => self.on_snapshot_received(envelope),
            ShardInput::MakeSnapshot(group) => {
                self.with_replica(group, Replica::snapshot_on_request);
            }
            ShardInput::BeginSnapshot(group) => self.on_begin_snapshot(group),
            ShardInput::GiveUp(group) => self.with_replica(group, Replica::cancel_join_or_leave),
            ShardInput::Durable(ticket) => self.on_durable(ticket),
            ShardInput::Unsent(appends) => {
                for Unsent { group, to, prev } in appends {
                    self.step(group, Input::Unsent(to, prev));
                }
            }
            ShardInput::Fetched(fetched) => {
                self.with_replica(fetched.group(), Replica::mark_dirty);
                self.turn.fetches.on_fetched(fetched);
            }
            ShardInput::TransferLeadership(group, to) => {
                self.step(group, Input::TransferLeadership(to));
            }
            ShardInput::Move(group, to) => self.on_move(group, to),
            // Moves a group that causes about `target_permille` thousandths of this shard's load to shard `to`.
            ShardInput::Relieve(to, target_permille) => {
                self.move_group_by_load(to, target_permille);
            }
            // Each group has a preferred leader, which normally requests the leadership. A node must suspend those requests while it
            // hands its leaderships to other nodes.
            ShardInput::GiveWay => self.turn.leadership_requests.is_suspended = true,
            ShardInput::LeadAgain => self.resume_leadership_requests(),
            ShardInput::Compact(group, index) => {
                self.with_replica(group, |replica, turn| {
                    replica.compact_within_durable_state(turn, index);
                });
            }
            ShardInput::Reclaimed(group, index) => self.with_replica(group, |_, turn| {
                turn.emit_snapshot_event(group, index, SnapshotEvent::LogDbCompacted);
            }),
            ShardInput::PeerDown(node) => self.on_peer_down(node),
        }
    }

    /// Passes an input to the group's Raft logic at once, without the run queue. Does nothing if this shard lacks the group.
    pub(super) fn step(&mut self, group: GroupId, input: Input) {
        self.with_replica(group, |replica, turn| replica.step(turn, input));
    }

    /// Notifies each replica whose group includes `node` that the connection to it has ended.
    fn on_peer_down(&mut self, node: NodeId) {
        let Self { groups, turn, .. } = self;
        // A node that leads too many groups offers some leaderships to its peers. Leaderships that a peer has handed over unasked, as at a
        // shutdown, are excluded. That exclusion now ends for those from `node`, because `node` may restart and lead again.
        turn.leader_balance.lock().allow_offers_from(node);
        for (_, replica) in groups.iter_mut() {
            replica.fail_forwarded(turn, node);
            if replica.raft.configuration().contains(node) {
                replica.step(turn, Input::PeerDown(node));
            }
        }
    }

    /// Handles the groups that the apply stage has *halted* (stopped), because the state machine has failed for only those groups.
    fn on_halted(&mut self, halted: Vec<Halted>) {
        for (group, index, error) in halted {
            match self.groups.get_mut(&group) {
                Some(replica) => replica.on_halted(&mut self.turn, index, error),
                // The group is not on this shard, so no replica will repair its state and end the halt.
                None => self.turn.out.apply.push(ApplyTask::Resume(group)),
            }
        }
    }

    /// *Fences* the shard: stops it permanently, because the log or the whole state machine has failed. All waiting and later requests
    /// fail. `turn.fatal_error` keeps the cause.
    fn on_fence(&mut self, error: NodeFailure) {
        let Self { groups, turn, .. } = self;
        for (_, replica) in groups.iter_mut() {
            replica.on_fatal_error(turn, &error);
        }
        self.fail_removals(&error);
        let out = &mut self.turn.out;
        // The callbacks of unanswered bootstrap and import requests are in three lists.
        let in_flight_replies = self.in_flight.drain(..).flat_map(|batch| batch.replies);
        let creation_replies = self
            .creation_writes
            .drain(..)
            .filter_map(|(_, reply)| reply);
        let replies = in_flight_replies.chain(self.repeated_bootstraps.drain(..));
        for reply in replies.map(|(_, reply)| reply).chain(creation_replies) {
            let fenced = Err(BootstrapError::Fenced(error.clone()));
            out.answers.push(AdminResponse::Bootstrap(reply, fenced));
        }
        out.apply.push(ApplyTask::GiveUp); // fails the proposals that wait in the apply stage
        self.turn.fatal_error = Some(error);
        self.cancel_move();
    }
}
