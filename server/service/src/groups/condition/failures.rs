//! The groups whose calls keep failing at this node, whatever the cause.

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
    pub member: NodeId,
    /// `None`: it has succeeded.
    began: Option<Instant>,
}

impl Failures {
    pub fn attempt(&self, group: GroupId, member: NodeId) -> Attempt<'_> {
        Attempt {
            failures: self,
            group,
            member,
            began: Some(Instant::now()),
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
    pub fn succeed(mut self) {
        self.began = None;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        match self.began {
            None => self.failures.on_success(self.group),
            Some(began) if began.elapsed() < LONG_WAIT => {}
            Some(_) => self
                .failures
                .on_failure(self.group, self.member, Instant::now()),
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
