//! The campaign's disasters: a cluster is lost at a random moment, and its tenants are restored onto other nodes.
//!
//! ```text
//! a `rollback` of all volumes ─▶ a wrong `clock` ─▶
//! `tenant`s write ─▶ all nodes are killed ─▶ the `bucket` loses an object ─▶ verify ─▶ a site with a sick node ─▶ `recovery`
//!     ─▶ `identity` ─▶ a tenant is purged, and stays so ─▶ the node is cured ─▶ a second loss, onto one node
//! ```
//!
//! A *point* is the state to which a tenant is restored. Each disaster checks these rules:
//! - A point has the keys, leases, users and roles of its printed time. No lease has aged before its tenant is served.
//! - A point has all writes before the requested time, or before the time that `verify` has confirmed, unless the command
//!   warns.
//! - `verify`, the dry run and the restore give the same revisions. `--max-age` fails after the outage.
//! - No certificate or old id opens another tenant, and no purged tenant returns. Revisions rise with each restore.
//! - Both histories of a rollback can be restored, and no id of the dropped one is given out again.
//! - One wrong clock changes no point, and `top` reports it.
//! - The restored groups get their missing voters once the sick node is cured. No restore changes the bucket.

mod bases;
mod bucket;
mod clock;
mod identity;
mod judge;
mod probe;
mod recovery;
mod rollback;
mod tenant;

use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use multiraft_proto::cluster::{GroupRecord, ListGroupsRequest, SurveyRequest};
use multiraft_server_backup::time::Time;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::clients::Client;
use super::confinement::Confinement;
use super::setup::{self, Program};
use super::{Report, name_of};
use crate::directory::{Directory, persist, require};
use crate::files::FileFault;
use crate::harm::Harm;
use crate::{Cluster, Problem, Settings};
use bucket::{Bucket, Mood};
use identity::{Due, Way};
use recovery::Output;
use tenant::{Kind, QUOTA_BYTES, Tenant};

const BUCKET: &str = "--backup-url s3://backups/all --backup-key-file backup.key";
/// Copies of the first tenant take some seconds, in which its leases must not age.
const NODE_FLAGS: &str = "--backup-interval 500ms --snapshot-rate 280KiB --segment-size 1MiB";
const BALLAST: usize = 14;
const OUTAGE: Duration = Duration::from_secs(5);
/// The tenants that live until the loss.
const TENANTS: [(&str, Kind); 5] = [
    ("large", Kind::Busy),
    ("busy", Kind::Busy),
    ("wide", Kind::Busy),
    ("protected", Kind::Protected),
    ("full", Kind::Full),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum BucketFault {
    /// Some requests get "503 `SlowDown`", and all of them do for some seconds.
    Throttle,
    /// Two requests get no response.
    Timeout,
    /// One object is removed, or gets a flipped bit.
    Loss,
    /// Uploads are refused for the last seconds before the disaster.
    Outage,
    /// Uploads need a checksum.
    Lock,
    /// Bases are refused, and then take longer than a group's history lasts.
    Bases,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SiteFault {
    Kill,
    Pause,
    HungDisk,
    PausedPlanner,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LifeFault {
    /// All volumes are set back to earlier copies.
    Rollback,
    /// One node's clock is hours or days ahead or behind, for a moment or for good.
    WrongClock,
}

/// The choices of a disaster.
#[derive(Debug, Clone, Parser)]
pub struct Options {
    /// Faults of the bucket, separated by commas. Each strikes in two of three histories. The flag without a value selects none.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_enum, default_values_t = BucketFault::value_variants().to_vec())]
    bucket_faults: Vec<BucketFault>,
    /// Faults of the first cluster, separated by commas. Each strikes in two of three histories. The flag without a value selects none.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_enum, default_values_t = LifeFault::value_variants().to_vec())]
    life_faults: Vec<LifeFault>,
    /// Faults of the new cluster, separated by commas. Each history has one. The flag without a value selects none.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_enum, default_values_t = SiteFault::value_variants().to_vec())]
    site_faults: Vec<SiteFault>,
    /// Revisions of each changing tenant that are restored as clones.
    #[arg(long, default_value_t = 2)]
    points: usize,
    /// Seconds after which a condition that still does not hold is a failure.
    #[arg(long, default_value_t = 90)]
    patience: u64,
}

/// A cluster, and the healthy node through which it is used.
struct Site {
    cluster: Cluster,
    entry: u32,
}

impl Site {
    fn client(&self, name: &str) -> Client {
        let channel = self.cluster.node(self.entry).channel.clone();
        Client::plain(channel, Some(name.to_owned()))
    }

    fn directory(&self) -> Directory {
        Directory::new(self.cluster.node(self.entry).channel.clone())
    }

    async fn command(&self, program: &Program, line: &str) -> Result<String, Status> {
        program.command(self.cluster.node(self.entry), line).await
    }

    async fn record(&self, name: &str) -> Result<GroupRecord, Status> {
        let request = ListGroupsRequest {
            groups: vec![name.to_owned()],
            ..ListGroupsRequest::default()
        };
        let mut listed = self.directory().list_groups(request).await?.into_inner();
        listed.groups.pop().ok_or_else(|| Status::not_found(name))
    }
}

/// One history while it runs.
struct Disaster {
    seed: u64,
    options: Options,
    program: Program,
    bucket: Arc<Bucket>,
    tenants: Vec<Arc<Tenant>>,
    /// The bucket had all tenants at this time.
    prepared: Mutex<Time>,
    timeline: Mutex<Vec<String>>,
    report: Mutex<Report>,
}

/// Runs and judges one history. An error means that its files could not be written.
pub async fn run(seed: u64, options: &Options, settings: &Settings) -> Result<Report, Problem> {
    let (dir, mut tasks) = (settings.empty_dir(seed)?, JoinSet::new());
    let bucket = Bucket::start(seed, &mut tasks).await?;
    let disaster = Disaster {
        seed,
        options: options.clone(),
        program: Program {
            path: settings.program.clone(),
            dir: dir.clone(),
            environment: bucket.environment(),
        },
        bucket,
        tenants: TENANTS
            .map(|(name, kind)| Tenant::new(name, kind).into())
            .into(),
        prepared: Mutex::default(),
        timeline: Mutex::default(),
        report: Mutex::default(),
    };
    if let Err(Problem(text)) = Box::pin(disaster.play()).await {
        disaster.problem(text);
    }
    let mut report = disaster.report.into_inner();
    if report.problems.is_empty() {
        std::fs::remove_dir_all(&dir)?;
    } else {
        std::fs::write(
            dir.join("timeline.txt"),
            disaster.timeline.lock().join("\n"),
        )?;
        report
            .problems
            .push(format!("written down in {}", dir.display()));
    }
    Ok(report)
}

impl Disaster {
    fn patience(&self) -> Duration {
        Duration::from_secs(self.options.patience)
    }

    fn note(&self, text: &str) {
        self.timeline.lock().push(format!("{} {text}", Time::now()));
    }

    fn count(&self, kind: &str) {
        self.report.lock().count(kind, 1);
    }

    /// The history goes on, so that one run shows several broken rules.
    fn problem(&self, text: String) {
        self.note(&text);
        self.report.lock().problems.push(text);
    }

    async fn insist(&self, site: &Site, line: &str) -> Result<String, Problem> {
        persist(line, self.patience(), || site.command(&self.program, line)).await
    }

    /// Founds a cluster. Only the first one has a bucket, so the later ones are drills too.
    async fn found(&self, name: &str, nodes: u32) -> Result<Site, Problem> {
        let mut flags = NODE_FLAGS.to_owned();
        if self.bucket.names().is_empty() {
            let key = self.program.dir.join("backup.key");
            flags = format!(
                "{flags} {}",
                BUCKET.replace("backup.key", &key.to_string_lossy())
            );
        }
        let flags: Vec<_> = flags.split(' ').map(Into::into).collect();
        let dir = self.program.dir.join(name);
        std::fs::create_dir(&dir)?;
        let plan = setup::plan(self.seed, nodes);
        let cluster = setup::start_nodes(
            plan,
            setup::Ids::Nodes,
            &self.program,
            &dir,
            &flags,
            &Confinement::default(),
        )
        .await?;
        let site = Site { cluster, entry: 1 };
        match nodes {
            1 => drop(self.insist(&site, "cluster init").await?),
            _ => site.cluster.form(0, self.patience()).await?,
        }
        Ok(site)
    }

    async fn play(&self) -> Result<(), Problem> {
        let rng = &mut SmallRng::seed_from_u64(self.seed);
        let mut faults = self.options.bucket_faults.clone();
        faults.retain(|_| rng.random_ratio(2, 3));
        for fault in &faults {
            self.count(&name_of(fault));
        }
        let has = |fault| faults.contains(&fault);
        let usual = Mood {
            throttled: if has(BucketFault::Throttle) {
                0.03
            } else {
                0.0
            },
            needs_checksums: has(BucketFault::Lock),
            ..Mood::default()
        };
        self.bucket.mood.lock().clone_from(&usual);
        setup::prepare(&self.program).await?;
        self.program.run("backup keygen backup.key").await?;
        let (ways, outage) = self.live(&faults, rng).await?;
        let lost = Time::now();
        self.bucket.mood.lock().clone_from(&usual);
        if has(BucketFault::Loss) {
            self.note(&self.bucket.lose_one(rng));
        }
        let verified = self.verify("--all").await;
        if !verified.is_success && !has(BucketFault::Loss) {
            self.problem("plan: verify fails on a whole bucket".to_owned());
        }
        if let Some(began) = outage {
            let age = began.elapsed().saturating_sub(OUTAGE / 2).as_millis();
            if self.verify(&format!("--max-age {age}ms")).await.is_success {
                self.problem("plan: verify --max-age passes a stale bucket".to_owned());
            }
        }
        let objects = self.bucket.names();
        let (site, harm) = self.sick_site(rng).await?;
        let prepared = *self.prepared.lock();
        let asked = rng
            .random::<bool>()
            .then(|| Time(rng.random_range(prepared.0..lost.0)));
        let line = asked.map_or("cluster restore".to_owned(), |it| {
            format!("cluster restore --at {it}")
        });
        *self.bucket.mood.lock() = Mood {
            busy_until: has(BucketFault::Throttle).then(|| Instant::now() + OUTAGE),
            unanswered: if has(BucketFault::Timeout) { 2 } else { 0 },
            ..usual
        };
        let restored = self
            .watched(&site, self.recover(&site, &line, (&verified, asked)))
            .await?;
        self.check_ways(&site, &ways, &restored).await?;
        let folder = objects.first().and_then(|name| name.split('/').nth(1));
        let source = format!("--directory {}", folder.unwrap_or_default());
        self.check_revisions(&site, (&source, &restored), &verified, rng)
            .await?;
        self.check_purge(&site, &line).await?;
        self.cure(&site, harm).await?;
        drop(site);
        self.lose_again(&verified, &restored).await?;
        if self.bucket.names() != objects {
            self.problem("drill: a restore has changed the bucket".to_owned());
        }
        Ok(())
    }

    /// Fails if a node ends by itself meanwhile, and measures the machine's stalls.
    async fn watched<T>(
        &self,
        site: &Site,
        work: impl Future<Output = Result<T, Problem>>,
    ) -> Result<T, Problem> {
        tokio::select! {
            done = Box::pin(work) => done,
            ended = site.cluster.first_exit() => Err(ended),
            () = site.cluster.watch_machine() => unreachable!("it has no end"),
        }
    }

    /// The life of the first cluster. Returns the ways to its tenants, and the beginning of an outage.
    async fn live(
        &self,
        faults: &[BucketFault],
        rng: &mut SmallRng,
    ) -> Result<(Vec<Way>, Option<Instant>), Problem> {
        let (site, mut writers) = (&self.found("lost", 5).await?, JoinSet::new());
        if faults.contains(&BucketFault::Bases) {
            self.check_bases(site).await?;
        }
        for fault in &self.options.life_faults {
            if rng.random_ratio(2, 3) {
                self.count(&name_of(fault));
                match fault {
                    LifeFault::Rollback => Box::pin(self.check_rollback(site, rng)).await?,
                    LifeFault::WrongClock => Box::pin(self.check_clock(site, rng)).await?,
                }
            }
        }
        self.insist(site, "group create erased").await?;
        let mut ways = self.issue(site, "erased", Due::Fails).await?;
        for (turn, tenant) in self.tenants.iter().enumerate() {
            let name = &tenant.name;
            let quota = if tenant.kind == Kind::Full {
                QUOTA_BYTES
            } else {
                1 << 30
            };
            self.insist(site, &format!("group create {name} --quota {quota}"))
                .await?;
            let ballast = if turn == 0 { BALLAST } else { 0 };
            tenant.fill(&site.client(name), ballast, rng).await?;
        }
        for name in ["large", "full"] {
            ways.extend(self.issue(site, name, Due::Opens).await?);
        }
        for line in [
            "group set wide --voters 5",
            "group delete erased --confirm erased --now",
            "backup now",
        ] {
            self.insist(site, line).await?;
        }
        self.forget(site, "erased").await?;
        *self.prepared.lock() = Time::now();
        for tenant in &self.tenants {
            let (tenant, rng) = (Arc::clone(tenant), SmallRng::from_rng(rng));
            let client = site.client(&tenant.name);
            writers.spawn(async move { drop(tenant.write(client, rng).await) });
        }
        let pauses = [(); 2].map(|()| Duration::from_millis(rng.random_range(2000..7000)));
        sleep(pauses[0]).await;
        self.insist(site, "backup now busy wide --base").await?;
        sleep(pauses[1]).await;
        let outage = faults.contains(&BucketFault::Outage).then(Instant::now);
        if outage.is_some() {
            self.bucket.mood.lock().denies_uploads = true;
            sleep(OUTAGE).await;
        }
        site.cluster.kill_nodes();
        writers.shutdown().await;
        self.note("the cluster is lost");
        Ok((ways, outage))
    }

    /// Erases the backups of a tenant that the cluster no longer has.
    async fn forget(&self, site: &Site, name: &str) -> Result<(), Problem> {
        let forget = format!("backup forget {name} --confirm {name} {BUCKET}");
        persist(&forget, self.patience(), || async {
            site.command(&self.program, "backup now").await?;
            self.program.run(&forget).await.map(drop)
        })
        .await
    }

    /// Waits until `top` has these words.
    async fn await_top(&self, site: &Site, words: &str) -> Result<(), Problem> {
        persist(words, self.patience(), || async {
            let top = site.command(&self.program, "top").await;
            let text = top.unwrap_or_else(|status| status.message().to_owned());
            require(text.contains(words), &text)
        })
        .await
    }

    async fn sick_site(&self, rng: &mut SmallRng) -> Result<(Site, Option<Harm>), Problem> {
        let (mut site, sick) = (self.found("second", 3).await?, rng.random_range(1..=3));
        site.entry = sick % 3 + 1;
        let fault = self.options.site_faults.choose(rng);
        self.note(&format!("{fault:?} at node {sick}"));
        if let Some(fault) = fault {
            self.count(&name_of(fault));
        }
        let harm = match fault {
            Some(SiteFault::Kill) => Harm::Kill(sick),
            Some(SiteFault::Pause) => Harm::Pause(sick),
            Some(SiteFault::HungDisk) => Harm::Files(sick, FileFault::HUNG_DISK),
            Some(SiteFault::PausedPlanner) => {
                return self
                    .insist(&site, "cluster pause")
                    .await
                    .map(|_| (site, None));
            }
            None => return Ok((site, None)),
        };
        harm.begin(&site.cluster)?;
        let is_led = || async {
            let leader = site
                .directory()
                .survey(SurveyRequest {})
                .await?
                .get_ref()
                .leader;
            require(leader != 0, &"no leader")
        };
        persist("the directory has a leader", self.patience(), is_led).await?;
        Ok((site, Some(harm)))
    }

    async fn check_purge(&self, site: &Site, line: &str) -> Result<(), Problem> {
        self.insist(site, "group delete busy --confirm busy --now")
            .await?;
        self.json(site, line).await;
        for name in ["busy", "erased", rollback::DROPPED] {
            if site.record(name).await.is_ok() {
                self.problem(format!("identity: the purged tenant {name} is back"));
            }
        }
        Ok(())
    }

    /// The missing voters are added without a further command.
    async fn cure(&self, site: &Site, harm: Option<Harm>) -> Result<(), Problem> {
        match harm {
            Some(harm) => harm.end(&site.cluster)?,
            None => drop(self.insist(site, "cluster resume").await?),
        }
        let has_voters = || async {
            let listed = site
                .directory()
                .list_groups(ListGroupsRequest::default())
                .await?;
            let mut groups = listed.into_inner().groups.into_iter();
            groups.try_for_each(|group| require(group.nodes.len() == 3, &group))
        };
        persist("each group has three voters", self.patience(), has_voters).await
    }

    /// The second cluster has had no backup, so the third one restores from the first.
    async fn lose_again(&self, verified: &Output, before: &Output) -> Result<(), Problem> {
        let site = self.found("third", 1).await?;
        let recovery = self.recover(&site, "cluster restore", (verified, None));
        let restored = self.watched(&site, recovery).await?;
        for (name, _) in TENANTS {
            let [first, second] =
                [before, &restored].map(|it| it.row(name)["newRevision"].as_i64());
            if second <= first {
                self.problem(format!(
                    "revisions: {name} began at {first:?}, and then at {second:?}"
                ));
            }
        }
        Ok(())
    }
}
