//! Records that are to be written.

use std::mem::take;

use multiraft_proto::cluster::{Changed, ClusterRecord, GroupRecord, NodeRecord, Records};

/// The most node and group records of one transaction. With the cluster's record they stay within etcd's default limit.
pub const BATCH_RECORDS: usize = 120;

/// New versions of records, in the order in which they are written.
#[derive(Debug, Default)]
#[must_use]
pub struct Change {
    /// `None`: the cluster's settings stay.
    pub cluster: Option<ClusterRecord>,
    /// Nodes.
    pub nodes: Vec<NodeRecord>,
    /// Groups.
    pub groups: Vec<GroupRecord>,
    /// The response, with the records as they will be.
    pub response: Changed,
}

impl Change {
    /// A change of one group. A record that equals the `old` one is not written.
    pub(crate) fn of_group(old: &GroupRecord, new: GroupRecord) -> Self {
        let mut change = Self::default();
        change.groups.extend((new != *old).then(|| new.clone()));
        change.response.groups.push(new);
        change
    }

    /// Splits the records into transactions that follow the `present` one. Each has a revision of its own.
    pub fn batches(&mut self, present: &ClusterRecord) -> Vec<Records> {
        self.batches_of(present, BATCH_RECORDS)
    }

    pub(crate) fn batches_of(&mut self, present: &ClusterRecord, records: usize) -> Vec<Records> {
        let mut cluster = self.cluster.unwrap_or(*present);
        let mut batches = split(take(&mut self.nodes), take(&mut self.groups), records);
        batches.extend((batches.is_empty() && cluster != *present).then(Records::default));
        for (since, batch) in (present.revision..).zip(&mut batches) {
            cluster.revision = since + 1;
            (batch.cluster, batch.since) = (Some(cluster), since);
            let nodes = batch.nodes.iter_mut().map(|node| &mut node.revision);
            let groups = batch.groups.iter_mut().map(|group| &mut group.revision);
            nodes.chain(groups).for_each(|it| *it = cluster.revision);
        }
        batches
    }
}

/// Batches of at most `size` records, nodes first.
pub(crate) fn split(nodes: Vec<NodeRecord>, groups: Vec<GroupRecord>, size: usize) -> Vec<Records> {
    let count = (nodes.len() + groups.len()).div_ceil(size);
    let mut batches = vec![Records::default(); count];
    let (mut nodes, mut groups) = (nodes.into_iter(), groups.into_iter());
    for batch in &mut batches {
        batch.nodes = nodes.by_ref().take(size).collect();
        batch.groups = groups.by_ref().take(size - batch.nodes.len()).collect();
    }
    batches
}
