//! How long groups paused when a node died.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Of each group, what it has committed since a node died.
pub(super) struct Tracks {
    epoch: Instant,
    /// When the node died, and which; zero: none did.
    died: AtomicU64,
    victim: AtomicU64,
    groups: Vec<Track>,
}

/// Nanoseconds since the epoch.
#[derive(Default)]
struct Track {
    first: AtomicU64,
    last: AtomicU64,
    gap: AtomicU64,
}

impl Tracks {
    pub fn new(groups: u32) -> Self {
        Self {
            epoch: Instant::now(),
            died: AtomicU64::new(0),
            victim: AtomicU64::new(0),
            groups: (0..=groups).map(|_| Track::default()).collect(),
        }
    }

    fn nanos(&self, at: Instant) -> u64 {
        u64::try_from((at - self.epoch).as_nanos()).unwrap_or(u64::MAX)
    }

    /// The node dies now.
    pub fn begin(&self, victim: usize) -> Instant {
        let now = Instant::now();
        self.victim.store(victim as u64, Ordering::Relaxed);
        self.died.store(self.nanos(now), Ordering::Release);
        now
    }

    pub fn note(&self, group: u32, leader: usize, at: Instant) {
        let (track, at) = (&self.groups[group as usize], self.nanos(at));
        let last = track.last.swap(at, Ordering::Relaxed);
        if self.died.load(Ordering::Acquire) == 0 {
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

    /// Nothing more counts: who has committed nothing since has paused until now.
    pub fn end(&self) {
        let (now, died) = (
            self.nanos(Instant::now()),
            self.died.load(Ordering::Relaxed),
        );
        for track in &self.groups {
            let last = track.last.load(Ordering::Relaxed).max(died);
            track
                .gap
                .fetch_max(now.saturating_sub(last), Ordering::Relaxed);
        }
    }

    /// From the death until the group committed something at another node.
    pub fn first(&self, group: u32) -> Option<Duration> {
        let first = self.groups[group as usize].first.load(Ordering::Relaxed);
        let since = first.checked_sub(self.died.load(Ordering::Relaxed))?;
        (first > 0).then(|| Duration::from_nanos(since))
    }

    /// The longest time between two commits since then.
    pub fn gap(&self, group: u32) -> Duration {
        Duration::from_nanos(self.groups[group as usize].gap.load(Ordering::Relaxed))
    }
}
