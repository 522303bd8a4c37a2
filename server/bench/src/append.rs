//! Runs the append workload of `bench log append` and `bench fsync`. Each writer thread appends to its groups round-robin, and waits
//! until each append is durable.
//!
//! The number of appends in flight therefore depends on the number of threads, and not on the number of groups.
//!
//! The main thread samples the store's sync counter, and also tells the writers when the measurement window begins and ends. The
//! counts of syncs and appends thus cover the same time, even if the main thread runs late on a busy machine.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::ProgressBar;

use super::measure::{Counters, count_f64, new_histogram};
use super::store::{Append, Store, Writer};
use super::{BenchError, Stop};

/// The stack size of a writer thread. It is small, because there can be thousands of writers.
const STACK_BYTES: usize = 256 << 10;
/// The writers start together, after this delay plus [`THREAD_DELAY`] for each thread that has to be spawned.
const START_DELAY: Duration = Duration::from_millis(50);
const THREAD_DELAY: Duration = Duration::from_micros(50);
/// With [`Compaction::Steady`], a group compacts its log after every 64 appends, and keeps the entries of the last 64.
const COMPACTION_PERIOD_APPENDS: u64 = 64;

/// The parameters of one run of the append workload.
#[derive(Debug, Clone, Copy)]
pub(super) struct Plan {
    pub(super) groups: u32,
    pub(super) writers: u32,
    /// Whether the writers leave the disk writes to the log's own thread, as a node's shards (the threads that run its groups) do.
    pub(super) is_asynchronous: bool,
    /// The number of entries in one append.
    pub(super) batch: u64,
    /// The number of groups to which a thread appends before it waits. These appends form one round.
    pub(super) depth: u32,
    pub(super) warmup: Duration,
    /// The length of the measurement window.
    pub(super) seconds: Duration,
    /// Whether the groups compact their logs during the run.
    pub(super) compaction: Compaction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compaction {
    /// The log only grows, as in the benchmarks of the other log stores.
    Never,
    /// The log stays small and its segments are reused, as in a running node.
    Steady,
}

/// The results of the measurement window, which excludes the warm-up.
pub(super) struct Measurement {
    /// The actual length of the window. It is at least [`Plan::seconds`].
    pub(super) time: Duration,
    /// Bytes written, as the store counts them.
    pub(super) log_bytes: u64,
    /// The latencies of the appends, in nanoseconds.
    pub(super) latency: Histogram<u64>,
    /// The increase of the resource counters during the window.
    pub(super) spent: Counters,
    /// The id, first index and last index of each group that was appended to.
    pub(super) bounds: Vec<(u32, u64, u64)>,
}

impl Measurement {
    pub(super) fn appends_per_s(&self) -> f64 {
        count_f64(self.latency.len()) / self.time.as_secs_f64()
    }
}

/// The state of the measurement window, which the writers poll.
#[derive(Default)]
struct Window {
    has_begun: AtomicBool,
    has_ended: AtomicBool,
}

/// The state that a writer keeps for one of its groups.
#[derive(Debug, Clone, Copy)]
struct GroupState {
    group: u32,
    appends: u64,
    /// The index of the group's last entry.
    last: u64,
    /// The index up to which the group's log is compacted.
    compacted: u64,
}

impl GroupState {
    /// Returns the group's next append, and advances the state past it.
    fn next_append(&mut self, plan: &Plan) -> Append {
        self.appends += 1;
        let kept_entries = COMPACTION_PERIOD_APPENDS * plan.batch;
        let compacts = plan.compaction == Compaction::Steady
            && self.appends.is_multiple_of(COMPACTION_PERIOD_APPENDS)
            && self.last > self.compacted + kept_entries;
        if compacts {
            self.compacted = self.last - kept_entries;
        }
        let append = Append {
            group: self.group,
            first: self.last + 1,
            count: plan.batch,
            compact_to: compacts.then_some(self.compacted),
        };
        self.last = append.last();
        append
    }
}

/// Runs the workload. The counters of the disk that holds `dir` are sampled at the start and the end of the measurement window.
pub(super) fn run(
    store: &impl Store,
    plan: &Plan,
    stop: &Stop,
    bar: &ProgressBar,
    dir: &Path,
) -> Result<Measurement, BenchError> {
    let start = Instant::now() + START_DELAY + THREAD_DELAY * plan.writers;
    let window = &Window::default();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for number in 0..plan.writers {
            let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
            let work = move || {
                std::thread::sleep(start.saturating_duration_since(Instant::now()));
                let mut writer = store.writer(number);
                let outcome = append_until(&mut writer, plan, number, window, stop);
                if outcome.is_err() {
                    stop.set();
                }
                outcome
            };
            match thread.spawn_scoped(scope, work) {
                Ok(thread) => threads.push(thread),
                Err(error) => {
                    stop.set();
                    return Err(BenchError::io("starting a thread")(error));
                }
            }
        }
        let check_store = || {
            bar.tick();
            store.check()
        };
        // The result has the window's length, the bytes written, and the increase of the counters.
        let window_result = stop
            .sleep_until(start + plan.warmup, check_store)
            .and_then(|()| {
                // The zero is a placeholder for the number of syncs, which is set below.
                let (bytes_before, mut start_counters) =
                    (store.written_bytes(), Counters::now(dir, 0));
                let window_start = Instant::now();
                start_counters.syncs = store.syncs(); // read last, because sampling the other counters is slow
                window.has_begun.store(true, Ordering::Relaxed);
                stop.sleep_until(window_start + plan.seconds, check_store)?;
                window.has_ended.store(true, Ordering::Relaxed);
                let (syncs, time) = (store.syncs(), window_start.elapsed());
                let bytes = store.written_bytes() - bytes_before;
                Ok((
                    time,
                    bytes,
                    Counters::now(dir, syncs).since(&start_counters),
                ))
            });
        if window_result.is_err() {
            stop.set();
        }
        let mut measurement = Measurement {
            time: Duration::ZERO,
            log_bytes: 0,
            latency: new_histogram(),
            spent: Counters::default(),
            bounds: Vec::new(),
        };
        // `max_rounds` is the number of measured rounds of the busiest writer.
        let (mut first_error, mut max_rounds) = (None, 0);
        for thread in threads {
            match thread.join().expect("a thread that appends does not panic") {
                Ok((latency, group_states)) => {
                    max_rounds = max_rounds.max(latency.len() / u64::from(plan.depth));
                    measurement.latency.add(latency).expect("equal histograms");
                    let group_states = group_states.iter().filter(|state| state.last > 0);
                    measurement.bounds.extend(
                        group_states.map(|state| (state.group, state.compacted + 1, state.last)),
                    );
                }
                // Only the original error is reported. The other threads have stopped because of it.
                Err(BenchError::Stopped) => {}
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        first_error.map_or(Ok(()), Err)?;
        (measurement.time, measurement.log_bytes, measurement.spent) = window_result?;
        // Each round of a writer needs its own sync, so the measured rounds took at least `max_rounds` syncs. The sync counter may
        // show fewer, because a round that ends within the window may have had its sync before the window began.
        measurement.spent.syncs = measurement.spent.syncs.max(max_rounds);
        Ok(measurement)
    })
}

/// Runs the writer with index `number` until the window ends. Returns the latencies of its appends, and the final state of its groups.
fn append_until(
    writer: &mut impl Writer,
    plan: &Plan,
    number: u32,
    window: &Window,
    stop: &Stop,
) -> Result<(Histogram<u64>, Vec<GroupState>), BenchError> {
    let groups = (1..=plan.groups).filter(|group| (group - 1) % plan.writers == number);
    let mut group_states: Vec<GroupState> = groups
        .map(|group| GroupState {
            group,
            appends: 0,
            last: 0,
            compacted: 0,
        })
        .collect();
    let (mut turn, mut latency) = (0, new_histogram());
    let mut round = Vec::with_capacity(plan.depth as usize);
    loop {
        stop.check()?;
        round.clear();
        for _ in 0..plan.depth {
            round.push(group_states[turn].next_append(plan));
            turn = (turn + 1) % group_states.len();
        }
        let start = Instant::now();
        writer.append(&round)?;
        let end = Instant::now();
        if window.has_ended.load(Ordering::Relaxed) {
            return Ok((latency, group_states));
        }
        if window.has_begun.load(Ordering::Relaxed) {
            let nanoseconds = u64::try_from((end - start).as_nanos()).unwrap_or(u64::MAX);
            let counted = latency.record_n(nanoseconds, plan.depth.into());
            counted.expect("it grows as needed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync_counter::SyncCounter;

    const WINDOW: Duration = Duration::from_millis(100);

    /// A store with one sync for each append. Its first `check` delays the sampling thread for longer than the window.
    #[derive(Default)]
    struct DelayingStore {
        syncs: SyncCounter,
        has_delayed: AtomicBool,
    }

    impl Store for DelayingStore {
        fn writer(&self, _: u32) -> impl Writer {
            self.syncs.clone()
        }

        fn syncs(&self) -> u64 {
            self.syncs.get()
        }

        fn check(&self) -> Result<(), BenchError> {
            if !self.has_delayed.swap(true, Ordering::Relaxed) {
                std::thread::sleep(3 * WINDOW);
            }
            Ok(())
        }
    }

    impl Writer for SyncCounter {
        fn append(&mut self, _: &[Append]) -> Result<(), BenchError> {
            self.count();
            std::thread::sleep(Duration::from_millis(1));
            Ok(())
        }
    }

    #[test]
    fn appends_and_syncs_cover_the_same_window_when_the_sampler_is_late() {
        let plan = Plan {
            groups: 4,
            writers: 4,
            is_asynchronous: false,
            batch: 1,
            depth: 1,
            warmup: Duration::ZERO,
            seconds: WINDOW,
            compaction: Compaction::Never,
        };
        let (store, bar) = (DelayingStore::default(), ProgressBar::hidden());
        let measurement = run(&store, &plan, &Stop::default(), &bar, &std::env::temp_dir());
        let measurement = measurement.expect("the store does not fail");
        let (appends, syncs) = (measurement.latency.len(), measurement.spent.syncs);
        // Each writer may be within an append when the window begins.
        assert!(appends <= syncs + 4, "{appends} appends, {syncs} syncs");
        assert!(measurement.time >= WINDOW);
    }
}
