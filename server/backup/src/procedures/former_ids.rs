//! Keeps a cluster from reusing the group ids of the *source*, the other cluster whose backup it restores. `cluster restore` and
//! `group restore` call this module.
//!
//! A client certificate names its group by id, as in `g7`. Each cluster's directory (its metadata group) allocates ids from the
//! same first value. Without this module:
//! 1. A new group gets an id that another tenant had in the source.
//! 2. That tenant's old certificate grants access to the new group.

use std::collections::BTreeSet;

use multiraft_proto::cluster::{GroupRecord, UpdateClusterRequest};
use multiraft_server_client::Error;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::ids_text;

use super::group_restore::directory_id;
use super::source::Source;
use crate::tenants::is_live;

/// An upper bound for the number of ids that the source may have allocated after its last upload.
const UNRECORDED_IDS: u32 = 1_000_000;
/// The range of an additional offset, which is derived from the directory's random id. The offset keeps the group ids of several
/// clusters apart if they restore from the same source.
const SPREAD_IDS: u64 = 10_000_000;

/// Raises the cluster's next group id above all ids of the source. The call is idempotent.
pub(super) async fn skip_source_ids(source: &Source, directory: &Directory) -> Result<(), Error> {
    let target_directory_id = directory_id(directory);
    // The directory id identifies a cluster. A cluster that restores its own backup has no ids to skip.
    if target_directory_id == source.directory() {
        return Ok(());
    }
    let spread = u32::try_from(target_directory_id % SPREAD_IDS).expect("SPREAD_IDS fits u32");
    let least_group_id = source
        .tenants
        .next_group_id
        .saturating_add(UNRECORDED_IDS + spread);
    let request = UpdateClusterRequest {
        least_group_id,
        ..UpdateClusterRequest::default()
    };
    directory.update_cluster(request).await?;
    Ok(())
}

/// Warns of the existing groups that already have one of the source's ids.
pub(super) fn warn_of_reused_ids(
    source: &Source,
    directory: &Directory,
    existing_groups: &[GroupRecord],
) {
    let former: BTreeSet<u32> = source
        .tenants
        .groups()
        // `tenant_id` is the id in the tenant's certificates, which is the id of its first group.
        .flat_map(|group| [group.group_id, group.tenant_id])
        .collect();
    let live = existing_groups.iter().filter(|group| is_live(group));
    let taken: Vec<u32> = live
        .map(|group| group.group_id)
        .filter(|id| former.contains(id))
        .collect();
    if directory_id(directory) != source.directory() && !taken.is_empty() {
        source.warn(&format!(
            "the old cluster had the group ids {} too, so its certificates for these ids open this cluster's groups: \
             after this restore, give each a new id with `multiraft group restore ID --replace`",
            ids_text(&taken)
        ));
    }
}
