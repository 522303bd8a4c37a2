//! Diagnoses a node that speaks another version of the peer protocol than the console's node.

use multiraft_proto::console::{Health, Node, Problem};
use multiraft_transport::handshake::{UPGRADE_STEP, VERSION};

use super::{about, problem, remedy};

/// Returns the problem of a node with another version. It replaces the problem that the node is down.
pub(super) fn of_node(node: &Node) -> Option<Problem> {
    let (id, theirs) = (node.node_id, node.other_protocol?);
    let title = format!("Node {id} speaks peer protocol {theirs}, and this node {VERSION}");
    let cause = "Nodes with different protocols refuse each other.";
    let upgrade = remedy(format!("To connect them, {UPGRADE_STEP}."), "");
    Some(about(
        id,
        problem(Health::NoLeader, title, cause, vec![upgrade]),
    ))
}
