//! One history: from the start of the nodes to the verdict.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{BootstrapRequest, GroupConfig};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::clients::Clients;
use super::controller;
use super::directory::DEAD_AFTER_MILLIS;
use super::events::watch_all;
use super::faults::{Fault, Plan, Round};
use super::history::{Answer, Record};
use super::inflict::Inflicted;
use super::judge::{self, Judgement, Porcupine};
use super::mixed::{self, Check, Mixed};
use super::{Cluster, Problem};

/// How long the nodes may take to serve for the first time.
const START: Duration = Duration::from_secs(60);
/// How long the planner may take to end its moves. A replica that has missed its removal deletes itself after 30 s.
pub const REST: Duration = Duration::from_secs(90);
const RETRY: Duration = Duration::from_millis(20);
/// How long the last reads may take, each.
const LAST_READ: Duration = Duration::from_secs(10);

/// What does not depend on the seed.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Runs as `PROGRAM serve …`.
    pub program: PathBuf,
    /// Gets a directory for the history, which stays if it failed.
    pub out: PathBuf,
    /// The second judge.
    pub porcupine: Option<Porcupine>,
    /// How long after a heal every group has to work through every node.
    pub recovery: Duration,
}

impl Settings {
    /// The directory of a history, without the files of an earlier run.
    pub(super) fn empty_dir(&self, seed: u64) -> std::io::Result<PathBuf> {
        let dir = self.out.join(format!("seed-{seed}"));
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        std::fs::create_dir_all(&dir)?;
        Ok(dir)
    }
}

/// What came of a history.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Operations that were answered.
    pub answered: u64,
    /// Operations that were refused, and so never happened.
    pub refused: u64,
    /// Operations of which nobody knows.
    pub unknown: u64,
    /// Registers that were judged.
    pub registers: u64,
    /// Registers of which a judge could not decide.
    pub undecided: u64,
    /// What was checked of transactions, watches and leases.
    pub checked: BTreeMap<Check, u64>,
    /// How long the groups took after each heal.
    pub recoveries: Vec<Duration>,
    /// How long the last answer took after each heal to an operation that was asked before it.
    pub stragglers: Vec<Duration>,
    /// The longest time that the machine kept the judge waiting, and so the nodes: what is said of times is worth
    /// little beyond some hundred milliseconds.
    pub stall: Duration,
    /// How often each kind of fault had an effect.
    pub fired: BTreeMap<Fault, u64>,
    /// What must not happen and did, with the smallest part of the history that shows it.
    pub problems: Vec<String>,
    /// Where all of it is written down, if there is a problem.
    pub dir: PathBuf,
}

/// Runs the history of a plan, and judges it.
///
/// # Errors
/// The nodes could not be started at all.
pub async fn run(plan: &Plan, settings: &Settings) -> Result<Outcome, Problem> {
    let dir = settings.empty_dir(plan.seed)?;
    let cluster = Cluster::start(plan.clone(), &settings.program, &dir).await?;
    Box::pin(play(cluster, Script::Faults, settings, dir)).await
}

/// What happens to a cluster while its clients work.
#[derive(Clone, Copy)]
pub(super) enum Script<'a> {
    /// The rounds of its plan.
    Faults,
    Controller(&'a controller::Options),
}

/// Records a history, judges it, and ends the cluster.
pub(super) async fn play(
    cluster: Cluster,
    script: Script<'_>,
    settings: &Settings,
    dir: PathBuf,
) -> Result<Outcome, Problem> {
    let cluster = Arc::new(cluster);
    let (clients, mixed) = (Clients::new(cluster.began), Mixed::new(&cluster));
    let mut outcome = Outcome {
        dir: dir.clone(),
        ..Outcome::default()
    };
    let mut heals = Vec::new();
    let (load, recovery) = ((&clients, &mixed), settings.recovery);
    let life = async {
        match script {
            Script::Faults => live(&cluster, load, recovery, &mut heals).await,
            Script::Controller(options) => {
                controller::live(&cluster, load, recovery, options).await
            }
        }
    };
    let lived = tokio::select! {
        lived = Box::pin(life) => lived,
        () = cluster.watch_machine() => unreachable!("it has no end"),
    };
    let records = clients.records();
    outcome.recoveries = heals.iter().map(|heal| heal.recovery).collect();
    let straggler = |heal: &Heal| straggler(&records, heal.at);
    outcome.stragglers = heals.iter().filter_map(straggler).collect();
    for record in &records {
        *match record.answer {
            Answer::Found(_) => &mut outcome.answered,
            Answer::Refused(_) => &mut outcome.refused,
            Answer::Unknown(_) => &mut outcome.unknown,
        } += 1;
    }
    outcome.problems = lived.err().map(|problem| problem.0).into_iter().collect();
    outcome.fired.clone_from(&cluster.fired.lock());
    outcome.stall = *cluster.stall.lock();
    let histories = mixed.histories(&records);
    let (judged, judged_mixed, records) = {
        let (porcupine, histories) = (settings.porcupine.clone(), histories.clone());
        let judging = move || {
            let mixed: Vec<_> = histories.iter().map(mixed::judge).collect();
            (judge::judge(&records, porcupine.as_ref()), mixed, records)
        };
        tokio::task::spawn_blocking(judging).await?
    };
    for (checked, problems) in judged_mixed {
        for (check, count) in checked {
            *outcome.checked.entry(check).or_default() += count;
        }
        outcome.problems.extend(problems);
    }
    match judged {
        Ok(judgement) => {
            outcome.registers = judgement.registers;
            outcome.undecided = judgement.undecided;
            outcome.problems.extend(explain(&records, &judgement));
        }
        Err(error) => outcome.problems.push(format!("no verdict: {error}")),
    }
    if !outcome.problems.is_empty() {
        write_down(&dir, &cluster, &records, &outcome.problems)?;
        for history in &histories {
            let file = dir.join(format!("group-{}.txt", history.group));
            std::fs::write(file, mixed::write_out(history))?;
        }
    }
    drop(cluster); // ends the nodes, then unmounts
    if outcome.problems.is_empty() {
        std::fs::remove_dir_all(&dir)?;
    }
    Ok(outcome)
}

/// The end of a round's faults.
struct Heal {
    /// Since the start of the history.
    at: Duration,
    /// How long the groups took.
    recovery: Duration,
}

/// How long after a heal the last operation ended that was asked before it: what hangs at a dead leader, or in a
/// connection that nobody uses any more, shows here, while new operations work long since.
fn straggler(records: &[Record], heal: Duration) -> Option<Duration> {
    let spans = records.iter().filter(|r| r.start < heal && r.end > heal);
    spans.map(|record| record.end.saturating_sub(heal)).max()
}

/// The clients of a history.
pub(super) type Load<'a> = (&'a Arc<Clients>, &'a Mixed);

/// All that happens to the cluster.
async fn live(
    cluster: &Arc<Cluster>,
    load: Load<'_>,
    recovery: Duration,
    heals: &mut Vec<Heal>,
) -> Result<(), Problem> {
    if cluster.plan.is_bootstrapped() {
        bootstrap(cluster).await?;
    }
    if cluster.plan.has_directory() {
        cluster.form(DEAD_AFTER_MILLIS, START).await?;
    }
    cluster.recovered(START).await?;
    let mut watching = watch_all(cluster, |_, _| ());
    let rounds = async {
        for round in &cluster.plan.rounds {
            disturb(cluster, round, recovery, heals).await?;
        }
        if cluster.plan.has_directory() {
            cluster.comes_to_rest(REST).await?;
        }
        Ok(())
    };
    let result = under_load(cluster, load, recovery, Box::pin(rounds)).await;
    watching.shutdown().await;
    result
}

/// Runs the clients until `work` ends, and then reads the final state through each node.
pub(super) async fn under_load(
    cluster: &Arc<Cluster>,
    (clients, mixed): Load<'_>,
    recovery: Duration,
    work: impl Future<Output = Result<(), Problem>>,
) -> Result<(), Problem> {
    let (working, working_mixed) = (clients.start(cluster), mixed.start(cluster));
    let mut result = work.await;
    tokio::join!(clients.end(working), mixed.end(working_mixed));
    if result.is_ok() {
        clients.read_all(cluster, LAST_READ).await;
        result = mixed.finish(cluster, recovery).await;
    }
    result
}

async fn bootstrap(cluster: &Cluster) -> Result<(), Problem> {
    let began = Instant::now();
    for group_id in cluster.plan.group_ids() {
        for node in (1..=cluster.plan.founders()).map(|id| cluster.node(id)) {
            let group = Some(GroupConfig {
                group_id,
                members: cluster.members(),
            });
            let mut client = NodeClient::new(node.channel.clone());
            while let Err(status) = client
                .bootstrap(BootstrapRequest {
                    group: group.clone(),
                })
                .await
            {
                cluster.restart_ended()?;
                if began.elapsed() > START {
                    return Err(status.into());
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
    Ok(())
}

/// One round: faults that overlap, the heal, and the time until all groups work.
async fn disturb(
    cluster: &Arc<Cluster>,
    round: &Round,
    recovery: Duration,
    heals: &mut Vec<Heal>,
) -> Result<(), Problem> {
    let began = Instant::now();
    let (heal, healed) = watch::channel(false);
    let mut faults = JoinSet::new();
    for planned in &round.faults {
        let fault = Inflicted::new(Arc::clone(cluster), planned, healed.clone());
        let start = began + planned.start;
        faults.spawn(async move {
            tokio::time::sleep_until(start).await;
            fault.run().await
        });
    }
    tokio::time::sleep_until(began + round.length).await;
    cluster.note("the heal");
    let at = cluster.began.elapsed();
    heal.send_replace(true);
    let recovered = cluster.recovered(recovery).await;
    if let Ok(recovery) = recovered {
        heals.push(Heal { at, recovery });
    }
    let ended = end_of(&mut faults).await;
    faults.shutdown().await;
    recovered.and(ended)?;
    cluster.restart_ended()?;
    cluster.recovered(recovery).await.map(drop)
}

/// Nodes that had left a group are its members again at the end of their fault.
async fn end_of(faults: &mut JoinSet<Result<(), Problem>>) -> Result<(), Problem> {
    while let Some(fault) = faults.join_next().await {
        fault??;
    }
    Ok(())
}

/// Each violation with the smallest part of the history that shows it.
pub fn explain(records: &[Record], judgement: &Judgement) -> Vec<String> {
    let violation = |register| {
        let mut text = format!("{register}: no order of these operations explains their answers\n");
        for record in judge::smallest(records, register) {
            writeln!(text, "    {record}").expect("a string takes all");
        }
        text
    };
    let violations = judgement
        .violations
        .iter()
        .map(|&register| violation(register));
    let disagreement = |register| format!("{register}: the judges say the opposite of each other");
    let disagreements = judgement.disagreements.iter().map(disagreement);
    violations.chain(disagreements).collect()
}

fn write_down(
    dir: &Path,
    cluster: &Cluster,
    records: &[Record],
    problems: &[String],
) -> Result<(), Problem> {
    std::fs::write(dir.join("problems.txt"), problems.join("\n"))?;
    let timeline = cluster.timeline.lock().join("\n");
    std::fs::write(
        dir.join("faults.txt"),
        format!("{:#?}\n\n{timeline}\n", cluster.plan),
    )?;
    let mut records = records.to_vec();
    records.sort_by_key(|record| record.start);
    let history: Vec<String> = records.iter().map(ToString::to_string).collect();
    std::fs::write(dir.join("history.txt"), history.join("\n"))?;
    Ok(())
}
