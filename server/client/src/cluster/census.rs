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
    let mut responses = BTreeMap::new();
    // The id of each node that the directory or a peer has mentioned.
    let mut known_ids = BTreeSet::new();
    // A queue of (node id, API address) pairs. It stays empty if the cluster has a directory.
    let mut unqueried = Vec::new();
    if let Some(directory) = Directory::if_any(what, options).await {
        known_ids.extend(directory.peers().iter().map(|peer| peer.node_id));
        let statuses = directory.statuses(&[]).await?;
        responses.extend(statuses.into_iter().map(|node| (node.node_id, node)));
    } else {
        // The id 0 is a placeholder, because an endpoint's node id is not known yet.
        unqueried.extend(options.endpoints.iter().map(|given| (0, given.clone())));
    }
    while !unqueried.is_empty() {
        let (id, endpoint) = unqueried.remove(0);
        if responses.contains_key(&id) {
            continue;
        }
        let query = async {
            // `connect_named` refuses a reported address that must not receive the client's token.
            let client = Client::connect_named(&endpoint, options).await?;
            client.status(&[]).await
        };
        match query.await {
            // This node has already responded at another address.
            Ok(node) if responses.contains_key(&node.node_id) => {}
            Ok(node) => {
                for peer in &node.peers {
                    known_ids.insert(peer.node_id);
                    if !peer.api_address.is_empty() {
                        unqueried.push((peer.node_id, peer.api_address.clone()));
                    }
                }
                responses.insert(node.node_id, node);
            }
            // No node has responded, and no address remains to try.
            Err(failure) if responses.is_empty() && unqueried.is_empty() => return Err(failure),
            Err(failure) => options.warn(Warning::Failed(failure)),
        }
    }
    // An invitation is a member with a special id, which reserves a place for a node that may not have started yet. Such a node is
    // expected to respond only if some peer reports an API address for it.
    let is_unstarted_invitation = |id| {
        let mut peers = responses.values().flat_map(|node| &node.peers);
        Invitation::of(id).is_some()
            && peers.all(|peer| peer.node_id != id || peer.api_address.is_empty())
    };
    let mut silent_ids = known_ids;
    silent_ids.retain(|id| !responses.contains_key(id) && !is_unstarted_invitation(*id));
    Ok((responses, silent_ids))
}
