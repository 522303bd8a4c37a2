//! Limits a log message to once per second, so that unauthenticated clients cannot flood the log.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PERIOD: Duration = Duration::from_secs(1);

/// The rate limit of one log message.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When the message was last logged.
    logged_at: Option<Instant>,
    /// The number of occurrences since then.
    count: u64,
}

impl Throttle {
    /// Counts one occurrence. Returns `None` if the message must be suppressed, and otherwise the number of occurrences since it
    /// was last logged, including this one.
    pub fn pass(&self) -> Option<u64> {
        self.pass_at(Instant::now())
    }

    fn pass_at(&self, now: Instant) -> Option<u64> {
        let State { logged_at, count } = &mut *self.0.lock();
        *count += 1;
        if logged_at.is_some_and(|at| now < at + PERIOD) {
            return None;
        }
        *logged_at = Some(now);
        Some(std::mem::take(count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_occurrences_are_counted_in_the_next_message() {
        let (throttle, now) = (Throttle::default(), Instant::now());
        let passed = [now, now, now, now + PERIOD].map(|at| throttle.pass_at(at));
        assert_eq!(passed, [Some(1), None, None, Some(3)]);
    }
}
