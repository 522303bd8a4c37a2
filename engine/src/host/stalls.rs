//! Detects a disk that is stalled or slow.
//!
//! A *shard* is an event loop that runs many groups. At every tick, each shard checks how long its log writes and its calls of the
//! state machine are taking. The host (the node's engine) is stalled while any of its shards is.
//!
//! The *write timeout* is one election timeout, but at least 1 s.
//!
//! | Work in progress | Has taken | Result |
//! |---|---|---|
//! | A log write | Half the write timeout | The host is slow, until 5 s after the write. |
//! | A log write | The write timeout | The shard is stalled, until 3 write timeouts after the write. |
//! | A call of the state machine | 5 election timeouts | The shard is stalled, until the call returns. |

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::applying::ApplyStage;
use super::{Host, Inner};
use crate::state_machine::StateMachine;

/// A call of the state machine is stalled after this many election timeouts.
const APPLY_ELECTION_TIMEOUTS: u32 = 5;
/// The lower bound of the write timeout.
const MIN_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// After a stalled write, the shard counts as stalled for this many write timeouts. Otherwise a disk that takes seconds for each
/// write would look healthy between two writes.
const STALL_LINGER_TIMEOUTS: u32 = 3;

/// A write is slow after the write timeout divided by this number.
const SLOW_DIVISOR: u32 = 2;
/// After a slow write, the host counts as slow for this long.
const SLOW_PERIOD: Duration = Duration::from_secs(5);

/// The stall state of one shard.
#[derive(Default)]
pub(super) struct StallState {
    /// How much longer the shard counts as stalled because of its last stalled write.
    remaining_stall_time: Duration,
    /// Whether the shard is included in the host's count of stalled shards.
    is_counted: bool,
}

impl<M: StateMachine> Host<M> {
    /// Whether the disk is stalled: a recent log write took an election timeout (at least 1 s), or the current call of the state machine
    /// has taken several election timeouts. Groups whose entries wait for that work cannot respond, even if this node still leads them.
    pub fn is_stuck(&self) -> bool {
        self.inner.is_stuck()
    }

    /// Whether the disk is slow: a recent log write took at least half as long as a write that [`Self::is_stuck`] reports.
    #[doc(hidden)]
    pub fn is_slow(&self) -> bool {
        let last_slow_write_at = *self.inner.last_slow_write_at.lock();
        last_slow_write_at.is_some_and(|time| time.elapsed() < SLOW_PERIOD)
    }
}

impl<M: StateMachine> Inner<M> {
    pub(super) fn is_stuck(&self) -> bool {
        // A shard that applies entries inline, on its own thread, does not tick while the state machine hangs. It then cannot report
        // its stall, so this function also checks each shard's current call of the state machine (its apply stage) directly.
        let mut stages = self.apply_stages.iter();
        self.stalled_shards.load(Ordering::Relaxed) > 0
            || (self.parts.machine.applies_inline()
                && stages.any(|stage| self.is_apply_stalled(stage)))
    }

    /// Updates a shard's stall state. `log_wait_ticks` is the age of its oldest unfinished log write. That age is counted in ticks,
    /// so that a pause of the process is not a stall.
    pub(super) fn check_stall(&self, shard_id: usize, log_wait_ticks: u64, stall: &mut StallState) {
        let tick = self.config.tick;
        let waited = tick.saturating_mul(u32::try_from(log_wait_ticks).unwrap_or(u32::MAX));
        let write_timeout = self.election_timeout().max(MIN_WRITE_TIMEOUT);
        if waited >= write_timeout / SLOW_DIVISOR {
            *self.last_slow_write_at.lock() = Some(Instant::now());
        }
        stall.remaining_stall_time = if waited >= write_timeout {
            write_timeout * STALL_LINGER_TIMEOUTS
        } else {
            stall.remaining_stall_time.saturating_sub(tick)
        };
        let is_stalled = !stall.remaining_stall_time.is_zero()
            || self.is_apply_stalled(&self.apply_stages[shard_id]);
        let was_stalled = std::mem::replace(&mut stall.is_counted, is_stalled);
        if is_stalled && !was_stalled {
            self.stalled_shards.fetch_add(1, Ordering::Relaxed);
        } else if was_stalled && !is_stalled {
            self.stalled_shards.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Whether the stage's current call of the state machine has taken too long.
    fn is_apply_stalled(&self, stage: &ApplyStage<M>) -> bool {
        stage.busy_for() > self.election_timeout() * APPLY_ELECTION_TIMEOUTS
    }

    fn election_timeout(&self) -> Duration {
        self.config.tick * self.config.limits.election_ticks
    }
}
