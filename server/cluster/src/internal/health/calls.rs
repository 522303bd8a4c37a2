//! Tracks the failed and slow client calls of a node, for call routing and for the node's health evaluation. Each outcome is recorded
//! immediately, because the routing of the next call depends on it.
//!
//! A node sends each call to a *member*, which is a node with a replica of the call's group. A *streak* is a run of consecutive failed
//! calls of one group.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId};

/// A call that ends without success after this long counts as failed, even if its client has cancelled it. A member that has had a
/// call for this long counts as slow.
pub const LONG_WAIT: Duration = Duration::from_millis(400);
/// The minimum duration of a streak that is reported. A shorter streak may be caused by an election.
const MIN_FAILING_TIME: Duration = Duration::from_secs(4);
/// How long a failure or a slow call is remembered. A successful call ends a streak at once.
const FAILURE_LIFETIME: Duration = Duration::from_secs(8);
/// How long a stream stays open on a replica that is out of service. An election or a replica's start takes less time.
const STREAM_OUTAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The groups whose calls keep failing at this node, and the members that have recently been slow, whatever the cause.
#[derive(Debug, Default)]
pub struct Calls {
    streaks: BTreeMap<GroupId, Streak>,
    /// The last time at which a member was slow with a group's call, or declined it.
    last_slow_at: BTreeMap<(GroupId, NodeId), Duration>,
}

/// Consecutive failed calls of one group: the times of the first and last failure, and the member to which the last failed call was
/// sent.
#[derive(Debug)]
struct Streak {
    first: Duration,
    last: Duration,
    member: NodeId,
}

impl Calls {
    /// Records that a member was slow with a group's call, or declined it.
    pub fn on_slow(&mut self, now: Duration, group: GroupId, member: NodeId) {
        self.last_slow_at.insert((group, member), now);
    }

    /// Records a call to a member of the group that has failed.
    pub fn on_failure(&mut self, now: Duration, group: GroupId, member: NodeId) {
        let ongoing = self
            .streaks
            .get(&group)
            .filter(|streak| now < streak.last + FAILURE_LIFETIME);
        let streak = Streak {
            first: ongoing.map_or(now, |streak| streak.first),
            last: now,
            member,
        };
        self.streaks.insert(group, streak);
    }

    /// Records a successful call, which ends the group's streak of failures.
    pub fn on_success(&mut self, group: GroupId) {
        self.streaks.remove(&group);
    }

    /// Whether any group has a streak of failures. If none has, a success need not be recorded.
    pub fn has_streaks(&self) -> bool {
        !self.streaks.is_empty()
    }

    /// Whether the member has recently been slow with this group, so that other members should get its calls first.
    pub fn was_recently_slow(&self, now: Duration, group: GroupId, member: NodeId) -> bool {
        self.last_slow_at
            .get(&(group, member))
            .is_some_and(|at| now < *at + FAILURE_LIFETIME)
    }

    /// Forgets old outcomes. Returns the groups whose streak has lasted `MIN_FAILING_TIME`, each with the member of its last failure.
    pub fn failing(&mut self, now: Duration) -> BTreeMap<GroupId, NodeId> {
        self.last_slow_at
            .retain(|_, at| now < *at + FAILURE_LIFETIME);
        self.streaks
            .retain(|_, streak| now < streak.last + FAILURE_LIFETIME);
        let streaks = self.streaks.iter();
        let long = streaks.filter(|(_, streak)| streak.last >= streak.first + MIN_FAILING_TIME);
        long.map(|(group, streak)| (*group, streak.member))
            .collect()
    }
}

/// Decides when a client stream ends because its replica is out of service.
#[derive(Debug, Default)]
pub struct OutageTimer {
    outage: Option<Outage>,
}

/// A period in which a replica is out of service. It ends when it has not been observed for `STREAM_OUTAGE_TIMEOUT`.
#[derive(Debug, Clone, Copy)]
struct Outage {
    first_seen_at: Duration,
    last_seen_at: Duration,
}

impl OutageTimer {
    /// Records that the replica is out of service. Returns whether the outage has lasted long enough to end the stream.
    pub fn on_outage(&mut self, now: Duration) -> bool {
        let ongoing = self
            .outage
            .filter(|outage| now < outage.last_seen_at + STREAM_OUTAGE_TIMEOUT);
        let first_seen_at = ongoing.map_or(now, |outage| outage.first_seen_at);
        self.outage = Some(Outage {
            first_seen_at,
            last_seen_at: now,
        });
        now >= first_seen_at + STREAM_OUTAGE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_streak_without_a_gap_or_a_success_is_reported() {
        let mut calls = Calls::default();
        let (group, member) = (GroupId(7), NodeId::new(2).expect("not 0"));
        for (second, want) in [(100, None), (101, None), (120, None), (125, Some(&member))] {
            let now = Duration::from_secs(second);
            calls.on_failure(now, group, member);
            assert_eq!(calls.failing(now).get(&group), want, "{second}");
        }
        calls.on_success(group);
        assert!(calls.failing(Duration::from_secs(125)).is_empty());
    }
}
