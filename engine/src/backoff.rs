//! Exponential backoff with jitter, for reconnecting to a peer or retrying a request.

use std::time::Duration;

use rand::RngExt;

/// A delay that doubles after each attempt, up to a maximum.
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Creates a backoff whose delay starts at `min` and grows to `max`.
    pub fn between(min: Duration, max: Duration) -> Self {
        Self {
            min,
            max,
            next: min,
        }
    }

    /// Resets the delay to its minimum, after a successful attempt.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// Sleeps for a random time between half of the delay and all of it, so that many callers do not retry together.
    pub async fn pause(&mut self) {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        let jitter = pause.mul_f64(rand::rng().random_range(0.0..0.5));
        tokio::time::sleep(pause / 2 + jitter).await;
    }
}
