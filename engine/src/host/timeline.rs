//! Where the time of a request goes.
//!
//! The host stamps a proposal's [`Timeline`] as the proposal passes its threads. The shard itself reads no clock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use super::requests::Client;
use crate::block::Block;
use crate::shard::{ApplyTask, ShardInput, TurnEffects};
use crate::types::{GroupId, Index};

/// What a request waits for, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The caller's own checks and quotas.
    Admission,
    /// The turn of the group's shard.
    Queue,
    /// A place in the leader's log: forwarding, or an election.
    Leader,
    /// The sync of this node's log.
    Log,
    /// A majority, as far as that takes longer than the sync here.
    Peers,
    /// The turn in which the shard learns of the majority.
    Commit,
    /// The apply stage, which may be busy with other entries.
    Apply,
    /// The state machine.
    Store,
    /// The way back to the caller.
    Answer,
}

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

/// When each stage of one request has ended.
#[derive(Debug)]
pub struct Timeline {
    begin: Instant,
    /// Nanoseconds since the beginning; 0: the stage has not ended.
    ends: [AtomicU64; STAGES.len()],
}

impl Timeline {
    /// The timeline of a request that began then.
    pub fn new(begin: Instant) -> Arc<Self> {
        let ends = [const { AtomicU64::new(0) }; STAGES.len()];
        Arc::new(Self { begin, ends })
    }

    /// When the request began.
    pub fn begin(&self) -> Instant {
        self.begin
    }

    /// A stage has ended. The first stamp counts, so a retry adds to the stage at which the attempt failed.
    pub fn stamp(&self, stage: Stage, at: Instant) {
        let end = &self.ends[stage as usize];
        if end.load(Relaxed) == 0 {
            let nanos = u64::try_from((at - self.begin).as_nanos());
            end.store(nanos.unwrap_or(u64::MAX).max(1), Relaxed);
        }
    }

    /// Names and durations of the stages, which add up to the time until `end`. The time behind the last stamp belongs to
    /// the next stage: a request that is given up shows what it has waited for.
    pub fn stages(&self, end: Instant) -> Vec<(&'static str, Duration)> {
        let mut stages = Vec::new();
        let (mut name, mut until) = (STAGES[0].1, end - self.begin);
        for &(stage, own_name) in STAGES.iter().rev() {
            let nanos = self.ends[stage as usize].load(Relaxed);
            if nanos != 0 {
                let ended = Duration::from_nanos(nanos).min(until);
                stages.push((name, until.saturating_sub(ended)));
                (name, until) = (own_name, ended);
            } else if stages.is_empty() {
                name = own_name;
            }
        }
        stages.push((name, until));
        stages.retain(|(_, time)| !time.is_zero());
        stages.reverse();
        stages
    }
}

/// The timelines of the proposals in one shard.
#[derive(Default)]
pub(super) struct Timelines {
    /// The shard's newest batch.
    ticket: u64,
    unsynced: VecDeque<(u64, Arc<Timeline>)>,
    uncommitted: FxHashMap<GroupId, VecDeque<(Index, Arc<Timeline>)>>,
}

impl Timelines {
    /// A turn begins with these inputs.
    pub fn on_inputs<O, R>(&mut self, inputs: &[ShardInput<Client<O>, R>], now: Instant) {
        for input in inputs {
            if let ShardInput::Propose(_, _, client) = input {
                client.stamp(Stage::Queue, now);
            } else if let ShardInput::Durable(ticket) = input {
                let count = self.unsynced.partition_point(|(own, _)| own <= ticket);
                for (_, timeline) in self.unsynced.drain(..count) {
                    timeline.stamp(Stage::Log, now);
                }
            }
        }
    }

    /// The turn that began then has ended.
    pub fn on_effects<O, R>(&mut self, effects: &TurnEffects<Client<O>, R>, begin: Instant) {
        self.ticket = effects
            .write
            .as_ref()
            .map_or(self.ticket, |batch| batch.ticket);
        let mut end = None;
        for task in &effects.apply {
            if let ApplyTask::Await(group, index, _, client) = task
                && let Some(timeline) = &client.timeline
            {
                timeline.stamp(Stage::Leader, begin);
                self.unsynced.push_back((self.ticket, Arc::clone(timeline)));
                let waiting = self.uncommitted.entry(*group).or_default();
                waiting.push_back((*index, Arc::clone(timeline)));
            } else if let ApplyTask::Apply(group, blocks) = task
                && let Some(waiting) = self.uncommitted.get_mut(group)
            {
                let last = blocks.last().map_or(Index::ZERO, Block::last);
                let count = waiting.partition_point(|(index, _)| *index <= last);
                for (_, timeline) in waiting.drain(..count) {
                    timeline.stamp(Stage::Peers, begin);
                    timeline.stamp(Stage::Commit, *end.get_or_insert_with(Instant::now));
                }
            }
        }
    }

    /// Forgets the proposals that have ended in another way.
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
