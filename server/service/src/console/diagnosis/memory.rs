//! Adds an entry to the web console's list of problems for a node that is running out of memory for its groups' indexes.
//!
//! A group's index is an in-memory map of its keys.

use multiraft_proto::console::{Health, Node, Problem};

use super::{about, label, problem, remedy};

/// Returns a problem if the node reports a memory shortage. The problem's [`Health`] value only serves as its severity.
pub(super) fn of_node(node: &Node) -> Option<Problem> {
    let shortage = node.memory_shortage.as_ref()?;
    // `stopped_groups` counts the groups that refuse new data because of the shortage.
    let (health, state, effect) = match shortage.stopped_groups {
        // `Quota` is the severity of a group that is close to its size limit.
        0 => (
            Health::Quota,
            "is running out of memory",
            "The groups with the largest indexes will stop growing.".to_owned(),
        ),
        // `NoLeader` is the severity of a group that accepts no writes.
        count => (
            Health::NoLeader,
            "has no memory for more keys",
            format!("Groups that can read and delete, but cannot write new data: {count}."),
        ),
    };
    let largest = label(shortage.largest_group, &shortage.largest_name);
    let memory_problem = problem(
        health,
        format!("Node {} {state}", node.node_id),
        format!("{effect} {largest} has the largest index."),
        // The second argument of `remedy` is a command to run. These remedies have none.
        vec![
            remedy("Delete keys of that group, and compact its history.", ""),
            remedy(
                "Or restart the node with more memory, or move groups to other nodes.",
                "",
            ),
        ],
    );
    Some(about(node.node_id, memory_problem))
}
