//! `node decommission`: removes a node from all its groups.
//!
//! The operator may delete the node's data next, so the command fails if a group may have been missed.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::admin::{GroupStatus, PeerStatus, RemoveMemberRequest, StatusResponse};

use super::{Asked, all_statuses, members_are};
use crate::cli::client::Client;
use crate::cli::output::{print_answer, print_line};
use crate::cli::upkeep_verbs::groups;
use crate::cli::{ConnectionArgs, DecommissionArgs, Failure, escape};
use crate::etcd::route::Named;

pub(in crate::cli) async fn decommission(args: DecommissionArgs) -> Result<(), Failure> {
    let DecommissionArgs { node, connection } = args;
    let mut asked = all_statuses(&connection).await?;
    let is_listed = asked.statuses.iter().any(|status| status.node_id == node);
    ask_peers(&mut asked, node, &connection).await;
    let (mut removed, mut left) = (0, 0);
    let mut told = Ok(()); // a closed pipe does not stop the removals
    for (group_id, (at, replica)) in replicas_to_ask(node, &asked.statuses) {
        // No other member has responded. The removal would wait a minute for a quorum.
        if !is_listed && asked.statuses[at].node_id == node && replica.members.len() > 1 {
            left += 1;
            continue;
        }
        let client = &asked.clients[at];
        let mut admin = client.admin();
        let request = client.request(RemoveMemberRequest {
            group_id,
            node_id: node,
        });
        let answer = client.answer("decommission", admin.remove_member(request));
        match answer.await {
            Ok(answer) => {
                removed += 1;
                let text = members_are(&Named::from(group_id), &answer.members);
                let printed = print_answer("decommission", connection.json, &answer, &text);
                told = told.and(printed);
            }
            Err(failure) => {
                left += 1;
                failure.report();
            }
        }
    }
    if !connection.json {
        let text = format!("node {node} was taken out of {}", groups(removed));
        told = told.and(print_line(&text));
    }
    check_complete(node, left, &asked.silent)?;
    told
}

/// Adds the peers of the nodes that have responded, then their peers, and so on.
///
/// A peer that cannot be asked counts as silent, unless it is the leaving node and is down.
async fn ask_peers(asked: &mut Asked, leaving: u32, args: &ConnectionArgs) {
    let mut tried: BTreeSet<String> = asked.silent.iter().cloned().collect();
    let mut withheld = BTreeSet::new();
    while let Some(peer) = unasked(&asked.statuses)
        .find(|peer| !peer.api_address.is_empty() && tried.insert(peer.api_address.clone()))
    {
        match ask(&peer, asked.statuses[0].cluster_id, args).await {
            Ok((client, status)) => {
                asked.clients.push(client.for_work());
                asked.statuses.push(status);
            }
            Err(failure @ Failure::Refused { .. }) => {
                withheld.insert(peer.node_id);
                failure.report();
            }
            Err(failure) if peer.node_id != leaving => failure.report(),
            Err(_) => {}
        }
    }
    // A silent endpoint fails the command already. Its node id is unknown, so it would be listed twice.
    if !asked.silent.is_empty() {
        return;
    }
    let missing = unasked(&asked.statuses)
        .filter(|peer| peer.node_id != leaving || withheld.contains(&leaving));
    let missing: BTreeSet<u32> = missing.map(|peer| peer.node_id).collect();
    let missing = missing.into_iter().map(|node| format!("node {node}"));
    asked.silent.extend(missing);
}

/// The peers that these nodes name and that are not among them. A peer appears once for each node that names it.
fn unasked(statuses: &[StatusResponse]) -> impl Iterator<Item = PeerStatus> + use<> {
    let asked: BTreeSet<u32> = statuses.iter().map(|status| status.node_id).collect();
    let peers = statuses.iter().flat_map(|status| &status.peers);
    let peers = peers.filter(|peer| !asked.contains(&peer.node_id));
    peers.cloned().collect::<Vec<_>>().into_iter()
}

/// An advertised address such as `127.0.0.1:8080` can lead to a different node from this machine.
async fn ask(
    peer: &PeerStatus,
    cluster_id: u64,
    args: &ConnectionArgs,
) -> Result<(Client, StatusResponse), Failure> {
    let client = Client::connect_named(&peer.api_address, args).await?;
    let status = client.status(&[]).await?;
    if (status.cluster_id, status.node_id) == (cluster_id, peer.node_id) {
        return Ok((client, status));
    }
    Err(Failure::Refused {
        what: "decommission",
        message: format!(
            "node {} advertises {}, but a different node responds there: add its address to --endpoint",
            peer.node_id,
            escape(peer.api_address.as_bytes())
        ),
    })
}

/// The groups that list a node as a member, each with a replica to ask and the position of that replica's node.
///
/// Another member is preferred to the node itself.
fn replicas_to_ask(node: u32, statuses: &[StatusResponse]) -> BTreeMap<u32, (usize, &GroupStatus)> {
    let mut all: BTreeMap<u32, Vec<_>> = BTreeMap::new();
    for (at, status) in statuses.iter().enumerate() {
        for replica in &status.groups {
            all.entry(replica.group_id).or_default().push((at, replica));
        }
    }
    let lists_node = |replica: &GroupStatus| replica.members.iter().any(|m| m.node_id == node);
    all.retain(|_, replicas| replicas.iter().any(|(_, replica)| lists_node(replica)));
    let rank = |&(at, replica): &(usize, _)| (statuses[at].node_id != node, lists_node(replica));
    all.into_iter()
        .filter_map(|(group, replicas)| Some((group, replicas.into_iter().max_by_key(rank)?)))
        .collect()
}

/// Fails if the node is still in groups, or if a silent node may know further groups.
fn check_complete(node: u32, left: usize, silent: &[String]) -> Result<(), Failure> {
    let mut reasons = Vec::new();
    if left > 0 {
        reasons.push(format!("node {node} is still in {}", groups(left)));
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
    Err(Failure::Incomplete {
        what: "decommission",
        left: reasons.join("; "),
    })
}
