//! Queues the inputs of a group that is moving to another shard (event loop), and forwards those of a group that has moved.
//!
//! A shard's **apply stage** is the worker that applies committed entries. It holds each group's **apply state**: the last applied entry
//! and the waiting proposals. That state moves with the group, in [three steps](super):
//!
//! 1. The shard asks the apply stage for the apply state. From then on, it queues the inputs that may need that state.
//! 2. The apply stage returns the apply state (`PendingMove::detached`). From then on, the shard queues all inputs of the group.
//! 3. The shard sends the group and the queued inputs to the destination shard. It forwards all later inputs.

use super::PendingMove;
use crate::raft::message::{Envelope, Message};
use crate::shard::{Shard, ShardInput};
use crate::traits::Unsent;
use crate::types::{GroupId, Term};

impl<P, R> Shard<P, R> {
    /// Handles an input. An input for a moving group is queued instead, and one for a moved group is forwarded.
    pub(in crate::shard) fn route_input(&mut self, input: ShardInput<P, R>) {
        if self.moving.is_none() && self.moved_groups.is_empty() {
            return self.on_input(input); // the usual case
        }
        match input {
            ShardInput::Messages(envelopes) => self.route_messages(envelopes),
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

    /// Queues or forwards the messages for moving and moved groups, and handles the others.
    fn route_messages(&mut self, mut envelopes: Vec<Envelope>) {
        let diverted =
            envelopes.extract_if(.., |envelope| self.must_queue_or_forward(envelope.group));
        for envelope in diverted.collect::<Vec<_>>() {
            let group = envelope.group;
            if matches!(envelope.message, Message::Quiesce { .. }) {
                // `Quiesce` asks the follower of an idle group to suspend its election timer. The shard declines it with `WakeUp`,
                // because passing it on would allow this:
                // 1. The leader dies after it has sent `Quiesce`.
                // 2. The notification that the leader is down reaches the destination before the forwarded `Quiesce`.
                // 3. The follower suspends its timer, and never notices that its leader is dead.
                //
                // `WakeUp` is valid in any term, so the response can carry term zero.
                self.turn
                    .out
                    .send
                    .push(envelope.reply(Message::WakeUp, Term::ZERO));
            } else {
                self.queue_or_forward(group, ShardInput::Messages(vec![envelope]));
            }
        }
        self.on_input(ShardInput::Messages(envelopes));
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
