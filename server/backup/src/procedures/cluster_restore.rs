//! `cluster restore`: restores all tenants of a backup into a new cluster.
//!
//! A *tenant* is one key-value store as its clients see it. A restore or an import moves a tenant to a new Raft group, and its
//! *lineage* is the list of groups that it has had. The *source* is the cluster that wrote the backup, and the *target* is the new
//! cluster. A cluster is identified by the id of its *directory*, the Raft group that stores a record of each group. Several clusters
//! can keep their backups, which include those records, in one bucket.
//!
//! 1. `prepare` reads the source's records from the bucket, and selects the tenants.
//! 2. `Restore::run` fetches a snapshot of each tenant from the bucket.
//! 3. A `Takeover` creates a group in the target, fills it with the snapshot, and assigns it to the tenant.

use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::import::Importer;
use multiraft_server_client::import::takeover::{Takeover, Target, usable_nodes};
use multiraft_server_client::text::{group_title, groups};
use multiraft_server_client::{Error, Options};
use tokio::sync::Semaphore;

use super::former_ids;
use super::group_restore::{all_groups, directory_id, restored_record, revision_gap, send};
use super::source::{Fallback, Location, MAX_CONCURRENT_GROUPS, Source};
use crate::plan::Point;
use crate::point::Choice;
use crate::tenants::{Tenants, is_live, is_served, tenant_of};
use crate::time::Time;

/// The command's name, for error messages.
pub const WHAT: &str = "cluster restore";
/// The maximum number of groups that are being restored at once. Most of them have transferred their data, and only wait for their
/// voters to be added.
const MAX_IN_PROGRESS: usize = 3 * MAX_CONCURRENT_GROUPS;
/// The number of nodes at which the import of one tenant is tried.
const ATTEMPTS: usize = 3;

/// The command's arguments.
pub struct Request {
    /// The time to restore to. `None` restores the newest backed-up state of each tenant.
    pub at: Option<Time>,
    /// Whether to report what would be restored, and change nothing.
    pub dry_run: bool,
    /// How to reach the target cluster's nodes.
    pub options: Options,
}

/// What the restore did with one tenant.
pub enum Outcome {
    /// The target cluster already has the tenant.
    Exists,
    /// The target cluster has permanently deleted (purged) the tenant, or another cluster has purged it and erased its backups.
    Erased,
    /// A dry run has chosen this restore point.
    Planned(Choice),
    /// The restored point, and the new group.
    Restored(Choice, Box<GroupRecord>),
}

/// A prepared restore of a whole cluster.
pub struct Restore {
    request: Request,
    /// The source's opened backup. `source.tenants` has the source's group records, by tenant. `source.work(f)` calls `f` with
    /// `source.tenants` on a thread that may block, because reads from the bucket are synchronous.
    pub source: Source,
    /// The groups to restore.
    pub wanted: Vec<GroupRecord>,
    /// The target cluster's directory id.
    target_directory_id: u64,
    /// The target cluster's groups before the restore.
    existing_groups: Vec<GroupRecord>,
    /// The newest records of each cluster that may have purged a tenant after the restore point. These clusters are the source
    /// itself, and the other clusters in the bucket that were active after the source had stopped.
    source_and_successors: Vec<Arc<Tenants>>,
    /// Limits the number of groups whose snapshot is in a temporary file at the same time.
    transfers: Semaphore,
}

/// Opens the backup, and finds the tenants to restore. Unless this is a dry run, it also keeps the target cluster from reusing the
/// source's group ids.
pub async fn prepare(request: Request, location: Location) -> Result<Restore, Error> {
    let directory = Directory::connect(WHAT, &request.options).await?;
    let (target_directory_id, at) = (directory_id(&directory), request.at);
    // The target may already write its own backup to this bucket. Without `--directory`, the source is the bucket's only other cluster.
    let source = Source::open(WHAT, location, Fallback::OtherThan(target_directory_id)).await?;
    // The restore needs the groups that served a tenant at the time `at`. It fails if the backup has no records that old.
    let wanted = source
        .work(move |tenants| tenants.live_at(at))
        .await?
        .ok_or_else(|| {
            source.refusal(format!(
                "the time is before the oldest records of the backup, from {}",
                source.tenants.copies[0].name.time
            ))
        })?;
    let groups_in_bucket = source.work(|tenants| tenants.archive.groups()).await?;
    // Two kinds of groups have data in the backup, but are not restored: those without a record, and those that a rollback has dropped.
    source.warn_of_unrecorded(&groups_in_bucket);
    source.warn_of_dropped(&groups_in_bucket, &wanted);
    if let Some(clock_warning) =
        at.and_then(|at| source.tenants.clock_warning(&source.tenants.copies, at))
    {
        source.warn(&format!("the list of tenants: {clock_warning}"));
    }
    let mut source_and_successors = vec![Arc::clone(&source.tenants)];
    for other in source.work(Tenants::others).await? {
        warn_of_unrestored_tenants(&source, &other);
        if other.has_outlived(&source.tenants) {
            source_and_successors.push(other.into());
        }
    }
    let existing_groups = all_groups(&directory).await?;
    former_ids::warn_of_reused_ids(&source, &directory, &existing_groups);
    if !request.dry_run {
        former_ids::skip_source_ids(&source, &directory).await?;
    }
    Ok(Restore {
        request,
        source,
        wanted,
        target_directory_id,
        existing_groups,
        source_and_successors,
        transfers: Semaphore::new(MAX_CONCURRENT_GROUPS),
    })
}

/// Warns if the source was itself restored from the cluster `other`, but lacks some of that cluster's tenants.
fn warn_of_unrestored_tenants(source: &Source, other: &Tenants) {
    let (source_tenants, id) = (&source.tenants, other.archive.directory);
    // A tenant has the same identity in every cluster, so a tenant of `other` can be looked up in the source.
    let source_groups_for = |group: &GroupRecord| source_tenants.of(tenant_of(group, id));
    let was_not_restored =
        |group: &&GroupRecord| is_served(group) && source_groups_for(group).is_empty();
    let unrestored_count = other.groups().filter(was_not_restored).count();
    // A restored tenant's `tenant_directory_id` is the cluster that first created it.
    let is_restored_from_other = source_tenants
        .groups()
        .any(|group| group.tenant_directory_id == id);
    if unrestored_count > 0 && is_restored_from_other {
        // `groups` formats a number of groups as text.
        let unrestored = groups(unrestored_count);
        source.warn(&format!(
            "the source lacks {unrestored} of its origin: `--directory {id}` restores them"
        ));
    }
}

impl Restore {
    /// Restores the wanted tenants, and yields each when it is done.
    pub fn run(&self) -> impl Stream<Item = (&GroupRecord, Result<Outcome, Error>)> {
        stream::iter(self.wanted.iter().enumerate())
            .map(move |(node_index, group)| async move {
                (group, self.restore_tenant(group, node_index).await)
            })
            .buffer_unordered(MAX_IN_PROGRESS)
    }

    /// Restores one tenant, unless it exists or was erased. `node_index` selects the first node to try.
    async fn restore_tenant(
        &self,
        group: &GroupRecord,
        node_index: usize,
    ) -> Result<Outcome, Error> {
        let source = &self.source;
        let tenant = tenant_of(group, source.directory());
        // If the target cluster already knows the tenant, the state of the tenant's newest group there determines the outcome.
        let mut existing_groups = self.existing_groups.iter();
        match existing_groups.rfind(|it| tenant_of(it, self.target_directory_id) == tenant) {
            Some(last) if last.state() == State::Purged => return Ok(Outcome::Erased),
            Some(_) => return Ok(Outcome::Exists),
            // The target cluster does not know the tenant.
            None => {}
        }
        // A purge alone does not prevent a restore. The tenant is skipped only if the cluster that purged it has erased its backups too.
        for other in self
            .source_and_successors
            .iter()
            .filter(|it| it.is_purged(tenant))
        {
            let other = Arc::clone(other);
            if !source.work(move |_| other.has_objects(tenant)).await? {
                return Ok(Outcome::Erased);
            }
        }
        let takeover = Takeover {
            target: Target::Absent(self.record(group).await?),
            is_forced: false,
            restores_users: true,
        };
        // Each attempt uses the next node. A failure is only a warning, except in the last attempt, which follows the loop.
        for node_index in node_index..node_index + ATTEMPTS - 1 {
            let import_result = self.attempt(group, &takeover, node_index).await?;
            let cause = match import_result {
                Err(cause) => cause,
                outcome => return outcome,
            };
            source.warn(&format!("{} is tried again: {cause}", group_title(group)));
        }
        self.attempt(group, &takeover, node_index + ATTEMPTS - 1)
            .await?
    }

    /// Returns the record for a restored tenant. It has the newest settings and revoked certificates, but the name and port
    /// that the tenant had at the chosen time.
    ///
    /// A name or port that another tenant has taken since then is not restored, because it would lead that tenant's clients to
    /// this data.
    async fn record(&self, group: &GroupRecord) -> Result<GroupRecord, Error> {
        let (source, title) = (&self.source, group_title(group));
        let mut record = restored_record(source, group).await?;
        let port = |group: &GroupRecord| group.policy.unwrap_or_default().port;
        record.name.clone_from(&group.name);
        record.policy.get_or_insert_default().port = port(group);
        let tenant = |group| tenant_of(group, source.directory());
        // `others` has the other live tenants in the newest records. Only a restore to an earlier time can conflict with them,
        // because one of them may have taken the name or the port since.
        let others = source.tenants.groups().filter(|it| is_live(it));
        let others = others.filter(|it| self.request.at.is_some() && tenant(it) != tenant(group));
        for other in others {
            let new_owner = || group_title(other);
            if other.name == group.name && !group.name.is_empty() {
                record.name = format!("restored-{}", group.group_id);
                let (name, new_owner) = (&record.name, new_owner());
                source.warn(&format!(
                    "{title} is named {name}: its name went to {new_owner}"
                ));
            }
            // Port 0 means that a group has no port of its own.
            if port(other) == port(group) && port(group) != 0 {
                record.policy.get_or_insert_default().port = 0;
                source.warn(&format!("{title} has no port: it went to {}", new_owner()));
            }
        }
        Ok(record)
    }

    /// Tries to restore one tenant on the node that `node_index` selects.
    ///
    /// The outer `Result` is that of the preparation: reading the backup, and checking the target cluster. Its error is final. The
    /// inner `Result` is that of the import, which may succeed on another node.
    async fn attempt(
        &self,
        group: &GroupRecord,
        takeover: &Takeover,
        node_index: usize,
    ) -> Result<Result<Outcome, Error>, Error> {
        let (source, permit) = (&self.source, self.transfers.acquire().await);
        // `None` allows any timeline (branch of the group's history). With `accepts_older`, a missing or unreadable object leads to an
        // earlier state of the tenant and a warning, instead of an error.
        let (timeline, accepts_older) = (None, true);
        let point = (self.request.at.map_or(Point::Newest, Point::At), timeline);
        let lineage = source.tenants.lineage(group);
        let (choice, snapshot) = source.fetch(lineage, point, accepts_older).await?;
        let mut directory = Directory::connect(WHAT, &self.request.options).await?;
        takeover.check(&directory, &self.existing_groups)?;
        if self.request.dry_run {
            return Ok(Ok(Outcome::Planned(choice)));
        }
        // `choice.highest` is the highest key-value revision that the backup knows for the tenant, even after the chosen point. The new
        // group starts `gap` above it, so that clients do not see the same revision twice.
        let gap = revision_gap(source, &directory, &choice);
        let options = takeover.options(&directory, gap, choice.highest).await?;
        let nodes = usable_nodes(&directory);
        let node = nodes[node_index % nodes.len()];
        let running = async {
            let importer = &Importer::at(directory.client().via(node)).await?;
            let import_data = |id| async move {
                // The transfer permit is released when this import ends, before the wait for the group's voters.
                let _permit = permit;
                importer.import(id, options, |to| send(snapshot, to)).await
            };
            takeover
                .run(&mut directory, node, import_data, |_| {})
                .await
        };
        Ok(running.await.map(|mut changed| {
            changed.warnings.iter().for_each(|text| source.warn(text));
            Outcome::Restored(choice, changed.groups.pop().unwrap_or_default().into())
        }))
    }
}

#[cfg(test)]
mod tests;
