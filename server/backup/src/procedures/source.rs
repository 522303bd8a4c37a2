//! The backup of one cluster, as the commands read it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::HumanBytes;
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_client::text::{escape, ids_text};
use multiraft_server_client::{Error, GroupRef};

use crate::archive::Archive;
use crate::bucket::{Access, Bucket, Closer};
use crate::plan::{Plan, Point};
use crate::restore::Snapshot;
use crate::tenants::Tenants;

/// The groups that a command reads at a time.
pub const TOGETHER: usize = 8;
const PROGRESS_PERIOD: Duration = Duration::from_secs(2);

/// Takes a line of progress, or a warning.
pub type Note = fn(&str);

/// Where a command finds a backup.
pub struct Location {
    pub access: Access,
    /// The directory id of the cluster.
    pub directory: Option<u64>,
    pub note: Note,
}

/// The cluster that is meant without `--directory`.
#[derive(Clone, Copy)]
pub enum Fallback {
    TheOnlyOne,
    /// This one if the bucket has it.
    Prefer(u64),
    OtherThan(u64),
}

pub struct Source {
    pub what: &'static str,
    pub tenants: Arc<Tenants>,
    /// The bytes of state that were read.
    pub read: Arc<AtomicU64>,
    pub(super) note: Note,
    _closer: Closer,
}

/// A point of a tenant.
pub struct Choice {
    pub plan: Plan,
    /// The highest revision that any of the tenant's groups and timelines has in the bucket.
    pub highest: i64,
}

impl Choice {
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

pub async fn blocking<T: Send + 'static, E: ToString + Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Error> {
    let refusal = |message| Error::Refused { what, message };
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| refusal(error.to_string()))?
        .map_err(|error| refusal(error.to_string()))
}

/// Notes a line now and then, until the work is done.
pub async fn with_progress<T>(
    note: Note,
    line: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> T {
    let mut work = Box::pin(work);
    loop {
        match tokio::time::timeout(PROGRESS_PERIOD, &mut work).await {
            Ok(done) => return done,
            Err(_) => note(&line()),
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
        location: Location,
        fallback: Fallback,
    ) -> Result<Self, Error> {
        let (access, chosen, note) = (location.access, location.directory, location.note);
        let (bucket, closer) = blocking(what, move || Bucket::open(&access)).await?;
        let tenants = blocking(what, move || {
            let directory = chosen.map_or_else(|| choose_directory(&bucket, fallback), Ok)?;
            Tenants::read(Archive { bucket, directory }).map_err(|error| error.to_string())
        });
        let tenants = with_progress(note, || "waiting for the bucket".to_owned(), tenants).await?;
        Ok(Self {
            what,
            tenants: Arc::new(tenants),
            read: Arc::default(),
            note,
            _closer: closer,
        })
    }

    pub fn directory(&self) -> u64 {
        self.tenants.archive.directory
    }

    pub fn refusal(&self, message: String) -> Error {
        Error::Refused {
            what: self.what,
            message,
        }
    }

    pub(super) fn warn(&self, text: &str) {
        (self.note)(&format!("warning: {}", escape(text.as_bytes())));
    }

    /// Notes the bytes that were read, until the work is done.
    pub async fn reading<T>(&self, work: impl Future<Output = T>) -> T {
        let read = || HumanBytes(self.read.load(Ordering::Relaxed));
        let line = || format!("{} read from the bucket", read());
        with_progress(self.note, line, work).await
    }

    pub async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Tenants) -> Result<T, crate::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let tenants = Arc::clone(&self.tenants);
        blocking(self.what, move || work(&tenants)).await
    }

    /// All groups that the named tenant has had, the newest last.
    pub fn lineage(&self, group: &GroupRef) -> Result<&[GroupRecord], Error> {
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
        (point, timeline): (Point, Option<u64>),
    ) -> Result<Choice, Error> {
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
            if let Some(number) = timeline {
                history.retain(|object| object.name.timeline.number == number);
                if history.is_empty() {
                    return Ok(None);
                }
            }
            let plan = archive.plan(groups[groups.len() - 1], &history, point)?;
            Ok(Some(Choice { plan, highest }))
        });
        chosen.await?.ok_or_else(|| {
            self.refusal("the group has no such timeline: see `multiraft backup list`".to_owned())
        })
    }

    /// Reads and checks all objects of a point. The choice then has the time of its revision.
    pub async fn fetch(&self, choice: &mut Choice) -> Result<Snapshot, Error> {
        let (plan, read) = (choice.plan.clone(), Arc::clone(&self.read));
        let snapshot = self
            .work(move |tenants| tenants.archive.fetch(&plan, &read))
            .await?;
        choice.plan.moment = snapshot.moment;
        if choice.plan.is_rough {
            self.warn(&format!(
                "an election has lost the times after {}: --revision reaches the later points",
                choice.text()
            ));
        }
        if let Some(time) = snapshot.users_changed_by {
            self.warn(&format!(
                "the upload of {time} has changed users, roles or authentication, before or after {}: check \
                 `etcdctl auth status` and `etcdctl user list`",
                choice.text()
            ));
        }
        Ok(snapshot)
    }
}
