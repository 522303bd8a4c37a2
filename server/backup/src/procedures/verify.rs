//! `backup verify`: checks that a cluster's backup can be restored.
//!
//! The command has three steps:
//!
//! 1. `Verification::prepare` selects the groups.
//! 2. `Verification::records` checks the backed-up records of the directory, which is the cluster's metadata group.
//! 3. `Verification::groups` reads each group's full copy (its *base*) and incremental uploads, as a restore would.
//!
//! `Source` is the opened backup. Its field `tenants` holds the group records from the backup, and an `archive` that reads the
//! *bucket* (the backup's object storage). `Source::work` calls a closure with `tenants` on a thread that may block.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_client::{Error, GroupRef};

use super::source::{MAX_CONCURRENT_GROUPS, Source};
use crate::Error::{Missing, NoBase, Stale};
use crate::archive::RECORDS_COPIES;
use crate::restore::{Extent, Verdict};
use crate::tenants::{is_live, is_served};
use crate::time::Time;

/// The command's arguments.
pub struct Request {
    /// The groups to verify. An empty list means all groups.
    pub groups: Vec<GroupRef>,
    /// Whether only the newest restore point is verified, or all objects.
    pub extent: Extent,
    /// The age above which a backup counts as stale.
    pub max_age: Option<Duration>,
}

/// A prepared verification of a backup.
pub struct Verification<'a> {
    source: &'a Source,
    request: Request,
    /// The time from which ages are measured. The time is taken once, because the nodes' reports of their upload progress (`heartbeats`)
    /// are read from the bucket only once.
    pub began: Time,
    /// The groups to verify.
    pub wanted: Vec<GroupRecord>,
}

impl<'a> Verification<'a> {
    /// Selects the groups to verify.
    ///
    /// A restore can replace a group with a new one, and the series of such groups is a *lineage*. A request that lists a group always
    /// gets the newest group of that lineage. An earlier group of the lineage is included only if a request for all groups would include
    /// it.
    pub async fn prepare(source: &'a Source, request: Request) -> Result<Self, Error> {
        let (began, mut wanted) = (Time::now(), Vec::new());
        let ids_in_bucket = source.work(|tenants| tenants.archive.groups()).await?;
        // The groups that serve clients are wanted. `Extent::All` adds any other group with objects in the bucket, such as a deleted one.
        let is_wanted = |group: &&GroupRecord| {
            is_served(group)
                || (request.extent == Extent::All
                    && ids_in_bucket.binary_search(&group.group_id).is_ok())
        };
        if request.groups.is_empty() {
            // Warn of groups that are in the bucket but have no record.
            source.warn_of_unrecorded(&ids_in_bucket);
            wanted.extend(source.tenants.groups().filter(is_wanted).cloned());
        }
        for group in &request.groups {
            let lineage = source.lineage(group)?;
            let (newest, earlier) = lineage.split_last().expect("a lineage has a group");
            wanted.extend(earlier.iter().filter(is_wanted).chain([newest]).cloned());
        }
        Ok(Self {
            source,
            request,
            began,
            wanted,
        })
    }

    /// Adds an error to the result (`verdict`) if the backup is stale: the time up to which it is complete is more than `max_age` ago.
    fn check_age(&self, verdict: &mut Verdict) {
        let cutoff = self.request.max_age.map(|age| self.began.minus(age));
        let stale = verdict
            .complete
            .filter(|time| cutoff.is_some_and(|cutoff| *time < cutoff));
        verdict
            .errors
            .extend(stale.map(|complete| Stale { complete }));
    }

    /// Verifies the copies of the directory's records.
    pub async fn records(&self) -> Result<Verdict, Error> {
        let (source, request) = (self.source, &self.request);
        let mut copies = &source.tenants.copies[..];
        if request.extent == Extent::Newest || !request.groups.is_empty() {
            // Each version of the records is uploaded `RECORDS_COPIES` times. Only the newest version is checked.
            copies = &copies[copies.len().saturating_sub(RECORDS_COPIES)..];
        }
        let mut reads = stream::iter(copies.to_vec())
            .map(|copy| source.work(move |tenants| Ok(tenants.archive.read_through(&copy))))
            .buffered(MAX_CONCURRENT_GROUPS);
        let mut verdict = Verdict::default();
        while let Some(read) = reads.next().await {
            // The outer `Result` is that of the blocking thread. The inner one is that of reading the copy, and goes into the verdict.
            match read? {
                // The cleanup of expired objects has deleted this copy since the listing. That is harmless: no object depends on it.
                Err(Missing { .. }) => {}
                read => verdict.record(read),
            }
        }
        match source.tenants.complete_until() {
            Ok(time) => verdict.complete = Some(time),
            Err(error) => verdict.errors.push(error),
        }
        self.check_age(&mut verdict);
        if request.max_age.is_some() {
            // A local clock that is behind the bucket's clock would make a stale backup look fresh.
            let checked = source.tenants.heartbeats.check_clock(self.began);
            verdict.errors.extend(checked.err());
        }
        Ok(verdict)
    }

    /// Verifies the wanted groups, and yields their results in order.
    pub fn groups(&self) -> impl Stream<Item = Result<(&GroupRecord, Verdict), Error>> {
        let check = async |group: &GroupRecord| {
            let (id, bytes_read) = (group.group_id, Arc::clone(&self.source.read));
            let extent = self.request.extent;
            let checking = self.source.work(move |tenants| {
                (tenants.archive).verify(id, extent, &tenants.heartbeats, &bytes_read)
            });
            let mut verdict = checking.await?;
            if is_live(group) {
                self.check_age(&mut verdict);
            } else if self.request.groups.is_empty() {
                // A missing base is no error for a deleted group. The group may have been deleted before its first base, or
                // already be erased by retention. A request that lists its groups keeps the error.
                verdict.errors.retain(|it| !matches!(it, NoBase { .. }));
            }
            Ok(verdict)
        };
        stream::iter(&self.wanted)
            .map(move |group| async move { Ok((group, check(group).await?)) })
            .buffered(MAX_CONCURRENT_GROUPS)
    }
}
