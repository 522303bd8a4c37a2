//! Messages that strangers can cause are logged once a second at most.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PERIOD: Duration = Duration::from_secs(1);

/// When a message was last logged, and how often it was due since.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<(Option<Instant>, u64)>);

impl Throttle {
    /// A message is due. If it is to be logged, returns how many it stands for.
    pub fn pass(&self) -> Option<u64> {
        self.pass_at(Instant::now())
    }

    fn pass_at(&self, now: Instant) -> Option<u64> {
        let (last, count) = &mut *self.0.lock();
        *count += 1;
        if last.is_some_and(|last| now < last + PERIOD) {
            return None;
        }
        *last = Some(now);
        Some(std::mem::take(count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_message_stands_for_all_since_the_last() {
        let (throttle, now) = (Throttle::default(), Instant::now());
        let passed = [now, now, now, now + PERIOD].map(|at| throttle.pass_at(at));
        assert_eq!(passed, [Some(1), None, None, Some(3)]);
    }
}
