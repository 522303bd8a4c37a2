//! Runs `multiraft bench tenants --find-capacity`. It searches for the largest number of tenants (simulated Kubernetes control
//! planes) whose p99 write latency stays within a bound.

use std::time::Duration;

use serde::Serialize;

use super::report::Report;
use crate::Error;

/// The search ends when `Search::exceeded_at` is above the capacity by at most the capacity divided by this number, or by 1.
const TOLERANCE_DIVISOR: u32 = 16;

/// The result of the search.
#[derive(Serialize)]
pub(super) struct Search {
    /// The largest number of tenants whose run stayed within the bound.
    capacity: u32,
    /// The smallest number of tenants whose run failed. `None` means that the capacity is at least `--tenants`.
    exceeded_at: Option<u32>,
    runs: Vec<Report>,
}

/// Returns the number of tenants for the next run, or `None` when the search is complete.
///
/// `passed` is the largest number whose run stayed within the bound, or 0. `failed` is the smallest number whose run failed.
///
/// The number starts at an eighth of `max`, doubles up to `max`, and is bisected after the first failure. It starts low, because
/// an overload in the first run would distort the later runs.
fn next_tenant_count(passed: u32, failed: Option<u32>, max: u32) -> Option<u32> {
    match failed {
        None => (passed < max).then(|| (2 * passed).clamp(max.div_ceil(8), max)),
        Some(failed) => {
            (failed - passed > (passed / TOLERANCE_DIVISOR).max(1)).then(|| passed.midpoint(failed))
        }
    }
}

impl Search {
    /// Runs the search with up to `max` tenants. `measure` runs the benchmark once with the given number of tenants.
    pub async fn run<F: Future<Output = Result<Report, Error>>>(
        max: u32,
        bound: Duration,
        measure: impl Fn(u32) -> F,
    ) -> Result<Self, Error> {
        let mut search = Self {
            capacity: 0,
            exceeded_at: None,
            runs: Vec::new(),
        };
        while let Some(tenants) = next_tenant_count(search.capacity, search.exceeded_at, max) {
            let report = match measure(tenants).await {
                // Overloaded servers can fail during the setup. After a run has passed, an error therefore counts as an overload.
                Err(error) if search.capacity > 0 => {
                    eprintln!("tenants: {tenants}, failure: {error}");
                    search.exceeded_at = Some(tenants);
                    continue;
                }
                report => report?,
            };
            let (p99, failures) = (report.write_p99(), report.failures());
            if p99.is_none() && failures == 0 {
                return Err(Error::usage(
                    "a run of --find-capacity has no write: raise --writes or --seconds",
                ));
            }
            let p99_text = p99.map_or("unknown".to_owned(), |p99| format!("{p99:.1?}"));
            eprintln!("tenants: {tenants}, write p99: {p99_text}, failures: {failures}");
            if failures == 0 && p99 <= Some(bound) {
                search.capacity = tenants;
            } else {
                search.exceeded_at = Some(tenants);
            }
            search.runs.push(report);
        }
        Ok(search)
    }

    pub fn text(&self) -> String {
        let capacity = self.capacity;
        match self.exceeded_at {
            Some(failed) => format!(
                "Capacity: {capacity} tenants. The run with {failed} exceeded the bound or had failures."
            ),
            None => {
                format!("Capacity: at least {capacity} tenants. Raise --tenants to search further.")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_finds_any_capacity_within_ten_runs() {
        for (max, capacity) in [1, 7, 1000]
            .into_iter()
            .flat_map(|max| (0..=max).map(move |at| (max, at)))
        {
            let (mut passed, mut failed, mut runs) = (0, None, 0);
            while let Some(tenants) = next_tenant_count(passed, failed, max) {
                runs += 1;
                assert!(runs <= 10 && (1..=max).contains(&tenants));
                if tenants <= capacity {
                    passed = tenants;
                } else {
                    failed = Some(tenants);
                }
            }
            assert!(
                capacity - passed <= capacity / TOLERANCE_DIVISOR,
                "{passed} of {capacity}"
            );
            assert_eq!(failed.is_none(), capacity == max);
        }
    }
}
