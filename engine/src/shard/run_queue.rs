//! Queues the frequent inputs of a shard's replicas, and runs them grouped by replica.
//!
//! A *shard* is an event loop that runs the replicas of many groups, and a *turn* is one iteration of that loop. A queued input is
//! called a *step*.
//!
//! The state of thousands of groups does not fit into the CPU cache. Each replica therefore handles all its steps together, and
//! its effects (messages, writes and so on) are collected right afterwards. The steps of one replica keep their order. Rare kinds
//! of input bypass the queue. The shard runs the queued steps before each rare input, so that this input cannot overtake a step.

use bytes::Bytes;

use super::Shard;
use super::replica::Replica;
use super::replicas::Slot;
use super::turn::Turn;
use crate::error::{ProposeError, ReadError};
use crate::prefetch;
use crate::raft::effects::Input;
use crate::raft::message::Envelope;
use crate::types::GroupId;

/// The minimum capacity to which the queue shrinks, as a number of steps.
const MIN_CAPACITY: usize = 64;
/// The number of groups that are looked up together in advance, to load their slots of `Shard::groups` into the CPU cache.
const LOOKUP_BATCH: usize = 16;
/// The first step of a `StepRange` is prefetched this many ranges before it runs.
const STEP_PREFETCH_DISTANCE: usize = 16;

/// An input for one replica. `P` is the client that waits for a proposal, and `R` the client that waits for a read.
pub(super) enum Step<P, R> {
    /// No input. The replica is visited only to collect its effects, and to receive the acknowledgements and reports of applied
    /// entries that were [postponed](super::postponed) until a visit.
    Visit,
    Tick,
    Propose(Bytes, P),
    Read(R),
    Message(Envelope),
    /// The replica's write with this number is durable.
    Durable(u64),
}

/// Consecutive steps in the queue that belong to one group.
struct StepRange {
    group: GroupId,
    /// The position of the first step.
    start: usize,
    /// The position after the last step.
    end: usize,
}

/// The inputs that the replicas have not handled yet.
pub(super) struct RunQueue<P, R> {
    /// The steps in order of arrival.
    steps: Vec<Step<P, R>>,
    /// Divides `steps` by group. For example, steps for the groups 7, 7, 3, 7 form three ranges. Sorting the ranges brings each group's
    /// steps together without moving them.
    ranges: Vec<StepRange>,
}

impl<P, R> Default for RunQueue<P, R> {
    fn default() -> Self {
        Self {
            steps: Vec::new(),
            ranges: Vec::new(),
        }
    }
}

impl<P, R> RunQueue<P, R> {
    pub fn push(&mut self, group: GroupId, step: Step<P, R>) {
        let position = self.steps.len();
        self.steps.push(step);
        match self.ranges.last_mut() {
            Some(last) if last.group == group => last.end += 1,
            _ => self.ranges.push(StepRange {
                group,
                start: position,
                end: position + 1,
            }),
        }
    }

    /// Returns an upper bound for the number of replicas that have steps.
    pub fn max_visits(&self) -> usize {
        self.ranges.len()
    }

    /// Frees the capacity that a burst has allocated, but leaves space for four times the current steps.
    pub fn shrink(&mut self) {
        let capacity = MIN_CAPACITY.max(4 * self.steps.len());
        self.steps.shrink_to(capacity);
        self.ranges.shrink_to(capacity);
    }
}

impl<P, R> Replica<P, R> {
    fn run_step(&mut self, turn: &mut Turn<P, R>, step: Step<P, R>) {
        match step {
            Step::Visit => {}
            Step::Tick => self.on_tick(turn),
            Step::Propose(payload, waiter) => self.on_propose(turn, payload, waiter),
            Step::Read(waiter) => self.on_read(turn, waiter),
            Step::Message(envelope) => {
                // The shard tracks leadership transfers, to balance the leaders over the nodes.
                self.on_leadership_message(turn, &envelope);
                self.on_message(turn, envelope);
            }
            Step::Durable(number) => self.step(turn, Input::Durable(number)), // `step` passes an input to Raft
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Runs the queued steps, but leaves the collection of their effects to the end of the turn.
    pub(super) fn run_steps(&mut self) {
        if !self.queue.steps.is_empty() {
            self.run_queue(|replica, turn| turn.dirty.push(replica.group));
        }
    }

    /// Runs each replica's steps, and then calls `finish` on that replica.
    ///
    /// The replica is *dirty* at that point: it has effects to collect. `finish` must either collect them, or add the replica to
    /// [`Turn::dirty`], the list of replicas whose effects are collected later.
    pub(super) fn run_queue(
        &mut self,
        mut finish: impl FnMut(&mut Replica<P, R>, &mut Turn<P, R>),
    ) {
        let mut queue = std::mem::take(&mut self.queue);
        queue.ranges.sort_by_key(|range| range.group); // the sort is stable, so each group's steps keep their order
        let ranges_by_group = queue
            .ranges
            .chunk_by(|left, right| left.group == right.group);
        // Each iteration of the loop runs one group's steps. Before that, it prefetches data for later iterations into the CPU cache,
        // which affects only the speed. The prefetching has three cursors:
        // - `later_groups` yields the groups after the current one, whose replicas are prefetched.
        // - `groups_to_look_up` yields the groups whose slots in `self.groups`, the table of replicas, are prefetched.
        // - `ranges_done` is the current position in `queue.ranges`, from which later steps are found.
        let mut later_groups = ranges_by_group.clone();
        // `self.groups.prefetch` below looks three groups ahead, so the batched lookups start after those.
        let mut groups_to_look_up = ranges_by_group
            .clone()
            .skip(3)
            .map(|ranges| ranges[0].group);
        let mut ranges_done = 0_usize;
        for (groups_done, ranges) in ranges_by_group.enumerate() {
            // Prefetch the table slots of the next `LOOKUP_BATCH` groups.
            if groups_done % LOOKUP_BATCH == 0 {
                self.groups
                    .prefetch_table_entries(groups_to_look_up.by_ref().take(LOOKUP_BATCH));
            }
            // Prefetch the replicas of the next three groups.
            later_groups.next(); // skips the current group
            self.groups
                .prefetch(later_groups.clone().map(|ranges| ranges[0].group));
            // Prefetch later steps and their messages, once for each range of the current group.
            for _ in ranges {
                // Returns the first step of the range at position `ranges_done + distance`.
                let step_ahead = |distance: usize| {
                    queue
                        .steps
                        .get(queue.ranges.get(ranges_done + distance)?.start)
                };
                step_ahead(STEP_PREFETCH_DISTANCE).inspect(|step| prefetch::value(*step));
                prefetch::messages(|distance| match step_ahead(distance)? {
                    Step::Message(envelope) => Some(&envelope.message),
                    _ => None,
                });
                ranges_done += 1;
            }
            // Run this group's steps. Each is moved out of the queue, and a `Visit` is left as a placeholder.
            let group = ranges[0].group;
            let positions = ranges.iter().flat_map(|range| range.start..range.end);
            let steps = positions
                .map(|position| std::mem::replace(&mut queue.steps[position], Step::Visit));
            if let Some(Slot { replica, postponed }) = self.groups.slot_mut(group) {
                replica.is_dirty = true;
                replica.raft.reuse_effects(&mut self.turn.spare_effects); // saves an allocation
                replica.poll_write(&self.turn); // informs Raft if the replica's last write has become durable
                postponed.deliver(replica, &mut self.turn);
                steps.for_each(|step| replica.run_step(&mut self.turn, step));
                finish(replica, &mut self.turn);
                postponed.plan(replica);
            } else {
                steps.for_each(|step| self.step_without_replica(group, step));
            }
        }
        queue.steps.clear();
        queue.ranges.clear();
        self.queue = queue;
    }

    /// Handles a step for a group that has no replica on this shard.
    fn step_without_replica(&mut self, group: GroupId, step: Step<P, R>) {
        let out = &mut self.turn.out;
        match step {
            Step::Propose(_, waiter) => out
                .refused
                .push((waiter, ProposeError::UnknownGroup(group))),
            Step::Read(waiter) => out
                .reads
                .push((waiter, Err(ReadError::UnknownGroup(group)))),
            // A peer may be asking about a group that this node has left, or never had.
            Step::Message(envelope) => {
                self.turn.groups_of_peers.insert(group);
                self.respond_after_leaving(&envelope);
                self.respond_without_replica(&envelope);
            }
            Step::Tick => self.turn.tick_scheduler.remove(group), // stops further ticks
            Step::Visit | Step::Durable(_) => {}                  // no response is expected
        }
    }
}
