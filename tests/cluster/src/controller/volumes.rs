//! Histories in which any number of nodes start without their volumes, get them back, or get earlier copies.
//!
//! ```text
//! `stories` ─▶ `shelf`: mounts and copies ─▶ `contents`: the writes on each volume ─▶ `ledger`: the verdict
//!     └──────▶ `writes` ─ the acknowledged ones ──────────────────────────────────────────┘
//! ```
//! A census reads all mounted volumes at one instant. Each change of volumes follows a census, so only the nodes can have
//! removed what the next one misses. The controller repeats its calls at each start, and no process may exit by itself.

mod contents;
mod ledger;
mod shelf;
mod stories;
mod writes;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::{Controller, PATIENCE, plan, prepare, supervise};
use crate::campaign::Report;
use crate::directory::persist;
use crate::{Problem, Settings};
use ledger::Ledger;
use shelf::{Shelf, Volume};
use stories::Story;
use writes::Write;

/// With these flags, replicas catch up through snapshots.
const SHORT_LOGS: [&str; 2] = [
    "--snapshot-entry-threshold=8",
    "--compaction-retain-entries=2",
];
/// The time in which running nodes act on the last messages of stopped ones. A deletion on such evidence is correct.
const LAST_MESSAGES: Duration = Duration::from_millis(200);

/// The choices of a history with changing volumes.
#[derive(Debug, Clone, Parser)]
pub struct Options {
    /// Kinds of stories, separated by commas. A history has only one of `rollback` and `shuffle`, at its end.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Story::value_variants().to_vec())]
    stories: Vec<Story>,
    /// The number of nodes. It is drawn for each history by default.
    #[arg(long, value_parser = clap::value_parser!(u32).range(3..=5))]
    nodes: Option<u32>,
    /// Whether the nodes compact their logs every few entries. It is drawn for each history by default.
    #[arg(long)]
    short_logs: Option<bool>,
    /// The longest pause after the start of a node, in milliseconds.
    #[arg(long, default_value_t = 3000)]
    pause: u64,
}

/// One history while it runs.
struct Stage<'a> {
    controller: Controller<'a>,
    options: &'a Options,
    shelf: Shelf<'a>,
    ledger: Ledger,
    /// The acknowledged writes of the groups' original histories.
    original: Vec<Write>,
    /// The controller's calls at each node. They may wait for a quorum, and a replica in conflict may refuse them.
    calls: BTreeMap<u32, JoinSet<Result<(), Problem>>>,
    report: Report,
}

/// Runs and judges one history. An error means that the nodes could not be started.
pub async fn run(seed: u64, options: &Options, settings: &Settings) -> Result<Report, Problem> {
    let (dir, mut rng) = (settings.empty_dir(seed)?, SmallRng::seed_from_u64(seed));
    let nodes = options.nodes.unwrap_or(rng.random_range(3..=5));
    let mut cluster = prepare(plan(seed, nodes), settings, &dir).await?;
    if options.short_logs.unwrap_or(rng.random()) {
        for node in cluster.nodes.values_mut() {
            node.flags.extend(SHORT_LOGS.map(OsString::from));
        }
    }
    let cluster = Arc::new(cluster);
    let (controller, mut watching) = Controller::new(&cluster, settings.recovery);
    let mut stage = Stage {
        controller,
        options,
        shelf: Shelf::new(&cluster, &dir),
        ledger: Ledger::default(),
        original: Vec::new(),
        calls: BTreeMap::new(),
        report: Report::default(),
    };
    let played = supervise(&cluster, Box::pin(stage.play_all())).await;
    watching.shutdown().await;
    cluster.kill_nodes();
    match played {
        Ok(()) => std::fs::remove_dir_all(&dir)?,
        Err(Problem(text)) => {
            cluster.note(&text);
            std::fs::write(dir.join("faults.txt"), cluster.timeline.lock().join("\n"))?;
            let problem = format!("{text}\n  written down in {}", dir.display());
            stage.report.problems.push(problem);
        }
    }
    Ok(stage.report)
}

impl Stage<'_> {
    async fn play_all(&mut self) -> Result<(), Problem> {
        let (all, rng) = (self.options.stories.iter(), &mut self.controller.rng);
        let (mut stories, endings): (Vec<Story>, Vec<Story>) = all.partition(|it| it.heals());
        stories.shuffle(rng);
        stories.extend(endings.choose(rng));
        self.controller.found().await?;
        if self.controller.rng.random() {
            self.controller.grow().await?;
            self.controller.audit().await?;
        }
        for story in stories {
            self.controller.cluster.note(format!("story {story:?}"));
            let played = self.play(story).await;
            played.map_err(|it| Problem(format!("{story:?}: {}", it.0)))?;
            self.report.count(&format!("{story:?}"), 1);
        }
        Ok(())
    }

    fn take_census(&mut self) -> Result<(), Problem> {
        let census = self.shelf.read_mounted()?;
        let judged = self.ledger.judge(census, &self.controller.groups);
        let tally = judged.map_err(Problem)?;
        self.controller.cluster.note(format!("census: {tally:?}"));
        self.report.count("writes found", tally.found);
        self.report.count("last copies", tally.last_copies);
        self.report.count("undetectable losses", tally.undetectable);
        Ok(())
    }

    /// Stops these nodes, and mounts a volume at each. Returns their former volumes.
    async fn mount(&mut self, volumes: Vec<Volume>) -> Result<Vec<Volume>, Problem> {
        for volume in &volumes {
            self.controller.stop(volume.node).await?;
        }
        tokio::time::sleep(LAST_MESSAGES).await;
        self.take_census()?;
        let mut former = Vec::new();
        for volume in volumes {
            self.ledger.on_mount(volume.node, self.shelf.read(&volume)?);
            former.push(self.shelf.mount(volume)?);
        }
        Ok(former)
    }

    async fn start(&mut self, node: u32) -> Result<(), Problem> {
        let controller = &self.controller;
        controller.cluster.note(format!("node {node} starts"));
        controller.cluster.node(node).start()?;
        let calls = controller.calls_at_start(node).concat();
        self.calls.insert(node, controller.spawn_calls(&calls));
        let what = format!("node {node} responds");
        persist(&what, PATIENCE, || controller.replicas(node)).await?;
        Ok(())
    }

    /// Stops all these nodes, and starts them on the same volumes.
    async fn restart(&mut self, nodes: &[u32]) -> Result<(), Problem> {
        for &node in nodes {
            self.controller.stop(node).await?;
        }
        for &node in nodes {
            self.start(node).await?;
        }
        Ok(())
    }

    /// Mounts the volumes together, and starts their nodes in turn. Returns the former volumes.
    async fn restart_on(&mut self, volumes: Vec<Volume>) -> Result<Vec<Volume>, Problem> {
        let former = self.mount(volumes).await?;
        for volume in &former {
            self.start(volume.node).await?;
            self.pause().await;
        }
        Ok(former)
    }

    async fn pause(&mut self) {
        let millis = self.controller.rng.random_range(0..=self.options.pause);
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }
}
