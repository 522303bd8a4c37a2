//! Suspends the deletion of old backups after a node's start and after a jump of its wall clock.
//!
//! Otherwise: 1. a single node has its bucket on a local disk, so both share one clock; 2. that clock jumps ahead by a week;
//! 3. all backups but the newest ones look expired.

use std::time::Duration;

use crate::retention::Keep;
use crate::time::Time;

/// The smallest clock jump that counts. A smaller one may be a pause between the readings of the two clocks.
const MIN_CLOCK_JUMP: Duration = Duration::from_secs(60);
/// The time after its boot within which a machine has synchronised its clock.
const HOLD_AFTER_START: Duration = Duration::from_secs(3600);

/// Tracks until when deletions are suspended.
pub struct Hold {
    /// The retention time.
    keep: Keep,
    /// The wall time at the monotonic clock's zero, as of the last reading.
    origin: Option<Time>,
    /// The end of the hold, by the monotonic clock.
    end: Duration,
}

impl Hold {
    pub fn new(keep: Keep) -> Self {
        Self {
            keep,
            origin: None,
            end: Duration::ZERO,
        }
    }

    /// Records a reading of both clocks, and returns how long deletions remain suspended.
    ///
    /// After a jump forwards, the hold lasts until the objects from before that jump have really expired.
    pub fn look(&mut self, wall: Time, monotonic: Duration) -> Option<Duration> {
        let origin = wall.minus(monotonic);
        match self.origin.replace(origin) {
            None => self.end = monotonic + self.keep.period().min(HOLD_AFTER_START),
            Some(last) if last < origin.minus(self.keep.margin().max(MIN_CLOCK_JUMP)) => {
                tracing::warn!(
                    "the clock has jumped ahead, so this node deletes no backup for the time of --backup-keep"
                );
                self.end = monotonic.saturating_add(self.keep.0);
            }
            // The clock has not jumped forwards.
            Some(_) => {}
        }
        self.end.checked_sub(monotonic).filter(|it| !it.is_zero())
    }
}
