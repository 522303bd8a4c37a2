//! Finds a cluster's tenants and their groups in a backup.
//!
//! The restore commands start with `Tenants::read`, and then query the result.
//!
//! The *directory* is the Raft group that stores a record of each group. A *copy* is an object in the backup's bucket that holds one
//! version of all these records. Each version is uploaded as two copies, so one damaged object loses no tenant.
//!
//! A *tenant* is one key-value store, as its clients see it, and is identified by `(directory id, tenant id)`. It gets a new group
//! whenever its data is replaced, and the list of those groups is its *lineage*. A group is *live* until it is deleted. A deleted group
//! is later *purged*: the nodes erase its data.
//!
//! A *rollback* resets the directory's disks to an earlier time. For example:
//! 1. Group 5 serves a tenant. Group 8 then replaces it, and group 9 is created for a new tenant.
//! 2. The disks are rolled back to a time at which only group 5 existed.
//! 3. Groups 8 and 9 are *dropped*: only the copies from before the rollback have their records.
//! 4. Group 8 is also *undone*: the rollback has undone the replacement, and the tenant's group is 5 again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;
pub use multiraft_server_cluster::internal::{is_backed_up, tenant_of};
use multiraft_server_cluster::is_directory;
pub use multiraft_server_cluster::is_live;

use crate::Error;
use crate::archive::Archive;
use crate::dates;
use crate::heartbeat::Heartbeats;
use crate::name::{Listed, RecordsName};
use crate::rollback::{Dropped, timelines};
use crate::time::Time;

/// Whether a group serves its tenant: it is not deleted, is no longer being created or imported, and is not the directory.
pub fn is_served(group: &GroupRecord) -> bool {
    is_live(group) && is_backed_up(group)
}

/// The tenants of one cluster, according to its backup.
pub struct Tenants {
    /// The cluster's part of the bucket.
    pub archive: Archive,
    /// The nodes' periodic reports, which state up to which time each group's backup is complete.
    pub heartbeats: Heartbeats,
    /// All copies of the records, the oldest version first. A copy's `name.position` is its version.
    pub copies: Vec<Listed<RecordsName>>,
    /// The number of `copies` up to and including the newest readable one.
    usable_copy_count: usize,
    /// The directory's next group id according to that copy, raised above the ids of the dropped groups.
    pub next_group_id: u32,
    /// The groups in that copy by directory id and tenant id, each list sorted by group id.
    by_tenant: BTreeMap<(u64, u32), Vec<GroupRecord>>,
    /// The groups that a rollback of the directory has dropped. They count as deleted.
    dropped: BTreeSet<u32>,
    /// The undone groups. They are not in `by_tenant`, and each forms a lineage of its own.
    undone: Vec<GroupRecord>,
}

impl Tenants {
    /// Reads the heartbeats and the newest readable records, and adds the groups that a rollback has dropped.
    pub fn read(archive: Archive) -> Result<Self, Error> {
        let (heartbeats, copies) = (archive.heartbeats()?, archive.list_records(None)?);
        let (newest_index, newest) = archive.last_records(&copies)?;
        let directory = archive.directory;
        let (mut groups, mut dropped) = (Vec::new(), BTreeSet::new());
        let mut next_group_id = newest.cluster.unwrap_or_default().next_group_id;
        for Dropped { mut group, .. } in
            archive.dropped_groups(&copies[..=newest_index], &newest)?
        {
            if is_live(&group) {
                group.set_state(State::Deleted);
            }
            next_group_id = next_group_id.max(group.group_id + 1);
            dropped.insert(group.group_id);
            groups.push(group);
        }
        groups.extend(newest.groups);
        groups.sort_by_key(|group| group.group_id);
        let (mut by_tenant, mut undone) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        let is_dropped = |group: &GroupRecord| dropped.contains(&group.group_id);
        for group in groups
            .into_iter()
            .filter(|group| !is_directory(group.group_id))
        {
            let lineage = by_tenant.entry(tenant_of(&group, directory)).or_default();
            // A dropped group is undone if an earlier group of its tenant has survived the rollback.
            if is_dropped(&group) && lineage.iter().any(|earlier| !is_dropped(earlier)) {
                undone.push(group);
            } else {
                lineage.push(group);
            }
        }
        Ok(Self {
            archive,
            heartbeats,
            copies,
            usable_copy_count: newest_index + 1,
            next_group_id,
            by_tenant,
            dropped,
            undone,
        })
    }

    /// Returns an empty list of tenants, for a cluster whose records are lost.
    pub fn unknown(archive: Archive) -> Result<Self, Error> {
        Ok(Self {
            heartbeats: archive.heartbeats()?,
            archive,
            copies: Vec::new(),
            usable_copy_count: 0,
            next_group_id: 0,
            by_tenant: BTreeMap::new(),
            dropped: BTreeSet::new(),
            undone: Vec::new(),
        })
    }

    /// Returns the time up to which the readable records have all changes. Fails if newer records were uploaded and are lost.
    pub fn complete_until(&self) -> Result<Time, Error> {
        let directory = self.archive.directory;
        let newest_readable = self.copies[..self.usable_copy_count].last();
        let newest_readable = newest_readable.ok_or(Error::NoRecords { directory })?;
        // `capped_time` is the writer's timestamp, or the bucket's if the writer's clock was ahead.
        let time = newest_readable.capped_time();
        // Versions are ordered by `generation`, and then by `revision`. `generation` is the packed field of the object's name, so it rises
        // with each recovery and with each rollback of the directory.
        let ((generation, revision), _term) = newest_readable.name.position;
        let (last_listed_version, _term) = self.copies[self.copies.len() - 1].name.position;
        // A claim is the part of a heartbeat that says where one group's backup ends. A claim for the directory states the last
        // uploaded version of the records, as the tuple `(generation, 0, revision)`. The middle field is used only by other groups.
        let claims = self.heartbeats.claims.values();
        let claims = claims.filter(|claim| is_directory(claim.group));
        let claim = claims.max_by_key(|claim| claim.end()).copied();
        let claim = claim.unwrap_or_default();
        // Newer records existed if a later version is listed but unreadable, or if a heartbeat reports a later version.
        if last_listed_version > (generation, revision)
            || claim.end() > (generation.into(), 0, revision)
        {
            return Err(Error::OldRecords { time });
        }
        Ok(time.max(Time(claim.complete_millis)))
    }

    /// Returns all groups of a tenant, the newest last.
    pub fn of(&self, tenant: (u64, u32)) -> &[GroupRecord] {
        self.by_tenant.get(&tenant).map_or(&[], Vec::as_slice)
    }

    /// Returns the other clusters in the bucket. A cluster whose records cannot be read with this key file is assumed to have another
    /// owner, and is skipped.
    pub fn others(&self) -> Result<Vec<Self>, Error> {
        let (own, mut found) = (&self.archive, Vec::new());
        for directory in own.bucket.directories()? {
            if directory == own.directory {
                continue;
            }
            let bucket = own.bucket.clone();
            match Self::read(Archive { bucket, directory }) {
                Ok(other) => found.push(other),
                Err(error) if error.lacks_records() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Whether this cluster may have taken over the tenants of the cluster `other`. The rule depends on the last heartbeat of `other`:
    /// - If the next heartbeat is overdue, `other` has stopped. This cluster must then have been active after that last heartbeat.
    /// - Otherwise this cluster must have begun after that last heartbeat. That excludes a cluster that was restored as a test while
    ///   `other` kept running.
    pub fn has_outlived(&self, other: &Self) -> bool {
        let last_heartbeat = other.heartbeats.last().unwrap_or_default();
        let has_stopped = other
            .heartbeats
            .is_overdue(last_heartbeat, self.archive.bucket.now());
        // The last copy of the records dates this cluster's latest activity, and the first copy its beginning.
        let copy = if has_stopped {
            self.copies.last()
        } else {
            self.copies.first()
        };
        copy.is_some_and(|copy| copy.capped_time() > last_heartbeat)
    }

    /// Whether a rollback has dropped a group from the directory.
    pub fn is_dropped(&self, group: &GroupRecord) -> bool {
        self.dropped.contains(&group.group_id)
    }

    /// Whether no node has the group any longer, because it is purged or dropped.
    pub fn is_gone(&self, group: &GroupRecord) -> bool {
        group.state() == State::Purged || self.is_dropped(group)
    }

    /// Returns a tenant's replacement groups that a rollback has undone.
    pub fn undone(&self, tenant: (u64, u32)) -> impl Iterator<Item = &GroupRecord> {
        let undone = self.undone.iter();
        undone.filter(move |it| tenant_of(it, self.archive.directory) == tenant)
    }

    /// Returns the undone replacement that served the tenant at this time, if there is one.
    pub fn undone_at(&self, tenant: (u64, u32), time: Time) -> Result<Option<GroupRecord>, Error> {
        if self.undone(tenant).next().is_none() {
            return Ok(None);
        }
        let mut live = self.live_at(Some(time))?.into_iter().flatten();
        Ok(live.find(|group| self.undone(tenant).any(|it| it.group_id == group.group_id)))
    }

    /// Returns the highest revision in a tenant's objects, including those of its undone replacements.
    pub fn highest_revision(&self, tenant: (u64, u32)) -> Result<i64, Error> {
        let groups = self.of(tenant).iter().chain(self.undone(tenant));
        let ids: Vec<u32> = groups.map(|group| group.group_id).collect();
        let objects = self.archive.history(&ids)?;
        Ok(objects.iter().map(|it| it.name.revision).fold(0, i64::max))
    }

    /// Whether a tenant's newest group is purged, and none of its earlier groups remains.
    pub fn is_purged(&self, tenant: (u64, u32)) -> bool {
        let lineage = self.of(tenant);
        lineage.last().is_some_and(|it| it.state() == State::Purged)
            && lineage.iter().all(|it| self.is_gone(it))
    }

    /// Whether any of a tenant's groups has a folder in the bucket.
    pub fn has_objects(&self, tenant: (u64, u32)) -> Result<bool, Error> {
        let (stored, lineage) = (self.archive.groups()?, self.of(tenant));
        Ok(lineage.iter().any(|it| stored.contains(&it.group_id)))
    }

    /// Returns the groups in any state, tenant by tenant.
    pub fn groups(&self) -> impl Iterator<Item = &GroupRecord> {
        self.by_tenant.values().flatten().chain(&self.undone)
    }

    /// Returns the live groups with this name. If there are none, returns the group of that name that was deleted last.
    pub fn named(&self, name: &str) -> Vec<&GroupRecord> {
        let (mut live, deleted): (Vec<_>, Vec<_>) = self
            .groups()
            .filter(|group| group.name == name)
            .partition(|group| is_live(group));
        if live.is_empty() {
            live.extend(
                deleted
                    .into_iter()
                    .max_by_key(|group| (group.purge_at_millis, group.group_id)),
            );
        }
        live
    }

    /// Returns all groups that this group's tenant has had, the newest last.
    pub fn lineage<'a>(&'a self, group: &'a GroupRecord) -> &'a [GroupRecord] {
        let lineage = self.of(tenant_of(group, self.archive.directory));
        if lineage.is_empty() || self.undone.iter().any(|it| it.group_id == group.group_id) {
            return std::slice::from_ref(group);
        }
        lineage
    }

    /// Returns the groups in the version of the records that `self.copies[index]` holds. If no copy of that version is readable,
    /// the nearest earlier readable copy is used.
    fn groups_in(&self, index: usize) -> Result<Vec<GroupRecord>, Error> {
        // `last_records` searches backwards, so its input must include the version's second copy.
        let next_copy = self.copies.get(index + 1);
        let next_is_same_version =
            next_copy.is_some_and(|next| next.name.position == self.copies[index].name.position);
        let copies = &self.copies[..=index + usize::from(next_is_same_version)];
        let (_, records) = self.archive.last_records(copies)?;
        Ok(records.groups)
    }

    /// Returns the groups that were live at `time`. If `time` is `None`, the newest copy of the records is used. Returns `None` if all
    /// copies are later than `time`.
    ///
    /// An outage can delay the upload of the records. A tenant that first appears in the next version is therefore included if
    /// its backup had begun by `time`.
    pub fn live_at(&self, time: Option<Time>) -> Result<Option<Vec<GroupRecord>>, Error> {
        let copies = &self.copies[..self.usable_copy_count];
        let is_early_enough = |copy_time: &Time| time.is_none_or(|time| *copy_time <= time);
        // `dates::end_times` returns the time of each copy, corrected for wrong clocks.
        let Some(index) = dates::end_times(copies).iter().rposition(is_early_enough) else {
            return Ok(None);
        };
        let mut groups = self.groups_in(index)?;
        let tenant = |group: &GroupRecord| tenant_of(group, self.archive.directory);
        // A tenant whose only group is still being created or imported counts as new, so the next version may add it below.
        let is_being_set_up = |group: &GroupRecord| is_live(group) && !is_backed_up(group);
        let established_groups = groups.iter().filter(|group| !is_being_set_up(group));
        let known_tenants: BTreeSet<_> = established_groups.map(tenant).collect();
        groups.retain(is_served);
        let is_later_version =
            |other: &usize| copies[*other].name.position > copies[index].name.position;
        let next_version_index = (index..copies.len()).find(is_later_version);
        if let Some((time, next)) = time.zip(next_version_index) {
            for new in self.groups_in(next)?.into_iter().filter(is_served) {
                if !known_tenants.contains(&tenant(&new))
                    && self.had_backup_at(new.group_id, time)?
                {
                    groups.push(new);
                }
            }
        }
        groups.sort_by_key(|group| group.group_id);
        Ok(Some(groups))
    }

    /// Returns the newest record that has the settings and certificate revocations of a group's tenant. A purge clears those fields,
    /// so the record of a purged tenant comes from an older copy.
    pub fn settings(&self, group: &GroupRecord) -> Result<Option<GroupRecord>, Error> {
        let lineage = self.of(tenant_of(group, self.archive.directory));
        let newest = lineage.last().unwrap_or(group);
        if newest.state() != State::Purged {
            return Ok(Some(newest.clone()));
        }
        // A *timeline* is a series of copies without a rollback between them. The timelines are searched from the newest to the oldest.
        // `end` is the index after the current timeline's last copy.
        let mut end = self.usable_copy_count;
        for timeline in timelines(&self.copies[..end]).rev() {
            let indexes = end - timeline.len()..end;
            end = indexes.start;
            if let Some(record) = self.record_before_purge(newest, indexes)? {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Returns the tenant's last record before its purge. `newest` is the tenant's newest group, and `indexes` selects the copies of
    /// one timeline. A binary search works, because a purged group stays purged within one timeline.
    fn record_before_purge(
        &self,
        newest: &GroupRecord,
        mut indexes: Range<usize>,
    ) -> Result<Option<GroupRecord>, Error> {
        let mut found = None;
        let tenant = |group: &GroupRecord| tenant_of(group, self.archive.directory);
        while !indexes.is_empty() {
            let middle = indexes.start.midpoint(indexes.end);
            let groups = self.groups_in(middle)?.into_iter();
            let record = groups
                .filter(|other| tenant(other) == tenant(newest))
                .max_by_key(|other| other.group_id);
            let is_after_purge = record.as_ref().is_some_and(|record| {
                record.group_id == newest.group_id && record.state() == State::Purged
            });
            if is_after_purge {
                indexes.end = middle;
            } else {
                (indexes.start, found) = (middle + 1, record);
            }
        }
        Ok(found.filter(|record| record.state() != State::Purged))
    }
}
