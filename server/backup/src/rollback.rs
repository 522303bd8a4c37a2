//! Detects a rollback of the directory, and finds the groups that the rollback has dropped.
//!
//! The directory is the Raft group that stores the cluster's metadata: one record for each node and each group. The backup (an
//! `Archive` in a bucket) holds a series of *copies*, each with all records at one moment. Two events break the directory's history:
//!
//! - A *rollback* resets the directory's disks to an earlier state, so the newer records are lost. The later copies form a new
//!   *timeline*, which is a separately numbered series. The last copy of each former timeline still describes the dropped groups.
//! - A *recovery* rebuilds the directory after a loss of its quorum, and raises the directory's *generation* number.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{GroupRecord, Records};
use multiraft_server_cluster::{is_directory, position};

use crate::Error;
use crate::archive::Archive;
use crate::name::{Listed, RecordsName};

/// Whether the records `current` can be a later version of the `stored` ones in the bucket. After a rollback, they cannot.
///
/// The check relies on three rules of the directory:
///
/// - No record is ever removed.
/// - No purge (final deletion of a group) is undone.
/// - Each change raises the directory's revision, and stores that revision in the changed record.
///
/// Only some fields of a record are compared, because a stored copy of the same revision can lack the others.
pub fn descends(current: &Records, stored: &Records) -> bool {
    // A position is the directory's `(generation, revision)`, which the cluster's own record holds.
    let [current_position, stored_position] =
        [current, stored].map(|it| position(&it.cluster.unwrap_or_default()));
    let (current_generation, _) = current_position;
    let (stored_generation, stored_revision) = stored_position;
    // The stored groups that have not been found in `current` yet.
    let mut unmatched_groups: BTreeMap<_, _> =
        stored.groups.iter().map(|it| (it.group_id, it)).collect();
    // The closure checks whether `new` can follow from the stored record of its group:
    // - A group without a stored record must have been created since the stored position.
    // - A changed group must not undo a purge.
    // - An unchanged group must match its stored record.
    let is_valid_successor = |new: &GroupRecord| {
        // After a recovery, every record counts as changed.
        let has_changed = current_generation > stored_generation || new.revision > stored_revision;
        match unmatched_groups.remove(&new.group_id) {
            None => has_changed,
            Some(old) if has_changed => {
                old.state() != State::Purged || new.state() == State::Purged
            }
            Some(old) => {
                (old.revision, old.state, old.policy) == (new.revision, new.state, new.policy)
                    && (&old.name, &old.labels) == (&new.name, &new.labels)
            }
        }
    };
    current_position >= stored_position
        && current.groups.iter().all(is_valid_successor)
        && unmatched_groups.is_empty()
}

/// Whether a recovery has excluded `node`: the `stored` records come from a recovery that `current` has missed, and list the node as
/// permanently lost ("retired").
///
/// Such a node must not begin a timeline, because its outdated records would hide those of the recovered cluster.
pub fn is_left_out(node: u32, current: &Records, stored: &Records) -> bool {
    let [current_generation, stored_generation] =
        [current, stored].map(|it| it.cluster.unwrap_or_default().generation);
    // A node's `wish` is its desired state.
    let mut nodes = stored.nodes.iter();
    current_generation < stored_generation
        && nodes.any(|it| it.node_id == node && it.wish() == Wish::Retired)
}

/// Splits the copies of the records by timeline.
pub(crate) fn timelines(
    copies: &[Listed<RecordsName>],
) -> impl DoubleEndedIterator<Item = &[Listed<RecordsName>]> {
    copies.chunk_by(|a, b| a.name.timeline() == b.name.timeline())
}

/// A group that the newest records lack.
pub(crate) struct Dropped {
    pub group: GroupRecord,
    /// The last copy of the records that has the group.
    pub copy: RecordsName,
}

impl Archive {
    /// Returns the last readable copy of each former timeline, the latest first. All timelines but the newest one are former ones.
    fn former_records(
        &self,
        copies: &[Listed<RecordsName>],
    ) -> Result<Vec<(RecordsName, Records)>, Error> {
        let mut found = Vec::new();
        for timeline in timelines(copies).rev().skip(1) {
            match self.last_records(timeline) {
                Ok((copy_index, records)) => found.push((timeline[copy_index].name, records)),
                // A timeline without a readable copy is skipped.
                Err(error) if error.is_unreadable() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Returns the groups that only former timelines have. `newest` must be the content of the last element of `copies`.
    pub(crate) fn dropped_groups(
        &self,
        copies: &[Listed<RecordsName>],
        newest: &Records,
    ) -> Result<Vec<Dropped>, Error> {
        let mut seen_ids: BTreeSet<u32> = newest.groups.iter().map(|it| it.group_id).collect();
        let mut dropped = Vec::new();
        for (copy, records) in self.former_records(copies)? {
            // `insert` is false for a group that a newer copy has too.
            let groups = records.groups.into_iter();
            let groups =
                groups.filter(|it| !is_directory(it.group_id) && seen_ids.insert(it.group_id));
            dropped.extend(groups.map(|group| Dropped { group, copy }));
        }
        Ok(dropped)
    }

    /// Returns a group id above all ids that the backup shows as used, so that a new group does not get the id of a dropped group.
    ///
    /// The records of all timelines are considered. The groups' folders in the bucket are considered too, because a group's data can
    /// be uploaded before its record. The directory's own ids are ignored: they are a reserved range at the top.
    pub fn unused_id(
        &self,
        copies: &[Listed<RecordsName>],
        newest: Option<&Records>,
    ) -> Result<u32, Error> {
        let former = self.former_records(copies)?;
        let records = former.iter().map(|(_, records)| records).chain(newest);
        let above_records = records.map(|it| it.cluster.unwrap_or_default().next_group_id);
        let above_folders = self.groups()?.into_iter().map(|id| id.saturating_add(1));
        Ok(above_records
            .chain(above_folders)
            .filter(|id| !is_directory(*id))
            .fold(0, u32::max))
    }
}
