//! Checks whether running nodes can be *adopted*: registered in the cluster's directory together with their existing groups.
//!
//! The directory is the Raft group that stores a record of each node and each group. The [`Catalog`] is a copy of those records.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::cluster::{AdoptResponse, Description, Sighting};

use crate::Catalog;
use crate::catalog::conflict_message;
use crate::record::{FIRST_GROUP_ID, list, members};

/// Checks the nodes against each other and against the catalog. Each `Description` is one node's account of itself and its replicas.
///
/// An *obstacle* in the response prevents the adoption. A *conflict* does not: it is a name or port that several of the adopted
/// groups share.
///
/// The groups of nodes that this directory has already enrolled (registered) are skipped.
pub fn examine(catalog: &Catalog, descriptions: &[Description]) -> AdoptResponse {
    // A directory id of 0 stands for no directory.
    let directory_id = catalog.cluster().map_or(0, |cluster| cluster.directory_id);
    let mut report = AdoptResponse::default();
    // The replicas on the new nodes, by group id and then by node id. A `Sighting` is a replica's own account of its group.
    let mut replicas_by_group = BTreeMap::<u32, BTreeMap<u32, &Sighting>>::new();
    // The incarnation of each enrolled or new node, by node id. An incarnation is the random id of a node's data folder. It tells
    // apart two nodes that use the same node id.
    let mut incarnations: BTreeMap<u32, u64> = (catalog.nodes())
        .map(|node| (node.node_id, node.incarnation))
        .collect();
    // `was_done` means that all nodes were enrolled already. The loop clears the flag when it finds a new node.
    report.was_done = directory_id != 0;
    for description in descriptions {
        let node = description.node.clone().unwrap_or_default();
        let id = node.node_id;
        // The three cases: a node of another cluster, a second node with an id that is in use, and a node that is not enrolled yet.
        if description.directory_id != 0 && description.directory_id != directory_id {
            let obstacle = format!("node {id} belongs to another directory");
            report.obstacles.push(obstacle);
        } else if *incarnations.entry(id).or_insert(node.incarnation) != node.incarnation {
            report.obstacles.push(crate::directory::reused_id(id));
        } else if catalog.node(id).is_none() {
            report.was_done = false;
            for replica in &description.groups {
                let replicas_by_node = replicas_by_group.entry(replica.group_id).or_default();
                replicas_by_node.insert(id, replica);
            }
        }
        report.nodes.push(node);
    }
    // The adopted groups by name and by port, to find conflicts. The empty name and port 0 mean none.
    let (mut names, mut ports) = (BTreeMap::new(), BTreeMap::new());
    for (&id, replicas) in &replicas_by_group {
        report
            .obstacles
            .extend(group_id_obstacle(catalog, id, replicas, &incarnations));
        // `configuration` is the log index of the replica's membership, so the highest one is the newest.
        let newest = replicas
            .values()
            .max_by_key(|replica| replica.configuration);
        if let Some(replica) = newest
            && catalog.group(id).is_none()
        {
            report
                .obstacles
                .extend(name_or_port_obstacle(catalog, replica));
            names.entry(&replica.name).or_insert_with(Vec::new).push(id);
            let port = u16::try_from(replica.port).unwrap_or(0);
            ports.entry(port).or_insert_with(Vec::new).push(id);
        }
    }
    names.retain(|name, groups| !name.is_empty() && groups.len() > 1);
    ports.retain(|port, groups| *port != 0 && groups.len() > 1);
    let name_conflicts = names
        .iter()
        .map(|(name, groups)| conflict_message("name", name, groups));
    let port_conflicts = ports
        .iter()
        .map(|(port, groups)| conflict_message("port", port, groups));
    report.conflicts = name_conflicts.chain(port_conflicts).collect();
    report.groups = u32::try_from(replicas_by_group.len()).unwrap_or(u32::MAX);
    report
}

/// Returns an obstacle if one of the cluster's groups already has the replica's name or port. The adopted group would otherwise
/// receive calls from that group's clients.
fn name_or_port_obstacle(catalog: &Catalog, replica: &Sighting) -> Option<String> {
    let (id, name, port) = (replica.group_id, &replica.name, replica.port);
    let named = catalog.named(name).first().copied();
    // A renamed or deleted group keeps its former name reserved until that group has logged the change.
    if let Some(other) = named.or_else(|| catalog.former_name_holder(name)) {
        return Some(format!(
            "group {id} has the name {name}, which belongs to the cluster's group {other}: change it with `multiraft group rename`"
        ));
    }
    let other = catalog.ports().get(&u16::try_from(port).ok()?)?.first()?;
    Some(format!(
        "group {id} has the port {port}, which belongs to the cluster's group {other}: change it with `multiraft group set`"
    ))
}

/// Returns the reason why the replicas of group `id` cannot share one record, if there is one. `replicas` is keyed by node.
fn group_id_obstacle(
    catalog: &Catalog,
    id: u32,
    replicas: &BTreeMap<u32, &Sighting>,
    incarnations: &BTreeMap<u32, u64>,
) -> Option<String> {
    const REMEDY: &str = "export it, import it under another id, and delete it";
    if id >= FIRST_GROUP_ID {
        return Some(format!(
            "group {id} has an id that the directory reserves for itself: {REMEDY}"
        ));
    }
    let (_, newest) = replicas
        .iter()
        .max_by_key(|(_, replica)| replica.configuration)?;
    // `nodes` are the voters with data. `other_members` are the learners and witnesses.
    let members_of = |replica: &Sighting| -> BTreeSet<u32> {
        (replica.nodes.iter().chain(&replica.other_members).copied()).collect()
    };
    let newest_members = members_of(newest);
    let members_in_catalog = catalog.group(id).map(|group| members(group).collect());
    let mut memberships = replicas
        .values()
        .map(|replica| members_of(replica))
        .chain(members_in_catalog);
    // Two memberships without a common member belong to different groups that happen to have the same id.
    if let Some(other) = memberships.find(|other| other.is_disjoint(&newest_members)) {
        return Some(format!(
            "the id {id} belongs to one group on the nodes {}, and to another on the nodes {}: for one of them, {REMEDY}",
            list(&newest_members),
            list(&other)
        ));
    }
    // A membership records the incarnation of each member. Each must equal the incarnation that the node has now.
    let has_other_incarnation = |(node, in_membership): &(&u32, &u64)| {
        incarnations
            .get(node)
            .is_some_and(|current| current != *in_membership)
    };
    let (node, _) = newest.incarnations.iter().find(has_other_incarnation)?;
    Some(format!(
        "group {id} knows node {node} with another data directory: remove that member with `multiraft group remove`"
    ))
}
