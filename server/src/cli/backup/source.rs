//! The backup of one cluster, as the commands read it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::HumanBytes;
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::bucket::{Bucket, Closer};
use multiraft_server_backup::plan::Plan;
use multiraft_server_backup::restore::Snapshot;
use multiraft_server_backup::tenants::Tenants;
use multiraft_server_client::GroupRef;
use multiraft_server_client::text::ids_text;
use serde_json::{Value, json};

use super::args::{BucketArgs, PointArgs};
use crate::cli::{Failure, print_line, print_note};

/// The groups that a command reads at a time.
pub(super) const TOGETHER: usize = 8;
const PROGRESS_PERIOD: Duration = Duration::from_secs(2);

/// The cluster that is meant without `--directory`.
#[derive(Clone, Copy)]
pub(super) enum Fallback {
    TheOnlyOne,
    /// This one if the bucket has it.
    Prefer(u64),
    OtherThan(u64),
}

pub(super) struct Source {
    pub what: &'static str,
    pub tenants: Arc<Tenants>,
    /// The bytes of state that were read.
    pub read: Arc<AtomicU64>,
    _closer: Closer,
}

/// A point of a tenant.
pub(super) struct Choice {
    pub plan: Plan,
    /// The highest revision that any of the tenant's groups and timelines has in the bucket.
    pub highest: i64,
}

impl Choice {
    pub fn json(&self) -> Value {
        let Plan {
            timeline, moment, ..
        } = self.plan;
        json!({"groupId": timeline.group, "timeline": timeline.number, "revision": moment.revision, "time": moment.time.to_string()})
    }

    pub fn text(&self) -> String {
        let Plan {
            timeline, moment, ..
        } = self.plan;
        format!(
            "{moment} of group {}, timeline {}",
            timeline.group, timeline.number
        )
    }
}

pub(super) fn print_either(is_json: bool, json: &Value, text: &str) -> Result<(), Failure> {
    if is_json {
        print_line(&json.to_string())
    } else {
        print_line(text)
    }
}

pub(super) async fn blocking<T: Send + 'static, E: ToString + Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Failure> {
    let done = tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Failure::node(what, error))?;
    done.map_err(|error| Failure::Refused {
        what,
        message: error.to_string(),
    })
}

/// Writes a line to standard error now and then, until the work is done.
pub(super) async fn with_progress<T>(
    line: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> T {
    let mut work = Box::pin(work);
    loop {
        match tokio::time::timeout(PROGRESS_PERIOD, &mut work).await {
            Ok(done) => return done,
            Err(_) => print_note(&line()),
        }
    }
}

fn choose_directory(bucket: &Arc<Bucket>, fallback: Fallback) -> Result<u64, String> {
    let mut ids = bucket.directories().map_err(|error| error.to_string())?;
    match fallback {
        Fallback::Prefer(own) if ids.contains(&own) => return Ok(own),
        Fallback::OtherThan(own) if ids == [own] => {
            return Err("the bucket has only this cluster's own backup: `multiraft group restore` restores one of its tenants".to_owned());
        }
        Fallback::OtherThan(own) => ids.retain(|id| *id != own),
        Fallback::Prefer(_) | Fallback::TheOnlyOne => {}
    }
    let describe = |&directory: &u64| {
        let copies = Archive {
            bucket: Arc::clone(bucket),
            directory,
        }
        .list_records(None);
        match copies.as_deref().map(<[_]>::last) {
            Ok(Some(newest)) => format!("\n  {directory}: records of {}", newest.name.time),
            Ok(None) => format!("\n  {directory}: no records"),
            Err(error) => format!("\n  {directory}: {error}"),
        }
    };
    match ids[..] {
        [] => {
            Err("the bucket has no backup: compare --backup-url with that of the nodes".to_owned())
        }
        [only] => Ok(only),
        _ => Err(format!(
            "the bucket has several clusters: choose one with --directory{}",
            ids.iter().map(describe).collect::<String>()
        )),
    }
}

impl Source {
    pub async fn open(
        what: &'static str,
        args: &BucketArgs,
        fallback: Fallback,
    ) -> Result<Self, Failure> {
        let (access, chosen) = (args.access()?, args.directory);
        let (bucket, closer) = blocking(what, move || Bucket::open(&access)).await?;
        let tenants = blocking(what, move || {
            let directory = chosen.map_or_else(|| choose_directory(&bucket, fallback), Ok)?;
            Tenants::read(Archive { bucket, directory }).map_err(|error| error.to_string())
        });
        let tenants = with_progress(|| "waiting for the bucket".to_owned(), tenants).await?;
        Ok(Self {
            what,
            tenants: Arc::new(tenants),
            read: Arc::default(),
            _closer: closer,
        })
    }

    pub fn directory(&self) -> u64 {
        self.tenants.archive.directory
    }

    pub fn refusal(&self, message: String) -> Failure {
        Failure::Refused {
            what: self.what,
            message,
        }
    }

    pub fn progress(&self) -> String {
        format!(
            "{} read from the bucket",
            HumanBytes(self.read.load(Ordering::Relaxed))
        )
    }

    pub async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Tenants) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Failure> {
        let tenants = Arc::clone(&self.tenants);
        blocking(self.what, move || work(&tenants)).await
    }

    /// All groups that the named tenant has had, the newest last.
    pub fn lineage(&self, group: &GroupRef) -> Result<&[GroupRecord], Failure> {
        let found = match group {
            GroupRef::Name(name) => self.tenants.named(name),
            GroupRef::Id(id) => self
                .tenants
                .groups()
                .filter(|record| record.group_id == id.0)
                .collect(),
        };
        match found[..] {
            [one] => Ok(self.tenants.lineage(one)),
            [] => Err(self.refusal(format!(
                "the backup has no group {group}: `multiraft backup list` shows its groups"
            ))),
            _ => {
                let ids: Vec<u32> = found.iter().map(|record| record.group_id).collect();
                Err(self.refusal(format!(
                    "the groups {} all have the name {group}: give an id",
                    ids_text(&ids)
                )))
            }
        }
    }

    pub async fn choose(
        &self,
        lineage: &[GroupRecord],
        args: PointArgs,
    ) -> Result<Choice, Failure> {
        let groups: Vec<u32> = lineage.iter().map(|group| group.group_id).collect();
        let began = lineage
            .iter()
            .map(|group| group.first_revision)
            .max()
            .unwrap_or(0);
        let chosen = self.work(move |Tenants { archive, .. }| {
            let mut history = archive.history(&groups)?;
            let highest = history
                .iter()
                .map(|object| object.name.revision)
                .fold(began, i64::max);
            if let Some(number) = args.timeline {
                history.retain(|object| object.name.timeline.number == number);
                if history.is_empty() {
                    return Ok(None);
                }
            }
            let plan = archive.plan(groups[groups.len() - 1], &history, args.point())?;
            Ok(Some(Choice { plan, highest }))
        });
        chosen.await?.ok_or_else(|| {
            self.refusal("the group has no such timeline: see `multiraft backup list`".to_owned())
        })
    }

    /// Reads and checks all objects of a point. The choice then has the time of its revision.
    pub async fn fetch(&self, choice: &mut Choice) -> Result<Snapshot, Failure> {
        let (plan, read) = (choice.plan.clone(), Arc::clone(&self.read));
        let snapshot = self
            .work(move |tenants| tenants.archive.fetch(&plan, &read))
            .await?;
        choice.plan.moment = snapshot.moment;
        if choice.plan.is_rough {
            print_note(&format!(
                "warning: an election has lost the times after {}: --revision reaches the later points",
                choice.text()
            ));
        }
        if let Some(time) = snapshot.users_changed_by {
            print_note(&format!(
                "warning: the upload of {time} has changed users, roles or authentication, before or after {}: check \
                 `etcdctl auth status` and `etcdctl user list`",
                choice.text()
            ));
        }
        Ok(snapshot)
    }
}
