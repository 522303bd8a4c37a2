//! `multiraft bench tenants`: many small Kubernetes control planes against any etcd v3 endpoint.
//!
//! Each tenant has objects of several kinds, one watch for each kind, and an open loop of an API server's calls. A latency
//! counts from the moment when the call was due, so a stall is not hidden.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

pub use args::TenantsArgs;
use indicatif::{ProgressBar, ProgressStyle};
use multiraft_server_client::Options;
use report::{Report, Tally};
use tenant::{Call, Tenant};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use usage::Usage;

use crate::{CommandError, Form, print};

mod args;
mod report;
mod tenant;
mod usage;
mod watch;

const WHAT: &str = "bench tenants";
/// Tenants that are set up at a time.
const AT_ONCE: usize = 8;
/// How long the last events may take.
const EVENT_PATIENCE: Duration = Duration::from_secs(10);

/// Runs the benchmark, and prints its report. The box has the future compiled in this crate.
#[inline(never)]
pub fn run(
    args: TenantsArgs,
    options: Options,
    is_json: bool,
) -> Pin<Box<dyn Future<Output = Result<(), CommandError>> + Send>> {
    Box::pin(async move {
        args.check(&options)?;
        let args = Arc::new(args);
        let report = measure(&args, options).await?;
        if let Some(path) = args.html.clone() {
            let page = report
                .page()
                .map_err(|error| CommandError::failed(WHAT, error))?;
            std::fs::write(&path, page).map_err(|source| CommandError::File { path, source })?;
        }
        print(
            if is_json { Form::Json } else { Form::Text },
            &report,
            &report.text(),
        )
    })
}

async fn measure(args: &Arc<TenantsArgs>, options: Options) -> Result<Report, CommandError> {
    Usage::of(&args.pids)?;
    let tally = Arc::new(Tally::default());
    let (mut tenants, mut watches) = (Vec::new(), JoinSet::new());
    let bar = progress("setting up tenants", args.tenants.into());
    let mut numbers = 0..args.tenants;
    let mut starting = JoinSet::new();
    loop {
        for number in numbers.by_ref().take(AT_ONCE - starting.len()) {
            starting.spawn(Tenant::start(
                number,
                Arc::clone(args),
                options.clone(),
                Arc::clone(&tally),
            ));
        }
        let Some(started) = starting.join_next().await else {
            break;
        };
        let tenant = started.map_err(|error| CommandError::failed(WHAT, error))??;
        watch::start(&tenant, &mut watches).await?;
        tenants.push(tenant);
        bar.inc(1);
    }
    bar.finish_and_clear();

    let begin = Instant::now();
    let from = begin + Duration::from_secs(args.warmup);
    let end = from + Duration::from_secs(args.seconds);
    tally.measure_from(from);
    let mut loops = JoinSet::new();
    for tenant in &tenants {
        for call in Call::ALL {
            loops.spawn(Arc::clone(tenant).drive(call, end));
        }
    }
    let bar = progress("running", args.warmup + args.seconds);
    let mut before = Usage::default();
    for second in 0..=args.warmup + args.seconds {
        sleep_until(begin + Duration::from_secs(second)).await;
        bar.set_position(second);
        if second == args.warmup {
            before = Usage::of(&args.pids)?;
        }
    }
    let after = Usage::of(&args.pids)?;
    loops.join_all().await;
    let missing = || tenants.iter().map(|tenant| tenant.unseen_writes()).sum();
    while missing() > 0 && end.elapsed() < EVENT_PATIENCE {
        sleep(Duration::from_millis(50)).await;
    }
    bar.finish_and_clear();
    let servers = (!args.pids.is_empty()).then(|| after.since(before, args.seconds));
    Ok(tally.report(args, missing(), servers))
}

fn progress(message: &'static str, length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(length)
        .with_style(style)
        .with_message(message)
}
