//! The catalog: an indexed, in-memory copy of all of the directory's records at one revision.
//!
//! The directory is the Raft group that stores a record for the cluster, for each node and for each group. Every node that is
//! enrolled (registered) in the directory keeps a catalog. A deleted group keeps its record, even after its data is purged. A group
//! that has not been deleted is called *live*.
//!
//! A *tenant* is the identity in a group's client certificates. It consists of the id of the directory that created it, and a tenant
//! id. A new group has a tenant of its own, whose id equals the group id. A restore hands an existing tenant to another group.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use multiraft_engine::enrolment::Roster;
use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{
    ClusterRecord, GroupRecord, NodeRecord, NodeState, Records, SurveyResponse,
};
use multiraft_server_client::GroupRef;
use multiraft_server_client::refusal::Advice;
use tonic::Status;

use crate::internal::tenant_of;
use crate::record::{directory_group, is_directory, is_live, list, members, port};

/// The id that stands for this cluster's own directory in the keys of `Catalog::by_tenant`.
const THIS_DIRECTORY: u64 = 0;

/// Returns the key that orders copies of the records from oldest to newest: the generation, then the revision.
///
/// The generation rises with each recovery of the directory, and the revision with each transaction.
pub fn position(cluster: &ClusterRecord) -> (u32, u64) {
    (cluster.generation, cluster.revision)
}

/// All of the directory's records at one revision. The catalog of a node that is not enrolled is empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Catalog {
    cluster: Option<ClusterRecord>,
    nodes: BTreeMap<u32, NodeRecord>,
    groups: BTreeMap<u32, GroupRecord>,
    /// The revision and id of each group record, for finding recent changes.
    by_revision: BTreeSet<(u64, u32)>,
    /// The live groups by name. Groups can share a name or a port only if they were bootstrapped by hand.
    by_name: BTreeMap<String, Vec<u32>>,
    by_port: BTreeMap<u16, Vec<u32>>,
    /// The live groups that have taken over another group's tenant in a restore, by directory id and tenant id. The directory id is
    /// `THIS_DIRECTORY` for a tenant that was created here.
    by_tenant: BTreeMap<(u64, u32), Vec<u32>>,
    /// The groups that have yet to commit a fence. A fence is the entry in a group's own log that makes its rename or deletion take
    /// effect.
    pending: BTreeSet<u32>,
    /// How many groups each node is a member of.
    replicas: BTreeMap<u32, u32>,
    /// The number of live groups, without the directory's own group.
    live_groups: u32,
}

fn remove_from_index<K: Ord>(index: &mut BTreeMap<K, Vec<u32>>, key: &K, group: u32) {
    if let Some(groups) = index.get_mut(key) {
        groups.retain(|other| *other != group);
        if groups.is_empty() {
            index.remove(key);
        }
    }
}

impl Catalog {
    /// Returns the cluster's record, or `None` if the catalog is empty.
    pub fn cluster(&self) -> Option<&ClusterRecord> {
        self.cluster.as_ref()
    }

    /// Applies an update. It has the changes after revision `records.since`, or all records if that revision is 0.
    ///
    /// Returns `false` and changes nothing in these cases:
    /// - The records belong to another directory, or are not newer than this catalog.
    /// - They are changes that do not continue this catalog: they have another generation, or begin after a revision that it lacks.
    /// - They contradict this catalog, which happens when a rolled-back directory has used the same revisions for other changes.
    pub fn apply(&mut self, records: Records) -> bool {
        let Some(new) = records.cluster else {
            return false;
        };
        let old = self.cluster.unwrap_or_default();
        let is_newer = self.cluster.is_none()
            || (new.directory_id == old.directory_id && position(&new) > position(&old));
        let continues = new.generation == old.generation && records.since <= old.revision;
        if !is_newer || !(continues || records.since == 0) || self.contradicts(&records) {
            return false;
        }
        if records.since == 0 {
            *self = Self::default();
        }
        self.cluster = Some(new);
        let nodes = records.nodes.into_iter();
        self.nodes.extend(nodes.map(|node| (node.node_id, node)));
        for group in records.groups {
            self.remove_group(group.group_id);
            self.insert_group(group);
        }
        true
    }

    fn insert_group(&mut self, group: GroupRecord) {
        let id = group.group_id;
        self.by_revision.insert((group.revision, id));
        if is_live(&group) && !group.name.is_empty() {
            let named = self.by_name.entry(group.name.clone());
            named.or_default().push(id);
        }
        // `by_tenant` omits a group that serves its original tenant, because that group is found by its id.
        if is_live(&group)
            && tenant_of(&group, THIS_DIRECTORY) != (THIS_DIRECTORY, id)
            && !is_directory(id)
        {
            self.by_tenant
                .entry(tenant_of(&group, THIS_DIRECTORY))
                .or_default()
                .push(id);
        }
        self.pending.extend(group.pending.as_ref().map(|_| id));
        if let Some(port) = port(&group) {
            self.by_port.entry(port).or_default().push(id);
        }
        for node in members(&group).filter(|_| group.state() != State::Purged) {
            *self.replicas.entry(node).or_default() += 1;
        }
        self.live_groups += u32::from(is_live(&group) && !is_directory(id));
        self.groups.insert(id, group);
    }

    fn remove_group(&mut self, id: u32) {
        let Some(group) = self.groups.remove(&id) else {
            return;
        };
        self.by_revision.remove(&(group.revision, id));
        remove_from_index(&mut self.by_name, &group.name, id);
        remove_from_index(&mut self.by_tenant, &tenant_of(&group, THIS_DIRECTORY), id);
        self.pending.remove(&id);
        // A group without a port is looked up under port 0, which the index never has.
        remove_from_index(&mut self.by_port, &port(&group).unwrap_or(0), id);
        for node in members(&group).filter(|_| group.state() != State::Purged) {
            *self.replicas.entry(node).or_default() -= 1;
        }
        self.live_groups -= u32::from(is_live(&group) && !is_directory(id));
    }

    /// Panics unless the indexes equal indexes that are rebuilt from the records.
    pub(crate) fn check_indexes(&self) {
        let (mut own, mut rebuilt) = (self.clone(), Self::default());
        rebuilt.apply(self.since(0));
        // Incremental updates leave counts of 0 behind, and list ids in the order of their updates. Neither difference is an error.
        own.replicas.retain(|_, count| *count > 0);
        let id_lists = own.by_name.values_mut().chain(own.by_port.values_mut());
        id_lists.for_each(|groups| groups.sort_unstable());
        assert_eq!(own, rebuilt);
    }

    /// Returns the records that another node's copy lacks, or `None` if that copy is up to date or belongs to another directory.
    /// `other` is the cluster record of that copy. A copy of an earlier generation gets all records.
    pub fn news_for(&self, other: &ClusterRecord) -> Option<Records> {
        let own = self.cluster?;
        let is_behind = own.directory_id == other.directory_id && position(other) < position(&own);
        let is_same_generation = own.generation == other.generation;
        is_behind.then(|| {
            self.since(if is_same_generation {
                other.revision
            } else {
                0
            })
        })
    }

    /// Returns the records that have changed after `revision`. Revision 0 selects all records.
    pub fn since(&self, revision: u64) -> Records {
        let nodes = self.nodes().filter(|node| node.revision > revision);
        Records {
            cluster: self.cluster,
            since: revision,
            nodes: nodes.cloned().collect(),
            groups: self.groups_since(revision).cloned().collect(),
        }
    }

    /// Returns the group records that have changed after `revision`.
    pub fn groups_since(&self, revision: u64) -> impl Iterator<Item = &GroupRecord> {
        let changed = self.by_revision.range((revision + 1, 0)..);
        changed.filter_map(|(_, id)| self.groups.get(id))
    }

    /// Returns the records that a new node needs to find the other nodes. They carry revision 0, so any full copy replaces them.
    pub fn introduction(&self) -> Records {
        Records {
            cluster: self.cluster.map(|cluster| ClusterRecord {
                revision: 0,
                ..cluster
            }),
            since: 0,
            nodes: self.nodes().cloned().collect(),
            groups: self.directory().cloned().into_iter().collect(),
        }
    }

    /// Returns the incarnation (the random id of the data directory) of each enrolled node. The peer handshake checks nodes against it.
    pub fn roster(&self) -> Option<Roster> {
        let id_and_incarnation =
            |node: &NodeRecord| Some((NodeId::new(node.node_id)?, node.incarnation));
        let directory = NonZeroU64::new(self.cluster?.directory_id)?;
        Some(Roster::new(
            directory,
            self.nodes().filter_map(id_and_incarnation).collect(),
        ))
    }

    /// Returns the record of a node.
    pub fn node(&self, id: u32) -> Option<&NodeRecord> {
        self.nodes.get(&id)
    }

    /// Whether the operator has retired this node, which removes it from the cluster permanently.
    pub fn is_retired(&self, node: u32) -> bool {
        self.node(node).map(NodeRecord::wish) == Some(Wish::Retired)
    }

    /// Returns all nodes, ordered by id.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.values()
    }

    /// Returns the number of groups of which a node is a member.
    pub fn replicas(&self, node: u32) -> u32 {
        self.replicas.get(&node).copied().unwrap_or(0)
    }

    /// Returns the record of a group in any state.
    pub fn group(&self, id: u32) -> Option<&GroupRecord> {
        self.groups.get(&id)
    }

    /// Returns all groups in any state, ordered by id.
    pub fn groups(&self) -> impl Iterator<Item = &GroupRecord> {
        self.groups.values()
    }

    /// Returns the record of the directory's own Raft group.
    pub fn directory(&self) -> Option<&GroupRecord> {
        self.group(directory_group(self.cluster?.generation))
    }

    /// Returns the ids of the live groups with this name.
    pub fn named(&self, name: &str) -> &[u32] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the live group that serves a tenant. `directory` is the id of the directory that created the tenant, and may be this
    /// directory's own id.
    pub fn of_tenant_from(&self, directory: u64, tenant: u32) -> Option<&GroupRecord> {
        let own = self.cluster?.directory_id;
        let key_directory = if directory == own {
            THIS_DIRECTORY
        } else {
            directory
        };
        let key = (key_directory, tenant);
        // If no group has taken over the tenant, the candidate is the group whose id equals the tenant id.
        let successor = self.by_tenant.get(&key).and_then(|groups| groups.first());
        let group = self.group(successor.copied().unwrap_or(tenant));
        group.filter(|group| tenant_of(group, own) == (directory, tenant) && is_live(group))
    }

    /// Returns the groups with a pending fence.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &GroupRecord> {
        self.pending.iter().filter_map(|id| self.group(*id))
    }

    /// Returns the group that had this name and may still serve calls under it, because it has not logged its rename or deletion yet.
    pub(crate) fn former_name_holder(&self, name: &str) -> Option<u32> {
        let reserves_name = |group: &&GroupRecord| {
            group
                .pending
                .iter()
                .flat_map(|pending| &pending.names)
                .any(|reserved| reserved == name)
        };
        self.pending()
            .find(reserves_name)
            .map(|group| group.group_id)
    }

    /// Returns the live groups by port.
    pub fn ports(&self) -> &BTreeMap<u16, Vec<u32>> {
        &self.by_port
    }

    /// Resolves an operator's reference to a group. A name finds a live group, and an id finds a group in any state.
    pub fn find(&self, group: &str) -> Result<&GroupRecord, Status> {
        let id = match group.parse()? {
            GroupRef::Id(id) => Some(id.0),
            GroupRef::Name(name) => match self.named(&name) {
                ambiguous @ [_, _, ..] => {
                    return Err(Status::failed_precondition(conflict_message(
                        "name", &name, ambiguous,
                    )));
                }
                one => one.first().copied(),
            },
        };
        id.and_then(|id| self.group(id)).ok_or_else(|| {
            Advice::InMessage.attach(Status::not_found(format!(
                "the cluster has no group {group}: `multiraft group list` shows its groups"
            )))
        })
    }

    /// Returns a message for each name or port that several groups share.
    pub fn conflicts(&self) -> Vec<String> {
        let names = self.by_name.iter().filter(|(_, groups)| groups.len() > 1);
        let ports = self.by_port.iter().filter(|(_, groups)| groups.len() > 1);
        let names = names.map(|(name, groups)| conflict_message("name", name, groups));
        let ports = ports.map(|(port, groups)| conflict_message("port", port, groups));
        names.chain(ports).collect()
    }

    /// Returns the part of the cluster's status that follows from the records alone, without node health or replica moves.
    pub fn survey(&self) -> SurveyResponse {
        let state = |node: &NodeRecord| NodeState {
            replicas: self.replicas(node.node_id),
            record: Some(node.clone()),
            ..NodeState::default()
        };
        SurveyResponse {
            cluster: self.cluster,
            directory: self.directory().cloned(),
            nodes: self.nodes().map(state).collect(),
            group_count: self.live_groups,
            conflicts: self.conflicts(),
            ..SurveyResponse::default()
        }
    }
}

/// Returns the message for a name or port that several groups share.
pub(crate) fn conflict_message(
    what: &str,
    value: &dyn std::fmt::Display,
    groups: &[u32],
) -> String {
    let command = if what == "name" { "rename" } else { "set" };
    format!(
        "the groups {} all have the {what} {value}: change all but one by id with `multiraft group {command}`",
        list(groups)
    )
}
