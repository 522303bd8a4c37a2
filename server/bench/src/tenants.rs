//! Runs `multiraft bench tenants`, which simulates many small Kubernetes control planes against any etcd v3 endpoint.
//!
//! Each control plane ("tenant") has objects of several kinds, and one watch for each kind. It makes the calls of an API server on
//! a fixed schedule (an open loop). Latency is measured from a call's scheduled time, so that a stall is not hidden.

use std::sync::Arc;
use std::time::Duration;

use args::Isolation;
pub use args::TenantsArgs;
use batching::LogCounters;
use capacity::Search;
use groups::Scratch;
use indicatif::ProgressBar;
use multiraft_server_client::Options;
use report::{Report, Tally};
use tenant::{Call, Tenant};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::measure::count_f64;
use crate::stop::Signals;
use crate::usage::Usage;
use crate::{BenchError, Error, OutputFormat, Running, print};

mod args;
mod batching;
mod capacity;
mod groups;
mod report;
mod tenant;
mod watch;

/// The command's name in error messages.
const WHAT: &str = "bench tenants";
/// Upper bound for the tenants that are set up concurrently.
const MAX_CONCURRENT_SETUPS: usize = 8;
/// How long the benchmark waits for outstanding watch events after the load has ended.
const EVENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the future that runs the whole benchmark. The future creates temporary groups if needed, and deletes them afterwards.
#[inline(never)]
pub(crate) fn start(args: TenantsArgs, options: Options, format: OutputFormat) -> Running {
    Box::pin(async move {
        args.check(&options)?;
        // Reading the servers' resource usage now detects a wrong process id before the run.
        Usage::of(&args.pids)?;
        let args = Arc::new(args);
        // `existing_groups` has three cases:
        // - With `--isolation group`, it has the id of each tenant's Raft group.
        // - With `--isolation group`, it is `None` if those groups do not exist. The benchmark then creates temporary ("scratch") groups.
        // - With another isolation, it is an empty list, because the tenants have no groups of their own.
        let existing_groups = match args.isolation {
            Isolation::Group => groups::existing(&args, &options).await?,
            Isolation::Prefix | Isolation::Cluster => Some(Vec::new()),
        };
        if let Some(groups) = existing_groups {
            return measure_and_print(&args, &groups, &options, format).await;
        }
        let mut scratch = Scratch::connect(&options).await?;
        let mut signals = Signals::listen()?;
        let done = async {
            // A signal does not cancel the creation of the groups, because a cancelled request could take effect after their deletion.
            let groups = scratch.create(args.tenants).await?;
            signals
                .run(measure_and_print(&args, &groups, &options, format))
                .await
        };
        let done = done.await;
        let leftover_text = format!("the groups {}*", scratch.prefix);
        signals
            .clean_up(done, &leftover_text, scratch.delete())
            .await
    })
}

/// Runs one measurement, or searches for the largest number of tenants that stays within a latency bound. Prints the report.
async fn measure_and_print(
    args: &Arc<TenantsArgs>,
    groups: &[u32],
    options: &Options,
    format: OutputFormat,
) -> Result<(), Error> {
    let measure = |count| measure(count, args, groups, options);
    if let Some(bound) = args.find_capacity {
        let search = Search::run(args.tenants, Duration::from_millis(bound), measure).await?;
        return print(format, &search, &search.text());
    }
    let report = measure(args.tenants).await?;
    if let Some(path) = &args.html {
        std::fs::write(path, report.page()?).map_err(BenchError::file("writing", path))?;
    }
    print(format, &report, &report.text())
}

/// Runs one measurement with `count` tenants. `groups` has each tenant's group id, or is empty without `--isolation group`.
async fn measure(
    count: u32,
    args: &Arc<TenantsArgs>,
    groups: &[u32],
    options: &Options,
) -> Result<Report, Error> {
    // The tally collects the latencies and failures of all tenants.
    let tally = Arc::new(Tally::default());
    let (mut tenants, mut watches) = (Vec::new(), JoinSet::new());
    let bar = progress("setting up tenants", count.into());
    let mut numbers = 0..count;
    let mut starting = JoinSet::new();
    // Each iteration fills `starting` up to `MAX_CONCURRENT_SETUPS` tasks, and then waits until one tenant is set up.
    loop {
        for number in numbers
            .by_ref()
            .take(MAX_CONCURRENT_SETUPS - starting.len())
        {
            starting.spawn(Tenant::start(
                number,
                groups.get(number as usize).copied(),
                Arc::clone(args),
                options.clone(),
                Arc::clone(&tally),
            ));
        }
        let Some(started) = starting.join_next().await else {
            break;
        };
        let tenant = started.expect("a tenant does not panic")?;
        watch::start(&tenant, &mut watches).await?;
        tenants.push(tenant);
        bar.inc(1);
    }
    bar.finish_and_clear();

    let counters_before = LogCounters::read(options).await;
    let load_start = Instant::now();
    let measurement_start = load_start + Duration::from_secs(args.warmup);
    let end = measurement_start + Duration::from_secs(args.seconds);
    tally.measure_from(measurement_start);
    // Each tenant has one task for each type of call.
    let mut call_loops = JoinSet::new();
    for tenant in &tenants {
        for call in Call::ALL {
            call_loops.spawn(Arc::clone(tenant).drive(call, end));
        }
    }
    let bar = progress("running", args.warmup + args.seconds);
    let mut usage_before = Usage::default();
    for second in 0..=args.warmup + args.seconds {
        sleep_until(load_start + Duration::from_secs(second)).await;
        bar.set_position(second);
        if second == args.warmup {
            usage_before = Usage::of(&args.pids)?;
        }
    }
    let usage_after = Usage::of(&args.pids)?;
    call_loops.join_all().await;
    let missing_events = || tenants.iter().map(|tenant| tenant.unseen_writes()).sum();
    while missing_events() > 0 && end.elapsed() < EVENT_TIMEOUT {
        sleep(Duration::from_millis(50)).await;
    }
    bar.finish_and_clear();
    // The resource usage of the server processes, if their ids were given.
    let servers =
        (!args.pids.is_empty()).then(|| usage_after.since(usage_before, count_f64(args.seconds)));
    let entries_per_fsync = LogCounters::read(options)
        .await
        .entries_per_fsync(&counters_before);
    Ok(tally.report(
        count,
        args.seconds,
        missing_events(),
        servers,
        entries_per_fsync,
    ))
}

fn progress(message: &'static str, length: u64) -> ProgressBar {
    crate::styled(ProgressBar::new(length), "{msg} {wide_bar} {pos}/{len}").with_message(message)
}
