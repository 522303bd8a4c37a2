//! `group restore`: restores a tenant's data as it was at an earlier point, either as a clone or in place of its current data.
//!
//! A *tenant* is one key-value store as its clients see it. One Raft group at a time serves it, and its *lineage* is the list of
//! groups that it has had. A *clone* is a new tenant with the restored data.
//!
//! The *source* is the cluster that wrote the backup to the bucket. The *target* is the cluster that is being restored into, and may
//! be the same cluster. A cluster is identified by the id of its *directory*, the Raft group that holds its metadata.
//!
//! `restore` takes these steps:
//! 1. It uploads the tenant's last writes, so that the restore can be undone.
//! 2. It finds the tenant in the backup and in the target, and checks that the two match.
//! 3. It reads and checks all backup objects that the restore point needs.
//! 4. It chooses a first revision that the tenant's clients have not seen.
//! 5. It creates a group, fills it with the data, and assigns it to the tenant. A `Takeover` runs this step.
//! 6. It uploads the new group, unless that group is a clone.

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, ListGroupsRequest, Policy};
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::import::takeover::{REVISION_GAP, Takeover, Target, usable_nodes};
use multiraft_server_client::import::{Importer, Parts, data_part};
use multiraft_server_client::text::group_title;
use multiraft_server_client::{Error, GroupRef, Options};

use super::former_ids;
use super::source::{Fallback, Location, Printer, Source, blocking, with_progress};
use super::uploads::Uploads;
use crate::plan::Point;
use crate::point::Choice;
use crate::restore::Snapshot;
use crate::tenants::{is_live, tenant_of};
use crate::time::Time;

/// The command's name, for error messages.
const WHAT: &str = "restore";
/// How long the command waits for the tenant's last writes to reach the bucket.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// An upper bound for the number of revisions that a group can create in a millisecond.
const REVISIONS_PER_MILLISECOND: u64 = 1000;
/// The size of one message of the import stream.
const PART_BYTES: usize = 256 << 10;

/// The command's arguments.
pub struct Request {
    /// The group whose tenant is restored.
    pub group: GroupRef,
    /// The restore point, and optionally its timeline. A new timeline begins at each quorum recovery or rollback of the group.
    pub point: (Point, Option<u64>),
    /// The name of the clone. `None` replaces the tenant's data instead.
    pub clone: Option<String>,
    /// Whether to replace the tenant's data even if the bucket may lack its last writes.
    pub force: bool,
    /// Whether a replacement takes the users of the restore point, and not those of the live group.
    pub restores_users: bool,
    /// Whether to report what would be restored, and change nothing.
    pub dry_run: bool,
}

pub(super) fn directory_id(directory: &Directory) -> u64 {
    directory.survey.cluster.unwrap_or_default().directory_id
}

/// Returns the cluster's groups in any state.
pub(super) async fn all_groups(directory: &Directory) -> Result<Vec<GroupRecord>, Error> {
    let mut request = ListGroupsRequest::default();
    (request.with_deleted, request.with_purged) = (true, true);
    Ok(directory.list(request).await?.groups)
}

/// Returns how far a restored tenant's first key-value revision is above its last known revision.
///
/// For a restore into another cluster, the gap grows with the age of the last upload. Two clusters may restore from one source, and
/// know nothing of each other's writes. With a fixed gap, both would start at one revision, and clients would see revisions twice.
pub(super) fn revision_gap(source: &Source, directory: &Directory, choice: &Choice) -> u64 {
    if source.directory() == directory_id(directory) {
        return REVISION_GAP;
    }
    // The local clock may be behind. `heartbeats.stored`, the time at which the bucket stored the source's last periodic report, is
    // a lower bound for the current time.
    let now = Time::now().max(source.tenants.heartbeats.stored);
    REVISION_GAP + now.0.saturating_sub(choice.last_upload.0) * REVISIONS_PER_MILLISECOND
}

/// Runs `backup now` for these groups. Returns the highest key-value revision that they have uploaded, or 0 if `groups` is empty.
async fn upload_now(
    directory: &Directory,
    groups: &[GroupRecord],
    note: Printer,
) -> Result<i64, String> {
    let is_full_copy = false;
    let uploads = Uploads::new(directory, is_full_copy);
    let line = || "waiting for the last writes to reach the bucket".to_owned();
    let running = with_progress(note, line, uploads.run(groups));
    // `run` returns the outcome of the upload of the directory's own records.
    let records_outcome = tokio::time::timeout(UPLOAD_TIMEOUT, running).await;
    let highest = groups.iter().try_fold(0, |highest: i64, group| {
        uploads.outcome(group).map(|revision| highest.max(revision))
    })?;
    // The first `?` handles the timeout, and the second a failed upload of the records.
    records_outcome.map_err(|_| "the directory's leader has not answered")??;
    Ok(highest)
}

/// Returns the group that `wanted` names. A live (not deleted) group is preferred. The next choice is the most recently deleted
/// group, which has the latest time for its purge (its erasure from the nodes).
fn find_named<'a>(groups: &'a [GroupRecord], wanted: &GroupRef) -> Option<&'a GroupRecord> {
    let candidates = groups.iter().filter(|group| match wanted {
        GroupRef::Name(name) => group.name == *name,
        GroupRef::Id(id) => group.group_id == id.0,
    });
    candidates
        .filter(|group| group.state() != State::Purged)
        .max_by_key(|group| (is_live(group), group.purge_at_millis))
}

/// Restores the tenant. Returns the restored point and the new group, which is `None` for a dry run.
pub async fn restore(
    request: Request,
    location: Location,
    options: &Options,
) -> Result<(Choice, Option<GroupRecord>), Error> {
    let mut directory = Directory::connect(WHAT, options).await?;
    let note = location.note;
    let (target_directory_id, existing_groups) =
        (directory_id(&directory), all_groups(&directory).await?);
    // Step 1: upload the last writes of the group that the request names in the target.
    let named_group = find_named(&existing_groups, &request.group).cloned();
    // A restore from another cluster's backup skips the upload, and never reads the placeholder `Ok(0)`.
    let upload_result = match location.directory {
        Some(other) if other != target_directory_id => Ok(0),
        Some(_) | None => upload_now(&directory, named_group.as_slice(), note).await,
    };
    // Step 2: find the tenant. `--directory` selects the source. Without it, the target's own backup is read if the bucket has it.
    let source = Source::open(WHAT, location, Fallback::Prefer(target_directory_id)).await?;
    let lineage = source.lineage(&request.group)?;
    let tenant = tenant_of(&lineage[0], source.directory());
    // The restore is refused if the name belongs to different tenants in the backup and in the target. A clone from another cluster
    // is exempt, because it leaves the target's tenant of that name untouched.
    let is_foreign_clone = source.directory() != target_directory_id && request.clone.is_some();
    if let Some(other) = named_group.filter(|group| {
        is_live(group) && tenant_of(group, target_directory_id) != tenant && !is_foreign_clone
    }) {
        return Err(source.refusal(format!(
            "{} is not the tenant that the backup knows as {}",
            group_title(&other),
            request.group
        )));
    }
    let live_group = existing_groups
        .iter()
        .find(|group| is_live(group) && tenant_of(group, target_directory_id) == tenant);
    // A tenant's identity includes the id of the directory that created it. If that directory has no record of the tenant, its disks
    // were rolled back to a time before the creation.
    let (creating_directory_id, _) = tenant;
    let is_missing_from_directory = creating_directory_id == target_directory_id
        && existing_groups
            .iter()
            .all(|group| tenant_of(group, target_directory_id) != tenant);
    if is_missing_from_directory && request.clone.is_none() {
        return Err(source.refusal(format!(
            "a rollback has dropped {} from the directory: restore it with --as, and issue new credentials",
            group_title(&lineage[0])
        )));
    }
    let target = takeover_target(&request, &source, &lineage[0], live_group).await?;
    let takeover = Takeover {
        target,
        is_forced: request.force,
        restores_users: request.restores_users,
    };
    takeover.check(&directory, &existing_groups)?;
    // Step 3: read the backup. A point that cannot be restored is an error: no earlier state is restored in its place.
    // `choice` describes the point that was found, and `snapshot` has its data.
    let accepts_older = false;
    let fetching = source.fetch(lineage, request.point, accepts_older);
    let (choice, snapshot) = source.reading(fetching).await?;
    // `choice.highest` is the highest key-value revision that the backup knows for the tenant, even after the chosen point.
    if source.directory() == target_directory_id {
        check_uploaded(&request, &source, &takeover, upload_result, choice.highest)?;
    }
    // A client certificate names its group by id. If source and target both use an id, a certificate can open the wrong group.
    former_ids::warn_of_reused_ids(&source, &directory, &existing_groups);
    // Step 4: the new group's revisions start above those of its predecessors. These are the tenant's earlier groups. For a clone,
    // they are the earlier groups with the clone's name.
    let is_predecessor = |group: &&GroupRecord| match &request.clone {
        Some(name) => group.name == *name,
        None => tenant_of(group, target_directory_id) == tenant,
    };
    let predecessors = existing_groups.iter().chain(lineage).filter(is_predecessor);
    let highest_first_revision = predecessors.map(|group| group.first_revision).max();
    let gap = revision_gap(&source, &directory, &choice);
    let highest_known_revision = choice.highest.max(highest_first_revision.unwrap_or(0));
    let mut import_options = takeover
        .options(&directory, gap, highest_known_revision)
        .await?;
    // The import raises the snapshot's revision to `least_revision`, and then adds `bump_revision`. A clone without a predecessor
    // keeps the snapshot's revision.
    if request.clone.is_some() && highest_first_revision.is_none() {
        (import_options.bump_revision, import_options.least_revision) = (0, 0);
    }
    if request.dry_run {
        return Ok((choice, None));
    }
    // Step 5: create the group. The target's next group id is first raised above all ids of the source.
    former_ids::skip_source_ids(&source, &directory).await?;
    note(&format!("restoring {}", choice.text()));
    // The connected node imports the data if it can take a replica. `takeover.check` has ensured that at least one node can.
    let mut importer = Importer::at(directory.client().clone()).await?;
    let usable = usable_nodes(&directory);
    if !usable.contains(&importer.node()) {
        importer = Importer::at(directory.client().via(usable[0])).await?;
    }
    let import_data = |id| importer.import(id, import_options, |to| send(snapshot, to));
    let running = takeover.run(&mut directory, importer.node(), import_data, |_| {});
    let progress_line = || "copying the group to its nodes".to_owned();
    let mut changed = with_progress(note, progress_line, running).await?;
    let new_group = changed.groups.pop().unwrap_or_default();
    // Step 6: upload the new group. Later restores use that group for all points from its first upload on.
    // Without `--force`, the replaced group is uploaded too, so that the restore can be undone without losing its last writes.
    if request.clone.is_none() {
        let groups = match takeover.target {
            Target::Live(old) if !request.force => vec![new_group.clone(), old],
            Target::Live(_) | Target::Absent(_) => vec![new_group.clone()],
        };
        let upload_error = upload_now(&directory, &groups, note).await.err();
        changed.warnings.extend(
            upload_error
                .map(|cause| format!("the bucket does not have the replacement yet: {cause}")),
        );
    }
    changed.warnings.iter().for_each(|text| source.warn(text));
    Ok((choice, Some(new_group)))
}

/// Refuses a replacement without `--force` if the bucket may lack the tenant's last writes, because no later restore could bring them
/// back. `upload_result` has the revision that the group's leader has reported as uploaded, or the reason why it has not.
fn check_uploaded(
    request: &Request,
    source: &Source,
    takeover: &Takeover,
    upload_result: Result<i64, String>,
    highest_in_bucket: i64,
) -> Result<(), Error> {
    let cause = match upload_result {
        Ok(revision) if revision <= highest_in_bucket => return Ok(()),
        Ok(revision) => {
            format!("the group's leader has uploaded revision {revision} to another bucket")
        }
        Err(cause) => cause,
    };
    let problem = format!(
        "the bucket may lack the last writes of group {} ({cause})",
        request.group
    );
    if matches!(takeover.target, Target::Live(_)) && !request.force {
        return Err(source.refusal(format!("{problem}: add --force to give them up")));
    }
    source.warn(&problem);
    Ok(())
}

/// Returns what the restore replaces or creates. `Target::Live` is the tenant's live group, which is replaced. `Target::Absent` is
/// the record of a group to create, for a clone or for a tenant without a live group.
async fn takeover_target(
    request: &Request,
    source: &Source,
    group: &GroupRecord,
    live_group: Option<&GroupRecord>,
) -> Result<Target, Error> {
    let Some(name) = &request.clone else {
        return Ok(match live_group {
            Some(live_group) => Target::Live(live_group.clone()),
            None => Target::Absent(restored_record(source, group).await?),
        });
    };
    let group = group.clone();
    let settings = source
        .work(move |tenants| tenants.settings(&group))
        .await?
        .unwrap_or_default();
    // A clone inherits only the quota, the rate limit and the retention.
    let Policy {
        quota_bytes,
        rate,
        retention,
        ..
    } = settings.policy.unwrap_or_default();
    Ok(Target::Absent(GroupRecord {
        name: name.clone(),
        policy: Some(Policy {
            quota_bytes,
            rate,
            retention,
            ..Policy::default()
        }),
        ..GroupRecord::default()
    }))
}

/// Returns the group record under which a tenant is restored. It has the tenant's settings and its revoked certificates.
pub(super) async fn restored_record(
    source: &Source,
    group: &GroupRecord,
) -> Result<GroupRecord, Error> {
    let (tenant_directory_id, _) = tenant_of(group, source.directory());
    let (title, group) = (group_title(group), group.clone());
    let settings = source.work(move |tenants| tenants.settings(&group)).await?;
    let unknown = || {
        source.refusal(format!("the bucket does not say which certificates of {title} are revoked: restore it with --as"))
    };
    Ok(GroupRecord {
        tenant_directory_id,
        ..settings.ok_or_else(unknown)?
    })
}

/// Streams a snapshot to the importing node. The stream ends early, without an error, if the node has already responded.
pub(super) async fn send(snapshot: Snapshot, to: Parts) -> Result<(), Error> {
    blocking(WHAT, move || {
        match snapshot.write_to(&mut BufWriter::with_capacity(
            PART_BYTES,
            ImportWriter { parts: to },
        )) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written,
        }
    })
    .await
}

/// A writer that sends its bytes to the import stream.
struct ImportWriter {
    parts: Parts,
}

impl Write for ImportWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let data = &bytes[..bytes.len().min(PART_BYTES)];
        let sent = self.parts.blocking_send(data_part(data.to_vec()));
        sent.map(|()| data.len())
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
