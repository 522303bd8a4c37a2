//! Runs `multiraft bench replicate`, `read`, `idle`, `failover` and `restart`, which measure the engine without gRPC.
//!
//! ```text
//! clients (tasks) ─▶ the group's leader ─ TCP ─▶ the two other nodes; all three in this process, each with a log on the disk
//! ```
//! The workloads, flags and output fields match those of the benchmarks of other Raft libraries, so that one script runs all.

mod cluster;
mod floor;
mod load;
mod sweep;
mod tracks;
mod window;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;
use tokio::time::sleep;

use self::cluster::{Cluster, Setup};
use self::floor::Floor;
use self::load::{Kind, Load};
use self::window::{Sample, resident_kib};
use super::BenchError;
use super::measure::{Figure, Latency, MIB, count_f64, for_each_file};
use super::work_dir::{MARGIN_BYTES, WorkDir, check_disk};
use crate::Issuer;
use crate::args::{GroupsBenchArgs, GroupsWorkload};

/// The default duration of a measurement under load.
const LOAD_DURATION: Duration = Duration::from_secs(10);
/// The default duration of `idle`.
const IDLE_DURATION: Duration = Duration::from_secs(30);
/// Upper bound for the bytes that an entry occupies in the log in addition to its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 128;
/// Upper bound for the time until all groups commit again after a node was killed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the groups are polled while they recover.
const POLL_PERIOD: Duration = Duration::from_millis(1);

/// The fields of one run's JSON report.
type Fields = Map<String, Value>;

pub(super) use self::sweep::{Cells, readable, sweep};

/// The parameters of one run.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    groups: u32,
    /// The number of operations in flight across all groups.
    inflight: u32,
    /// The maximum number of operations in flight for one client.
    chunk: u32,
    /// The index of the node that `failover` kills.
    victim: Option<usize>,
    /// The size of a proposal, in bytes.
    payload: u32,
    warmup: Duration,
    /// The duration of the measurement, which follows the warm-up.
    seconds: Duration,
    /// The number of entries that `restart` writes first.
    entries: u64,
    /// The number of threads that run groups on each node.
    shards: Option<u32>,
    /// The function that issues the nodes' certificates, if they use TLS.
    tls: Option<Issuer>,
    /// A lock that is held while a node opens its data directory.
    opening_lock: Arc<Mutex<()>>,
}

/// Runs one workload. Returns its JSON report, and a one-line summary. If `interruption` completes first (after a signal or the time
/// limit), the run ends with that error.
pub(super) async fn run(
    workload: GroupsWorkload,
    args: &GroupsBenchArgs,
    issuer: Issuer,
    interruption: impl Future<Output = BenchError>,
) -> Result<(Value, String), BenchError> {
    // These flags take lists, for a sweep over several values. A single run uses the first value.
    let first = |numbers: &[u32]| numbers.first().copied().unwrap_or(1);
    let plan = Plan {
        groups: first(&args.groups),
        inflight: first(&args.inflight),
        chunk: args.chunk,
        victim: args.victim.map(usize::from),
        payload: args.payload,
        warmup: args.warmup,
        seconds: args.seconds.unwrap_or(match workload {
            GroupsWorkload::Idle => IDLE_DURATION,
            _ => LOAD_DURATION,
        }),
        entries: args.entries,
        shards: args.shards,
        tls: args.tls.then_some(issuer),
        opening_lock: Arc::default(),
    };
    let mut fields = Fields::new();
    put(&mut fields, "workload", &workload.name());
    put(&mut fields, "system", &super::report::BACKEND);
    put(&mut fields, "version", &env!("CARGO_PKG_VERSION"));
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    put(&mut fields, "kernel", &kernel.trim());
    put_mebibytes(&mut fields, "rss_process_start_mib", resident_kib());
    let config = json!({
        "groups": plan.groups, "payload": plan.payload, "inflight": plan.inflight, "shards": plan.shards,
        "seconds": plan.seconds.as_secs_f64(), "warmup": plan.warmup.as_secs_f64(), "entries": plan.entries,
        "tls": plan.tls.is_some(), "chunk": plan.chunk, "victim": plan.victim,
    });
    put(&mut fields, "config", &config);
    let written_bytes = match workload {
        GroupsWorkload::Restart => plan.entries * (u64::from(plan.payload) + ENTRY_OVERHEAD_BYTES),
        _ => 0,
    };
    let needed_bytes = 3 * (MARGIN_BYTES + written_bytes);
    let work = WorkDir::create(&args.dir, needed_bytes, args.keep)?;
    if !args.allow_tmpfs {
        check_disk(&args.dir)?;
    }
    let measured = async {
        match workload {
            GroupsWorkload::Replicate => {
                measure_load(Kind::Propose, &plan, &work, &mut fields).await
            }
            GroupsWorkload::Read => measure_load(Kind::Read, &plan, &work, &mut fields).await,
            GroupsWorkload::Idle => idle(&plan, &work, &mut fields).await,
            GroupsWorkload::Failover => failover(&plan, &work, &mut fields).await,
            GroupsWorkload::Restart => restart(&plan, &work, &mut fields).await,
        }
    };
    // An interruption waits until no node is opening its data directory. The opening runs in a thread that cannot be cancelled, and
    // would create the directory again after the cleanup has removed it.
    let interrupted = async { (interruption.await, plan.opening_lock.lock().await) };
    let mut summary = tokio::select! {
        summary = measured => summary?,
        (error, _) = interrupted => return Err(error),
    };
    if workload == GroupsWorkload::Replicate && plan.inflight == 1 {
        // With one operation in flight, the report also gives the lower bound ("floor") for the latency: a sync and a round trip.
        // The measurement blocks, but delays no task, because the nodes have stopped.
        let floor = Floor::measure(work.path());
        let floor = floor.map_err(BenchError::io("measuring a sync and a round trip"))?;
        put(&mut fields, "floor_us", &floor);
    }
    if let Some(errors) = fields.get("errors").and_then(Value::as_object)
        && !errors.is_empty()
    {
        let errors = Value::Object(errors.clone());
        summary = format!("{summary}; failed attempts: {errors}");
    }
    Ok((Value::Object(fields), summary))
}

fn put(fields: &mut Fields, name: &str, value: &impl Serialize) {
    let value = serde_json::to_value(value).unwrap_or(Value::Null);
    fields.insert(name.to_owned(), value);
}

fn put_seconds(fields: &mut Fields, name: &str, time: Duration) {
    put(fields, name, &Figure(time.as_secs_f64()));
}

fn put_mebibytes(fields: &mut Fields, name: &str, kib: u64) {
    put(fields, name, &Figure(count_f64(kib) / 1024.0));
}

/// Adds the durations of the startup phases, and the memory in use before any group existed, to the report.
fn put_setup(fields: &mut Fields, setup: &Setup) {
    put_mebibytes(fields, "rss_hosts_open_mib", setup.resident_kib);
    put_seconds(
        fields,
        "setup_s",
        setup.open_time + setup.start_time + setup.election_time,
    );
    put_seconds(fields, "setup_open_s", setup.open_time);
    put_seconds(fields, "setup_start_replicas_s", setup.start_time);
    put_seconds(fields, "setup_elections_s", setup.election_time);
}

/// Measures proposals or reads in a closed loop, which keeps a fixed number of operations in flight.
async fn measure_load(
    kind: Kind,
    plan: &Plan,
    work: &WorkDir,
    fields: &mut Fields,
) -> Result<String, BenchError> {
    let (cluster, setup) = Cluster::start(work.path(), plan).await?;
    let cluster = Arc::new(cluster);
    let leaders_before = cluster.leaders_by_node();
    let load = Load::start(&cluster, kind, plan);
    sleep(plan.warmup).await;
    let begin = Sample::take(work.path(), cluster.syncs());
    load.start_measuring();
    sleep(plan.seconds).await;
    load.stop();
    let end = Sample::take(work.path(), cluster.syncs());
    let measurement = load.finish().await;
    let ops = count_f64(measurement.latency.len());
    let per_s = ops / (end.at - begin.at).as_secs_f64();
    let what = match kind {
        Kind::Propose => "proposals",
        Kind::Read => "reads",
    };
    put(fields, &format!("{what}_per_s"), &Figure(per_s));
    put(fields, what, &measurement.latency.len());
    // The window holds the resources that were used between the two samples.
    let window = end.since(&begin, ops);
    let mut batching = String::new();
    if matches!(kind, Kind::Propose) {
        // Each replica appends each proposal.
        let appends = window.ops_per_sync() * count_f64(cluster::NODES as u64);
        put(fields, "appends_per_fsync", &Figure(appends));
        batching = format!("; {appends:.1} appends per fsync");
        let bytes = per_s * f64::from(plan.payload);
        put(fields, "payload_mib_per_s", &Figure(bytes / MIB));
    }
    let latency = Latency::of(&measurement.latency);
    put(fields, "latency_us", &latency);
    window.add_to_report(fields);
    put_mebibytes(fields, "rss_mib", resident_kib());
    put(fields, "errors", &measurement.errors);
    put(fields, "leaders_before", &leaders_before);
    put(fields, "leaders_after", &cluster.leaders_by_node());
    put_setup(fields, &setup);
    cluster.shut_down().await;
    Ok(format!(
        "{per_s:.0} {what}/s; latency p50 {:.0} µs, p99 {:.0} µs; {:.1} µs of processor time each{batching}",
        latency.p50.0, latency.p99.0, window.cpu_us_per_op
    ))
}

/// Measures the CPU time, network traffic and memory of groups without clients.
async fn idle(plan: &Plan, work: &WorkDir, fields: &mut Fields) -> Result<String, BenchError> {
    let (cluster, setup) = Cluster::start(work.path(), plan).await?;
    sleep(plan.warmup).await;
    let begin = Sample::take(work.path(), cluster.syncs());
    sleep(plan.seconds).await;
    let end = Sample::take(work.path(), cluster.syncs());
    let resident = resident_kib();
    let window = end.since(&begin, 0.0); // no operations have run
    let groups = f64::from(plan.groups);
    let kib_per_group = count_f64(resident.saturating_sub(setup.resident_kib)) / groups;
    put(fields, "cpu_percent", &Figure(window.cpu_percent));
    // One percent of a core is 10,000 µs per second.
    let cpu_us_per_group = window.cpu_percent * 1e4 / groups;
    put(fields, "cpu_us_per_group_s", &Figure(cpu_us_per_group));
    put(
        fields,
        "loopback_bytes_per_s",
        &Figure(window.loopback_bytes_per_s),
    );
    put_mebibytes(fields, "rss_mib", resident);
    put(fields, "replicas", &(plan.groups as usize * cluster::NODES));
    put_seconds(fields, "settle_s", plan.warmup);
    put(fields, "rss_per_group_kib", &Figure(kib_per_group));
    put(fields, "leaders_after", &cluster.leaders_by_node());
    window.add_to_report(fields);
    put_setup(fields, &setup);
    cluster.shut_down().await;
    Ok(format!(
        "{:.2} % of one core, {:.0} bytes/s over the network, {:.0} MiB, {kib_per_group:.1} KiB a group over its three replicas",
        window.cpu_percent,
        window.loopback_bytes_per_s,
        count_f64(resident) / 1024.0,
    ))
}

/// Quantiles of a few durations, in milliseconds.
#[derive(Serialize)]
struct Quantiles {
    p50: Figure,
    p99: Figure,
    min: Figure,
    max: Figure,
}

impl Quantiles {
    fn of(mut times: Vec<Duration>) -> Self {
        times.sort_unstable();
        let percentile = |percent: usize| {
            let last = times.len().checked_sub(1);
            let time = last.map(|last| times[(last * percent + 50) / 100]);
            Figure(time.map_or(f64::NAN, |time| time.as_secs_f64() * 1e3))
        };
        Self {
            p50: percentile(50),
            p99: percentile(99),
            min: percentile(0),
            max: percentile(100),
        }
    }
}

/// Kills a node under load without a leadership transfer, and measures how long its groups take to commit again.
async fn failover(plan: &Plan, work: &WorkDir, fields: &mut Fields) -> Result<String, BenchError> {
    let (cluster, setup) = Cluster::start(work.path(), plan).await?;
    let cluster = Arc::new(cluster);
    let leaders_before = cluster.leaders_by_node();
    let plan_for_all_groups = Plan {
        inflight: plan.inflight.max(plan.groups), // at least one for each group
        ..plan.clone()
    };
    let load = Load::start(&cluster, Kind::Propose, &plan_for_all_groups);
    load.commit_times.start_recording();
    sleep(plan.warmup).await;
    load.start_measuring();
    sleep(Duration::from_secs(1)).await;
    // By default, the node that leads group 1 is killed.
    let victim = plan.victim.or(cluster.leader(1)).unwrap_or_default();
    // An affected group is one that the killed node leads.
    let affected_groups = (1..=plan.groups).filter(|&group| cluster.leader(group) == Some(victim));
    let affected_groups: Vec<u32> = affected_groups.collect();
    let killed_at = load.commit_times.record_kill(victim);
    let closing = tokio::spawn({
        let cluster = Arc::clone(&cluster);
        async move {
            cluster.kill(victim).await;
            killed_at.elapsed()
        }
    });
    let (mut leaderless, mut election_times) = (affected_groups.clone(), Vec::new());
    loop {
        let has_recovered = affected_groups
            .iter()
            .all(|&group| load.commit_times.recovery_time(group).is_some());
        leaderless.retain(|&group| cluster.leader(group).is_none());
        // Each group that has elected a leader since the last poll adds one election time.
        election_times.resize(
            affected_groups.len() - leaderless.len(),
            killed_at.elapsed(),
        );
        if has_recovered || killed_at.elapsed() >= RECOVERY_TIMEOUT {
            break;
        }
        sleep(POLL_PERIOD).await;
    }
    let all_recovered_after = killed_at.elapsed();
    sleep(Duration::from_secs(1)).await;
    load.commit_times.end();
    load.stop();
    let measurement = load.finish().await;
    let close_s = closing.await.map_or(f64::NAN, |time| time.as_secs_f64());
    put(fields, "host_close_ms", &Figure(close_s * 1e3));
    put(fields, "new_leader_ms", &Quantiles::of(election_times));
    let commit_times = &measurement.commit_times;
    let recovery_times: Vec<Duration> = affected_groups
        .iter()
        .filter_map(|&group| commit_times.recovery_time(group))
        .collect();
    // A group's gap is its longest time between two commits. The closure summarises the gaps of the affected or of the other groups.
    let gaps = |is_affected: bool| {
        let groups = (1..=plan.groups)
            .filter(|group| affected_groups.binary_search(group).is_ok() == is_affected);
        Quantiles::of(
            groups
                .map(|group| commit_times.longest_gap(group))
                .collect(),
        )
    };
    put(fields, "affected_groups", &affected_groups.len());
    let unrecovered = affected_groups.len() - recovery_times.len();
    put(fields, "unrecovered_groups", &unrecovered);
    let (recovery_times, unaffected_gaps) = (Quantiles::of(recovery_times), gaps(false));
    put(fields, "recovery_ms", &recovery_times);
    put(fields, "affected_commit_gap_ms", &gaps(true));
    put(fields, "unaffected_commit_gap_ms", &unaffected_gaps);
    put(
        fields,
        "all_recovered_ms",
        &Figure(all_recovered_after.as_secs_f64() * 1e3),
    );
    put(fields, "inflight_used", &plan_for_all_groups.inflight);
    put(fields, "errors", &measurement.errors);
    put(fields, "leaders_before", &leaders_before);
    put(fields, "leaders_after", &cluster.leaders_by_node());
    put_setup(fields, &setup);
    cluster.shut_down().await;
    if unrecovered > 0 {
        let seconds = RECOVERY_TIMEOUT.as_secs();
        let message = format!("{unrecovered} groups have not committed anything in {seconds} s");
        return Err(BenchError::Node(message));
    }
    Ok(format!(
        "{} groups lost their leader, and committed again after {:.0} ms (p50), {:.0} ms (p99); the others paused for {:.0} ms (p99)",
        affected_groups.len(),
        recovery_times.p50.0,
        recovery_times.p99.0,
        unaffected_gaps.p99.0
    ))
}

/// Writes entries, stops all nodes, and measures how long they take to restart and commit again.
async fn restart(plan: &Plan, work: &WorkDir, fields: &mut Fields) -> Result<String, BenchError> {
    let (cluster, _) = Cluster::start(work.path(), plan).await?;
    let cluster = Arc::new(cluster);
    let begin = Instant::now();
    let load = Load::start(&cluster, Kind::Propose, plan);
    load.wait_for_completions(plan.entries).await?;
    load.stop();
    let measurement = load.finish().await;
    put_seconds(fields, "write_s", begin.elapsed());
    let begin = Instant::now();
    cluster.shut_down().await;
    drop(cluster);
    put_seconds(fields, "close_s", begin.elapsed());
    let (allocated_bytes, file_bytes) = super::measure::disk_usage(work.path());
    let mut files = 0_u64;
    for_each_file(work.path(), &mut |_| files += 1);
    let start_sample = Sample::take(work.path(), 0); // the new nodes have made no syncs yet
    let begin = Instant::now();
    let (cluster, setup) = Cluster::start(work.path(), plan).await?;
    let cluster = Arc::new(cluster);
    // `ready_times` has the time from the restart until each group's commit.
    let ready_times = cluster.commit_in_each_group(plan.payload, begin).await?;
    let ready_time = begin.elapsed();
    let after = Sample::take(work.path(), cluster.syncs());
    after.since(&start_sample, 0.0).add_to_report(fields);
    let recovered_entries = cluster.entries();
    put_seconds(fields, "ready_s", ready_time);
    put_seconds(fields, "hosts_open_s", setup.open_time);
    put_seconds(fields, "replicas_started_s", setup.start_time);
    put_seconds(fields, "leaders_s", setup.election_time);
    put(fields, "group_ready_ms", &Quantiles::of(ready_times));
    put(fields, "entries_written", &measurement.done);
    put(fields, "entries_recovered", &recovered_entries);
    put(fields, "write_errors", &measurement.errors);
    put(fields, "leaders_by_host", &cluster.leaders_by_node());
    put(fields, "log_files", &files);
    put(fields, "log_bytes", &file_bytes);
    put(fields, "log_bytes_allocated", &allocated_bytes);
    put_mebibytes(fields, "rss_mib", resident_kib());
    cluster.shut_down().await;
    if recovered_entries < measurement.done {
        return Err(BenchError::Wrong {
            what: "entries",
            wrong: measurement.done - recovered_entries,
            of: measurement.done,
        });
    }
    let groups = plan.groups;
    Ok(format!(
        "{groups} groups committed again {:.3} s after the start, with {recovered_entries} entries",
        ready_time.as_secs_f64()
    ))
}

/// Returns the data directory of the node with this index, from 0 to 2.
fn node_dir(work: &Path, position: usize) -> std::path::PathBuf {
    work.join((position + 1).to_string())
}
