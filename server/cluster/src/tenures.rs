//! Detects that two copies of the directory's records have divergent histories. The directory's leader tags what it writes, and the
//! nodes compare the tags when they exchange records.
//!
//! The directory is the Raft group that stores the records of all nodes and groups. Each node keeps a copy of them, a [`Catalog`].
//! Revision numbers alone cannot reveal a divergence:
//!
//! 1. The disks of a majority of the directory's members are rolled back.
//! 2. The directory's leader allocates revisions and group ids a second time.
//! 3. A node with the first history returns, and accepts the new records as updates.
//! 4. One group id then means two groups. The node serves the old group's data to the new group's clients, or deletes that data
//!    together with the new group.
//!
//! Each leader therefore tags its revisions with a random *tenure id*. A *tenure* is a sequence of revisions with the same id. Two
//! copies have the same history if they agree on the tenure id of their last common revision, as in Raft's log matching (Raft §5.3).
//! The term cannot serve as the tag, because terms also repeat after a rollback.
//!
//! Two records hold the ids:
//! - The cluster record has the id of the newest tenure.
//! - The *directory's own record* (the group record of the directory itself) lists the id and the first revision of each tenure.
//!
//! Stored records can lack these fields for good. An unknown id is 0, and never counts as a divergence.
//!
//! Each recovery from a lost quorum starts a new *generation* of the directory, with a new group id and a new group record.

use multiraft_proto::cluster::{ClusterRecord, GroupRecord, Records, Tenure};

use crate::{Catalog, directory_group};

/// The maximum number of tenures in a record. A leader that changes no record adds no tenure.
const MAX_TENURES: usize = 256;

/// Returns the tenure id of a revision, from the directory's own record. Returns 0 if it is unknown.
fn tenure_at(directory: Option<&GroupRecord>, revision: u64) -> u64 {
    let mut tenures = directory.into_iter().flat_map(|group| &group.tenures);
    let tenure = tenures.rfind(|tenure| tenure.first_revision <= revision);
    tenure.map_or(0, |tenure| tenure.id)
}

fn differ(one: u64, other: u64) -> bool {
    one != 0 && other != 0 && one != other
}

/// Tags the batches that follow `catalog` with the tenure `id`. A tenure's first batch also gets the directory's own record, with
/// the extended list of tenures. The batches are the records that the leader is about to write.
pub(crate) fn tag_batches(batches: &mut [Records], catalog: &Catalog, id: u64) {
    let is_new_tenure = catalog
        .cluster()
        .is_some_and(|cluster| cluster.tenure != id);
    // Later batches of a tenure need no tagging, because they inherit the id from the current cluster record.
    if !is_new_tenure {
        return;
    }
    let (Some(directory), Some(first_batch)) = (catalog.directory(), batches.first_mut()) else {
        return;
    };
    // `since` is the revision that precedes a batch.
    let first_revision = first_batch.since + 1;
    let mut tenures = directory.tenures.clone();
    tenures.push(Tenure { id, first_revision });
    tenures.drain(..tenures.len().saturating_sub(MAX_TENURES));
    // The first batch gets the directory's own record, unless it changes that record already.
    if first_batch
        .groups
        .iter()
        .all(|group| group.group_id != directory.group_id)
    {
        first_batch.groups.push(GroupRecord {
            revision: first_revision,
            ..directory.clone()
        });
    }
    for batch in batches {
        batch.cluster.get_or_insert_default().tenure = id;
        let mut groups = batch.groups.iter_mut();
        if let Some(record) = groups.find(|group| group.group_id == directory.group_id) {
            record.tenures.clone_from(&tenures);
        }
    }
}

impl Catalog {
    /// Whether another node's catalog diverges from this one, judging only by its cluster record, `copy`. Returns false if that
    /// catalog is ahead or of another generation, because it then cannot be checked.
    pub fn contradicts_copy(&self, copy: &ClusterRecord) -> bool {
        self.cluster().is_some_and(|own| {
            own.generation == copy.generation
                && copy.revision <= own.revision
                && differ(tenure_at(self.directory(), copy.revision), copy.tenure)
        })
    }

    /// Whether `records`, an update that another node has sent, belong to the same directory as this catalog, but to a divergent
    /// history. Unlike `Self::contradicts_copy`, this method can check a sender that is ahead or of another generation.
    pub fn contradicts(&self, records: &Records) -> bool {
        let (Some(own), Some(other)) = (self.cluster(), &records.cluster) else {
            return false;
        };
        if own.directory_id != other.directory_id {
            return false;
        }
        // `own` and `other` are the two cluster records. The lists of tenures come from the directory's own record, in the older of the
        // two generations.
        let directory_group_id = directory_group(own.generation.min(other.generation));
        let Some(other_directory) = records
            .groups
            .iter()
            .find(|group| group.group_id == directory_group_id)
        else {
            // The update lacks the directory's own record, so no tenure begins in it. All revisions from `records.since` to
            // `other.revision` therefore have the id `other.tenure`. If this catalog's revision is among them, its id must be the same.
            // Revision 0 marks a new node's partial copy (`Catalog::introduction`), which has no history to compare.
            return own.generation == other.generation
                && (records.since..=other.revision).contains(&own.revision)
                && own.revision > 0
                && differ(own.tenure, other.tenure);
        };
        let Some(own_directory) = self.group(directory_group_id) else {
            return false;
        };
        let common_revision =
            last_revision(own, own_directory).min(last_revision(other, other_directory));
        differ(
            tenure_at(Some(own_directory), common_revision),
            tenure_at(Some(other_directory), common_revision),
        )
    }
}

/// Returns the last revision that a catalog has of one generation. `copy` is the catalog's cluster record, and `directory` is the
/// directory's own record of that generation.
///
/// If the generation has ended, the recovery that ended it has stored its last revision in `directory`.
fn last_revision(copy: &ClusterRecord, directory: &GroupRecord) -> u64 {
    if directory.group_id == directory_group(copy.generation) {
        copy.revision
    } else {
        directory.revision
    }
}
