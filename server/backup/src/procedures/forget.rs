//! `backup forget`: erases a purged tenant's objects from one cluster's folder in the backup bucket.
//!
//! A tenant is *purged* when its groups have been deleted for good. Its *lineage* is the list of groups that it has had. The
//! *directory* is a cluster's metadata group, and its id identifies the cluster. The *source* is the cluster whose folder is used.

use multiraft_server_client::text::group_title;
use multiraft_server_client::{Error, GroupRef};

use super::source::{Source, with_progress};
use crate::tenants::{Tenants, tenant_of};

/// Erases a tenant's objects, and returns their number.
///
/// The tenant must be purged, because its group's leader would otherwise upload the data again. A cluster that has stopped can never
/// record the purge. The tenant's objects in such a cluster's folder may be erased if a *later cluster* shows the tenant as purged.
/// A later cluster is one that was active after the stop, and may have restored the tenant.
pub async fn forget(source: &Source, group: &GroupRef) -> Result<usize, Error> {
    let (lineage, source_id) = (source.lineage(group)?, source.directory());
    let tenant = tenant_of(&lineage[0], source_id);
    // The other clusters that have a folder in this bucket.
    let others = source.work(Tenants::others).await?;
    let is_later_and_has_purged =
        |it: &Tenants| it.is_purged(tenant) && it.has_outlived(&source.tenants);
    // A running cluster writes heartbeats to the bucket. They show whether the source cluster has stopped.
    let (heartbeats, now) = (
        &source.tenants.heartbeats,
        source.tenants.archive.bucket.now(),
    );
    // `has_outlived` compares with the time of the source's last heartbeat. A later cluster's purge therefore counts only if such a
    // heartbeat exists, and if a slow clock does not make a running source look stopped.
    let is_purged_in_later_cluster = heartbeats.last().is_some()
        && !heartbeats.is_running_with_slow_clock(now)
        && others.iter().any(is_later_and_has_purged);
    // Without such a purge, each of the tenant's groups must be gone in the source: purged, or lost in a rollback of the directory.
    if let Some(unpurged) = lineage
        .iter()
        .rfind(|it| !source.tenants.is_gone(it) && !is_purged_in_later_cluster)
    {
        let (title, id) = (group_title(unpurged), unpurged.group_id);
        return Err(source.refusal(format!(
            "directory {source_id} does not show {title} as purged. If its cluster runs, use `multiraft group delete {id} --now` and \
             `multiraft backup now` there. If it has stopped, purge the tenant in its successor, or delete its whole folder"
        )));
    }
    // A group is "undone" if it had replaced the tenant's group, and a rollback of the directory has then lost its record.
    // - If the command names an undone group, `lineage` has only that group, and no other is erased.
    // - Otherwise `lineage` is the tenant's whole lineage (`tenants.of`), and the tenant's undone groups are erased with it.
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
