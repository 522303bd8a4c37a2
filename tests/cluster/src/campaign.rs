//! The campaign: five nodes with TLS and default settings serve many tenants, under one fault after the other.
//!
//! ```text
//! round: an operation begins ─▶ a node falls sick ─▶ availability, truth ─▶ more operations ─▶ cure ─▶ all is well
//!        (`operations`)         (`fault`)            (`service`, `health`)
//! always: `clients` and `watchers`, by name and by certificate, through every node ─▶ `record` ─▶ `judge`
//!         the `canary` with its `streams`, partly through the nodes that their `pages` call ready
//! after each round: random points are restored from the bucket (`backup`)
//! ```
//! `disaster` has histories of its own, in which the whole cluster is lost.
//! A fault is a cell of the `table`, or a `sickness` of a whole process. It lasts until its checks hold, or `--patience` ends.
//!
//! A history must pass these checks:
//!
//! | Check | Rule |
//! |---|---|
//! | Linearizability | Each key of each group is linearizable. A failed put has an unknown outcome. |
//! | Watches | A watch gets each revision once and in order, also when it resumes. All responses agree on each revision. |
//! | Isolation | The group that answers had the call's name or certificate during the call, or earlier if the call needs no quorum. Each value comes from its own tenant. |
//! | Credentials | A call without the token writes nothing, and sees nothing that was written after `auth enable`. |
//! | No past | A replica's revision never falls. A restarted replica serves nothing older than its group had served before. |
//! | Restore | The new group has the values from the time of the export, and a revision above all earlier ones. |
//! | Leases, locks | A lease lasts as long as each renewal has promised. A lock has one holder. |
//! | Streams | No watch or free lock is silent for `--silence` (5 s) while its group commits. A watch ends only with a status after which etcd's clients resume. |
//! | Availability | Each tenant gets a put, a get and the put's watch event through each healthy node, and through all nodes if all are slow. |
//! | Failed calls | Of four stalls of one node, at most two fail puts at healthy members. Values of 1 MB on a link of 4 Mbit/s fail none. |
//! | Truth | `top` at each healthy node names the sick one, and a cell that fails or hangs meets an alert's condition. A node whose replicas can work may serve all tenants instead. |
//! | Replacement | Each replica of the canary works, or is replaced, while one node fails or hangs for long. Sick snapshots only delay a move. |
//! | Readiness | Beside one sick node, exactly the nodes that answer a read are ready, but a stuck or failed one need not be. Some node is ready while reads succeed. |
//! | Full disks | `top` and the alert call a disk that refuses puts full. A tenant can be deleted, and a node enrolled, while all disks lack their reserve. |
//! | Memory | The kernel kills no node. A tenant that grows without end is stopped alone, and `top` and an alert say so. A member restarts under its limit, and deletions lead out. |
//! | Healing | Within `--healing` (30 s), each replica serves, each node is ready, `top` says "All is well", and no alert's condition holds. No process exits. The planner ends at rest. |

mod alerts;
mod backup;
mod canary;
mod clients;
mod confinement;
pub mod disaster;
mod fault;
mod growth;
mod health;
mod judge;
mod operations;
mod pages;
mod partial;
mod record;
mod relief;
mod report;
mod round;
mod service;
mod setup;
mod sickness;
mod streams;
mod table;
mod unsteady;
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
use super::{Cluster, Problem, Settings};
use backup::{BackupOptions, Ledger};
use canary::Canary;
use clients::Tenant;
use confinement::Confinement;
use fault::{Fault, Selection};
use operations::Operation;
use record::{ClusterId, History};
pub use report::Report;
use round::Round;
use setup::Program;
use streams::Streams;
use table::Cell;

const NODES: RangeInclusive<u32> = 1..=5;
/// The interval between two attempts, or two looks at a condition.
const RETRY: Duration = Duration::from_millis(200);
/// The faults that one cluster of a walk gets, at most.
const WALK_ROUNDS: usize = 16;

/// The choices of a campaign.
#[derive(Debug, Clone, Parser)]
pub struct Options {
    /// Faults, separated by commas: cells as `WHAT:HOW:WHERE:LENGTH`, in which an empty or missing part matches each value,
    /// or hung-disk, slow-disk, full-disk, mute, deaf, pause, short-pause, damage, no-files, kill, kill-all, lost-volume, flap
    /// and low-bandwidth.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Selection>,
    /// Play each fault once and in order, and go on with a new cluster after a failure. The defaults become 3 tenants,
    /// a rate of 5, no operations and no ledgers.
    #[arg(long, conflicts_with = "rounds")]
    walk: bool,
    #[command(flatten)]
    confinement: Confinement,
    /// Kinds of operations on tenants, separated by commas. The flag without a value selects none.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_enum, default_values_t = Operation::value_variants().to_vec(), default_value_if("walk", "true", None))]
    operations: Vec<Operation>,
    /// Faults in each history. The default is each of --faults, or else six cells and the faults outside the table.
    #[arg(long)]
    rounds: Option<usize>,
    /// Tenants. Every third one begins with etcd's authentication.
    #[arg(long, default_value_t = 12, default_value_if("walk", "true", "3"), value_parser = clap::value_parser!(u16).range(2..))]
    tenants: u16,
    /// Random calls per second to all nodes together, beside the probes.
    #[arg(long, default_value_t = 20, default_value_if("walk", "true", "5"), value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds for which availability is measured under each fault, at least.
    #[arg(long, default_value_t = 6)]
    hold: u64,
    /// Seconds after which a condition that still does not hold is a failure.
    #[arg(long, default_value_t = 90)]
    patience: u64,
    /// Seconds after the end of a fault within which everything has to return.
    #[arg(long, default_value_t = 30)]
    healing: u64,
    /// Seconds for which a watch or a free lock may be silent while its group commits.
    #[arg(long, default_value_t = 5)]
    silence: u64,
    /// Seconds for the directory's --dead-after. The default is 5 for long cells and lost volumes, and else the directory's.
    #[arg(long)]
    dead_after: Option<u64>,
    /// Keep the files of a sound history too.
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    backup: BackupOptions,
}

impl Options {
    /// Leaves out the volumes and cgroups that this process may not set up, with their faults. The error has the reasons.
    pub fn drop_impossible_faults(&mut self) -> Result<(), String> {
        let reasons = self.confinement.drop_impossible();
        if reasons.is_empty() {
            return Ok(());
        }
        Err(reasons.join("\n"))
    }

    fn selected(&self) -> Vec<Fault> {
        let mut faults: Vec<_> = self.faults.iter().flat_map(|it| it.0.clone()).collect();
        if faults.is_empty() {
            faults = Fault::all();
        }
        faults.retain(|it| self.confinement.has_volumes() || !it.is(Cell::is_of_space));
        faults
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
    canary: Canary,
    streams: Streams,
    /// The nodes whose last `/readyz` has passed.
    ready: Mutex<BTreeSet<u32>>,
    /// The round that is under way.
    round: Mutex<Option<Round>>,
    ledgers: Vec<Arc<Ledger>>,
    /// The objects in the bucket at the last look.
    objects: Mutex<BTreeSet<PathBuf>>,
    history: Mutex<History>,
    report: Mutex<Report>,
}

/// Runs and judges one history, or those of a walk. An error means that the nodes could not be started.
pub async fn run(seed: u64, options: &Options, settings: &Settings) -> Result<Report, Problem> {
    let rounds = round::draw(seed, options);
    if !options.walk {
        return run_history(seed, &rounds, options, settings).await;
    }
    let (mut sum, mut left) = (Report::default(), &rounds[..]);
    let settings = Settings {
        out: settings.empty_dir(seed)?,
        ..settings.clone()
    };
    for seed in seed.. {
        if left.is_empty() {
            break;
        }
        let report = run_history(
            seed,
            &left[..left.len().min(WALK_ROUNDS)],
            options,
            &settings,
        )
        .await?;
        for problem in &report.problems {
            println!("  {problem}");
        }
        // A cluster that fails before its first round costs that round, so that the walk ends.
        left = &left[report.played.len().max(1)..];
        sum.add(report);
    }
    Ok(sum)
}

async fn run_history(
    seed: u64,
    rounds: &[Round],
    options: &Options,
    settings: &Settings,
) -> Result<Report, Problem> {
    let dir = settings.empty_dir(seed)?;
    let program = Program {
        path: settings.program.clone(),
        dir: dir.clone(),
        environment: Vec::new(),
    };
    let campaign = Arc::new(Campaign {
        cluster: Arc::new(setup::start(seed, rounds, options, &program).await?),
        program,
        options: options.clone(),
        tenants: Mutex::default(),
        former: Mutex::default(),
        free_name: Mutex::new(format!("tenant-{}", options.tenants)),
        watched: Mutex::default(),
        canary: Canary::default(),
        streams: Streams::default(),
        ready: Mutex::default(),
        round: Mutex::default(),
        ledgers: (0..options.backup.ledgers)
            .map(|it| Ledger::new(it, seed))
            .collect(),
        objects: Mutex::default(),
        history: Mutex::default(),
        report: Mutex::default(),
    });
    let mut tasks = watch_all(&campaign.cluster, |_, _| ());
    let lived = tokio::select! {
        lived = Box::pin(campaign.live(rounds, &mut tasks)) => lived,
        ended = campaign.cluster.first_exit() => Err(ended),
        () = campaign.cluster.watch_machine() => unreachable!("it has no end"),
    };
    tasks.shutdown().await;
    if let Err(Problem(text)) = lived {
        campaign.blame(&text);
    }
    campaign.verdict("memory", campaign.check_no_kills());
    campaign.end_round();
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
    async fn live(
        self: &Arc<Self>,
        rounds: &[Round],
        tasks: &mut JoinSet<()>,
    ) -> Result<(), Problem> {
        let dead_after_millis = 1000 * self.options.dead_after.unwrap_or(0);
        self.cluster
            .form(dead_after_millis, self.patience())
            .await?;
        self.create_tenants().await?;
        self.open_ledgers(tasks).await?;
        self.create_canary().await?;
        self.open_streams(tasks);
        for node in NODES {
            tasks.spawn(Arc::clone(self).follow_readiness(node));
            tasks.spawn(Arc::clone(self).work(node));
            for slot in self.slots() {
                tasks.spawn(Arc::clone(self).follow(slot, node));
            }
        }
        self.check_whole().await?;
        let rng = &mut SmallRng::seed_from_u64(self.cluster.plan.seed);
        // Operations and mishaps know a node by its first id, so volumes are lost last.
        let (losses, others): (Vec<_>, Vec<_>) =
            rounds.iter().partition(|it| it.fault == Fault::LOST_VOLUME);
        for round in others {
            Box::pin(self.play(round.clone())).await?;
            if self.options.walk && !self.report.lock().problems.is_empty() {
                return Ok(());
            }
            self.check_points(rng).await?;
        }
        if let Some(limit_bytes) = self.options.confinement.highest_limit_bytes() {
            Box::pin(self.outgrow_memory(limit_bytes)).await?;
        }
        self.play_mishaps(rng).await?;
        for round in losses {
            Box::pin(self.play(round.clone())).await?;
        }
        tasks.shutdown().await;
        self.cluster.comes_to_rest(REST).await
    }

    /// Notes a broken rule, and fails the present round. The round goes on, so that it shows all rules that it breaks.
    fn blame(&self, text: &str) {
        let text = match &mut *self.round.lock() {
            Some(round) => {
                round.has_failed = true;
                format!("{round}: {text}")
            }
            None => text.to_owned(),
        };
        self.cluster.note(format!("BROKEN: {text}"));
        let problems = &mut self.report.lock().problems;
        if !problems.contains(&text) {
            problems.push(text);
        }
    }

    fn verdict(&self, rule: &str, outcome: Result<(), Problem>) {
        if let Err(Problem(text)) = outcome {
            self.blame(&format!("{rule}: {text}"));
        }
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
