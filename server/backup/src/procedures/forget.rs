//! `backup forget`: erases a purged tenant's objects from one cluster's folder in the backup bucket.
//!
//! A *tenant* is one user's database. It gets a new group whenever its data is replaced, and the list of those groups is its *lineage*.
//! A tenant is *purged* when its groups have been deleted for good.
//!
//! Several clusters can share a bucket. Each has its own folder, under the id of its *directory* (the Raft group that stores a record
//! of each group). The `Source` is the folder that the command works on, and a `Tenants` holds the records from one folder.

use multiraft_server_client::text::group_title;
use multiraft_server_client::{Error, GroupRef};

use super::source::{Source, with_progress};
use crate::tenants::{Tenants, tenant_of};

/// Erases the objects of the tenant that owns `group`, and returns their number. Warns if other clusters have objects of the tenant too.
///
/// The tenant must be purged, because its group's leader would otherwise upload the data again. One of two clusters must show the purge:
/// - The source cluster itself.
/// - A *later cluster*, which was active after the source cluster had stopped, and may have restored the tenant. This case exists
///   because a stopped cluster can never record a purge.
pub async fn forget(source: &Source, group: &GroupRef) -> Result<usize, Error> {
    let (lineage, source_id) = (source.lineage(group)?, source.directory());
    let tenant = tenant_of(&lineage[0], source_id);
    // The other clusters that have a folder in this bucket.
    let others = source.work(Tenants::others).await?;
    let is_later_and_has_purged =
        |other: &Tenants| other.is_purged(tenant) && other.has_outlived(&source.tenants);
    // A running cluster writes heartbeats to the bucket. They show whether the source cluster has stopped.
    let (heartbeats, now) = (
        &source.tenants.heartbeats,
        source.tenants.archive.bucket.now(),
    );
    // `has_outlived` takes the source's last heartbeat as the time of its stop. That heartbeat must therefore exist, and must not come
    // from a running cluster that only looks stopped because its clock is behind.
    let is_purged_in_later_cluster = heartbeats.last().is_some()
        && !heartbeats.is_running_with_slow_clock(now)
        && others.iter().any(is_later_and_has_purged);
    // Without such a purge, each of the tenant's groups must be *gone* in the source. A group is gone if it is purged, or if its record
    // was lost in a rollback, in which the directory's disks went back to an earlier state.
    if let Some(unpurged) = lineage
        .iter()
        .rfind(|record| !source.tenants.is_gone(record) && !is_purged_in_later_cluster)
    {
        let (title, id) = (group_title(unpurged), unpurged.group_id);
        return Err(source.refusal(format!(
            "directory {source_id} does not show {title} as purged. If its cluster runs, use `multiraft group delete {id} --now` and \
             `multiraft backup now` there. If it has stopped, purge the tenant in its successor, or delete its whole folder"
        )));
    }
    // If a rollback has lost the record of a group that had replaced an earlier one, that group is *undone*. It is not part of the
    // tenant's lineage (`tenants.of`), but may still have objects.
    // - If the command names an undone group, the variable `lineage` has only that group, and no other is erased.
    // - If the command names any other group, the tenant's whole lineage and all its undone groups are erased.
    let is_whole_lineage = lineage == source.tenants.of(tenant);
    let undone = source.tenants.undone(tenant).filter(|_| is_whole_lineage);
    let ids: Vec<u32> = lineage
        .iter()
        .chain(undone)
        .map(|record| record.group_id)
        .collect();
    let erasing = source.work(move |tenants| ids.iter().map(|id| tenants.archive.erase(*id)).sum());
    let count = with_progress(source.note, || "erasing".to_owned(), erasing).await?;
    for other in others {
        let id = other.archive.directory;
        if source.work(move |_| other.has_objects(tenant)).await? {
            source.warn(&format!(
                "directory {id} has backups of this tenant too: `multiraft backup forget --directory {id}` erases them"
            ));
        }
    }
    Ok(count)
}
