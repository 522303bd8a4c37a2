//! Detects local followers that have fallen behind their leaders. The node's periodic health evaluation (`Health::step`) calls it.
//!
//! A follower whose client calls keep failing is tested: it requests a read index, and must apply the log up to that index. While
//! the test fails, the node forwards the group's calls to other members. Without the test:
//! 1. a follower needs a snapshot, which is delayed by a full disk or a slow link;
//! 2. the follower still receives heartbeats, so it counts as healthy;
//! 3. each call at its node times out, although the other members could serve it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::types::GroupId;

use super::{Action, Standing, StepContext};

/// The interval between two tests of one replica.
const TEST_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of tests in flight. They share the engine's request queues with clients.
const MAX_IN_FLIGHT: usize = 256;

/// The read index tests of this node's followers, by group.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// The replicas whose last test has failed.
    behind: BTreeSet<GroupId>,
    /// The earliest time of each replica's next test.
    next_test_at: BTreeMap<GroupId, Duration>,
    in_flight: BTreeSet<GroupId>,
}

impl Followers {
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
        // A replica is tested while its last test has failed, or while its client calls keep failing.
        let mut suspects = self.behind.clone();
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
