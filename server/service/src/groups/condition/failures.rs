//! The groups whose calls keep failing at this node, and the members that have lately been slow, whatever the cause.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;

/// A call that ends without an outcome after so long has failed, also if its client has given up.
const LONG_WAIT: Duration = Duration::from_millis(400);
/// A streak of this length is more than an election.
const LONG_STREAK: Duration = Duration::from_secs(4);
/// A streak ends with a success, or after so long without a failure.
const MEMORY: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(crate) struct Failures {
    streaks: Mutex<BTreeMap<GroupId, Streak>>,
    /// A success takes no lock while this is false.
    has_streaks: AtomicBool,
    /// When a member last kept a group's call waiting, or declined it.
    late: Mutex<BTreeMap<(GroupId, NodeId), Instant>>,
}

struct Streak {
    first: Instant,
    last: Instant,
    member: NodeId,
}

/// A call that waits for its group.
pub(crate) struct Attempt<'a> {
    failures: &'a Failures,
    group: GroupId,
    /// The member that is to serve it.
    member: NodeId,
    /// When that member got it.
    asked: Instant,
    began: Instant,
    has_succeeded: bool,
}

impl Failures {
    pub fn attempt(&self, group: GroupId, member: NodeId) -> Attempt<'_> {
        let began = Instant::now();
        Attempt {
            asked: began,
            failures: self,
            group,
            member,
            began,
            has_succeeded: false,
        }
    }

    /// The groups with a long streak, each with the member of its last failure.
    pub fn lasting(&self) -> Vec<(GroupId, NodeId)> {
        let mut streaks = self.streaks.lock();
        streaks.retain(|_, streak| streak.last.elapsed() < MEMORY);
        let long = streaks
            .iter()
            .filter(|(_, streak)| streak.last - streak.first >= LONG_STREAK);
        long.map(|(group, streak)| (*group, streak.member))
            .collect()
    }

    /// Whether other members are to get the group's calls first.
    pub fn is_late(&self, group: GroupId, member: NodeId) -> bool {
        let late = self.late.lock();
        (late.get(&(group, member))).is_some_and(|at| at.elapsed() < MEMORY)
    }

    fn on_late(&self, group: GroupId, member: NodeId) {
        let mut late = self.late.lock();
        if late.insert((group, member), Instant::now()).is_none() && late.len().is_power_of_two() {
            late.retain(|_, at| at.elapsed() < MEMORY);
        }
    }

    fn on_failure(&self, group: GroupId, member: NodeId, last: Instant) {
        let mut streaks = self.streaks.lock();
        let open = streaks
            .get(&group)
            .filter(|streak| last - streak.last < MEMORY);
        let first = open.map_or(last, |streak| streak.first);
        streaks.insert(
            group,
            Streak {
                first,
                last,
                member,
            },
        );
        self.has_streaks.store(true, Ordering::Relaxed);
    }

    fn on_success(&self, group: GroupId) {
        if self.has_streaks.load(Ordering::Relaxed) {
            let mut streaks = self.streaks.lock();
            streaks.remove(&group);
            if let Some(old) = streaks
                .first_entry()
                .filter(|streak| streak.get().last.elapsed() >= MEMORY)
            {
                old.remove();
            }
            self.has_streaks
                .store(!streaks.is_empty(), Ordering::Relaxed);
        }
    }
}

impl Attempt<'_> {
    /// The call goes to this member next.
    pub fn pass_to(&mut self, member: NodeId) {
        if member != self.member {
            self.failures.on_late(self.group, self.member);
            (self.member, self.asked) = (member, Instant::now());
        }
    }

    pub fn succeed(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        if now - self.asked >= LONG_WAIT {
            self.failures.on_late(self.group, self.member);
        }
        if self.has_succeeded {
            self.failures.on_success(self.group);
        } else if now - self.began >= LONG_WAIT {
            self.failures.on_failure(self.group, self.member, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_streak_without_a_gap_or_a_success_is_reported() {
        let (failures, group, member) = (
            Failures::default(),
            GroupId(7),
            NodeId::new(2).expect("not 0"),
        );
        let start = Instant::now();
        for (second, want) in [(100, 0), (101, 0), (120, 0), (125, 1)] {
            failures.on_failure(group, member, start + Duration::from_secs(second));
            assert_eq!(failures.lasting(), vec![(group, member); want], "{second}");
        }
        failures.attempt(group, member).succeed();
        assert_eq!(failures.lasting(), []);
    }
}
