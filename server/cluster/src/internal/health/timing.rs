//! Timers for the rules of the node's health evaluation: how long a state has lasted, and when an action may be repeated.
//!
//! The timers read no clock. The caller passes each point in time as a `Duration` of its monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

/// The longest pause of a [`Backoff`].
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The time since which each key has been observed without a gap.
#[derive(Debug)]
pub(super) struct FirstSeenTimes<K>(BTreeMap<K, Duration>);

impl<K> Default for FirstSeenTimes<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Copy + Ord> FirstSeenTimes<K> {
    /// Starts the time of each new key at `now`, and drops the keys that are missing from `keys`.
    pub fn update(&mut self, now: Duration, keys: impl Iterator<Item = K> + Clone) {
        if !keys.clone().eq(self.0.keys().copied()) {
            let first_seen = |key| (key, self.0.get(&key).copied().unwrap_or(now));
            self.0 = keys.map(first_seen).collect();
        }
    }

    /// Returns the keys that have lasted longer than `age`, each with the time at which it appeared.
    pub fn older_than(&self, now: Duration, age: Duration) -> impl Iterator<Item = (K, Duration)> {
        let all = self.0.iter().map(|(key, since)| (*key, *since));
        all.filter(move |(_, since)| now > *since + age)
    }

    /// Returns how long a key has been observed, or zero for an unknown key.
    pub fn age(&self, now: Duration, key: K) -> Duration {
        self.0
            .get(&key)
            .map_or(Duration::ZERO, |since| now.saturating_sub(*since))
    }
}

/// A pause that doubles with each attempt.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    next_attempt_at: Duration,
    pause: Duration,
}

impl Backoff {
    /// Whether the pause after the last attempt has passed.
    pub fn is_due(&self, now: Duration) -> bool {
        now >= self.next_attempt_at
    }

    /// Records an attempt, and doubles the pause before the next one. The pause is at least `first_pause`.
    pub fn on_attempt(&mut self, now: Duration, first_pause: Duration) {
        self.pause = (2 * self.pause).max(first_pause).min(MAX_BACKOFF);
        self.next_attempt_at = now + self.pause;
    }
}
