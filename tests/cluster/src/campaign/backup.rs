//! The continuous backup under the campaign's faults.
//!
//! ```text
//! always:                       each `ledger` has one writer, so its state at each revision is known
//! after the rounds:             `mishaps` that concern the bucket
//! after each round and mishap:  random points are restored as new groups ─▶ `judge`
//! ```
//!
//! The nodes ship their backup to a folder every 2 s, with a retention of 30 s. The restores must meet these rules:
//! - A restored revision has exactly the recorded keys, values, revisions and versions, also in a former timeline.
//! - A restore to a time never has a later write, or a state from before the preceding `backup now`. The report counts the
//!   restores whose state is more than 2 s older than their time.
//! - A restore may fail only for a point in a reported gap, or beyond the retention.
//! - A gap has only revisions that were compacted before a `backup now`.
//! - `backup verify --all` accepts all tenants at the end.

mod judge;
mod ledger;
mod mishaps;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::setup::Program;
use super::{Campaign, NODES};
use crate::Problem;
use crate::directory::persist;
use judge::{Point, Restore};
pub use ledger::Ledger;
use mishaps::Mishap;

const BUCKET: &str = "bucket";
const KEY: &str = "backup.key";
const CONFIG: &str = "backup.toml";

/// The choices for the backup.
#[derive(Debug, Clone, Args)]
pub struct BackupOptions {
    /// Further tenants, whose past is restored from the bucket. With 0, the nodes have no bucket.
    #[arg(long, default_value_t = 3, default_value_if("walk", "true", "0"))]
    pub ledgers: u32,
    /// Points of each ledger that are restored after each fault and mishap.
    #[arg(long, default_value_t = 2)]
    points: usize,
    /// Kinds of mishaps after the faults, separated by commas. The flag without a value selects none.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_enum, default_values_t = Mishap::value_variants().to_vec())]
    mishaps: Vec<Mishap>,
    /// Seconds for the nodes' --backup-keep.
    #[arg(long, default_value_t = 30)]
    backup_keep: u64,
}

impl BackupOptions {
    /// Creates the bucket and its key. Returns the flags of `serve`.
    pub async fn prepare(&self, program: &Program) -> Result<Vec<OsString>, Problem> {
        if self.ledgers == 0 {
            return Ok(Vec::new());
        }
        std::fs::create_dir(program.dir.join(BUCKET))?;
        program.run(&format!("backup keygen {KEY}")).await?;
        let dir = program.dir.display();
        let config = format!(
            "backup-url = 'file://{dir}/{BUCKET}'\nbackup-key-file = '{dir}/{KEY}'\n\
             backup-interval = '2s'\nbackup-keep = '{}s'\n",
            self.backup_keep
        );
        std::fs::write(program.dir.join(CONFIG), config)?;
        Ok(vec!["--config".into(), program.dir.join(CONFIG).into()])
    }
}

impl Campaign {
    /// Restores random points of each ledger, and judges them.
    pub(super) async fn check_points(self: &Arc<Self>, rng: &mut SmallRng) -> Result<(), Problem> {
        let mut checks = JoinSet::new();
        for ledger in &self.ledgers {
            let (campaign, ledger) = (Arc::clone(self), Arc::clone(ledger));
            let mut rng = SmallRng::from_rng(rng);
            checks.spawn(async move {
                for _ in 0..campaign.options.backup.points {
                    let point = campaign.draw_point(&ledger, &mut rng);
                    campaign.check_point(&ledger, point).await?;
                }
                campaign.compact_shipped(&ledger, &mut rng).await
            });
        }
        let checked = checks.join_all().await.into_iter().collect();
        self.count_deletions();
        checked
    }

    /// A revision or a time within the retention.
    fn draw_point(&self, ledger: &Ledger, rng: &mut SmallRng) -> Point {
        let past = ledger.past.lock();
        let now = SystemTime::now();
        let since = (now - self.retention()).max(past.shipped[0].0);
        if rng.random() {
            let span = now.duration_since(since).unwrap_or_default();
            return Point::Time(since + span.mul_f64(rng.random()));
        }
        let kept = (0..past.versions.len()).filter(|&it| past.lasted_until(it, since));
        Point::Version(kept.choose(rng).expect("the newest version lasts"))
    }

    fn retention(&self) -> Duration {
        Duration::from_secs(self.options.backup.backup_keep)
    }

    /// The restore is not repeated: the cluster is healthy, so only the bucket can make it fail.
    async fn check_point(&self, ledger: &Ledger, point: Point) -> Result<(), Problem> {
        let (name, flags) = (&ledger.name, ledger.past.lock().flags(point));
        let copy = format!("{name}-at-{}", self.now().as_millis());
        let line = format!("group restore {name} {flags} --as {copy} --config {CONFIG}");
        let outcome = self.command(self.any_node(), &line).await;
        let outcome = outcome.map_err(|it| it.message().to_owned());
        self.cluster.note(format!("{line}: {outcome:?}"));
        let keys = match outcome {
            Ok(_) => Ok(self.read_all(&copy).await?.1),
            Err(cause) => Err(cause),
        };
        if keys.is_ok() {
            self.insist(&format!("group delete {copy} --confirm {copy} --now"))
                .await?;
        }
        let restore = Restore {
            point,
            keys,
            gaps: self.gaps(ledger).await?,
            kept_since: SystemTime::now() - self.retention(),
        };
        // The restore may have a write whose response is still under way.
        let _pen = ledger.pen.lock().await;
        let verdict = judge::judge(&ledger.past.lock(), &restore);
        let kind = verdict.map_err(|text| Problem(format!("backup: {line}: {text}")))?;
        self.report.lock().count(kind, 1);
        Ok(())
    }

    /// The revisions that `backup list` reports as gaps.
    async fn gaps(&self, ledger: &Ledger) -> Result<Vec<RangeInclusive<i64>>, Problem> {
        let line = format!("backup list {} --json --config {CONFIG}", ledger.name);
        let listed = self.program.run(&line).await?;
        let mut gaps = Vec::new();
        for line in listed.lines() {
            let timeline: serde_json::Value = serde_json::from_str(line)?;
            for gap in timeline["gaps"].as_array().into_iter().flatten() {
                let revision = |field: &str| serde_json::from_value(gap[field].clone());
                gaps.push(revision("firstRevision")?..=revision("lastRevision")?);
            }
        }
        Ok(gaps)
    }

    /// Repeats a command until it succeeds.
    pub(super) async fn insist(&self, line: &str) -> Result<String, Problem> {
        persist(line, self.patience(), || {
            self.command(self.any_node(), line)
        })
        .await
    }

    /// Waits until the bucket has all acknowledged writes of a ledger.
    async fn ship(&self, ledger: &Ledger) -> Result<(), Problem> {
        let version = ledger.past.lock().newest();
        self.insist(&format!("backup now {}", ledger.name)).await?;
        let shipped = (SystemTime::now(), version);
        ledger.past.lock().shipped.push(shipped);
        Ok(())
    }

    /// Reads the objects of all tenants, and recomputes their digests.
    async fn verify_bucket(&self) -> Result<(), Problem> {
        self.insist("backup now").await?;
        let line = format!("backup verify --all --config {CONFIG}");
        let verified = self.program.run(&line).await;
        let text = verified.map_err(|it| Problem(format!("{line}: {}", it.message())))?;
        self.cluster.note(text);
        Ok(())
    }

    fn count_deletions(&self) {
        let present = objects(&self.program.dir.join(BUCKET));
        let mut known = self.objects.lock();
        let deleted = known.difference(&present).count();
        self.report.lock().count("deleted objects", deleted);
        *known = present;
    }

    fn any_node(&self) -> u32 {
        self.cluster.choose(NODES)
    }
}

/// The files below a folder, without unfinished uploads.
fn objects(path: &Path) -> BTreeSet<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .flat_map(|it| objects(&it.path()))
            .collect(),
        Err(_) if path.to_string_lossy().contains('#') => BTreeSet::new(),
        Err(_) => [path.to_owned()].into(),
    }
}
