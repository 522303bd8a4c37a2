//! Whether the host's disk hangs. Each shard checks its log writes and its apply stage at every tick.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::applying::ApplyStage;
use super::{Host, Inner};
use crate::state_machine::StateMachine;

/// Election timeouts that a call of the state machine may take.
const APPLY_ELECTION_TIMEOUTS: u32 = 5;
/// A write of the log may take an election timeout, and at least this long.
const MIN_LOG_TIMEOUT: Duration = Duration::from_secs(1);
/// A late write counts for so many times that limit. Otherwise a disk that takes seconds for each write would count as well
/// between two of them.
const PROBATION_TIMEOUTS: u32 = 3;

/// A write is slow from this part of that limit on, and counts as such for [`SLOW_MEMORY`].
const SLOW_DIVISOR: u32 = 2;
const SLOW_PERIOD: Duration = Duration::from_secs(5);

/// What one shard has seen.
#[derive(Default)]
pub(super) struct Stall {
    /// How much longer the last late write counts.
    probation: Duration,
    is_counted: bool,
}

impl<M: StateMachine> Host<M> {
    /// Whether the disk hangs: a write of the log has lately taken an election timeout, or the state machine has been at one
    /// call for several. Groups whose entries are behind it answer nobody, though they may have a leader here.
    pub fn is_stuck(&self) -> bool {
        let inner = &self.inner;
        // A shard that hangs in an inline round has no tick.
        inner.stalled_shards.load(Ordering::Relaxed) > 0
            || (inner.parts.machine.applies_inline()
                && inner
                    .appliers
                    .iter()
                    .any(|stage| inner.is_apply_stuck(stage)))
    }

    /// Whether a write of the log has lately come near the limit of [`Self::is_stuck`].
    #[doc(hidden)]
    pub fn is_slow(&self) -> bool {
        let slow_at = *self.inner.slow_at.lock();
        slow_at.is_some_and(|time| time.elapsed() < SLOW_PERIOD)
    }
}

impl<M: StateMachine> Inner<M> {
    /// The log's wait is counted in ticks, so a pause of the process is no stall of the log.
    pub(super) fn check_stall(&self, shard_id: usize, log_wait_ticks: u64, stall: &mut Stall) {
        let tick = self.config.tick;
        let waited = tick.saturating_mul(u32::try_from(log_wait_ticks).unwrap_or(u32::MAX));
        let timeout = self.election_timeout().max(MIN_LOG_TIMEOUT);
        if waited >= timeout / SLOW_DIVISOR {
            *self.slow_at.lock() = Some(Instant::now());
        }
        stall.probation = if waited >= timeout {
            timeout * PROBATION_TIMEOUTS
        } else {
            stall.probation.saturating_sub(tick)
        };
        let is_stalled =
            !stall.probation.is_zero() || self.is_apply_stuck(&self.appliers[shard_id]);
        let was_stalled = std::mem::replace(&mut stall.is_counted, is_stalled);
        if is_stalled && !was_stalled {
            self.stalled_shards.fetch_add(1, Ordering::Relaxed);
        } else if was_stalled && !is_stalled {
            self.stalled_shards.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn is_apply_stuck(&self, stage: &ApplyStage<M>) -> bool {
        stage.busy_for() > self.election_timeout() * APPLY_ELECTION_TIMEOUTS
    }

    fn election_timeout(&self) -> Duration {
        self.config.tick * self.config.limits.election_ticks
    }
}
