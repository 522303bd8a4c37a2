//! The ages of a group's leases: the time since their last renewal during which the group had a leader.
//!
//! Only the leader's clock counts. In each term it starts from the last [`Checkpoint`], so the time between two terms is left
//! out. The time since the last checkpoint is lost with the leader, and prolongs the leases.
//!
//! A new leader does not use what it measured as a follower. Otherwise: 1. a node restarts, is elected, and reports the time
//! of the last checkpoint; 2. a node that kept running takes over; 3. it ends the lease before the reported time.

use std::time::{Duration, Instant};

use super::Lease;
use super::checkpoint::Checkpoint;

/// The range of intervals between checkpoints under a stable leader; see [`Clock::needs_checkpoint`].
const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Less time than this is not worth an entry.
const NEGLIGIBLE: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct Clock {
    /// When this node applied the first entry of the current term, or loaded the group.
    term_began: Instant,
    checkpoint: Checkpoint,
    /// When this node applied the checkpoint.
    checkpointed: Instant,
    /// The store lacks the checkpoint.
    is_unstored: bool,
    /// A snapshot was made since the checkpoint. Its receiver needs another one.
    is_missed: bool,
}

/// A stretch of time in which this node has served the group as its leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tenure {
    pub since: Instant,
    pub now: Instant,
}

impl Tenure {
    pub fn length(self) -> Duration {
        self.after(self.since)
    }

    /// The part of it after `moment`.
    fn after(self, moment: Instant) -> Duration {
        self.now.saturating_duration_since(moment.max(self.since))
    }
}

impl Default for Clock {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            term_began: now,
            checkpoint: Checkpoint::default(),
            checkpointed: now,
            is_unstored: false,
            is_missed: false,
        }
    }
}

impl Clock {
    /// The clock of a group that is loaded from the store.
    pub fn load(checkpoint: Option<Checkpoint>) -> Self {
        Self {
            checkpoint: checkpoint.unwrap_or_default(),
            ..Self::default()
        }
    }

    /// The checkpoint, if the store lacks it. The caller writes it, or calls [`Self::mark_unstored`].
    pub fn take_unstored(&mut self) -> Option<Checkpoint> {
        std::mem::take(&mut self.is_unstored).then(|| self.checkpoint.clone())
    }

    pub fn mark_unstored(&mut self) {
        self.is_unstored = true;
    }

    /// The first entry of a term is applied, or the time up to now does not count.
    pub fn on_term(&mut self) {
        self.term_began = Instant::now();
    }

    /// A checkpoint is applied.
    pub fn on_checkpoint(&mut self, checkpoint: Checkpoint) {
        (self.checkpoint, self.checkpointed) = (checkpoint, Instant::now());
        (self.is_unstored, self.is_missed) = (true, false);
    }

    /// A snapshot of the group is made.
    pub fn on_snapshot(&mut self) {
        self.is_missed = true;
    }

    /// The current term up to now. No tenure in this term is longer, so an age within it is an upper bound.
    pub fn term(&self) -> Tenure {
        Tenure {
            since: self.term_began,
            now: Instant::now(),
        }
    }

    /// The part of a tenure that lies in the current term.
    pub fn in_term(&self, tenure: Tenure) -> Tenure {
        let since = tenure.since.max(self.term_began);
        Tenure { since, ..tenure }
    }

    pub fn age(&self, lease: &Lease, tenure: Tenure) -> Duration {
        let logged = self.checkpoint.age(lease.renewed_by);
        let logged = logged.map(|age| age.saturating_add(tenure.after(self.checkpointed)));
        tenure.after(lease.renewed).max(logged.unwrap_or_default())
    }

    /// Whether a change of leader would prolong the lease by too much.
    ///
    /// A stable leader lets a tenth of the TTL pass, within the range of intervals, and at most half of it. A short lease that
    /// is renewed on time thus needs no checkpoint, and a long one lets its group quiesce. A new leader lets a third of its
    /// tenure pass, so leases age however often leaders change.
    pub fn needs_checkpoint(&self, lease: &Lease, tenure: Tenure) -> bool {
        let ttl = lease.granted();
        let stable = (ttl / 10).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let interval = stable.min(ttl / 2).min(tenure.length() / 3);
        let unlogged = tenure.after(lease.renewed.max(self.checkpointed));
        self.is_missed || unlogged >= interval.max(NEGLIGIBLE)
    }

    /// This much time passes.
    #[cfg(test)]
    pub fn pass(&mut self, time: Duration) {
        self.term_began -= time;
        self.checkpointed -= time;
    }
}
