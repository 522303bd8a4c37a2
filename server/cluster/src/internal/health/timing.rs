//! A timer for the rules of the node's health evaluation, which measures how long a state has lasted.
//!
//! The timer reads no clock. The caller passes each point in time as a `Duration` of its monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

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
