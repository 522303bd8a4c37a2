//! The campaign: five nodes with TLS and default settings serve many tenants, while one node after the other is sick.
//!
//! ```text
//! round: an operation begins ─▶ a node falls sick ─▶ availability, truth ─▶ more operations ─▶ cure ─▶ all is well
//!        (`operations`)         (`sickness`)         (`service`)
//! always: `clients` and `watchers`, by name and by certificate, through every node ─▶ `record` ─▶ `judge`
//! after each round: random points are restored from the bucket (`backup`)
//! ```
//! `disaster` has histories of its own, in which the whole cluster is lost.
//! A fault lasts until the checks of `service` hold. Times are reported, and only `--patience` limits them.

mod backup;
mod clients;
pub mod disaster;
mod judge;
mod operations;
mod record;
mod report;
mod round;
mod service;
mod setup;
mod sickness;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::events::watch_all;
use super::run::REST;
use super::{Cluster, Problem, Settings, check_small_disks};
use backup::{BackupOptions, Ledger};
use clients::Tenant;
use operations::Operation;
use record::{ClusterId, History};
pub use report::Report;
use setup::Program;
use sickness::Sickness;

const NODES: RangeInclusive<u32> = 1..=5;
/// The interval between two attempts, or two looks at a condition.
const RETRY: Duration = Duration::from_millis(200);

/// The choices of a campaign.
#[derive(Debug, Clone, Parser)]
pub struct Options {
    /// Kinds of faults, separated by commas.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Sickness::value_variants().to_vec())]
    faults: Vec<Sickness>,
    /// Kinds of operations on tenants, separated by commas. The flag without a value selects none.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_enum, default_values_t = Operation::value_variants().to_vec())]
    operations: Vec<Operation>,
    /// Faults in each history. The default is one of each kind.
    #[arg(long)]
    rounds: Option<usize>,
    /// Tenants. Every third one begins with etcd's authentication.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(2..))]
    tenants: u16,
    /// Random calls per second to all nodes together, beside the probes.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds for which availability is measured under each fault, at least.
    #[arg(long, default_value_t = 6)]
    hold: u64,
    /// Seconds after which a condition that still does not hold is a failure.
    #[arg(long, default_value_t = 90)]
    patience: u64,
    /// Seconds for the directory's --dead-after, in place of its default.
    #[arg(long)]
    dead_after: Option<u64>,
    /// Keep the files of a sound history too.
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    backup: BackupOptions,
}

impl Options {
    /// Leaves out full disks if this process may mount none. The error is the reason.
    pub fn drop_impossible_faults(&mut self) -> Result<(), String> {
        if !self.faults.contains(&Sickness::FullDisk) {
            return Ok(());
        }
        check_small_disks().inspect_err(|_| self.faults.retain(|&it| it != Sickness::FullDisk))
    }
}

/// One history while it runs.
struct Campaign {
    cluster: Arc<Cluster>,
    program: Program,
    options: Options,
    /// The present tenant of each slot.
    tenants: Mutex<Vec<Tenant>>,
    /// The tenant of a slot before its last operation. Clients go on using its name, certificate and token.
    former: Mutex<BTreeMap<usize, Tenant>>,
    /// The name that the next rename gives out, and that the last one freed.
    free_name: Mutex<String>,
    /// The revision that the watcher of a group has reached through a node.
    watched: Mutex<BTreeMap<(ClusterId, u32), i64>>,
    ledgers: Vec<Arc<Ledger>>,
    /// The objects in the bucket at the last look.
    objects: Mutex<BTreeSet<PathBuf>>,
    history: Mutex<History>,
    report: Mutex<Report>,
}

/// Runs and judges one history. An error means that the nodes could not be started.
pub async fn run(seed: u64, options: &Options, settings: &Settings) -> Result<Report, Problem> {
    let dir = settings.empty_dir(seed)?;
    let program = Program {
        path: settings.program.clone(),
        dir: dir.clone(),
        environment: Vec::new(),
    };
    let campaign = Arc::new(Campaign {
        cluster: Arc::new(setup::start(seed, options, &program).await?),
        program,
        options: options.clone(),
        tenants: Mutex::default(),
        former: Mutex::default(),
        free_name: Mutex::new(format!("tenant-{}", options.tenants)),
        watched: Mutex::default(),
        ledgers: (0..options.backup.ledgers)
            .map(|it| Ledger::new(it, seed))
            .collect(),
        objects: Mutex::default(),
        history: Mutex::default(),
        report: Mutex::default(),
    });
    let mut tasks = watch_all(&campaign.cluster, |_, _| ());
    let lived = tokio::select! {
        lived = Box::pin(campaign.live(&mut tasks)) => lived,
        ended = campaign.cluster.first_exit() => Err(ended),
        () = campaign.cluster.watch_machine() => unreachable!("it has no end"),
    };
    tasks.shutdown().await;
    // Aborted probes drop their references a moment later.
    while Arc::strong_count(&campaign) > 1 {
        sleep(RETRY).await;
    }
    let Campaign {
        cluster,
        history,
        report,
        ..
    } = Arc::into_inner(campaign).expect("no task is left");
    let (mut history, mut report) = (history.into_inner(), report.into_inner());
    let timeline = cluster.timeline.lock().join("\n");
    report.stall = *cluster.stall.lock();
    drop(cluster); // ends the nodes, then unmounts

    let calls = history.to_string();
    history.forget_unfinished_operation();
    report.count_calls(&history);
    report.problems.extend(lived.err().map(|it| it.0));
    report
        .problems
        .extend(judge::judge(&history, settings.porcupine.as_ref()));
    if report.problems.is_empty() && !options.keep {
        std::fs::remove_dir_all(&dir)?;
    } else {
        std::fs::write(dir.join("problems.txt"), report.problems.join("\n"))?;
        std::fs::write(dir.join("faults.txt"), format!("{options:?}\n{timeline}\n"))?;
        std::fs::write(dir.join("history.txt"), calls)?;
    }
    if !report.problems.is_empty() {
        report
            .problems
            .push(format!("written down in {}", dir.display()));
    }
    Ok(report)
}

impl Campaign {
    async fn live(self: &Arc<Self>, tasks: &mut JoinSet<()>) -> Result<(), Problem> {
        let dead_after_millis = 1000 * self.options.dead_after.unwrap_or(0);
        self.cluster
            .form(dead_after_millis, self.patience())
            .await?;
        self.create_tenants().await?;
        self.open_ledgers(tasks).await?;
        for node in NODES {
            tasks.spawn(Arc::clone(self).work(node));
            for slot in self.slots() {
                tasks.spawn(Arc::clone(self).follow(slot, node));
            }
        }
        self.check_whole().await?;
        let rng = &mut SmallRng::seed_from_u64(self.cluster.plan.seed);
        for round in round::draw(self.cluster.plan.seed, &self.options) {
            self.play(round).await?;
            self.check_points(rng).await?;
        }
        self.play_mishaps(rng).await?;
        tasks.shutdown().await;
        self.cluster.comes_to_rest(REST).await
    }

    fn now(&self) -> Duration {
        self.cluster.began.elapsed()
    }

    fn patience(&self) -> Duration {
        Duration::from_secs(self.options.patience)
    }

    fn slots(&self) -> std::ops::Range<usize> {
        0..self.options.tenants.into()
    }

    fn tenant(&self, slot: usize) -> Tenant {
        self.tenants.lock()[slot].clone()
    }
}

/// The name of a fault or an operation on the command line.
fn name_of(kind: &impl ValueEnum) -> String {
    let value = kind.to_possible_value().expect("no kind is hidden");
    value.get_name().to_owned()
}
