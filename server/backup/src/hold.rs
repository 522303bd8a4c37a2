//! Suspends the deletion of old backups after a node's start and after a jump of its wall clock.
//!
//! Such a suspension is a *hold*. It prevents this failure:
//! 1. A single node stores its backups on a local disk, so their ages come from its own clock.
//! 2. That clock jumps ahead by a week.
//! 3. All backups but the newest ones look expired, and are deleted.

use std::time::Duration;

use crate::retention::Keep;
use crate::time::Time;

/// The smallest change that counts as a clock jump. A smaller one may be a pause between reading the wall and monotonic clocks.
const MIN_CLOCK_JUMP: Duration = Duration::from_secs(60);
/// Upper bound for the hold after a start. A machine is assumed to synchronise its clock within this time after booting.
const HOLD_AFTER_START: Duration = Duration::from_secs(3600);

/// Tracks until when deletions are suspended.
pub struct Hold {
    /// The retention time.
    keep: Keep,
    /// The wall time minus the monotonic time at the last reading. A jump of the wall clock changes this difference.
    clock_offset: Option<Time>,
    /// The end of the hold, by the monotonic clock.
    end: Duration,
}

impl Hold {
    /// Creates the hold for a bucket with this retention.
    pub fn new(keep: Keep) -> Self {
        Self {
            keep,
            clock_offset: None,
            end: Duration::ZERO,
        }
    }

    /// Records a reading of both clocks, and returns how long deletions remain suspended.
    ///
    /// The result is `None` if deletions are allowed. After a jump forwards, the hold lasts for the whole retention time, so that the
    /// objects from before the jump have really expired when it ends.
    pub fn look(&mut self, wall: Time, monotonic: Duration) -> Option<Duration> {
        let clock_offset = wall.minus(monotonic);
        match self.clock_offset.replace(clock_offset) {
            // The first reading follows the node's start. `period` is the interval between two rounds of deletions.
            None => self.end = monotonic + self.keep.period().min(HOLD_AFTER_START),
            // `margin` is the extra time for which backups are kept after they expire, so a smaller jump is harmless.
            Some(previous_offset)
                if previous_offset < clock_offset.minus(self.keep.margin().max(MIN_CLOCK_JUMP)) =>
            {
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
