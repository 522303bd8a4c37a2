//! Deletes the objects that no restore point within `--backup-keep` needs.
//!
//! A group's leader deletes the objects before the newest full copy (base) that is old enough and readable. The leader of the
//! directory (the cluster's metadata group) deletes old copies of its records, and erases purged groups. A missing record never
//! causes a deletion. A *timeline* is a history between two quorum recoveries or rollbacks.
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
    /// Returns the interval between two deletions. It is also the minimum time between two bases of a group that changes little.
    pub fn period(self) -> Duration {
        (self.0 / 4).min(24 * HOUR)
    }

    /// Whether an object is older than every kept point, by its writer's clock and by the bucket's.
    ///
    /// The test adds a margin. Otherwise: 1. a restore plans the oldest kept point; 2. a later base becomes old enough; 3. the
    /// objects that the restore is reading are deleted.
    fn is_expired(self, written: Time, stored: Time, now: Time) -> bool {
        written.max(stored) < now.minus(self.0 + self.margin())
    }

    /// Returns the extra time for which an object is kept after the retention time.
    pub(crate) fn margin(self) -> Duration {
        self.0.min(HOUR)
    }

    /// Returns the leading objects that are expired by at least one clock. The search stops at the first recent object, because an
    /// old timestamp after it must come from a wrong clock.
    fn old<N: Stamped>(self, objects: &[Listed<N>], now: Time) -> &[Listed<N>] {
        let is_old = |it: &&Listed<N>| {
            let earlier = it.name.stamp().min(it.stored);
            self.is_expired(earlier, earlier, now)
        };
        &objects[..objects.iter().take_while(is_old).count()]
    }

    /// Returns the index of the anchor: the newest base that precedes all kept points. Timelines after `own` are ignored, so that
    /// the leader of a former timeline deletes nothing in them.
    pub(crate) fn anchor(self, objects: &[Listed], own: Timeline, now: Time) -> Option<usize> {
        self.old(objects, now)
            .iter()
            .rposition(|Listed { name, stored, .. }| {
                name.is_base() && name.timeline <= own && self.is_expired(name.time, *stored, now)
            })
    }
}

impl Archive {
    /// Returns the earlier of this machine's time and the bucket's. If no group changes, the heartbeats provide the bucket's
    /// time.
    fn now(&self, keep: Keep) -> Result<Time, Error> {
        if self.bucket.now() < Time::now().minus(keep.period().min(HOUR)) {
            self.list::<HeartbeatName>(HEARTBEATS, None)?;
        }
        Ok(self.bucket.now())
    }

    /// Deletes a group's objects before the oldest base that is still needed, after checking that this base is readable.
    pub fn thin_group(&self, own: Timeline, keep: Keep) -> Result<(), Error> {
        let objects = self.list(&group_folder(own.group), None)?;
        let Some(anchor @ 1..) = keep.anchor(&objects, own, self.now(keep)?) else {
            return Ok(());
        };
        self.read_through(&objects[anchor])?;
        // Bases are deleted first, starting with the oldest. An interrupted deletion then leaves nothing that looks like a hole.
        let (bases, slices): (Vec<&Listed>, Vec<_>) = objects[..anchor]
            .iter()
            .partition(|object| object.name.is_base());
        for batch in bases.chunks(1).chain([&slices[..]]) {
            self.bucket
                .delete(batch.iter().map(|object| self.path(object.name)))?;
        }
        Ok(())
    }

    /// Deletes old copies of the directory's records, and erases the groups that the oldest kept records show as purged.
    pub fn thin_records(&self, keep: Keep) -> Result<(), Error> {
        let objects = self.list_records(None)?;
        let now = self.now(keep)?;
        let is_expired = |it: &Listed<RecordsName>| keep.is_expired(it.name.time, it.stored, now);
        let Some(last_expired) = keep.old(&objects, now).iter().rposition(is_expired) else {
            return Ok(());
        };
        let ((anchor, records), stored) = (
            self.last_records(&objects[..=last_expired])?,
            self.groups()?,
        );
        let current = objects[objects.len() - 1].name.timeline();
        let first = objects.partition_point(|it| it.name.timeline() < current);
        let (_, newest) = self.last_records(&objects[first..])?;
        let is_purged = |group: &&GroupRecord| group.state() == State::Purged;
        let purged = |groups: &[GroupRecord]| -> BTreeSet<u32> {
            groups
                .iter()
                .filter(is_purged)
                .map(|it| it.group_id)
                .collect()
        };
        let mut erased = &purged(&records.groups) & &purged(&newest.groups);
        let mut positions_to_keep = BTreeSet::new();
        // A group that a rollback has dropped is described only by an old copy of the records. Keep that copy while the group has
        // objects.
        for Dropped { group, copy } in self.dropped_groups(&objects, &newest)? {
            if is_purged(&&group) && copy <= objects[anchor].name {
                erased.insert(group.group_id);
            } else if stored.binary_search(&group.group_id).is_ok() {
                positions_to_keep.insert(copy.position);
            }
        }
        for group in stored.into_iter().filter(|it| erased.contains(it)) {
            self.erase(group)?;
        }
        self.bucket.delete(
            objects[..(anchor + 1).saturating_sub(RECORDS_COPIES)]
                .iter()
                .filter(|object| !positions_to_keep.contains(&object.name.position))
                .map(|object| self.path(object.name)),
        )
    }
}
