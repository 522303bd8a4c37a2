//! The frequent inputs of a turn, sorted by replica.
//!
//! A turn over thousands of groups does not fit into the processor's cache. So a replica takes all its inputs of a
//! turn in a row, and is asked for its effects right then. The inputs of one replica keep their order. A rare input
//! has the queue run first, so that it overtakes nothing.

use bytes::Bytes;

use super::Shard;
use super::replica::Replica;
use super::turn::Turn;
use crate::error::{ProposeError, ReadError};
use crate::prefetch;
use crate::raft::effects::Input;
use crate::raft::message::Envelope;
use crate::types::{GroupId, Index};

/// The queue keeps room for so many steps after a tick without more.
const IDLE_STEPS: usize = 64;
/// So many replicas are looked up together, ahead of their prefetch.
const LOCATED: usize = 16;

/// An input for one replica.
pub(super) enum Step<P, R> {
    /// The replica is only to be visited.
    Visit,
    Tick,
    Propose(Bytes, P),
    Read(R),
    Message(Envelope),
    Durable(u64),
    Applied(Index),
}

/// See the module's documentation.
pub(super) struct RunQueue<P, R> {
    /// In the order in which they came.
    steps: Vec<Step<P, R>>,
    /// Stretches of `steps` that are for one group, from the first step to the end.
    stretches: Vec<(GroupId, usize, usize)>,
}

impl<P, R> Default for RunQueue<P, R> {
    fn default() -> Self {
        Self {
            steps: Vec::new(),
            stretches: Vec::new(),
        }
    }
}

impl<P, R> RunQueue<P, R> {
    pub fn push(&mut self, group: GroupId, step: Step<P, R>) {
        let at = self.steps.len();
        self.steps.push(step);
        match self.stretches.last_mut() {
            Some((last, _, end)) if *last == group => *end += 1,
            _ => self.stretches.push((group, at, at + 1)),
        }
    }

    /// Gives back the room that a burst has taken.
    pub fn shrink(&mut self) {
        let kept = IDLE_STEPS.max(4 * self.steps.len());
        self.steps.shrink_to(kept);
        self.stretches.shrink_to(kept);
    }
}

impl<P, R> Replica<P, R> {
    fn take_step(&mut self, turn: &mut Turn<P, R>, step: Step<P, R>) {
        match step {
            Step::Visit => {}
            Step::Tick => self.on_tick(turn),
            Step::Propose(payload, waiter) => self.on_propose(turn, payload, waiter),
            Step::Read(waiter) => self.on_read(turn, waiter),
            Step::Message(envelope) => {
                self.note_transfer(turn, &envelope);
                self.on_message(turn, envelope);
            }
            Step::Durable(number) => self.step(turn, Input::Durable(number)),
            Step::Applied(index) => self.on_applied(turn, index),
        }
    }
}

impl<P, R> Shard<P, R> {
    /// The replicas take their steps now, and are asked for their effects at the end of the turn.
    pub(super) fn run_steps(&mut self) {
        if !self.queue.steps.is_empty() {
            self.run_queue(|replica, turn| turn.dirty.push(replica.group));
        }
    }

    /// Each replica in the queue takes its steps, and is then given to `finish`, marked as dirty.
    pub(super) fn run_queue(
        &mut self,
        mut finish: impl FnMut(&mut Replica<P, R>, &mut Turn<P, R>),
    ) {
        let mut queue = std::mem::take(&mut self.queue);
        queue.stretches.sort_by_key(|stretch| stretch.0);
        let mut next = queue.stretches.chunk_by(|one, next| one.0 == next.0);
        let mut ahead = next.clone().skip(3).map(|stretches| stretches[0].0);
        let mut done = 0_usize;
        for (nth, stretches) in next.clone().enumerate() {
            if nth % LOCATED == 0 {
                self.groups.locate(ahead.by_ref().take(LOCATED));
            }
            next.next();
            self.groups
                .prefetch(next.clone().map(|stretches| stretches[0].0));
            for _ in stretches {
                let step =
                    |distance: usize| queue.steps.get(queue.stretches.get(done + distance)?.1);
                step(LOCATED).inspect(|step| prefetch::value(*step));
                prefetch::messages(|distance| match step(distance)? {
                    Step::Message(envelope) => Some(&envelope.message),
                    _ => None,
                });
                done += 1;
            }
            let group = stretches[0].0;
            let places = stretches.iter().flat_map(|&(_, first, end)| first..end);
            let steps = places.map(|at| std::mem::replace(&mut queue.steps[at], Step::Visit));
            if let Some(replica) = self.groups.get_mut(&group) {
                replica.is_dirty = true;
                replica.raft.reuse_effects(&mut self.turn.spare_effects);
                replica.learn_durable(&self.turn);
                steps.for_each(|step| replica.take_step(&mut self.turn, step));
                finish(replica, &mut self.turn);
            } else {
                steps.for_each(|step| self.step_without_replica(group, step));
            }
        }
        queue.steps.clear();
        queue.stretches.clear();
        self.queue = queue;
    }

    fn step_without_replica(&mut self, group: GroupId, step: Step<P, R>) {
        let out = &mut self.turn.out;
        match step {
            Step::Propose(_, waiter) => out
                .refused
                .push((waiter, ProposeError::UnknownGroup(group))),
            Step::Read(waiter) => out
                .reads
                .push((waiter, Err(ReadError::UnknownGroup(group)))),
            Step::Message(envelope) => self.answer_for_left(&envelope),
            Step::Tick => self.turn.clocks.forget(group),
            Step::Visit | Step::Durable(_) | Step::Applied(_) => {}
        }
    }
}
