//! Removes a node from all its groups.
//!
//! The operator may delete the node's data next, so the result says whether a group may have been missed.
//!
//! A `Survey` has a client and a status for each node that has responded, and lists the other nodes as `silent`.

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
    /// The number of groups that are known to still have it.
    left: usize,
    /// The nodes that could not be asked.
    silent: Vec<String>,
}

/// Removes a node from all groups that the endpoints and their peers know. `on_removed` receives each group's id and response.
pub async fn decommission(
    node: u32,
    options: &Options,
    mut on_removed: impl FnMut(u32, RemoveMemberResponse),
) -> Result<Decommissioned, Error> {
    let mut asked = Survey::of(options).await?;
    let is_listed = asked.statuses.iter().any(|status| status.node_id == node);
    ask_peers(&mut asked, node, options).await;
    let (mut removed, mut left) = (0, 0);
    for (group_id, (at, replica)) in replicas_to_ask(node, &asked.statuses) {
        // No other member has responded, so the removal would only wait a minute for a quorum.
        if !is_listed && asked.statuses[at].node_id == node && replica.members.len() > 1 {
            left += 1;
            continue;
        }
        let client = &asked.clients[at];
        match client.remove_member("decommission", group_id, node).await {
            Ok(response) => {
                removed += 1;
                on_removed(group_id, response);
            }
            Err(failure) => {
                left += 1;
                options.warn(Warning::Failed(failure));
            }
        }
    }
    Ok(Decommissioned {
        node,
        removed,
        left,
        silent: asked.silent,
    })
}

/// Adds the status of the responding nodes' peers to `asked`, then that of their peers, and so on.
///
/// A peer that cannot be asked counts as silent, unless it is the leaving node and is down.
#[doc(hidden)]
pub async fn ask_peers(asked: &mut Survey, leaving: u32, options: &Options) {
    let mut tried: BTreeSet<String> = asked.silent.iter().cloned().collect();
    // The peers whose address was refused: it may not receive the credentials, or a different node responds there.
    let mut withheld = BTreeSet::new();
    while let Some(peer) = unasked(&asked.statuses)
        .find(|peer| !peer.api_address.is_empty() && tried.insert(peer.api_address.clone()))
    {
        match ask(&peer, asked.statuses[0].cluster_id, options).await {
            Ok((client, status)) => {
                asked.clients.push(client.for_work());
                asked.statuses.push(status);
            }
            Err(failure @ Error::Refused { .. }) => {
                withheld.insert(peer.node_id);
                options.warn(Warning::Failed(failure));
            }
            Err(failure) if peer.node_id != leaving => options.warn(Warning::Failed(failure)),
            // The leaving node may well be down.
            Err(_) => {}
        }
    }
    // A silent endpoint already fails the command. Its node id is unknown, so that node would be listed twice.
    if !asked.silent.is_empty() {
        return;
    }
    let missing = unasked(&asked.statuses)
        .filter(|peer| peer.node_id != leaving || withheld.contains(&leaving));
    let missing: BTreeSet<u32> = missing.map(|peer| peer.node_id).collect();
    let missing = missing.into_iter().map(|node| format!("node {node}"));
    asked.silent.extend(missing);
}

/// Returns the peers of these nodes that are not among them. A peer appears once for each node that lists it.
fn unasked(statuses: &[StatusResponse]) -> impl Iterator<Item = PeerStatus> + use<> {
    let asked: BTreeSet<u32> = statuses.iter().map(|status| status.node_id).collect();
    let peers = statuses.iter().flat_map(|status| &status.peers);
    let peers = peers.filter(|peer| !asked.contains(&peer.node_id));
    peers.cloned().collect::<Vec<_>>().into_iter()
}

/// Fetches a peer's status, and checks its identity. From this machine, an advertised address such as `127.0.0.1:8080` can lead
/// to a different node.
async fn ask(
    peer: &PeerStatus,
    cluster_id: u64,
    options: &Options,
) -> Result<(Client, StatusResponse), Error> {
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

impl Decommissioned {
    /// Fails if the node is still in groups, or if a silent node may know further groups.
    pub fn check_complete(self) -> Result<(), Error> {
        let Self {
            node, left, silent, ..
        } = self;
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
        Err(Error::Incomplete {
            what: "decommission",
            left: reasons.join("; "),
        })
    }
}
