//! The choice of seeds for all random tests, and their runner.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `SEEDS=FROM..TO` | A test runs these seeds instead of its own. `TO` is excluded. |
//! | `REQUIRE_COVERAGE=1` | A test also fails if its seeds miss a rare event. |
//!
//! Each change of the code under test gives a seed another schedule. A test's own seeds therefore have to reach only common events.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

const SEEDS: &str = "SEEDS";
const REQUIRE_COVERAGE: &str = "REQUIRE_COVERAGE";

/// How often each kind of event has happened.
pub type Counts = BTreeMap<&'static str, u64>;

/// The seeds that `SEEDS` names, or else the test's own. Panics on a malformed or empty range.
pub fn chosen(own: Range<u64>) -> Range<u64> {
    variable(SEEDS).map_or(own, |text| {
        parse(&text).unwrap_or_else(|error| panic!("{error}"))
    })
}

/// The variable and its value that choose only this seed.
pub fn only(seed: u64) -> (&'static str, String) {
    (SEEDS, format!("{seed}..{}", seed + 1))
}

/// Whether the seeds must reach the events that most seeds have. The replay of a few chosen seeds need not.
pub fn requires_common_events() -> bool {
    requires_rare_events() || variable(SEEDS).is_none()
}

/// Whether the seeds must also reach the events that only a long sweep is sure to have.
pub fn requires_rare_events() -> bool {
    match variable(REQUIRE_COVERAGE).as_deref() {
        None | Some("0") => false,
        Some("1") => true,
        Some(other) => panic!("{REQUIRE_COVERAGE}={other} is neither 0 nor 1"),
    }
}

/// Runs the [`chosen`] seeds on all cores, and returns their outcomes in order.
///
/// A panic ends the sweep. The lowest failed seed is printed as `seed N failed: RULE`, which the program `planted` parses.
pub fn sweep<T: Send>(own: Range<u64>, run: impl Fn(u64) -> T + Sync) -> Vec<T> {
    try_sweep(chosen(own), run).unwrap_or_else(|(seed, rule)| {
        println!("seed {seed} failed: {rule}");
        let (name, value) = only(seed);
        panic!("replay: run this test with {name}={value}");
    })
}

/// Adds up and prints the events of a sweep. Panics if a required one is missing.
pub fn check_events(outcomes: Vec<Counts>, common: &[&str], rare: &[&str]) {
    let mut all = Counts::new();
    for (event, count) in outcomes.into_iter().flatten() {
        *all.entry(event).or_default() += count;
    }
    println!("{all:?}");
    let common = common.iter().filter(|_| requires_common_events());
    let required = common.chain(rare.iter().filter(|_| requires_rare_events()));
    let missing: Vec<_> = required.filter(|it| !all.contains_key(**it)).collect();
    assert!(missing.is_empty(), "no seed has reached {missing:?}");
}

/// Does the work, and turns a panic into its message. The state that the work has changed is then only fit to be shown.
pub fn caught<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        text.unwrap_or("a panic without a message").to_owned()
    })
}

fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
}

fn parse(text: &str) -> Result<Range<u64>, String> {
    let ends = text.split_once("..");
    match ends.map(|(from, to)| (from.parse(), to.parse())) {
        Some((Ok(from), Ok(to))) if from < to => Ok(from..to),
        Some((Ok(_), Ok(_))) => Err(format!(
            "{SEEDS}={text} has no seed: TO is excluded, so 7..8 is seed 7"
        )),
        _ => Err(format!("{SEEDS}={text} is not FROM..TO, such as 0..100")),
    }
}

/// The error is the lowest failed seed, with its message.
fn try_sweep<T: Send>(
    seeds: Range<u64>,
    run: impl Fn(u64) -> T + Sync,
) -> Result<Vec<T>, (u64, String)> {
    let next = AtomicU64::new(seeds.start);
    let after = |seed| (seed < seeds.end).then(|| seed + 1);
    let work = || {
        let mut outcomes = Vec::new();
        while let Ok(seed) = next.try_update(Ordering::Relaxed, Ordering::Relaxed, after) {
            let outcome = caught(|| run(seed)).map_err(|rule| (seed, rule));
            if outcome.is_err() {
                next.store(seeds.end, Ordering::Relaxed);
            }
            outcomes.push((seed, outcome));
        }
        outcomes
    };
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let mut outcomes = BTreeMap::new();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        for thread in threads {
            outcomes.extend(thread.join().expect("it catches each panic"));
        }
    });
    outcomes.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::{parse, try_sweep};

    #[test]
    fn seeds_are_a_range_with_at_least_one_seed() {
        assert_eq!(parse("7..9"), Ok(7..9));
        for text in ["", "7", "..9", "7..", "7..=9", "-1..9", "a..b"] {
            assert!(parse(text).is_err_and(|it| it.contains("is not FROM..TO")));
        }
        for text in ["7..7", "9..7"] {
            assert!(parse(text).is_err_and(|it| it.contains("has no seed")));
        }
    }

    #[test]
    fn a_sweep_returns_all_outcomes_or_the_lowest_failed_seed() {
        assert_eq!(try_sweep(3..7, |seed| seed), Ok(vec![3, 4, 5, 6]));
        let failed = try_sweep(0..u64::MAX, |seed| assert!(seed < 5, "a rule"));
        assert_eq!(failed, Err((5, "a rule".to_owned())));
    }
}
