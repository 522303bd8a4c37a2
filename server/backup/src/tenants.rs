//! The tenants of a cluster, by the records in its bucket.

use std::collections::BTreeMap;

use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;
pub use multiraft_server_cluster::internal::{is_backed_up, tenant_of};
use multiraft_server_cluster::is_directory;
pub use multiraft_server_cluster::is_live;

use crate::Error;
use crate::archive::Archive;
use crate::name::{Listed, RecordsName};
use crate::time::Time;

pub struct Tenants {
    pub archive: Archive,
    /// All copies of the records, in order; at least one.
    pub copies: Vec<Listed<RecordsName>>,
    /// The id of the directory's next group, by the newest copy.
    pub next_group_id: u32,
    /// The groups of each tenant in the newest copy, by rising id.
    by_tenant: BTreeMap<(u64, u32), Vec<GroupRecord>>,
}

impl Tenants {
    pub fn read(archive: Archive) -> Result<Self, Error> {
        let (copies, directory) = (archive.list_records(None)?, archive.directory);
        let newest = archive.records(copies.last().ok_or(Error::NoRecords { directory })?)?;
        let mut groups = newest.groups;
        groups.sort_by_key(|group| group.group_id);
        let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
        for group in groups
            .into_iter()
            .filter(|group| !is_directory(group.group_id))
        {
            by_tenant
                .entry(tenant_of(&group, directory))
                .or_default()
                .push(group);
        }
        Ok(Self {
            archive,
            copies,
            next_group_id: newest.cluster.unwrap_or_default().next_group_id,
            by_tenant,
        })
    }

    /// The groups in any state, tenant by tenant.
    pub fn groups(&self) -> impl Iterator<Item = &GroupRecord> {
        self.by_tenant.values().flatten()
    }

    /// The live groups with a name, or else the one that was deleted last.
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

    /// All groups that the tenant of this one has had, the newest last.
    pub fn lineage<'a>(&'a self, group: &'a GroupRecord) -> &'a [GroupRecord] {
        let known = self
            .by_tenant
            .get(&tenant_of(group, self.archive.directory));
        known.map_or(std::slice::from_ref(group), Vec::as_slice)
    }

    /// The groups that were live at a time, or in the newest copy. `None`: the oldest copy is later.
    pub fn live_at(&self, time: Option<Time>) -> Result<Option<Vec<GroupRecord>>, Error> {
        let Some(copy) = self
            .copies
            .iter()
            .rfind(|copy| time.is_none_or(|time| copy.name.time <= time))
        else {
            return Ok(None);
        };
        let mut groups = self.archive.records(copy)?.groups;
        groups.retain(|group| is_live(group) && is_backed_up(group));
        groups.sort_by_key(|group| group.group_id);
        Ok(Some(groups))
    }

    /// The newest record with the settings and revocations of a group's tenant. A purged record has lost them.
    pub fn settings(&self, group: &GroupRecord) -> Result<Option<GroupRecord>, Error> {
        let newest = self.lineage(group).last().expect("a lineage has a group");
        if newest.state() != State::Purged {
            return Ok(Some(newest.clone()));
        }
        // No group comes back from a purge, so a bisection finds the last copy before it.
        let (mut copies, mut found) = (&self.copies[..], None);
        let tenant = |group: &GroupRecord| tenant_of(group, self.archive.directory);
        while !copies.is_empty() {
            let middle = copies.len() / 2;
            let groups = self.archive.records(&copies[middle])?.groups.into_iter();
            let record = groups
                .filter(|other| tenant(other) == tenant(newest))
                .max_by_key(|other| other.group_id);
            if record.as_ref().is_some_and(|record| {
                record.group_id == newest.group_id && record.state() == State::Purged
            }) {
                copies = &copies[..middle];
            } else {
                (copies, found) = (&copies[middle + 1..], record);
            }
        }
        Ok(found.filter(|record| record.state() != State::Purged))
    }
}
