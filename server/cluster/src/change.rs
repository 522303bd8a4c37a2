//! A change of the directory's records, and how it is split into transactions.
//!
//! The directory is the Raft group that stores a record for the cluster, for each node and for each group. Each transaction
//! raises the revision of the records by one.

use std::mem::take;

use multiraft_proto::cluster::{Changed, ClusterRecord, GroupRecord, NodeRecord, Records};

/// The maximum number of node and group records in one transaction. With the cluster's record added, a transaction stays within
/// etcd's default limit on the number of operations.
pub const BATCH_RECORDS: usize = 120;

/// New versions of records, in the order in which they are written.
#[derive(Debug, Default)]
#[must_use]
pub struct Change {
    /// The new cluster record, or `None` if the cluster's settings are unchanged.
    pub cluster: Option<ClusterRecord>,
    /// The new node records.
    pub nodes: Vec<NodeRecord>,
    /// The new group records.
    pub groups: Vec<GroupRecord>,
    /// The response to the client, with the records as they will be after the change.
    pub response: Changed,
}

impl Change {
    /// Returns a change of one group. The response always has the `new` record, but it is written only if it differs from `old`.
    pub(crate) fn of_group(old: &GroupRecord, new: GroupRecord) -> Self {
        let mut change = Self::default();
        change.groups.extend((new != *old).then(|| new.clone()));
        change.response.groups.push(new);
        change
    }

    /// Moves the records into transactions, and numbers the transactions with the revisions after `present.revision`.
    /// `present` is the committed cluster record.
    pub fn batches(&mut self, present: &ClusterRecord) -> Vec<Records> {
        self.batches_of(present, BATCH_RECORDS)
    }

    /// Like [`Self::batches`], with at most `records` node and group records in each transaction.
    pub(crate) fn batches_of(&mut self, current: &ClusterRecord, records: usize) -> Vec<Records> {
        let mut cluster = self.cluster.unwrap_or(*current);
        let mut batches = split(take(&mut self.nodes), take(&mut self.groups), records);
        // A change of only the cluster's settings still needs one transaction.
        if batches.is_empty() && cluster != *current {
            batches.push(Records::default());
        }
        // `since` is the revision that a copy of the records must have before it applies the batch.
        for (since, batch) in (current.revision..).zip(&mut batches) {
            cluster.revision = since + 1;
            batch.cluster = Some(cluster);
            batch.since = since;
            for node in &mut batch.nodes {
                node.revision = cluster.revision;
            }
            for group in &mut batch.groups {
                group.revision = cluster.revision;
            }
        }
        batches
    }
}

/// Splits the records into batches of at most `size` records, nodes first.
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
