//! `multiraft cluster version`.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::admin::StatusResponse;
use multiraft_server_client::Client;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::groups::Invitation;
use serde_json::json;

use crate::cli::status_table::table;
use crate::cli::{ConnectionArgs, Failure, escape, print_line};

/// Asks all nodes of the directory, or without one the endpoints and their peers. The exit code is 1 if one does not answer.
pub(super) async fn version(args: &ConnectionArgs) -> Result<(), Failure> {
    let mut open: Vec<_> = args
        .endpoint
        .iter()
        .map(|endpoint| (0, endpoint.clone()))
        .collect();
    let (mut nodes, mut silent) = (BTreeMap::new(), BTreeSet::new());
    if let Some(directory) = Directory::if_any("cluster version", &args.options()).await {
        open.clear();
        silent.extend(directory.peers().iter().map(|peer| peer.node_id));
        nodes.extend(
            directory
                .statuses(&[])
                .await?
                .into_iter()
                .map(|node| (node.node_id, node)),
        );
    }
    while !open.is_empty() {
        let (id, endpoint) = open.remove(0);
        if nodes.contains_key(&id) {
            continue;
        }
        match async {
            Client::connect_named(&endpoint, &args.options())
                .await?
                .status(&[])
                .await
        }
        .await
        {
            Ok(node) if nodes.contains_key(&node.node_id) => {}
            Ok(node) => {
                silent.extend(node.peers.iter().map(|peer| peer.node_id));
                let reached = node
                    .peers
                    .iter()
                    .filter(|peer| !peer.api_address.is_empty());
                open.extend(reached.map(|peer| (peer.node_id, peer.api_address.clone())));
                nodes.insert(node.node_id, node);
            }
            Err(failure) if nodes.is_empty() && open.is_empty() => return Err(failure.into()),
            Err(failure) => Failure::from(failure).report(),
        }
    }
    let is_unstarted = |id| {
        Invitation::of(id).is_some()
            && nodes
                .values()
                .flat_map(|node| &node.peers)
                .all(|peer| peer.node_id != id || peer.api_address.is_empty())
    };
    silent.retain(|id| !nodes.contains_key(id) && !is_unstarted(*id));
    show(&nodes, args)?;
    if silent.is_empty() {
        return Ok(());
    }
    Err(Failure::Incomplete {
        what: "cluster version",
        left: format!("the nodes {silent:?} did not answer"),
    })
}

fn show(nodes: &BTreeMap<u32, StatusResponse>, args: &ConnectionArgs) -> Result<(), Failure> {
    let mut rows = table(&[
        "node",
        "version",
        "peer protocol",
        "command format",
        "groups at an older format",
    ]);
    let (mut versions, mut waiting) = (BTreeSet::new(), 0);
    for (id, node) in nodes {
        // Nodes up to peer protocol 2.5 tell neither.
        let format = node.command_format.max(1);
        let protocol = if node.peer_protocol.is_empty() {
            "2.5 or older"
        } else {
            &node.peer_protocol
        };
        let older = node
            .groups
            .iter()
            .filter(|group| group.command_format.max(1) < format)
            .count();
        if args.json {
            let line = json!({"nodeId": id, "version": node.version, "peerProtocol": protocol, "commandFormat": format, "olderGroups": older});
            print_line(&line.to_string())?;
        }
        rows.add_row([
            id.to_string(),
            escape(node.version.as_bytes()),
            escape(protocol.as_bytes()),
            format.to_string(),
            older.to_string(),
        ]);
        versions.insert((&node.version, protocol, format));
        waiting += older;
    }
    let verdict = match (versions.len(), waiting) {
        _ if args.json => return Ok(()),
        (1, 0) => "These nodes have one version, and their groups use all its features.",
        (1, _) => {
            "These nodes have one version. Some groups wait for another member before they use its features."
        }
        _ => "The versions are mixed. Each group uses the features that all its members have.",
    };
    print_line(&format!("{rows}\n{verdict}"))
}
