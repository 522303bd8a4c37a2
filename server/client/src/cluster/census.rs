//! Collects the status of every node of a cluster, with or without a directory.
//!
//! The directory is the Raft group that stores the records of a cluster's nodes and groups.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::admin::StatusResponse;

use super::Directory;
use crate::groups::Invitation;
use crate::{Client, Error, Options, Warning};

/// Returns the status of each node, and the ids of the nodes that have not responded. `what` names the command in errors.
///
/// Without a directory, the function queries the endpoints in `options`, and then the peers that they report.
pub async fn all_statuses(
    what: &'static str,
    options: &Options,
) -> Result<(BTreeMap<u32, StatusResponse>, BTreeSet<u32>), Error> {
    // `silent` first collects all known node ids. The ids of the nodes that have responded are removed at the end.
    // `unqueried` is a queue of (node id, API address) pairs.
    let (mut nodes, mut silent, mut unqueried) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
    if let Some(directory) = Directory::if_any(what, options).await {
        silent.extend(directory.peers().iter().map(|peer| peer.node_id));
        let statuses = directory.statuses(&[]).await?;
        nodes.extend(statuses.into_iter().map(|node| (node.node_id, node)));
    } else {
        // The id 0 is a placeholder, because an endpoint's node id is not known yet.
        unqueried.extend(options.endpoints.iter().map(|given| (0, given.clone())));
    }
    while !unqueried.is_empty() {
        let (id, endpoint) = unqueried.remove(0);
        if nodes.contains_key(&id) {
            continue;
        }
        let query = async {
            // `connect_named` refuses a reported address that must not receive the client's token.
            let client = Client::connect_named(&endpoint, options).await?;
            client.status(&[]).await
        };
        match query.await {
            // This node has already responded at another address.
            Ok(node) if nodes.contains_key(&node.node_id) => {}
            Ok(node) => {
                for peer in &node.peers {
                    silent.insert(peer.node_id);
                    if !peer.api_address.is_empty() {
                        unqueried.push((peer.node_id, peer.api_address.clone()));
                    }
                }
                nodes.insert(node.node_id, node);
            }
            // No node has responded, and no address remains to try.
            Err(failure) if nodes.is_empty() && unqueried.is_empty() => return Err(failure),
            Err(failure) => options.warn(Warning::Failed(failure)),
        }
    }
    // An invitation is a placeholder member for a node that may not have started yet. An invitation counts as silent only if some node
    // reports an API address for it.
    let is_unstarted_invitation = |id| {
        let mut peers = nodes.values().flat_map(|node| &node.peers);
        Invitation::of(id).is_some()
            && peers.all(|peer| peer.node_id != id || peer.api_address.is_empty())
    };
    silent.retain(|id| !nodes.contains_key(id) && !is_unstarted_invitation(*id));
    Ok((nodes, silent))
}
