//! Tracks each Raft group's commits, so that `multiraft bench failover` can measure how long the groups stall when a node is killed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The commit times of each group. All times are nanoseconds since `origin`.
pub(super) struct Tracks {
    origin: Instant,
    /// The time at which a node was killed, or zero before the kill.
    killed_at: AtomicU64,
    /// The index of the killed node.
    victim: AtomicU64,
    /// The commit times, indexed by group id. Ids start at 1, so element 0 is unused.
    groups: Vec<Track>,
}

/// The commit times of one group. Zero means that there is no such commit yet.
#[derive(Default)]
struct Track {
    /// The time of the first commit at a surviving node after the kill.
    first: AtomicU64,
    /// The time of the latest commit.
    last: AtomicU64,
    /// The longest time between two commits since the kill.
    gap: AtomicU64,
}

impl Tracks {
    pub fn new(groups: u32) -> Self {
        Self {
            origin: Instant::now(),
            killed_at: AtomicU64::new(0),
            victim: AtomicU64::new(0),
            groups: (0..=groups).map(|_| Track::default()).collect(),
        }
    }

    fn nanos(&self, at: Instant) -> u64 {
        u64::try_from((at - self.origin).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Starts the measurement: records that the node with the index `victim` is killed now. Returns the current time.
    pub fn begin(&self, victim: usize) -> Instant {
        let now = Instant::now();
        self.victim.store(victim as u64, Ordering::Relaxed);
        self.killed_at.store(self.nanos(now), Ordering::Release);
        now
    }

    /// Records a commit of the group at the node with the index `leader`.
    pub fn record(&self, group: u32, leader: usize, at: Instant) {
        let (track, at) = (&self.groups[group as usize], self.nanos(at));
        let last = track.last.swap(at, Ordering::Relaxed);
        if self.killed_at.load(Ordering::Acquire) == 0 {
            return;
        }
        if leader as u64 != self.victim.load(Ordering::Relaxed)
            && track.first.load(Ordering::Relaxed) == 0
        {
            track.first.store(at, Ordering::Relaxed);
        }
        if last > 0 {
            track
                .gap
                .fetch_max(at.saturating_sub(last), Ordering::Relaxed);
        }
    }

    /// Ends the measurement. The time since each group's latest commit counts as a gap too.
    pub fn end(&self) {
        let (now, killed_at) = (
            self.nanos(Instant::now()),
            self.killed_at.load(Ordering::Relaxed),
        );
        for track in &self.groups {
            let last = track.last.load(Ordering::Relaxed).max(killed_at);
            track
                .gap
                .fetch_max(now.saturating_sub(last), Ordering::Relaxed);
        }
    }

    /// Returns the time from the kill until the group's first commit at another node, or `None` if it has had none.
    pub fn first(&self, group: u32) -> Option<Duration> {
        let first = self.groups[group as usize].first.load(Ordering::Relaxed);
        let since = first.checked_sub(self.killed_at.load(Ordering::Relaxed))?;
        (first > 0).then(|| Duration::from_nanos(since))
    }

    /// Returns the group's longest time between two commits since the kill.
    pub fn gap(&self, group: u32) -> Duration {
        Duration::from_nanos(self.groups[group as usize].gap.load(Ordering::Relaxed))
    }
}
