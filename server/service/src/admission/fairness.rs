//! Throttles the heaviest users of the node, but only while a shared resource is saturated.
//!
//! A *user* is a group or a client address, and its *load* is its recent request rate. One rate limit, the *ceiling*, applies to
//! every user. Under saturation the ceiling is set below the largest load, so it slows the heaviest user first, and others only if
//! that is not enough. Without saturation the ceiling rises until it limits no user, and is then removed. The ceiling never falls
//! below a configured *guaranteed rate*. `Tenants::share_fairly` adjusts the ceiling periodically.
//!
//! `docs/internals/admission.md#saturation` says when a resource counts as saturated, and how fast the ceiling moves.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use prometheus_client::metrics::counter::Counter;

/// The rate ceiling that all groups and addresses share. Rates are in request units (about one small put each) per second.
#[derive(Debug, Default)]
pub(super) struct Fairness {
    /// The lower bound for the ceiling. Zero disables throttling.
    guaranteed: AtomicU32,
    /// The current ceiling, or zero if there is none.
    ceiling: AtomicU32,
    /// The largest load since the last adjustment of the ceiling, or zero if no load has reached half of the guaranteed rate.
    peak_load: AtomicU32,
    /// The number of requests that have waited for a rate limit.
    pub throttled: Counter,
}

impl Fairness {
    /// Sets the guaranteed rate. A change removes the current ceiling.
    pub fn guarantee(&self, units: u32) {
        if self.guaranteed.swap(units, Relaxed) != units {
            self.ceiling.store(0, Relaxed);
        }
    }

    pub fn guaranteed(&self) -> u32 {
        self.guaranteed.load(Relaxed)
    }

    pub fn ceiling(&self) -> Option<u32> {
        Some(self.ceiling.load(Relaxed)).filter(|ceiling| *ceiling > 0)
    }

    /// Records the load of a group or an address.
    pub fn on_load(&self, load: f64) {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "an estimate"
        )]
        let load = load as u32;
        if load >= self.guaranteed() / 2 && load > self.peak_load.load(Relaxed) {
            self.peak_load.store(load, Relaxed);
        }
    }

    /// Adjusts the ceiling. `harms_other_groups` receives the largest load, and returns whether that load harms other groups.
    /// It is called only if throttling is enabled and `peak_load` is not zero.
    pub fn adjust_ceiling(&self, harms_other_groups: impl FnOnce(u32) -> bool) {
        let (peak_load, guaranteed) = (self.peak_load.swap(0, Relaxed), self.guaranteed());
        let new_ceiling = match self.ceiling() {
            // The largest user harms others: lower the ceiling to two thirds of that user's load, or of the current ceiling if
            // that is lower.
            ceiling if guaranteed > 0 && peak_load > 0 && harms_other_groups(peak_load) => {
                let highest = ceiling.map_or(peak_load, |ceiling| ceiling.min(peak_load));
                (highest - highest / 3).max(guaranteed)
            }
            // No user is harmed, and some load still exceeds a quarter of the ceiling: raise the ceiling by a sixteenth.
            Some(ceiling) if ceiling / 4 < peak_load => {
                ceiling.saturating_add(ceiling.div_ceil(16))
            }
            // All loads are far below the ceiling, or there is no ceiling: none applies from now on.
            Some(_) | None => 0,
        };
        self.ceiling.store(new_ceiling, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates groups with these demands on a node that saturates above `capacity`. Returns the ceilings after they have settled.
    fn ceilings(fairness: &Fairness, demands: &[u32], capacity: u32) -> Vec<u32> {
        let adjust_ceiling = |_| {
            let ceiling = fairness.ceiling().unwrap_or(u32::MAX);
            let loads = demands.iter().map(|demand| *demand.min(&ceiling));
            loads.clone().for_each(|load| fairness.on_load(load.into()));
            fairness.adjust_ceiling(|_| loads.sum::<u32>() > capacity);
            fairness.ceiling().unwrap_or(u32::MAX)
        };
        (0..200).map(adjust_ceiling).skip(100).collect()
    }

    #[test]
    fn only_the_heaviest_group_is_throttled_and_only_under_saturation() {
        let fairness = Fairness::default();
        fairness.guarantee(500);
        let demands = [50_000, 3_000, 20, 20];
        let unlimited = |all: Vec<u32>| all.iter().all(|ceiling| *ceiling == u32::MAX);
        assert!(unlimited(ceilings(&fairness, &demands, 60_000)));
        let saturated = ceilings(&fairness, &demands, 13_000);
        assert!(
            saturated
                .iter()
                .all(|ceiling| (6_000..11_000).contains(ceiling))
        );
        let overloaded = ceilings(&fairness, &demands, 10);
        assert!(overloaded.iter().all(|ceiling| *ceiling == 500));
        assert!(unlimited(ceilings(&fairness, &demands, 60_000)));
        assert!(
            unlimited(ceilings(&fairness, &[20; 1000], 10)),
            "none is large"
        );
        fairness.guarantee(0);
        assert!(unlimited(ceilings(&fairness, &demands, 10)));
    }
}
