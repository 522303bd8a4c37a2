//! Tracks each Raft group's commits, so that `multiraft bench failover` can measure how long the groups stall when a node is killed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The commit times of each group. All times are nanoseconds since `origin`.
pub(super) struct CommitTimes {
    origin: Instant,
    /// Whether commits are recorded. Only `failover` needs them.
    is_recording: AtomicBool,
    /// The time at which a node was killed, or zero before the kill.
    killed_at: AtomicU64,
    /// The index of the killed node.
    victim: AtomicU64,
    /// The commit times, indexed by group id. Ids start at 1, so element 0 is unused.
    groups: Vec<GroupTimes>,
}

/// The commit times of one group. Zero means that there is no such commit yet.
#[derive(Default)]
struct GroupTimes {
    /// The time of the first commit at a surviving node after the kill.
    first_after_kill: AtomicU64,
    /// The time of the latest commit.
    latest: AtomicU64,
    /// The longest time between two commits since the kill.
    longest_gap: AtomicU64,
}

impl CommitTimes {
    pub fn new(groups: u32) -> Self {
        Self {
            origin: Instant::now(),
            is_recording: AtomicBool::new(false),
            killed_at: AtomicU64::new(0),
            victim: AtomicU64::new(0),
            groups: (0..=groups).map(|_| GroupTimes::default()).collect(),
        }
    }

    fn nanos_since_origin(&self, at: Instant) -> u64 {
        u64::try_from((at - self.origin).as_nanos()).unwrap_or(u64::MAX)
    }

    pub fn start_recording(&self) {
        self.is_recording.store(true, Ordering::Relaxed);
    }

    /// Starts the measurement: records that the node with the index `victim` is killed now. Returns the current time.
    pub fn record_kill(&self, victim: usize) -> Instant {
        let now = Instant::now();
        self.victim.store(victim as u64, Ordering::Relaxed);
        self.killed_at
            .store(self.nanos_since_origin(now), Ordering::Release);
        now
    }

    /// Records a commit of the group at the node with the index `leader`.
    pub fn record_commit(&self, group: u32, leader: usize, at: Instant) {
        if !self.is_recording.load(Ordering::Relaxed) {
            return;
        }
        let (times, at) = (&self.groups[group as usize], self.nanos_since_origin(at));
        let latest = times.latest.swap(at, Ordering::Relaxed);
        if self.killed_at.load(Ordering::Acquire) == 0 {
            return;
        }
        if leader as u64 != self.victim.load(Ordering::Relaxed)
            && times.first_after_kill.load(Ordering::Relaxed) == 0
        {
            times.first_after_kill.store(at, Ordering::Relaxed);
        }
        if latest > 0 {
            times
                .longest_gap
                .fetch_max(at.saturating_sub(latest), Ordering::Relaxed);
        }
    }

    /// Ends the measurement. The time since each group's latest commit counts as a gap too.
    pub fn end(&self) {
        let (now, killed_at) = (
            self.nanos_since_origin(Instant::now()),
            self.killed_at.load(Ordering::Relaxed),
        );
        for times in &self.groups {
            let latest = times.latest.load(Ordering::Relaxed).max(killed_at);
            times
                .longest_gap
                .fetch_max(now.saturating_sub(latest), Ordering::Relaxed);
        }
    }

    /// Returns the time from the kill until the group's first commit at another node, or `None` if it has had none.
    pub fn recovery_time(&self, group: u32) -> Option<Duration> {
        let first_after_kill = self.groups[group as usize]
            .first_after_kill
            .load(Ordering::Relaxed);
        let since = first_after_kill.checked_sub(self.killed_at.load(Ordering::Relaxed))?;
        (first_after_kill > 0).then(|| Duration::from_nanos(since))
    }

    /// Returns the group's longest time between two commits since the kill.
    pub fn longest_gap(&self, group: u32) -> Duration {
        Duration::from_nanos(
            self.groups[group as usize]
                .longest_gap
                .load(Ordering::Relaxed),
        )
    }
}
