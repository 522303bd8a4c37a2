//! Runs `cluster version`, which shows the nodes' versions and whether an upgrade is complete.
//!
//! A command format is a version of the encoding of log entries. A group uses a newer format once all its members support it.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::admin::StatusResponse;
use multiraft_server_client::cluster::all_statuses;
use serde_json::json;

use crate::cli::table::{fitted, table};
use crate::cli::{ConnectionArgs, Failure, escape, print_line, print_message};

/// Prints the versions of all nodes that respond. Fails afterwards if any node did not respond.
pub(super) async fn version(args: &ConnectionArgs) -> Result<(), Failure> {
    let (nodes, unresponsive) = all_statuses("cluster version", &args.options()).await?;
    print_versions(&nodes, args)?;
    if unresponsive.is_empty() {
        return Ok(());
    }
    Err(Failure::Incomplete {
        what: "cluster version",
        left: format!("the nodes {unresponsive:?} did not answer"),
    })
}

fn print_versions(
    nodes: &BTreeMap<u32, StatusResponse>,
    args: &ConnectionArgs,
) -> Result<(), Failure> {
    let mut rows = table(&[
        "node",
        "version",
        "peer protocol",
        "command format",
        "groups at an older format",
    ]);
    let (mut versions, mut total_older_groups) = (BTreeSet::new(), 0);
    for (id, node) in nodes {
        let (protocol, format) = (&node.peer_protocol, node.command_format);
        let older_groups = node
            .groups
            .iter()
            .filter(|group| group.command_format.max(1) < format)
            .count();
        if args.json {
            let line = json!({"nodeId": id, "version": node.version, "peerProtocol": protocol, "commandFormat": format, "olderGroups": older_groups});
            print_line(&line.to_string())?;
        }
        rows.add_row([
            id.to_string(),
            escape(node.version.as_bytes()),
            escape(protocol.as_bytes()),
            format.to_string(),
            older_groups.to_string(),
        ]);
        versions.insert((&node.version, protocol, format));
        total_older_groups += older_groups;
    }
    let summary = match (versions.len(), total_older_groups) {
        _ if args.json => return Ok(()),
        (1, 0) => "These nodes have one version, and their groups use all its features.",
        (1, _) => {
            "These nodes have one version. Some groups wait for another member before they use its features."
        }
        _ => "The versions are mixed. Each group uses the features that all its members have.",
    };
    // `fitted` renders the table for the terminal's width. The empty list means that it may hide no column.
    print_message(&format!("{}\n{summary}", fitted(rows, &[])))
}
