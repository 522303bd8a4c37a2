//! Deletes the objects that no restore point within `--backup-keep` needs.
//!
//! The bucket holds two kinds of backups, and each has its own entry point:
//! - `Archive::thin_group` runs on a group's leader. A group's backup consists of full copies (*bases*) and incremental uploads
//!   (*slices*). The *anchor* is the newest base that is older than all restore points to keep. All objects before it are deleted.
//! - `Archive::thin_records` runs on the leader of the *directory*, the group that has a record of each node and group. The directory's
//!   backup is a series of full copies of all records. The anchor is the newest copy that is old enough, and older ones are deleted.
//!
//! A quorum recovery, or a rollback of the disks to an earlier state, reuses revisions. Each starts a new *timeline* of objects.
//! `docs/internals/backup.md#retention` has the rules.

use std::collections::BTreeSet;
use std::time::Duration;

use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;

use crate::Error;
use crate::archive::{Archive, RECORDS_COPIES};
use crate::dates::Stamped;
use crate::name::{HEARTBEATS, HeartbeatName, Listed, RecordsName, Timeline, group_folder};
use crate::rollback::Dropped;
use crate::time::Time;

const HOUR: Duration = Duration::from_secs(3600);

/// The retention time: how far back points can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keep(pub Duration);

impl Keep {
    /// Returns the interval between two rounds of deletions. It is also the minimum time between two bases of a group that changes
    /// little.
    pub fn period(self) -> Duration {
        (self.0 / 4).min(24 * HOUR)
    }

    /// Whether an object is older than every kept point by both clocks. `written` is the writer's timestamp, and `stored` the bucket's.
    ///
    /// The test adds a margin. Without it, a running restore could fail:
    /// 1. The restore starts to read the objects of the oldest kept point.
    /// 2. A later base becomes old enough to be the anchor.
    /// 3. The objects that the restore is reading are deleted.
    fn is_expired(self, written: Time, stored: Time, now: Time) -> bool {
        written.max(stored) < now.minus(self.0 + self.margin())
    }

    /// Returns the extra time for which an object is kept after the retention time.
    pub(crate) fn margin(self) -> Duration {
        self.0.min(HOUR)
    }

    /// Returns the prefix of `objects` that can contain the anchor.
    ///
    /// The prefix ends before the first object that is recent by both clocks. If a later object has an old timestamp, that timestamp must
    /// come from a wrong clock.
    fn anchor_candidates<N: Stamped>(self, objects: &[Listed<N>], now: Time) -> &[Listed<N>] {
        let is_old_by_either_clock = |it: &&Listed<N>| {
            let earlier = it.name.writer_time().min(it.stored);
            self.is_expired(earlier, earlier, now)
        };
        &objects[..objects.iter().take_while(is_old_by_either_clock).count()]
    }

    /// Returns the index of the anchor: the newest base that precedes all kept points.
    ///
    /// `own_timeline` is the timeline that the calling leader writes. Later timelines are ignored, so that a former leader deletes
    /// nothing in them.
    pub(crate) fn anchor(
        self,
        objects: &[Listed],
        own_timeline: Timeline,
        now: Time,
    ) -> Option<usize> {
        self.anchor_candidates(objects, now)
            .iter()
            .rposition(|Listed { name, stored, .. }| {
                name.is_base()
                    && name.timeline <= own_timeline
                    && self.is_expired(name.time, *stored, now)
            })
    }
}

impl Archive {
    /// Returns the earlier of this machine's time and the bucket's.
    ///
    /// The bucket's time is the newest upload time in any listing. That time falls behind while the groups are idle. It is then
    /// refreshed by listing the heartbeat objects, which the nodes upload regularly.
    fn now(&self, keep: Keep) -> Result<Time, Error> {
        if self.bucket.now() < Time::now().minus(keep.period().min(HOUR)) {
            self.list::<HeartbeatName>(HEARTBEATS, None)?;
        }
        Ok(self.bucket.now())
    }

    /// Deletes a group's objects before its anchor, after checking that the anchor is readable. `own_timeline` is the timeline to which the
    /// calling leader uploads.
    pub fn thin_group(&self, own_timeline: Timeline, keep: Keep) -> Result<(), Error> {
        let objects = self.list(&group_folder(own_timeline.group), None)?;
        // An anchor at index 0 has no objects before it.
        let Some(anchor @ 1..) = keep.anchor(&objects, own_timeline, self.now(keep)?) else {
            return Ok(());
        };
        // Reading the whole anchor verifies it.
        self.read_through(&objects[anchor])?;
        // Bases are deleted first, starting with the oldest. An interrupted deletion then leaves no base whose slices are missing,
        // which would look like data loss.
        let (bases, slices): (Vec<&Listed>, Vec<_>) = objects[..anchor]
            .iter()
            .partition(|object| object.name.is_base());
        for batch in bases.chunks(1).chain([&slices[..]]) {
            self.bucket
                .delete(batch.iter().map(|object| self.path(object.name)))?;
        }
        Ok(())
    }

    /// Deletes old copies of the directory's records, and erases the backups of permanently deleted (*purged*) groups.
    ///
    /// A group is erased only once the oldest kept records show it as purged. A missing record never causes a deletion.
    pub fn thin_records(&self, keep: Keep) -> Result<(), Error> {
        let objects = self.list_records(None)?;
        let now = self.now(keep)?;
        let is_expired = |it: &Listed<RecordsName>| keep.is_expired(it.name.time, it.stored, now);
        let Some(last_expired) = keep
            .anchor_candidates(&objects, now)
            .iter()
            .rposition(is_expired)
        else {
            return Ok(());
        };
        // The anchor is the newest expired copy that is readable.
        let (anchor, anchor_records) = self.last_records(&objects[..=last_expired])?;
        // The sorted ids of the groups that have objects in the bucket.
        let stored_groups = self.groups()?;
        // `newest_records` is the last readable copy in the current timeline of the records.
        let current_timeline = objects[objects.len() - 1].name.timeline();
        let timeline_start = objects.partition_point(|it| it.name.timeline() < current_timeline);
        let (_, newest_records) = self.last_records(&objects[timeline_start..])?;
        let is_purged = |group: &&GroupRecord| group.state() == State::Purged;
        let purged_ids = |groups: &[GroupRecord]| -> BTreeSet<u32> {
            groups
                .iter()
                .filter(is_purged)
                .map(|it| it.group_id)
                .collect()
        };
        // A group must be purged in the newest records too, because a rollback may have brought it back.
        let mut to_erase =
            &purged_ids(&anchor_records.groups) & &purged_ids(&newest_records.groups);
        let mut versions_to_keep = BTreeSet::new();
        // A rollback of the directory's disks loses ("drops") the records of recently created groups. `copy` is the last copy that
        // still has the record of such a group, and `copy.position` is its version.
        // - The group is erased if `copy` shows it as purged, and `copy` is no newer than the anchor.
        // - Otherwise that version of the records is kept, as long as the group has objects.
        for Dropped { group, copy } in self.dropped_groups(&objects, &newest_records)? {
            if is_purged(&&group) && copy <= objects[anchor].name {
                to_erase.insert(group.group_id);
            } else if stored_groups.binary_search(&group.group_id).is_ok() {
                versions_to_keep.insert(copy.position);
            }
        }
        for group in stored_groups.into_iter().filter(|it| to_erase.contains(it)) {
            self.erase(group)?;
        }
        // Each version of the records is uploaded `RECORDS_COPIES` times. The anchor may be the last copy of its version, so the
        // `RECORDS_COPIES - 1` objects before it are kept too.
        let first_kept = (anchor + 1).saturating_sub(RECORDS_COPIES);
        self.bucket.delete(
            objects[..first_kept]
                .iter()
                .filter(|object| !versions_to_keep.contains(&object.name.position))
                .map(|object| self.path(object.name)),
        )
    }
}
