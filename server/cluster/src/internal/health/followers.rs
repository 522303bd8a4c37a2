//! Detects local followers that have fallen behind their leaders. The node's periodic health evaluation (`Health::step`) calls it.
//!
//! A follower whose client calls keep failing is tested: it requests a read index, and must apply the log up to that index. While
//! the test fails, the node forwards the group's calls to other members. Without the test:
//! 1. a follower needs a snapshot, which is delayed by a full disk or a slow link;
//! 2. the follower still receives heartbeats, so it counts as healthy;
//! 3. each call at its node times out, although the other members could serve it.
//!
//! A watch never fails, however far it falls behind. The followers that have open streams are therefore tested too, in turn. A quiesced
//! follower has all entries, so it is left out once it has applied them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::types::GroupId;

use super::{Action, Standing, StepContext};

/// The interval between two tests of one replica.
const TEST_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of tests in flight. They share the engine's request queues with clients.
const MAX_IN_FLIGHT: usize = 256;

/// The interval between two samples of the followers that have open streams.
const SAMPLE_PERIOD: Duration = Duration::from_secs(5);
/// The size of a sample. A slow link or disk affects many groups, so a sample has all such followers while any replica is behind.
const SAMPLE_SIZE: usize = 64;

/// The read index tests of this node's followers, by group.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// The replicas whose last test has failed.
    behind: BTreeSet<GroupId>,
    /// The earliest time of each replica's next test.
    next_test_at: BTreeMap<GroupId, Duration>,
    in_flight: BTreeSet<GroupId>,
    /// The followers of the current sample whose test has not ended.
    sample: BTreeSet<GroupId>,
    /// The last group of the previous sample. The next one begins after it.
    last_sampled: Option<GroupId>,
    next_sample_at: Duration,
}

impl Followers {
    /// Draws the next sample from the sorted list of the followers that have open streams.
    pub fn draw_sample(&mut self, groups: &[GroupId]) {
        let (earlier, later) =
            groups.split_at(groups.partition_point(|group| Some(*group) <= self.last_sampled));
        let size = if self.behind.is_empty() {
            SAMPLE_SIZE
        } else {
            groups.len()
        };
        for &group in later.iter().chain(earlier).take(size) {
            self.sample.insert(group);
            self.last_sampled = Some(group);
        }
    }

    pub fn on_passed(&mut self, now: Duration, group: GroupId) {
        self.behind.remove(&group);
        self.finish_test(now, group);
    }

    pub fn on_failed(&mut self, now: Duration, group: GroupId) {
        self.behind.insert(group);
        self.finish_test(now, group);
    }

    fn finish_test(&mut self, now: Duration, group: GroupId) {
        self.in_flight.remove(&group);
        self.sample.remove(&group);
        self.next_test_at.insert(group, now + TEST_INTERVAL);
    }

    /// Starts the tests that are due, and returns the replicas that are behind.
    pub fn step(&mut self, context: StepContext, actions: &mut Vec<Action>) -> BTreeSet<GroupId> {
        // `Standing::Current` means that the replica has caught up at least once since it started.
        let is_serving_follower = |group: &GroupId| {
            let replica = context.observed.lookups.replica(*group);
            replica.standing == Standing::Current
                && replica
                    .leader
                    .is_some_and(|leader| leader != context.settings.node)
        };
        self.behind.retain(is_serving_follower);
        self.sample.retain(is_serving_follower);
        if context.observed.has_streams && context.now >= self.next_sample_at {
            self.next_sample_at = context.now + SAMPLE_PERIOD;
            actions.push(Action::ListWatchedFollowers);
        }
        // A replica is tested if it is in the sample, if its last test has failed, or while its client calls keep failing.
        let mut suspects = &self.behind | &self.sample;
        suspects.extend(
            context
                .observed
                .failing_calls
                .keys()
                .copied()
                .filter(is_serving_follower),
        );
        self.next_test_at
            .retain(|group, _| suspects.contains(group));

        // The replica that has waited longest comes first, so that replicas that stay behind do not starve the others.
        let testable: BTreeSet<_> = suspects
            .difference(&self.in_flight)
            .map(|group| {
                (
                    self.next_test_at.get(group).copied().unwrap_or_default(),
                    *group,
                )
            })
            .filter(|(next_test_at, _)| *next_test_at <= context.now)
            .collect();
        for (_, group) in testable
            .into_iter()
            .take(MAX_IN_FLIGHT - self.in_flight.len())
        {
            self.in_flight.insert(group);
            actions.push(Action::TestFollower(group));
        }
        self.behind.clone()
    }
}
