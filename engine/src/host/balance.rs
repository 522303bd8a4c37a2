//! Balances the load of a node's shards, which are the event loops that run its groups.
//!
//! A shard's *load* is its busy time in thousandths of the elapsed time. If the loads differ enough, the busiest shard moves one
//! group to the least busy shard.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::Inner;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;

/// The time between two load measurements.
const INTERVAL: Duration = Duration::from_secs(2);
/// The load below which a shard keeps all its groups.
const MIN_LOAD: u64 = 500;
/// A group moves only if the loads of the busiest and the least busy shard differ by at least this much.
const MIN_LOAD_GAP: u64 = 250;

/// The total time in nanoseconds that a shard has spent in its event loop and in applying entries.
#[derive(Debug, Default)]
pub(super) struct BusyTime(AtomicU64);

impl BusyTime {
    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }

    pub fn add(&self, time: Duration) {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.0.fetch_add(nanos, Ordering::Relaxed);
    }
}

/// The time of the last measurement, and each shard's total busy time at that point.
pub(super) struct Balancer {
    measured_at: Instant,
    busy_nanos: Vec<u64>,
}

impl Balancer {
    pub fn new(shards: usize) -> Self {
        Self {
            measured_at: Instant::now(),
            busy_nanos: vec![0; shards],
        }
    }

    /// Asks the busiest shard to move work to the least busy one, if their loads differ enough.
    pub fn rebalance<M: StateMachine>(&mut self, inner: &Inner<M>) {
        let elapsed = self.measured_at.elapsed();
        if elapsed < INTERVAL {
            return;
        }
        self.measured_at = Instant::now();
        let counters = inner.busy_times.iter().zip(&mut self.busy_nanos);
        let loads: Vec<u64> = counters
            .map(|(busy, previous_nanos)| {
                let total_nanos = busy.0.load(Ordering::Relaxed);
                let nanos = total_nanos - std::mem::replace(previous_nanos, total_nanos);
                nanos * 1000 / u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)
            })
            .collect();
        let Some((from, to, share)) = plan_move(&loads) else {
            return;
        };
        // Busy time is recorded only when the work ends, so a shard that hangs while it applies entries looks idle. It must not
        // receive a group.
        if inner.apply_stages[to as usize].busy_for() >= inner.config.tick {
            return;
        }
        // `Relieve` makes the source shard move the group whose load is closest to `share`.
        let request = ShardInput::Relieve(to, share);
        if inner.mailboxes[from].push(request).is_err() {
            tracing::debug!("a rebalancing request was dropped: the host is stopping");
        }
    }
}

/// Returns the source shard, the target shard, and the share to move, in thousandths of the source's load. Moving that share
/// would make both loads equal. For example, loads of 900 and 100 give 444, which is 400 of 900. Returns `None` if no move is needed.
fn plan_move(loads: &[u64]) -> Option<(usize, u32, u32)> {
    let shards = || loads.iter().copied().zip(0..);
    let (max_load, from) = shards().max_by_key(|&(load, _)| load)?;
    let (min_load, to) = shards().min_by_key(|&(load, _)| load)?;
    let gap = max_load - min_load;
    // This is `(gap / 2) / max_load`, in thousandths.
    let share = u32::try_from(gap * 500 / max_load.max(1)).unwrap_or(0);
    (max_load >= MIN_LOAD && gap >= MIN_LOAD_GAP).then_some((from as usize, to, share))
}

#[cfg(test)]
mod tests {
    use super::plan_move;

    #[test]
    fn a_busy_shard_moves_half_of_the_load_difference() {
        for (loads, expected) in [
            (vec![900, 100], Some((0, 1, 444))),
            (vec![300, 1000, 200], Some((1, 2, 400))),
            (vec![1000, 800], None),
            (vec![400, 0], None),
            (vec![1000], None),
            (vec![], None),
        ] {
            assert_eq!(plan_move(&loads), expected, "{loads:?}");
        }
    }
}
