//! Decommissions a node, the *leaving* node: removes it from all Raft groups of which it is a member.
//!
//! 1. The endpoints, and all peers that can be reached from them, report their groups. A `Survey` collects a client and a status for
//!    each node that responds, and lists the other nodes as `silent`.
//! 2. For each group of the leaving node, one replica is asked to remove that node.
//! 3. The result says whether a group may have been missed, because the operator may delete the node's data next.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::admin::{GroupStatus, PeerStatus, RemoveMemberResponse, StatusResponse};

use crate::text::{escape, groups};
use crate::{Client, Error, Options, Survey, Warning};

/// The result of [`decommission`]. The node may still be in groups: see [`Self::check_complete`].
#[derive(Debug)]
#[must_use = "the node may still be in groups"]
pub struct Decommissioned {
    node: u32,
    /// The number of groups from which the node was removed.
    pub removed: usize,
    /// The number of groups that are known to still have the node as a member.
    remaining_groups: usize,
    /// The nodes that could not be asked.
    silent: Vec<String>,
}

/// Removes a node from all groups that the endpoints and their peers know. `on_removed` receives each group's id and response.
pub async fn decommission(
    node: u32,
    options: &Options,
    mut on_removed: impl FnMut(u32, RemoveMemberResponse),
) -> Result<Decommissioned, Error> {
    let mut survey = Survey::of(options).await?;
    let is_leaving_node_an_endpoint = survey.statuses.iter().any(|status| status.node_id == node);
    ask_peers(&mut survey, node, options).await;
    let (mut removed, mut remaining_groups) = (0, 0);
    for (group_id, (index, replica)) in replicas_to_ask(node, &survey.statuses) {
        // `replicas_to_ask` picks the leaving node's own replica only if no other member has reported the group. Such a group is skipped,
        // because the removal would wait a minute for a quorum and then fail. The operator forces the attempt by giving the leaving
        // node as an endpoint.
        let are_other_members_silent =
            survey.statuses[index].node_id == node && replica.members.len() > 1;
        if are_other_members_silent && !is_leaving_node_an_endpoint {
            remaining_groups += 1;
            continue;
        }
        let client = &survey.clients[index];
        match client.remove_member("decommission", group_id, node).await {
            Ok(response) => {
                removed += 1;
                on_removed(group_id, response);
            }
            Err(failure) => {
                remaining_groups += 1;
                options.warn(Warning::Failed(failure));
            }
        }
    }
    Ok(Decommissioned {
        node,
        removed,
        remaining_groups,
        silent: survey.silent,
    })
}

/// Adds the status of the responding nodes' peers to `survey`, then that of their peers, and so on.
///
/// If `survey.silent` is empty, it receives the peers whose status cannot be fetched. A leaving node that is down is left out.
#[doc(hidden)]
pub async fn ask_peers(survey: &mut Survey, leaving: u32, options: &Options) {
    let mut tried: BTreeSet<String> = survey.silent.iter().cloned().collect();
    // The peers whose advertised address was rejected: the token must not be sent there, or a different node responds there.
    let mut refused_peers = BTreeSet::new();
    // Each advertised address is tried once: `insert` returns false for an address that is already in `tried`.
    while let Some(peer) = unsurveyed_peers(&survey.statuses)
        .find(|peer| !peer.api_address.is_empty() && tried.insert(peer.api_address.clone()))
    {
        match fetch_peer_status(&peer, survey.statuses[0].cluster_id, options).await {
            Ok((client, status)) => {
                // `for_work` selects the timeout for long-running calls.
                survey.clients.push(client.for_work());
                survey.statuses.push(status);
            }
            Err(failure @ Error::Refused { .. }) => {
                refused_peers.insert(peer.node_id);
                options.warn(Warning::Failed(failure));
            }
            Err(failure) if peer.node_id != leaving => options.warn(Warning::Failed(failure)),
            // The leaving node is often down, so its failure causes no warning.
            Err(_) => {}
        }
    }
    // A silent endpoint already makes the command fail, so the missing peers need not be added. Adding them could list one node twice:
    // by its address as an endpoint, and by its id as a peer.
    if !survey.silent.is_empty() {
        return;
    }
    // The leaving node is allowed to be down. It counts as silent only if its address was rejected, because it may then be running.
    let missing = unsurveyed_peers(&survey.statuses)
        .filter(|peer| peer.node_id != leaving || refused_peers.contains(&leaving));
    let missing: BTreeSet<u32> = missing.map(|peer| peer.node_id).collect();
    let missing = missing.into_iter().map(|node| format!("node {node}"));
    survey.silent.extend(missing);
}

/// Returns the peers that `statuses` mention, but whose own status is missing. A peer appears once for each node that lists it.
fn unsurveyed_peers(statuses: &[StatusResponse]) -> impl Iterator<Item = PeerStatus> + use<> {
    let surveyed: BTreeSet<u32> = statuses.iter().map(|status| status.node_id).collect();
    let peers = statuses.iter().flat_map(|status| &status.peers);
    let peers = peers.filter(|peer| !surveyed.contains(&peer.node_id));
    peers.cloned().collect::<Vec<_>>().into_iter()
}

/// Fetches a peer's status, and checks its identity. From this machine, an advertised address such as `127.0.0.1:8080` can lead
/// to a different node.
async fn fetch_peer_status(
    peer: &PeerStatus,
    cluster_id: u64,
    options: &Options,
) -> Result<(Client, StatusResponse), Error> {
    // `connect_named` refuses an advertised address that must not receive the token.
    let client = Client::connect_named(&peer.api_address, options).await?;
    let status = client.status(&[]).await?;
    if (status.cluster_id, status.node_id) == (cluster_id, peer.node_id) {
        return Ok((client, status));
    }
    Err(Error::Refused {
        what: "decommission",
        message: format!(
            "node {} advertises {}, but a different node responds there: add its address to --endpoint",
            peer.node_id,
            escape(peer.api_address.as_bytes())
        ),
    })
}

/// Returns the groups that have `node` as a member. Each comes with a replica to ask, and the index of that replica's node in
/// `statuses`.
///
/// A replica on another node is preferred to the replica on `node`. The second preference is a replica that lists `node` as a member.
fn replicas_to_ask(node: u32, statuses: &[StatusResponse]) -> BTreeMap<u32, (usize, &GroupStatus)> {
    let mut replicas_by_group: BTreeMap<u32, Vec<_>> = BTreeMap::new();
    for (index, status) in statuses.iter().enumerate() {
        for replica in &status.groups {
            replicas_by_group
                .entry(replica.group_id)
                .or_default()
                .push((index, replica));
        }
    }
    let lists_node = |replica: &GroupStatus| replica.members.iter().any(|m| m.node_id == node);
    replicas_by_group.retain(|_, replicas| replicas.iter().any(|(_, replica)| lists_node(replica)));
    let rank =
        |&(index, replica): &(usize, _)| (statuses[index].node_id != node, lists_node(replica));
    replicas_by_group
        .into_iter()
        .filter_map(|(group, replicas)| Some((group, replicas.into_iter().max_by_key(rank)?)))
        .collect()
}

impl Decommissioned {
    /// Fails if the node is still in groups, or if a silent node may know further groups.
    pub fn check_complete(self) -> Result<(), Error> {
        let Self {
            node,
            remaining_groups,
            silent,
            ..
        } = self;
        let mut reasons = Vec::new();
        if remaining_groups > 0 {
            reasons.push(format!(
                "node {node} is still in {}",
                groups(remaining_groups)
            ));
        }
        if !silent.is_empty() {
            reasons.push(format!(
            "no answer from {}: node {node} may still be in groups that only those nodes know. Start them, add them to \
             --endpoint, or decommission them too. Leave out the endpoint of node {node} itself if it is down",
            silent.join(", ")
        ));
        }
        if reasons.is_empty() {
            return Ok(());
        }
        Err(Error::Incomplete {
            what: "decommission",
            left: reasons.join("; "),
        })
    }
}
