//! Slows the busiest groups while they hurt the others, and only then.
//!
//! All groups share threads, the log and the links, so no order of requests protects a light group from a heavy one. The node
//! therefore watches the latencies of light groups. Without a heavy group it learns their usual tail. With one, a tail well
//! above that lowers the ceiling on every group's rate, and a good tail raises it slowly. The ceiling never falls below the
//! guaranteed rate, and there is none without three light groups: one tenant must not be able to slow the others
//! by slow requests of its own.
//!
//! A decision comes too late for a sudden flood. So beside light groups a group's rate also grows by steps, as in TCP's slow start.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// Latencies behind one decision.
const WINDOW: usize = 100;
/// Their tail is the highest latency that so many groups have had.
const WITNESSES: usize = 3;
/// Good decisions in a row after which the ceiling rises faster.
const STREAK: u32 = 20;
/// The ceiling ends if there is no decision for so long.
const STALE: Duration = Duration::from_secs(5);
/// A heavy group counts for so long after its last request.
const HEAVY_TIME: Duration = Duration::from_secs(2);
/// A tail that is so many times the usual one lowers the ceiling.
const TOLERANCE: f64 = 1.3;
/// So many times the usual tail take the ceiling from the highest to the lowest in two decisions.
const FLOOD: f64 = 6.0;
/// The highest ceiling, in guaranteed rates.
const HIGHEST: u32 = 64;
/// Beside light groups, a group's rate is at most so many times its load of the last second: it doubles three times a second.
const GROWTH: f64 = 3.0;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Fairness {
    guaranteed: AtomicU32,
    /// Units a second; 0: there is none.
    ceiling: AtomicU32,
    has_light_groups: AtomicBool,
    seen: Mutex<Samples>,
    pub throttled: Counter,
}

#[derive(Debug, Default)]
struct Samples {
    latencies: Vec<(Duration, GroupId)>,
    streak: u32,
    /// Seconds of the usual tail.
    usual: Option<f64>,
    heavy: Option<Instant>,
    /// The highest load of a group, as it was at `heavy`. It fades as loads do.
    peak: f64,
    decided: Option<Instant>,
}

impl Fairness {
    pub fn guarantee(&self, units: u32) {
        if self.guaranteed.swap(units, Relaxed) != units {
            self.release();
        }
    }

    fn release(&self) {
        self.has_light_groups.store(false, Relaxed);
        self.ceiling.store(0, Relaxed);
    }

    pub fn guaranteed(&self) -> u32 {
        self.guaranteed.load(Relaxed)
    }

    fn ceiling(&self) -> u32 {
        self.ceiling.load(Relaxed)
    }

    /// Whether there are light groups to protect.
    pub fn is_active(&self) -> bool {
        self.has_light_groups.load(Relaxed)
    }

    /// Units a second for a group with this load.
    pub fn rate(&self, load: f64) -> Option<f64> {
        let grown = (GROWTH * load).max(self.guaranteed().into());
        self.is_active().then(|| match self.ceiling() {
            0 => grown,
            ceiling => grown.min(ceiling.into()),
        })
    }

    pub fn is_heavy(&self, load: f64) -> bool {
        2.0 * load >= f64::from(self.guaranteed())
    }

    pub fn on_heavy(&self, load: f64, now: Instant) {
        let mut seen = self.seen.lock();
        let faded = seen
            .heavy
            .map_or(0.0, |at| seen.peak * (-(now - at).as_secs_f64()).exp());
        (seen.heavy, seen.peak) = (Some(now).max(seen.heavy), faded.max(load));
    }

    pub fn on_light(&self, group: GroupId, latency: Duration, now: Instant) {
        let mut seen = self.seen.lock();
        seen.latencies.push((latency, group));
        if seen.latencies.len() < WINDOW {
            return;
        }
        seen.latencies.sort_unstable();
        let mut groups = BTreeSet::new();
        let Some((tail, _)) = seen
            .latencies
            .drain(..)
            .rev()
            .filter(|(_, group)| groups.insert(*group))
            .nth(WITNESSES - 1)
        else {
            return;
        };
        let tail = tail.as_secs_f64().max(1e-6);
        seen.decided = Some(now);
        let is_calm = seen.heavy.is_none_or(|at| now - at > HEAVY_TIME);
        let least = self.guaranteed();
        self.has_light_groups.store(least > 0, Relaxed);
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "an estimate"
        )]
        let peak = seen.peak as u32;
        let highest = least.saturating_mul(HIGHEST);
        let ceiling = Some(self.ceiling())
            .filter(|ceiling| *ceiling > 0)
            .unwrap_or(highest);
        let is_first = seen.usual.is_none();
        let is_good = seen.usual.is_some_and(|usual| tail <= usual * TOLERANCE);
        if is_calm || ceiling == least {
            // What the lowest ceiling does not mend becomes usual, slowly: a disk may have become slower.
            let weight = if is_calm || is_good { 0.1 } else { 0.01 };
            seen.usual = Some(
                seen.usual
                    .map_or(tail, |usual| usual * (tail / usual).powf(weight)),
            );
        }
        seen.streak = if is_calm || is_good {
            seen.streak.saturating_add(1)
        } else {
            0
        };
        let next = if is_first {
            // Beside a group that is heavy from the start, the usual tail is learned in one window at the lowest ceiling.
            if seen.usual.is_some() { highest } else { least }
        } else if seen.streak > STREAK {
            // A window may have missed the rare, large requests of a throttled group, so doubling would release a flood.
            ceiling.saturating_add(if is_calm {
                ceiling
            } else {
                ceiling.div_ceil(8)
            })
        } else if is_calm || is_good {
            ceiling.saturating_add(ceiling.div_ceil(16))
        } else {
            // What a flood writes meanwhile stalls the others again later, when log and store tidy up.
            let is_flood = seen.usual.is_some_and(|usual| tail > usual * FLOOD);
            // A ceiling far above every group's load slows none of them.
            (ceiling.min(peak.saturating_mul(2)) / if is_flood { 8 } else { 2 }).max(least)
        };
        self.ceiling
            .store(if next < highest { next } else { 0 }, Relaxed);
    }

    pub fn tend(&self, now: Instant) {
        if self.seen.lock().decided.is_some_and(|at| now - at > STALE) {
            self.release();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ceiling after so many windows, in which so many of ten groups see this latency and the others 2 ms.
    fn after(fairness: &Fairness, now: Instant, windows: usize, groups: u32, millis: u64) -> u32 {
        for group in (0..10).cycle().take(windows * WINDOW) {
            fairness.on_light(
                GroupId(group),
                Duration::from_millis(if group < groups { millis } else { 2 }),
                now,
            );
        }
        fairness.ceiling()
    }

    #[test]
    fn the_ceiling_follows_the_latency_of_light_groups() {
        let (fairness, now) = (Fairness::default(), Instant::now());
        fairness.guarantee(1000);
        let windows = |count, millis| after(&fairness, now, count, 3, millis);
        assert_eq!(
            (windows(5, 2), windows(1, 9), windows(30, 2)),
            (0, 0, 0),
            "no group is to blame"
        );
        fairness.on_heavy(1e5, now);
        assert_eq!(
            after(&fairness, now, 5, 2, 900),
            0,
            "two groups are no evidence"
        );
        assert_eq!((windows(1, 9), windows(9, 9)), (32_000, 1000));
        assert!((1001..2000).contains(&windows(5, 2)));
        assert_eq!(windows(400, 9), 0, "throttling has not helped");
        assert_eq!(windows(2, 90), 1000, "a flood");
        assert!(
            (3000..10_000).contains(&windows(26, 2)),
            "it is not released at once"
        );
        fairness.tend(now + 2 * STALE);
        assert_eq!(fairness.ceiling(), 0, "no light group is left");
    }

    #[test]
    fn beside_light_groups_a_rate_grows_with_the_load_and_stops_where_it_hurts() {
        let (fairness, now) = (Fairness::default(), Instant::now());
        fairness.guarantee(1000);
        assert_eq!(fairness.rate(0.0), None, "a group alone has no limit");
        after(&fairness, now, 5, 0, 0);
        let rates = || [0.0, 2000.0, 1e6].map(|load| fairness.rate(load));
        assert_eq!(rates(), [1000.0, 6000.0, 3e6].map(Some));
        fairness.on_heavy(2000.0, now);
        after(&fairness, now, 1, 3, 9);
        assert_eq!(rates(), [1000.0, 2000.0, 2000.0].map(Some));
        fairness.tend(now + 2 * STALE);
        assert_eq!(rates(), [None; 3]);
    }

    #[test]
    fn a_harmless_group_that_is_heavy_from_the_start_is_slowed_for_one_window() {
        let (fairness, now) = (Fairness::default(), Instant::now());
        fairness.guarantee(1000);
        fairness.on_heavy(1e5, now);
        assert_eq!(
            [1, 1, 9].map(|windows| after(&fairness, now, windows, 0, 0)),
            [1000, 0, 0]
        );
    }
}
