//! Adds an entry to the web console's list of problems for a node whose clock differs from those of its peers.

use std::time::Duration;

use multiraft_proto::console::{Health, Node, Problem};

use super::{about, problem, remedy};

/// Returns a problem if the node's clock is off by a second or more, after rounding. The offset is shown in seconds below two
/// minutes, in minutes below two hours, and otherwise in hours.
///
/// `Health::Degraded` only gives the problem's severity. `about` attributes the problem to the node.
pub(super) fn of_node(node: &Node) -> Option<Problem> {
    let (id, offset) = (node.node_id, node.clock_offset_seconds);
    let amount = match Duration::try_from_secs_f64(offset.abs().round())
        .ok()?
        .as_secs()
    {
        0 => return None,
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    };
    let direction = if offset < 0.0 { "behind" } else { "ahead of" };
    let clock_problem = problem(
        Health::Degraded,
        format!("Node {id} has a clock that is {amount} {direction} its peers"),
        "It may refuse its peers' certificates. Its backups and tokens have wrong times unless two peers outvote it.",
        vec![remedy(
            "Check the time synchronisation of its machine. The node needs no restart.",
            "timedatectl status",
        )],
    );
    Some(about(id, clock_problem))
}
