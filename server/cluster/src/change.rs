//! Records that are to be written.

use multiraft_proto::cluster::{Changed, ClusterRecord, GroupRecord, NodeRecord, Records};

/// The most node and group records of one transaction. With the cluster's record they stay within etcd's default limit.
const BATCH_RECORDS: usize = 120;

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
        let mut cluster = self.cluster.unwrap_or(*present);
        let (mut nodes, mut groups) = (self.nodes.drain(..), self.groups.drain(..));
        let mut batches = Vec::new();
        while nodes.len() + groups.len() > 0 || (batches.is_empty() && cluster != *present) {
            let since = present.revision + batches.len() as u64;
            let revision = since + 1;
            cluster.revision = revision;
            let nodes = nodes.by_ref().take(BATCH_RECORDS);
            let nodes: Vec<_> = nodes.map(|node| NodeRecord { revision, ..node }).collect();
            let groups = groups.by_ref().take(BATCH_RECORDS - nodes.len());
            let groups = groups.map(|group| GroupRecord { revision, ..group });
            batches.push(Records {
                cluster: Some(cluster),
                since,
                groups: groups.collect(),
                nodes,
            });
        }
        batches
    }
}
