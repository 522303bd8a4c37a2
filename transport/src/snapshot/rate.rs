//! The rate limit that all outgoing snapshots share.

use std::time::Duration;

/// A token bucket for the chunks in which snapshots are sent. It reads no clock: the caller passes the time since a fixed origin.
///
/// A transfer reserves the bytes of its next chunk, and gets the time at which it may send them. Reservations are served in order,
/// so no transfer starves another. In any `t` seconds, at most `t * bytes_per_second` bytes plus one chunk are sent.
#[derive(Debug)]
pub struct RateLimit {
    bytes_per_second: u64,
    /// The time at which all earlier reservations have been sent at the configured rate.
    next_free: Duration,
}

impl RateLimit {
    /// Creates a limit in bytes per second; 0 means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second,
            next_free: Duration::ZERO,
        }
    }

    /// Reserves `bytes`, and returns the earliest time at which they may be sent: `now` or later.
    pub fn reserve(&mut self, bytes: usize, now: Duration) -> Duration {
        if self.bytes_per_second == 0 {
            return now;
        }
        let send_at = self.next_free.max(now);
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(self.bytes_per_second);
        self.next_free = send_at + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        send_at
    }
}
