//! The subcommands of `multiraft bench log` that need a write-ahead log with data. `load` writes the data. `recover`, `read` and
//! `compact` measure how fast the log reopens, reads and compacts that data.
//!
//! A child process loads the data, so that the measuring process starts without memory or state from the load.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use multiraft_logdb::Writes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::log_store::LogStore;
use super::measure::{
    Counters, Figure, MIB, count_f64, disk_usage, drop_cache, max_rss_mib, sync_file_system,
};
use super::report::{CompactReport, LoadFields, RawRecovery, ReadReport, RecoverReport};
use super::store::{Append, Store};
use super::work_dir::{MARGIN_BYTES, WorkDir};
use super::{BenchError, Stop, raw};
use crate::args::{CompactBenchArgs, LoadArgs, LoadBenchArgs, ReadBenchArgs, RecoverBenchArgs};

const LOG_DIR: &str = "log";
/// The plain file with the same entries, which serves as the baseline for `recover`.
const RAW_FILE: &str = "raw.log";
/// Upper bound for the bytes that an entry occupies in addition to its payload. It is reached if each entry is appended alone.
const ENTRY_OVERHEAD_BYTES: u64 = 128;
/// The compaction keeps the newest 1 / `KEPT_DIVISOR` of each group's entries.
const KEPT_DIVISOR: u64 = 10;
/// Space reclamation counts as finished once the file sizes have not changed for this long.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Upper bound for the wait until space reclamation has finished.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the index that a group's last entry has after the load.
///
/// The entries are divided evenly among the groups, whose ids start at 1. Each of the first groups gets one more, until the remainder
/// is used up.
fn expected_last_index(args: &LoadArgs, group: u32) -> u64 {
    let groups = u64::from(args.groups);
    args.entries / groups + u64::from(u64::from(group - 1) < args.entries % groups)
}

/// Returns the appends of the load. Each item (a round) is one write to the log. The groups take turns, a few entries at a time.
fn rounds(args: &LoadArgs) -> impl Iterator<Item = Vec<Append>> {
    // A pass appends one batch to each group. Group 1 has the most entries, so it determines the number of passes.
    let passes = expected_last_index(args, 1).div_ceil(args.batch);
    let appends = (0..passes).flat_map(|pass| (1..=args.groups).map(move |group| (pass, group)));
    let mut appends = appends.filter_map(|(pass, group)| {
        let first = pass * args.batch + 1;
        let left = (expected_last_index(args, group) + 1).saturating_sub(first);
        (left > 0).then_some(Append {
            group,
            first,
            count: args.batch.min(left),
            compact_to: None,
        })
    });
    std::iter::from_fn(move || {
        let round: Vec<Append> = appends.by_ref().take(args.load_groups.into()).collect();
        (!round.is_empty()).then_some(round)
    })
}

/// Returns the disk space that the data needs, including a margin.
fn needed_bytes(args: &LoadArgs) -> u64 {
    let entry = u64::from(args.payload) + ENTRY_OVERHEAD_BYTES;
    args.entries.saturating_mul(entry) + MARGIN_BYTES
}

fn payload_bytes(args: &LoadArgs) -> f64 {
    count_f64(args.entries) * f64::from(args.payload)
}

/// Writes all entries durably, and prints the elapsed seconds. `load_in_child` parses that output.
pub(super) fn load(args: &LoadBenchArgs, stop: &Stop) -> Result<(), BenchError> {
    let new_dir;
    let dir = if let Some(dir) = &args.into {
        dir
    } else {
        // `true` keeps the directory after this command has ended.
        new_dir = WorkDir::create(&args.place.dir, needed_bytes(&args.load), true)?;
        new_dir.path()
    };
    let started = Instant::now();
    let bar = ProgressBar::new(args.load.entries);
    let store = LogStore::open(
        &dir.join(LOG_DIR),
        Writes::default(),
        args.load.payload,
        stop,
    )?;
    store.load(rounds(&args.load), |entries| bar.inc(entries))?;
    if !args.crash {
        store.close();
    }
    bar.finish_and_clear();
    println!("{}", started.elapsed().as_secs_f64());
    if args.with_raw {
        raw::load(
            &dir.join(RAW_FILE),
            rounds(&args.load),
            args.load.payload,
            stop,
        )?;
    }
    if args.crash {
        std::process::exit(0); // simulates a crash: the log is not closed
    }
    Ok(())
}

/// Loads the data in a child process, which gets `switches` as additional flags. Returns the seconds that the load took.
fn load_in_child(
    args: &LoadArgs,
    dir: &Path,
    switches: &[&str],
    stop: &Stop,
) -> Result<f64, BenchError> {
    let program = std::env::current_exe().map_err(BenchError::io("finding this program"))?;
    let mut command = Command::new(program);
    command.args(["bench", "log", "load", "--dir"]).arg(dir);
    command.arg("--into").arg(dir);
    for (flag, value) in [
        ("--groups", u64::from(args.groups)),
        ("--entries", args.entries),
        ("--payload", u64::from(args.payload)),
        ("--batch", args.batch),
        ("--load-groups", args.load_groups.into()),
    ] {
        command.args([flag, &value.to_string()]);
    }
    command.args(switches);
    let output = run_child(command, "starting the child that loads", stop)?;
    sync_file_system(dir)?;
    Ok(output.trim().parse().unwrap_or(f64::NAN))
}

/// Runs a child process, and returns its standard output. The child is killed if `stop` is set.
///
/// `what` describes the action in the error message if the child cannot be started.
pub(super) fn run_child(
    mut command: Command,
    what: &'static str,
    stop: &Stop,
) -> Result<String, BenchError> {
    let child = command.stdout(Stdio::piped()).spawn();
    let mut child = child.map_err(BenchError::io(what))?;
    let wait_error = BenchError::io("waiting for a child");
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break status,
            // The child is still running.
            Ok(None) => {}
            Err(error) => return Err(wait_error(error)),
        }
        if let Err(stopped) = stop.check() {
            child
                .kill()
                .and_then(|()| child.wait())
                .map_err(wait_error)?;
            return Err(stopped);
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    stop.check()?;
    if !status.success() {
        return Err(BenchError::Child(status));
    }
    let mut output = String::new();
    if let Some(mut stdout) = child.stdout.take() {
        std::io::Read::read_to_string(&mut stdout, &mut output).map_err(wait_error)?;
    }
    Ok(output)
}

/// Returns the report fields that describe the loaded data. `is_cold` says whether the files were evicted from the page cache.
fn load_fields(args: &LoadArgs, bench: &'static str, is_cold: bool, load_s: f64) -> LoadFields {
    LoadFields {
        bench,
        backend: super::report::BACKEND,
        variant: super::report::DEFAULT_VARIANT,
        groups: args.groups,
        entries: args.entries,
        payload: args.payload,
        batch: args.batch,
        cold: is_cold,
        load_s: Figure(load_s),
    }
}

/// Loads the data, and measures how long the log takes to reopen. Then checks the last index of each group.
pub(super) fn recover(args: &RecoverBenchArgs, stop: &Stop) -> Result<RecoverReport, BenchError> {
    let load = &args.load;
    let needed = needed_bytes(load) * if args.no_raw { 1 } else { 2 };
    let work = WorkDir::create(&args.place.dir, needed, args.place.keep)?;
    let mut switches = Vec::from_iter((!args.no_raw).then_some("--with-raw"));
    switches.extend(args.crash.then_some("--crash"));
    let load_s = load_in_child(load, work.path(), &switches, stop)?;
    if args.cold {
        drop_cache(work.path())?;
    }
    let log = work.path().join(LOG_DIR);
    let (allocated, apparent) = disk_usage(&log);
    // The 0 is the log's sync count, which this benchmark does not report.
    let start_counters = Counters::now(work.path(), 0);
    let started = Instant::now();
    let store = LogStore::open(&log, Writes::default(), load.payload, stop)?;
    let bounds = store.stored_bounds();
    let wrong = (1..=load.groups).filter(|group| {
        let found_last = bounds.get(group).map_or(0, |&(_, last)| last);
        found_last != expected_last_index(load, *group)
    });
    let groups_wrong = wrong.count() as u64;
    let seconds = started.elapsed().as_secs_f64();
    let spent = Counters::now(work.path(), 0).since(&start_counters);
    let max_rss_mib = max_rss_mib();
    store.close();
    let raw = (!args.no_raw).then(|| recover_raw(load, &work, seconds));
    Ok(RecoverReport {
        load: load_fields(load, "recover", args.cold, load_s),
        crash: args.crash,
        recovery_s: Figure(seconds),
        mib_per_s: Figure(payload_bytes(load) / seconds / MIB),
        file_mib_per_s: Figure(count_f64(apparent) / seconds / MIB),
        entries_per_s: Figure(count_f64(load.entries) / seconds),
        cpu_s: Figure(spent.cpu_s),
        max_rss_mib: Figure(max_rss_mib),
        file_bytes_on_disk: allocated,
        file_bytes_apparent: apparent,
        groups_wrong,
        ok: groups_wrong == 0,
        raw: raw.transpose()?,
    })
}

/// Measures a scan of the same entries in a plain file, for comparison with `log_s`, the log's recovery time in seconds.
fn recover_raw(args: &LoadArgs, work: &WorkDir, log_s: f64) -> Result<RawRecovery, BenchError> {
    let started = Instant::now();
    let entries = raw::scan(&work.path().join(RAW_FILE))?;
    let seconds = started.elapsed().as_secs_f64();
    if entries != args.entries {
        return Err(BenchError::Wrong {
            what: "entries of the raw file",
            wrong: args.entries.abs_diff(entries),
            of: args.entries,
        });
    }
    Ok(RawRecovery {
        recovery_s: Figure(seconds),
        mib_per_s: Figure(payload_bytes(args) / seconds / MIB),
        raw_time_per_log_time: Figure(seconds / log_s),
    })
}

/// The counts of the reader threads: groups read, entries read, and entries with wrong content.
#[derive(Default)]
struct ReadCounts {
    groups: u64,
    entries: u64,
    wrong: u64,
}

/// Measures reads. Each thread reads random groups from their first to their last entry, and verifies every entry.
pub(super) fn read(args: &ReadBenchArgs, stop: &Stop) -> Result<ReadReport, BenchError> {
    let load = &args.load;
    let work = WorkDir::create(&args.place.dir, needed_bytes(load), args.place.keep)?;
    let load_s = load_in_child(load, work.path(), &[], stop)?;
    if args.cold {
        drop_cache(work.path())?;
    }
    let store = LogStore::open(
        &work.path().join(LOG_DIR),
        Writes::default(),
        load.payload,
        stop,
    )?;
    // The 0 is the log's sync count, which this benchmark does not report.
    let start_counters = Counters::now(work.path(), 0);
    let started = Instant::now();
    let has_ended = AtomicBool::new(false);
    let sum = std::thread::scope(|scope| {
        let (store, has_ended) = (&store, &has_ended);
        let threads: Vec<_> = (0..args.readers)
            .map(|number| scope.spawn(move || read_until(store, args, number, has_ended)))
            .collect();
        let slept = stop.sleep_until(started + args.seconds, || Ok(()));
        has_ended.store(true, Ordering::Relaxed);
        let mut sum = ReadCounts::default();
        for thread in threads {
            let read = thread.join().expect("a thread that reads does not panic")?;
            sum.groups += read.groups;
            sum.entries += read.entries;
            sum.wrong += read.wrong;
        }
        slept.map(|()| sum)
    })?;
    let seconds = started.elapsed().as_secs_f64();
    let spent = Counters::now(work.path(), 0).since(&start_counters);
    store.close();
    let entries = count_f64(sum.entries);
    Ok(ReadReport {
        load: load_fields(load, "read", args.cold, load_s),
        readers: args.readers,
        groups_read: sum.groups,
        entries_read: sum.entries,
        entries_per_s: Figure(entries / seconds),
        mib_per_s: Figure(entries * f64::from(load.payload) / seconds / MIB),
        cpu_s_per_million_entries: Figure(spent.cpu_s / entries * 1e6),
        max_rss_mib: Figure(max_rss_mib()),
        entries_wrong: sum.wrong,
        ok: sum.wrong == 0,
    })
}

/// Runs one reader thread until `has_ended` is set.
fn read_until(
    store: &LogStore,
    args: &ReadBenchArgs,
    number: u32,
    has_ended: &AtomicBool,
) -> Result<ReadCounts, BenchError> {
    let mut rng = SmallRng::seed_from_u64(number.into());
    let mut read = ReadCounts::default();
    let max_bytes = usize::try_from(args.read_mib << 20).unwrap_or(usize::MAX);
    while !has_ended.load(Ordering::Relaxed) {
        let group = rng.random_range(1..=args.load.groups);
        let last = expected_last_index(&args.load, group);
        read.wrong += store.read_checked(group, (1, last), max_bytes)?;
        read.entries += last;
        read.groups += 1;
    }
    Ok(read)
}

/// Compacts each group to its last tenth, and measures how long the log takes to reclaim the space.
pub(super) fn compact(args: &CompactBenchArgs, stop: &Stop) -> Result<CompactReport, BenchError> {
    let load = &args.load;
    let work = WorkDir::create(&args.place.dir, needed_bytes(load), args.place.keep)?;
    let load_s = load_in_child(load, work.path(), &[], stop)?;
    let log = work.path().join(LOG_DIR);
    let store = LogStore::open(&log, Writes::default(), load.payload, stop)?;
    // The apparent size is the files' length, which can differ from their allocated disk space.
    let (allocated_before, apparent_before) = disk_usage(&log);
    let start_counters = Counters::now(work.path(), store.syncs());
    let started = Instant::now();
    // Returns the first and last index that a group keeps.
    let kept_range = |group: u32| {
        let last = expected_last_index(load, group);
        (last - (last / KEPT_DIVISOR).max(1) + 1, last)
    };
    let compact_to: Vec<_> = (1..=load.groups)
        .map(|group| {
            let (first_kept, _) = kept_range(group);
            (group, first_kept - 1)
        })
        .collect();
    store.compact(&compact_to)?;
    let truncate_s = started.elapsed().as_secs_f64();
    // The compaction is durable after `truncate_s`, but the log frees the disk space in the background. `compact_s` includes that
    // reclamation: the loop below advances it to the last change of the disk usage.
    let mut compact_s = truncate_s;
    let (mut usage_after, mut unchanged_since) = (disk_usage(&log), Instant::now());
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    while unchanged_since.elapsed() < SETTLE_TIME && Instant::now() < deadline {
        stop.sleep_until(Instant::now() + POLL_INTERVAL, || store.check())?;
        let usage = disk_usage(&log);
        if usage != usage_after {
            (usage_after, unchanged_since) = (usage, Instant::now());
            compact_s = started.elapsed().as_secs_f64();
        } else if store.is_too_large() {
            // The log still exceeds its size limit, so reclamation has not finished. Reclamation moves live entries into a
            // preallocated segment file, which changes no file's size.
            unchanged_since = Instant::now();
        }
    }
    let spent = Counters::now(work.path(), store.syncs()).since(&start_counters);
    let wrong = (1..=load.groups).filter(|group| {
        let (first, last) = kept_range(*group);
        !store.has_bounds(*group, first, last)
    });
    let groups_wrong = wrong.count() as u64;
    let kept_entries: u64 = (1..=load.groups)
        .map(kept_range)
        .map(|(first, last)| last - first + 1)
        .sum();
    let max_rss_mib = max_rss_mib();
    store.close();
    let (allocated_after, apparent_after) = usage_after;
    Ok(CompactReport {
        load: load_fields(load, "compact", false, load_s),
        compact_s: Figure(compact_s),
        truncate_s: Figure(truncate_s),
        reclaim_s: Figure(compact_s - truncate_s),
        disk_bytes_before: allocated_before,
        disk_bytes_after: allocated_after,
        disk_bytes_reclaimed: allocated_before.saturating_sub(allocated_after),
        apparent_bytes_before: apparent_before,
        apparent_bytes_after: apparent_after,
        live_payload_bytes: kept_entries * u64::from(load.payload),
        write_bytes: spent.write_bytes,
        fsyncs: spent.syncs,
        cpu_s: Figure(spent.cpu_s),
        max_rss_mib: Figure(max_rss_mib),
        groups_wrong,
        ok: groups_wrong == 0,
    })
}
