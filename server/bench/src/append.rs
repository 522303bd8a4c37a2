//! The append workload: threads that append to their groups in turn, each waiting until its append
//! is durable. All concurrency comes from their number.
//!
//! The thread that samples the syncs also tells the writers when to count. On a busy machine it runs late, and both
//! counts then still cover the same time.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::ProgressBar;

use super::measure::{Spent, count_f64, new_histogram};
use super::store::{Append, Store, Writer};
use super::{BenchError, Stop};

/// Stack of a thread that appends: there may be many.
const STACK_BYTES: usize = 256 << 10;
/// From the first thread's start to its first append, and what each further thread adds.
const START_DELAY: Duration = Duration::from_millis(50);
const THREAD_DELAY: Duration = Duration::from_micros(50);
/// Groups that compact their logs do so at each of so many appends, and keep as many.
const COMPACT_EACH: u64 = 64;

/// Who appends how much, and how long it is measured.
#[derive(Debug, Clone, Copy)]
pub(super) struct Plan {
    pub(super) groups: u32,
    pub(super) writers: u32,
    /// The writers are shards, which leave the writing to the log's thread.
    pub(super) is_asynchronous: bool,
    /// Entries of an append.
    pub(super) batch: u64,
    /// Groups that a thread appends to at a time.
    pub(super) depth: u32,
    pub(super) warmup: Duration,
    pub(super) seconds: Duration,
    /// Whether groups compact their logs behind them.
    pub(super) compaction: Compaction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compaction {
    /// The log grows, as that of the peers that it is compared with.
    Never,
    /// The log stays small and its segments are used again, as in a running node.
    Steady,
}

/// What was seen in the time that counts.
pub(super) struct Seen {
    /// How long it was: at least [`Plan::seconds`].
    pub(super) time: Duration,
    /// Bytes written, as the store counts them.
    pub(super) log_bytes: u64,
    /// Nanoseconds of an append.
    pub(super) latency: Histogram<u64>,
    pub(super) spent: Spent,
    /// First and last entry of each group that was appended to.
    pub(super) bounds: Vec<(u32, u64, u64)>,
}

impl Seen {
    pub(super) fn appends_per_s(&self) -> f64 {
        count_f64(self.latency.len()) / self.time.as_secs_f64()
    }
}

/// The time that counts.
#[derive(Default)]
struct Window {
    has_begun: AtomicBool,
    has_ended: AtomicBool,
}

/// A group, as the thread that appends to it knows it.
#[derive(Debug, Clone, Copy)]
struct Own {
    group: u32,
    appends: u64,
    last: u64,
    compacted: u64,
}

impl Own {
    fn next(&mut self, plan: &Plan) -> Append {
        self.appends += 1;
        let kept = COMPACT_EACH * plan.batch;
        let compacts = plan.compaction == Compaction::Steady
            && self.appends.is_multiple_of(COMPACT_EACH)
            && self.last > self.compacted + kept;
        if compacts {
            self.compacted = self.last - kept;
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

/// Runs the workload. The costs on the disk of `dir` are sampled when the time that counts begins and ends.
pub(super) fn run(
    store: &impl Store,
    plan: &Plan,
    stop: &Stop,
    bar: &ProgressBar,
    dir: &Path,
) -> Result<Seen, BenchError> {
    let start = Instant::now() + START_DELAY + THREAD_DELAY * plan.writers;
    let window = &Window::default();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for number in 0..plan.writers {
            let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
            let work = move || {
                std::thread::sleep(start.saturating_duration_since(Instant::now()));
                let mut out = store.writer(number);
                let ended = append_until(&mut out, plan, number, window, stop);
                if ended.is_err() {
                    stop.set();
                }
                ended
            };
            match thread.spawn_scoped(scope, work) {
                Ok(thread) => threads.push(thread),
                Err(error) => {
                    stop.set();
                    return Err(BenchError::io("starting a thread")(error));
                }
            }
        }
        let watch = || {
            bar.tick();
            store.check()
        };
        let ended = stop.sleep_until(start + plan.warmup, watch).and_then(|()| {
            let (bytes, mut before) = (store.written_bytes(), Spent::now(dir, 0));
            let began = Instant::now();
            before.syncs = store.syncs(); // after the slow part of the sample
            window.has_begun.store(true, Ordering::Relaxed);
            stop.sleep_until(began + plan.seconds, watch)?;
            window.has_ended.store(true, Ordering::Relaxed);
            let (syncs, time) = (store.syncs(), began.elapsed());
            let bytes = store.written_bytes() - bytes;
            Ok((time, bytes, Spent::now(dir, syncs).since(&before)))
        });
        if ended.is_err() {
            stop.set();
        }
        let mut seen = Seen {
            time: Duration::ZERO,
            log_bytes: 0,
            latency: new_histogram(),
            spent: Spent::default(),
            bounds: Vec::new(),
        };
        let (mut failed, mut most_rounds) = (None, 0);
        for thread in threads {
            match thread.join().expect("a thread that appends does not panic") {
                Ok((latency, own)) => {
                    most_rounds = most_rounds.max(latency.len() / u64::from(plan.depth));
                    seen.latency.add(latency).expect("equal histograms");
                    let own = own.iter().filter(|own| own.last > 0);
                    seen.bounds
                        .extend(own.map(|own| (own.group, own.compacted + 1, own.last)));
                }
                // The first cause counts; the others only stopped because of it.
                Err(BenchError::Stopped) => {}
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        failed.map_or(Ok(()), Err)?;
        (seen.time, seen.log_bytes, seen.spent) = ended?;
        // Each round of a writer needs a sync of its own. That of its first round may have begun before the window.
        seen.spent.syncs = seen.spent.syncs.max(most_rounds);
        Ok(seen)
    })
}

/// One thread's work: what its appends took, and its groups in the end.
fn append_until(
    out: &mut impl Writer,
    plan: &Plan,
    number: u32,
    window: &Window,
    stop: &Stop,
) -> Result<(Histogram<u64>, Vec<Own>), BenchError> {
    let groups = (1..=plan.groups).filter(|group| (group - 1) % plan.writers == number);
    let mut own: Vec<Own> = groups
        .map(|group| Own {
            group,
            appends: 0,
            last: 0,
            compacted: 0,
        })
        .collect();
    let (mut next, mut latency) = (0, new_histogram());
    let mut round = Vec::with_capacity(plan.depth as usize);
    loop {
        stop.check()?;
        round.clear();
        for _ in 0..plan.depth {
            round.push(own[next].next(plan));
            next = (next + 1) % own.len();
        }
        let start = Instant::now();
        out.append(&round)?;
        let end = Instant::now();
        if window.has_ended.load(Ordering::Relaxed) {
            return Ok((latency, own));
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

    const SECONDS: Duration = Duration::from_millis(100);

    /// A store with one sync for each append, which delays the sampling thread once for longer than the window.
    #[derive(Default)]
    struct Delaying {
        syncs: SyncCounter,
        has_delayed: AtomicBool,
    }

    impl Store for Delaying {
        fn writer(&self, _: u32) -> impl Writer {
            self.syncs.clone()
        }

        fn syncs(&self) -> u64 {
            self.syncs.get()
        }

        fn check(&self) -> Result<(), BenchError> {
            if !self.has_delayed.swap(true, Ordering::Relaxed) {
                std::thread::sleep(3 * SECONDS);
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
    fn a_late_sample_counts_appends_and_syncs_of_the_same_time() {
        let plan = Plan {
            groups: 4,
            writers: 4,
            is_asynchronous: false,
            batch: 1,
            depth: 1,
            warmup: Duration::ZERO,
            seconds: SECONDS,
            compaction: Compaction::Never,
        };
        let (store, bar) = (Delaying::default(), ProgressBar::hidden());
        let seen = run(&store, &plan, &Stop::default(), &bar, &std::env::temp_dir());
        let seen = seen.expect("the store does not fail");
        let (appends, syncs) = (seen.latency.len(), seen.spent.syncs);
        // Each writer may be within an append when the window begins.
        assert!(appends <= syncs + 4, "{appends} appends, {syncs} syncs");
        assert!(seen.time >= SECONDS);
    }
}
