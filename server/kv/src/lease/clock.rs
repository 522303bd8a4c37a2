//! Measures the ages of a group's leases. The age is the time since the last renewal during which the group had a leader.
//!
//! Only the leader measures time, and only within its `Tenure`: the continuous period in which it has led the group. From time to time
//! it logs the ages in a [`LeaseCheckpoint`]. The next leader continues from the last checkpoint. The time between that checkpoint and
//! the next leader's start is not counted, which prolongs the leases.
//!
//! A new leader does not count the time that has passed while it was a follower. The rule prevents this sequence:
//!
//! 1. Node A restarts, and is elected.
//! 2. A reports a lease's remaining TTL from the last checkpoint.
//! 3. Node B takes over. It has kept running, and so has seen more time pass since that checkpoint.
//! 4. B expires the lease earlier than A has reported.

use std::time::{Duration, Instant};

use super::Lease;
use super::checkpoint::LeaseCheckpoint;

/// The range of intervals between checkpoints under a stable leader; see [`Clock::needs_checkpoint`].
const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_mins(5);
/// The minimum time that a checkpoint must add to a lease's age. Less is not worth a log entry.
const MIN_UNLOGGED_TIME: Duration = Duration::from_millis(50);

/// The times from which the ages of one group's leases are computed.
#[derive(Debug)]
pub(crate) struct Clock {
    /// The start of the current measurement: when this node loaded the group, or last called `Self::restart`.
    measured_since: Instant,
    /// The last applied checkpoint.
    checkpoint: LeaseCheckpoint,
    /// When this node applied the checkpoint.
    checkpointed_at: Instant,
    /// Whether the checkpoint has yet to be written to the on-disk store.
    is_unstored: bool,
    /// Whether a snapshot was made since the checkpoint. A snapshot omits the ages, so a new checkpoint must be logged for its receiver.
    has_newer_snapshot: bool,
}

/// A continuous period in which this node has served as the group's leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tenure {
    pub since: Instant,
    pub now: Instant,
}

impl Tenure {
    pub fn length(self) -> Duration {
        self.time_after(self.since)
    }

    /// Returns the length of the part of the tenure that lies after `moment`.
    fn time_after(self, moment: Instant) -> Duration {
        self.now.saturating_duration_since(moment.max(self.since))
    }
}

impl Default for Clock {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            measured_since: now,
            checkpoint: LeaseCheckpoint::default(),
            checkpointed_at: now,
            is_unstored: false,
            has_newer_snapshot: false,
        }
    }
}

impl Clock {
    /// Creates the clock of a group that is loaded from the store.
    pub fn load(checkpoint: Option<LeaseCheckpoint>) -> Self {
        Self {
            checkpoint: checkpoint.unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Returns a copy of the checkpoint if it has yet to be written to the store, and marks it as stored. The caller must write it,
    /// or call [`Self::mark_unstored`].
    pub fn take_unstored(&mut self) -> Option<LeaseCheckpoint> {
        std::mem::take(&mut self.is_unstored).then(|| self.checkpoint.clone())
    }

    pub fn mark_unstored(&mut self) {
        self.is_unstored = true;
    }

    /// Restarts the measurement, so that the time since the last checkpoint does not count. The callers do this at the first entry of
    /// each term, and while the group's leases are paused.
    pub fn restart(&mut self) {
        self.measured_since = Instant::now();
    }

    /// Records an applied checkpoint.
    pub fn on_checkpoint(&mut self, checkpoint: LeaseCheckpoint) {
        (self.checkpoint, self.checkpointed_at) = (checkpoint, Instant::now());
        (self.is_unstored, self.has_newer_snapshot) = (true, false);
    }

    /// Records that a snapshot of the group was made.
    pub fn on_snapshot(&mut self) {
        self.has_newer_snapshot = true;
    }

    /// Returns the tenure that this node has if it has led the group throughout the current measurement. The true tenure may be
    /// shorter, so ages that are computed from the result are upper bounds.
    pub fn longest_tenure(&self) -> Tenure {
        Tenure {
            since: self.measured_since,
            now: Instant::now(),
        }
    }

    /// Returns the part of a tenure that lies within the current measurement.
    pub fn measured_part_of(&self, tenure: Tenure) -> Tenure {
        let since = tenure.since.max(self.measured_since);
        Tenure { since, ..tenure }
    }

    /// Returns a lease's age, which is the larger of two times:
    /// - its age in the checkpoint, plus the part of the tenure after the checkpoint (zero if the checkpoint has no age for the lease);
    /// - the part of the tenure after the lease's last renewal.
    ///
    /// For example, a lease that was 40 s old in the previous leader's checkpoint is 45 s old after 5 s of a new tenure.
    pub fn age(&self, lease: &Lease, tenure: Tenure) -> Duration {
        let logged_age = self.checkpoint.age(lease.renewal_index);
        let age_from_checkpoint =
            logged_age.map(|age| age.saturating_add(tenure.time_after(self.checkpointed_at)));
        let age_from_renewal = tenure.time_after(lease.renewed_at);
        age_from_renewal.max(age_from_checkpoint.unwrap_or_default())
    }

    /// Whether a checkpoint is due. A change of leader loses the time that no checkpoint has logged, so that time must stay short.
    ///
    /// A checkpoint is due once the time since the lease's last renewal or checkpoint reaches the shortest of three intervals:
    /// - A tenth of the TTL, clamped to [`MIN_INTERVAL`] and [`MAX_INTERVAL`]. With long leases, checkpoints are thus so rare that an
    ///   idle group can still stop its heartbeats.
    /// - Half the TTL. A short lease that is renewed on time, before half its TTL has passed, thus needs no checkpoint.
    /// - A third of the tenure so far. A new leader thus logs early, so that leases expire even if the leader changes often.
    pub fn needs_checkpoint(&self, lease: &Lease, tenure: Tenure) -> bool {
        let ttl = lease.ttl_duration();
        let stable_interval = (ttl / 10).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let interval = stable_interval.min(ttl / 2).min(tenure.length() / 3);
        let unlogged_time = tenure.time_after(lease.renewed_at.max(self.checkpointed_at));
        self.has_newer_snapshot || unlogged_time >= interval.max(MIN_UNLOGGED_TIME)
    }

    /// Simulates the passing of time.
    #[cfg(test)]
    pub fn advance_time(&mut self, time: Duration) {
        self.measured_since -= time;
        self.checkpointed_at -= time;
    }
}
