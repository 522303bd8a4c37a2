//! Lists the backup bucket to find the revisions to which a group can be restored. The web console shows them.
//!
//! A restore replaces a group with a new one that has the same owner (*tenant*). The listing therefore covers all groups that the
//! tenant has had.
//!
//! A *timeline* is one branch of a group's history. `Shipper` is the node's backup uploader.

use std::sync::Arc;

use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::name::Timeline;
use multiraft_server_backup::plan::{Range, lines, ranges};
use multiraft_server_cluster::internal::tenant_of;
use tonic::Status;

use super::Shipper;

impl Shipper {
    /// Returns the restorable ranges of all groups that this group's tenant has had, the oldest first.
    pub async fn restore_points(&self, group: u32) -> Result<Vec<(Timeline, Range)>, Status> {
        let unknown = || Status::not_found(format!("the directory has no group {group}"));
        let (directory, tenant_groups) = self.tenant_groups(group).ok_or_else(unknown)?;
        let bucket = Arc::clone(&self.bucket);
        // A semaphore limits the concurrent listings.
        let permit = Arc::clone(&self.console_listings).acquire_owned().await;
        let listing = tokio::task::spawn_blocking(move || {
            let _permit = permit; // the task holds the permit, because it outlives a cancelled caller
            list(&Archive { bucket, directory }, &tenant_groups)
        });
        let listed = listing.await.unwrap_or(Err(Error::Closed));
        listed.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Returns the id of the cluster's directory (its metadata group), under which the bucket stores the cluster's backups. Also
    /// returns the ids of all groups that this group's tenant has had.
    fn tenant_groups(&self, group: u32) -> Option<(u64, Vec<u32>)> {
        let catalog = self.node.gate.backend().catalog();
        let directory = catalog.cluster()?.directory_id;
        let tenant = tenant_of(catalog.group(group)?, directory);
        let records = catalog
            .groups()
            .filter(|it| tenant_of(it, directory) == tenant);
        Some((directory, records.map(|it| it.group_id).collect()))
    }
}

/// Returns the restorable revision ranges of these groups, each with its timeline. The call blocks on the bucket.
fn list(archive: &Archive, groups: &[u32]) -> Result<Vec<(Timeline, Range)>, Error> {
    let mut found = Vec::new();
    for &group in groups {
        // `pieces` lists a group's objects, and `lines` splits them by timeline.
        for timeline_objects in lines(&archive.pieces(group)?) {
            let timeline = timeline_objects[0].name.timeline;
            found.extend(
                ranges(timeline_objects)
                    .into_iter()
                    .map(|range| (timeline, range)),
            );
        }
    }
    Ok(found)
}
