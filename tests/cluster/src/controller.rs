//! A controller that runs nodes unattended, as atomix's does.
//!
//! ```text
//! `steps` ─▶ `calls`: Bootstrap, Join, Leave ─▶ nodes ─ Watch ─▶ `view` ─▶ the next step
//!                                                 └─ status, probes, files ─▶ `audit`, `space`
//! ```
//! The controller's decisions depend only on its `placement`, the responses to its calls, and the events. The checks may
//! ask the nodes anything. No check waits between a node's `member_ready` and the stop of the next node.
//!
//! The controller runs eight groups on four or five nodes, and repeats Bootstrap or Join at each start of a process. Two groups
//! have clients and checkers. Each node has a tmpfs of the planned size, which needs root.
//!
//! A history consists of these steps:
//!
//! | `--steps` | Effect | Check |
//! |---|---|---|
//! | `grow`, `shrink` | Voters, observers and witnesses join or leave. | Each call succeeds. |
//! | `restart`, `wipe` | Each node is stopped or killed in turn. With `wipe`, some lose their volumes. | Each group serves while a node is down. `/readyz` does not precede a bootstrapped replica's `member_ready`. |
//! | `slow-link` | One node receives less than is written. | Writes go on. |
//! | `low-disk` | A group's followers run low on space (root). | Each member refuses puts, and serves deletions. |
//! | `idle` | None | Each snapshot file goes within 30 s, with its event. |
//!
//! Between steps, the replicas must have the intended members, and the events must give their members and leaders. No term may
//! have two leaders. Each data directory, and its log, must always stay within the planned size.
//!
//! [`volumes`] has the histories in which nodes change their volumes, beyond the faults that Raft tolerates.

mod audit;
mod bulk;
mod calls;
mod placement;
mod space;
mod steps;
mod view;
pub mod volumes;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::events::watch_all;
use super::run::{Load, Script, play, under_load};
use super::{Cluster, Outcome, Plan, Problem, Settings, check_small_disks};
use placement::Placement;
use steps::Step;
use view::View;

const GROUPS: RangeInclusive<u32> = 1..=8;
/// The first groups have the history's clients. The others are quiet, or get bulk writes.
const CLIENT_GROUPS: u32 = 2;
const METRICS_PORT: u16 = 7601;
/// The deadline of one key-value request of a check.
const CALL: Duration = Duration::from_secs(3);
/// The time for a call to succeed, for a node to become ready or to stop, and for replicas to agree.
const PATIENCE: Duration = Duration::from_secs(90);

/// The choices of a history with a controller.
#[derive(Debug, Clone, Parser)]
pub struct Options {
    /// Kinds of steps, separated by commas.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Step::value_variants().to_vec())]
    steps: Vec<Step>,
    /// Passes over the steps in each history. The first has the given order, and the others are shuffled.
    #[arg(long, default_value_t = 2)]
    passes: u32,
    /// MiB that are written in each `slow-link` step.
    #[arg(long, default_value_t = 96)]
    bulk: u64,
    /// Mount no tmpfs, and leave out `low-disk`. The size of the data directories is still checked.
    #[arg(long)]
    no_tmpfs: bool,
}

impl Options {
    /// Does without small disks if this process may mount none. The error is the reason.
    pub fn check_disks(&mut self) -> Result<(), String> {
        if self.no_tmpfs {
            return Ok(());
        }
        check_small_disks().inspect_err(|_| self.no_tmpfs = true)
    }
}

/// One history while it runs.
struct Controller<'a> {
    cluster: &'a Arc<Cluster>,
    /// The time within which a group with a quorum must serve.
    recovery: Duration,
    groups: BTreeMap<u32, Placement>,
    view: Arc<Mutex<View>>,
    rng: SmallRng,
}

impl<'a> Controller<'a> {
    /// The controller gets events until the tasks are dropped.
    fn new(cluster: &'a Arc<Cluster>, recovery: Duration) -> (Self, JoinSet<()>) {
        let view = Arc::<Mutex<View>>::default();
        let place = |group| (group, Placement::round_robin(group, cluster.plan.members));
        let controller = Self {
            cluster,
            recovery,
            groups: GROUPS.map(place).collect(),
            view: Arc::clone(&view),
            rng: SmallRng::from_rng(&mut *cluster.rng.lock()),
        };
        let watching = watch_all(cluster, move |node, event| {
            view.lock().on_event(node, event);
        });
        (controller, watching)
    }
}

/// Runs and judges one history. An error means that the nodes could not be started.
pub async fn run(seed: u64, options: &Options, settings: &Settings) -> Result<Outcome, Problem> {
    let dir = settings.empty_dir(seed)?;
    let members = SmallRng::seed_from_u64(seed).random_range(4..=5);
    let plan = Plan {
        small_disks: (1..=members).filter(|_| !options.no_tmpfs).collect(),
        ..plan(seed, members)
    };
    let cluster = prepare(plan, settings, &dir).await?;
    Box::pin(play(cluster, Script::Controller(options), settings, dir)).await
}

fn plan(seed: u64, members: u32) -> Plan {
    Plan {
        seed,
        members,
        witnesses: 0,
        groups: CLIENT_GROUPS,
        keys: 3,
        clients: 4,
        small_disks: Vec::new(),
        rounds: Vec::new(),
    }
}

async fn prepare(plan: Plan, settings: &Settings, dir: &Path) -> Result<Cluster, Problem> {
    let mut cluster = Cluster::prepare(plan, &settings.program, dir).await?;
    let flags = format!("--metrics-port {METRICS_PORT} {}", space::flags());
    for node in cluster.nodes.values_mut() {
        node.flags = flags.split(' ').map(OsString::from).collect();
    }
    space::size_disks(&cluster)?;
    Ok(cluster)
}

/// Founds the groups, and takes all steps under the clients' load.
pub(super) async fn live(
    cluster: &Arc<Cluster>,
    load: Load<'_>,
    recovery: Duration,
    options: &Options,
) -> Result<(), Problem> {
    let (mut controller, mut watching) = Controller::new(cluster, recovery);
    let mut result = supervise(cluster, Box::pin(controller.found())).await;
    if result.is_ok() {
        let steps = supervise(cluster, Box::pin(controller.take_steps(options)));
        result = under_load(cluster, load, recovery, steps).await;
    }
    watching.shutdown().await;
    result
}

/// Fails as soon as a process exits, or a data directory exceeds its bound.
async fn supervise(
    cluster: &Cluster,
    work: impl Future<Output = Result<(), Problem>>,
) -> Result<(), Problem> {
    tokio::select! {
        result = work => result,
        problem = cluster.first_exit() => Err(problem),
        problem = space::first_excess(cluster) => Err(problem),
    }
}
