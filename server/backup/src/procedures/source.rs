//! Opens the backup of one cluster for a command, and reads tenants from it. The blocking calls run on separate threads.
//!
//! A command calls `Source::open`, finds a tenant's groups with `Source::lineage`, and reads their data with `Source::fetch`.
//!
//! - A backup consists of objects in a storage *bucket*. A *restore point* is one past state that those objects can rebuild.
//! - The *directory* is the cluster's metadata group. Its id identifies the cluster, and its *records* describe the groups.
//! - A *tenant* is one key-value store as its clients see it. Each replacement of its data, such as a restore, gives it a new group.
//!   The list of its groups is its *lineage*.
//! - A *rollback* resets the directory's disks to an earlier state, and so *drops* the records of newer groups.
//!
//! For example, a restore moves a tenant from group 5 to group 9, and a rollback then drops group 9. The tenant is back at group 5,
//! and group 9 is called *undone*. The bucket still has the objects of group 9.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::HumanBytes;
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_client::text::{escape, group_title, ids_text};
use multiraft_server_client::{Error, GroupRef};

use super::folders;
pub use super::folders::Fallback;
use crate::archive::Archive;
use crate::bucket::{Access, Bucket, Closer, Retries};
use crate::plan::Point;
use crate::point::{Choice, Wanted};
use crate::restore::Snapshot;
use crate::tenants::{Tenants, is_backed_up, is_live, tenant_of};
use crate::time::Time;

/// The number of groups that a command reads concurrently.
pub const MAX_CONCURRENT_GROUPS: usize = 8;
const PROGRESS_PERIOD: Duration = Duration::from_secs(2);

/// A callback that prints a progress line or a warning.
pub type Printer = fn(&str);

/// Where a command finds a backup.
pub struct Location {
    /// The settings that open the bucket.
    pub access: Access,
    /// The cluster's directory id, if the user has given one.
    pub directory: Option<u64>,
    /// Whether opening fails if the directory's records are unreadable.
    pub needs_records: bool,
    /// Prints progress and warnings.
    pub note: Printer,
}

/// The opened backup of one cluster, which is the source of a command's data.
pub struct Source {
    /// The command's name, for error messages.
    pub what: &'static str,
    /// The cluster's group records as its backup has them, by tenant. Its `archive` reads the cluster's folder in the bucket.
    pub tenants: Arc<Tenants>,
    /// The number of bytes of group data that were read so far.
    pub read: Arc<AtomicU64>,
    pub(super) note: Printer,
    /// Cancels the bucket's pending calls when it is dropped.
    _closer: Closer,
}

/// Runs `work` on a thread that may block. Its error becomes an error of the command `what`.
pub async fn blocking<T: Send + 'static, E: ToString + Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Error> {
    let refusal = |message| Error::Refused { what, message };
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| refusal(error.to_string()))?
        .map_err(|error| refusal(error.to_string()))
}

/// Runs `work`, and prints a progress line periodically until it is done.
pub async fn with_progress<T>(
    note: Printer,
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

impl Source {
    /// Reads a restore point of a tenant for `backup export`. A group that is given by id can be read without the directory's
    /// records. `point` holds the requested point and an optional timeline, as in [`Self::fetch`].
    pub async fn export(
        mut location: Location,
        group: &GroupRef,
        point: (Point, Option<u64>),
    ) -> Result<(Choice, Snapshot), Error> {
        location.needs_records = matches!(group, GroupRef::Name(_));
        let source = Self::open("backup export", location, Fallback::TheOnlyOne).await?;
        // A group without a record gets a placeholder record that has only its id.
        let mut unrecorded = [GroupRecord::default()];
        let lineage = match (source.lineage(group), group) {
            (Err(_), GroupRef::Id(id)) => {
                unrecorded[0].group_id = id.0;
                &unrecorded[..]
            }
            (lineage, _) => lineage?,
        };
        // An unreachable point is an error: no earlier state of the tenant is exported in its place.
        let accepts_older = false;
        source
            .reading(source.fetch(lineage, point, accepts_older))
            .await
    }

    /// Opens the bucket, and reads the records of one cluster. `fallback` chooses the cluster if `location` names none.
    pub async fn open(
        what: &'static str,
        location: Location,
        fallback: Fallback,
    ) -> Result<Self, Error> {
        let (access, chosen, note) = (location.access, location.directory, location.note);
        let (bucket, closer) =
            blocking(what, move || Bucket::open(&access, Retries::Command)).await?;
        let tenants = blocking(what, move || {
            let directory = chosen.map_or_else(|| folders::choose(&bucket, fallback), Ok)?;
            let archive = Archive { bucket, directory };
            let read = match Tenants::read(archive.clone()) {
                // The records are missing or unreadable, so the command continues with an empty list of tenants.
                Err(cause) if cause.lacks_records() && !location.needs_records => {
                    Tenants::unknown(archive)
                }
                read => read,
            };
            read.map_err(|error| error.to_string())
        });
        let tenants = with_progress(note, || "waiting for the bucket".to_owned(), tenants).await?;
        // `complete_until` fails if the newest records were uploaded and then lost.
        if let Err(error) = tenants.complete_until() {
            note(&format!("warning: {error}"));
        }
        // The nodes periodically write a heartbeat to the bucket. `check_clock` fails if this machine's clock is behind the bucket's
        // timestamp of the last heartbeat.
        if let Err(error) = tenants.heartbeats.check_clock(Time::now()) {
            note(&format!("warning: {error}"));
        }
        Ok(Self {
            what,
            tenants: Arc::new(tenants),
            read: Arc::default(),
            note,
            _closer: closer,
        })
    }

    /// Returns the directory id of the cluster that wrote the backup.
    pub fn directory(&self) -> u64 {
        self.tenants.archive.directory
    }

    /// Returns the error with which this command fails, with `message` as its text.
    pub fn refusal(&self, message: String) -> Error {
        Error::Refused {
            what: self.what,
            message,
        }
    }

    pub(super) fn warn(&self, text: &str) {
        (self.note)(&format!("warning: {}", escape(text.as_bytes())));
    }

    /// Warns of the groups in the bucket that the directory's records lack, or show as still being created or imported.
    pub(super) fn warn_of_unrecorded(&self, groups_in_bucket: &[u32]) {
        let mut unrecorded: BTreeSet<u32> = groups_in_bucket.iter().copied().collect();
        for group in self.tenants.groups() {
            // No warning is needed for a group that the backup covers, or for a deleted one (not `is_live`). The remaining records are
            // those of groups that were still being created or imported.
            if is_backed_up(group) || !is_live(group) {
                unrecorded.remove(&group.group_id);
            }
        }
        if !unrecorded.is_empty() {
            self.warn(&format!(
                "the groups {} are newer than the bucket's records, and are left out: `multiraft backup export ID` reads each",
                ids_text(&Vec::from_iter(unrecorded))
            ));
        }
    }

    /// Warns of the groups in the bucket that a rollback has dropped. The groups that will be restored anyway (`wanted`) get no warning.
    pub(super) fn warn_of_dropped(&self, groups_in_bucket: &[u32], wanted: &[GroupRecord]) {
        let dropped = self
            .tenants
            .groups()
            .filter(|group| self.tenants.is_dropped(group));
        let mut ids: Vec<u32> = dropped.map(|group| group.group_id).collect();
        ids.retain(|id| {
            groups_in_bucket.contains(id) && wanted.iter().all(|group| group.group_id != *id)
        });
        if !ids.is_empty() {
            self.warn(&format!(
                "a rollback has dropped the groups {}, which are left out: `multiraft group restore ID --directory {}` restores each",
                ids_text(&ids),
                self.directory()
            ));
        }
    }

    /// Runs `work`, and prints the number of bytes read periodically until it is done.
    pub async fn reading<T>(&self, work: impl Future<Output = T>) -> T {
        let read = || HumanBytes(self.read.load(Ordering::Relaxed));
        let line = || format!("{} read from the bucket", read());
        with_progress(self.note, line, work).await
    }

    /// Calls `work` with the backup's tenants, on a thread that may block.
    pub async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Tenants) -> Result<T, crate::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let tenants = Arc::clone(&self.tenants);
        blocking(self.what, move || work(&tenants)).await
    }

    /// Returns the tenant's lineage: all groups that it has had, the newest last.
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

    /// Reads and checks all objects of a restore point, and prints its warnings.
    ///
    /// After a recovery from a lost quorum or a rollback, a group has several histories (*timelines*). `timeline` selects one of them,
    /// and `None` allows any.
    ///
    /// A missing or unreadable object can make `point` unreachable. With `accepts_older`, an earlier state is then read instead.
    pub async fn fetch(
        &self,
        lineage: &[GroupRecord],
        (point, timeline): (Point, Option<u64>),
        accepts_older: bool,
    ) -> Result<(Choice, Snapshot), Error> {
        let tenant = tenant_of(&lineage[0], self.directory());
        // At the requested time, the tenant may have used a group that is now undone. The point is then read from that group.
        let undone = match point {
            Point::At(time) => {
                self.work(move |tenants| tenants.undone_at(tenant, time))
                    .await?
            }
            Point::Newest | Point::Revision(_) => None,
        };
        let groups = undone.as_ref().map_or(lineage, std::slice::from_ref);
        let wanted = Wanted {
            groups: groups.iter().map(|group| group.group_id).collect(),
            point,
            timeline,
            accepts_older,
        };
        let read = Arc::clone(&self.read);
        let reading = self.work(move |tenants| tenants.read_point(&wanted, &read));
        let (mut choice, snapshot) = reading.await?;
        // A restored group starts above the revision `choice.highest`, so that the tenant never uses a revision twice. So far, the value
        // covers only uploaded revisions. A group may have started at a higher revision without uploading it.
        let first_revisions = lineage.iter().map(|group| group.first_revision);
        choice.highest = first_revisions.fold(choice.highest, i64::max);
        // The revisions of the tenant's undone groups must not be used again either.
        if self.tenants.undone(tenant).next().is_some() {
            let highest = self
                .work(move |tenants| tenants.highest_revision(tenant))
                .await?;
            choice.highest = choice.highest.max(highest);
        }
        let (title, moment) = (group_title(&lineage[lineage.len() - 1]), choice.plan.moment);
        for warning in &choice.warnings {
            self.warn(&format!("{title} gets {moment}: {warning}"));
        }
        Ok((choice, snapshot))
    }
}
