//! Breaks the latency of a proposal down into stages.
//!
//! A *shard* is an event loop that runs many groups, and one iteration of that loop is a *turn*. A turn takes inputs and returns
//! effects, such as a batch of log writes. The shard reads no clock. The host, which is the code that drives the shards, therefore
//! inspects the inputs and effects of each turn, and records the end of each stage in the proposal's [`Timeline`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use super::requests::Client;
use crate::block::Block;
use crate::shard::{ApplyTask, ShardInput, TurnEffects};
use crate::types::{GroupId, Index};

/// The stages of a proposal, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The caller's own checks and quotas.
    Admission,
    /// Waiting in the input queue of the group's shard.
    Queue,
    /// Waiting for an index in the leader's log, which includes forwarding or an election.
    Leader,
    /// The sync of this node's log.
    Log,
    /// The additional wait for replication to a majority after the local sync.
    Peers,
    /// The turn that commits the entry.
    Commit,
    /// Waiting for the state machine, which may be busy with other entries.
    Apply,
    /// The call in which the state machine applies the entry.
    Store,
    /// Delivering the response to the caller.
    Answer,
}

/// Each stage with its name, in the order of [`Stage`].
const STAGES: [(Stage, &str); 9] = [
    (Stage::Admission, "admission"),
    (Stage::Queue, "queue"),
    (Stage::Leader, "leader"),
    (Stage::Log, "log"),
    (Stage::Peers, "peers"),
    (Stage::Commit, "commit"),
    (Stage::Apply, "apply"),
    (Stage::Store, "store"),
    (Stage::Answer, "answer"),
];

/// The end time of each stage of one request.
#[derive(Debug)]
pub struct Timeline {
    begin: Instant,
    /// Nanoseconds since `begin`, or 0 if the stage has not ended.
    ends: [AtomicU64; STAGES.len()],
    /// The log index of the proposal's last attempt, or 0 while it has none.
    index: AtomicU64,
}

impl Timeline {
    /// Creates the timeline of a request that began at `begin`.
    pub fn new(begin: Instant) -> Arc<Self> {
        let ends = [const { AtomicU64::new(0) }; STAGES.len()];
        let index = AtomicU64::new(0);
        Arc::new(Self { begin, ends, index })
    }

    /// The log index of the proposal's entry. The value is final only once the proposal has returned its output.
    #[doc(hidden)]
    pub fn index(&self) -> Index {
        Index(self.index.load(Relaxed))
    }

    /// When the request began.
    pub fn begin(&self) -> Instant {
        self.begin
    }

    /// Records the end of a stage, unless it is already recorded. A retried proposal thus keeps the ends of its failed attempt.
    /// The time of the retry counts towards the first stage that the failed attempt did not complete.
    pub fn stamp(&self, stage: Stage, at: Instant) {
        let end = &self.ends[stage as usize];
        if end.load(Relaxed) == 0 {
            let nanos = u64::try_from((at - self.begin).as_nanos());
            end.store(nanos.unwrap_or(u64::MAX).max(1), Relaxed);
        }
    }

    /// Returns the name and duration of each stage. The durations add up to the time from the request's beginning to `end`.
    ///
    /// - The first stage after the last recorded one is still in progress, and lasts until `end`. An abandoned request thus shows
    ///   what it waited for.
    /// - The time of any earlier stage without a record counts towards the next recorded stage.
    /// - Stages that took no time are omitted.
    ///
    /// For example, `Queue` has ended at 1 s, `Log` at 3 s, and `end` is at 10 s. The result is queue 1 s, log 2 s and peers 7 s.
    pub fn stages(&self, end: Instant) -> Vec<(&'static str, Duration)> {
        let mut stages = Vec::new();
        // A stage starts at the closest recorded end before it, or else at the request's beginning. The loop therefore walks from the last
        // stage to the first. `later_name` and `later_end` hold the name and the end of the stage whose start the loop is looking for.
        let (mut later_name, mut later_end) = (STAGES[0].1, end - self.begin);
        for &(stage, name) in STAGES.iter().rev() {
            let end_nanos = self.ends[stage as usize].load(Relaxed);
            if end_nanos != 0 {
                let stage_end = Duration::from_nanos(end_nanos).min(later_end);
                stages.push((later_name, later_end.saturating_sub(stage_end)));
                (later_name, later_end) = (name, stage_end);
            } else if stages.is_empty() {
                // Neither this stage nor a later one has ended. The earliest such stage is the one in progress.
                later_name = name;
            }
        }
        stages.push((later_name, later_end));
        stages.retain(|(_, time)| !time.is_zero());
        stages.reverse();
        stages
    }
}

/// The timelines of the proposals that are in progress in one shard.
#[derive(Default)]
pub(super) struct Timelines {
    /// The sequence number ("ticket") of the shard's newest batch of log writes.
    newest_ticket: u64,
    /// The proposals that wait for the local log's sync, each with the ticket of the batch that writes its entry.
    unsynced: VecDeque<(u64, Arc<Timeline>)>,
    /// The proposals of each group that wait to be committed, each with its log index.
    uncommitted: FxHashMap<GroupId, VecDeque<(Index, Arc<Timeline>)>>,
}

impl Timelines {
    /// Records the stages that end when a turn begins with these inputs.
    pub fn on_inputs<O, R>(&mut self, inputs: &[ShardInput<Client<O>, R>], now: Instant) {
        for input in inputs {
            if let ShardInput::Propose(_, _, client) = input {
                client.stamp(Stage::Queue, now);
            } else if let ShardInput::Durable(ticket) = input {
                let count = self
                    .unsynced
                    .partition_point(|(batch_ticket, _)| batch_ticket <= ticket);
                for (_, timeline) in self.unsynced.drain(..count) {
                    timeline.stamp(Stage::Log, now);
                }
            }
        }
    }

    /// Records the stages that ended in the turn that has returned `effects`.
    pub fn on_effects<O, R>(&mut self, effects: &TurnEffects<Client<O>, R>, turn_start: Instant) {
        self.newest_ticket = effects
            .write
            .as_ref()
            .map_or(self.newest_ticket, |batch| batch.ticket);
        let mut turn_end = None; // The clock is read at most once, and only if a traced proposal is committed.
        for task in &effects.apply {
            // `Await` means that a proposal has got its log index. `Apply` means that entries are committed.
            if let ApplyTask::Await(group, index, _, client) = task
                && let Some(timeline) = &client.timeline
            {
                timeline.stamp(Stage::Leader, turn_start);
                timeline.index.store(index.0, Relaxed);
                self.unsynced
                    .push_back((self.newest_ticket, Arc::clone(timeline)));
                let waiting = self.uncommitted.entry(*group).or_default();
                waiting.push_back((*index, Arc::clone(timeline)));
            } else if let ApplyTask::Apply(group, blocks) = task
                && let Some(waiting) = self.uncommitted.get_mut(group)
            {
                let last_committed = blocks.last().map_or(Index::ZERO, Block::last);
                let count = waiting.partition_point(|(index, _)| *index <= last_committed);
                for (_, timeline) in waiting.drain(..count) {
                    timeline.stamp(Stage::Peers, turn_start);
                    timeline.stamp(Stage::Commit, *turn_end.get_or_insert_with(Instant::now));
                }
            }
        }
    }

    /// Drops the timelines of proposals that ended without being committed. Such a timeline has no reference outside this struct.
    pub fn prune(&mut self) {
        self.uncommitted.retain(|_, waiting| {
            waiting.retain(|(_, timeline)| Arc::strong_count(timeline) > 1);
            !waiting.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_add_up_and_an_unfinished_request_shows_what_it_waits_for() {
        use Stage::{Log, Peers, Queue, Store};
        // Each case has the recorded stage ends and the expected durations, in seconds. The request ends after 10 s.
        for (stamps, want) in [
            (&[][..], &[("admission", 10)][..]),
            (&[(Queue, 1), (Queue, 5)], &[("queue", 1), ("leader", 9)]),
            (
                &[(Queue, 1), (Log, 3)],
                &[("queue", 1), ("log", 2), ("peers", 7)],
            ),
            (
                &[(Peers, 2), (Log, 3), (Store, 9)],
                &[("log", 2), ("store", 7), ("answer", 1)],
            ),
        ] {
            let timeline = Timeline::new(Instant::now());
            let at = |seconds| timeline.begin() + Duration::from_secs(seconds);
            for &(stage, seconds) in stamps {
                timeline.stamp(stage, at(seconds));
            }
            let stages = timeline.stages(at(10)).into_iter();
            let stages: Vec<_> = stages.map(|(name, time)| (name, time.as_secs())).collect();
            assert_eq!(stages, want);
        }
    }
}
