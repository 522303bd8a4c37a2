//! The arguments of `multiraft node`. Each subcommand takes its node either as a positional argument or as `--node`.
//!
//! The help texts mention the *directory*, the cluster's metadata group. A node is *enrolled* once the directory has recorded it,
//! and *retired* once it has left for good. The directory's *planner* moves replicas, except in groups that are *pinned*.

use clap::{Args, value_parser};

use crate::cli::progress::WaitArgs;
use crate::cli::record_text::parse_millis;
use crate::cli::{ConnectionArgs, NodeArgs};

/// The positional alternative to `--node`. The struct that declares `--node` must name its field `id`, to which `conflicts_with`
/// refers.
#[derive(Debug, Args)]
pub(crate) struct PositionalNode {
    /// The id of the node, instead of --node.
    #[arg(value_name = "NODE", conflicts_with = "id", value_parser = value_parser!(u32).range(1..))]
    node: Option<u32>,
}

impl PositionalNode {
    /// Returns the positional node id, or else the value of `--node`.
    pub(super) fn or_flag(&self, flag: Option<u32>) -> Option<u32> {
        self.node.or(flag)
    }
}

/// The arguments of the subcommands that set a node's mode, such as maintenance. The node id is required, and is never taken from
/// `--endpoint`.
#[derive(Debug, Args)]
pub(crate) struct NodeModeArgs {
    #[command(flatten)]
    positional: PositionalNode,
    /// The id of the node.
    #[arg(long = "node", value_name = "NODE", required_unless_present = "node", value_parser = value_parser!(u32).range(1..))]
    id: Option<u32>,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

impl NodeModeArgs {
    /// Returns the node id, in whichever of the two forms it was given.
    pub(super) fn node(&self) -> u32 {
        self.positional
            .or_flag(self.id)
            .expect("clap requires one form")
    }
}

/// The arguments of `multiraft node status`.
#[derive(Debug, Args)]
#[command(after_long_help = "Example:\n  multiraft node status --endpoint a:8080,b:8080,c:8080")]
pub(crate) struct NodeStatusArgs {
    /// The ids of the nodes to show, instead of --node.
    #[arg(value_name = "NODE", value_delimiter = ',', value_parser = value_parser!(u32).range(1..))]
    pub nodes: Vec<u32>,
    /// The ids of the nodes to show instead of the endpoints, separated by commas.
    ///
    /// An enrolled endpoint reaches every node of its cluster.
    #[arg(long = "node", value_name = "NODE", value_delimiter = ',', value_parser = value_parser!(u32).range(1..))]
    pub ids: Vec<u32>,
    /// How to reach the nodes.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft node drain`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "A drained node keeps serving, and can be elected again when another leader fails. For a rolling \
    restart, drain a node, restart it, and wait until it has caught up. Then continue with the next \
    node. A few seconds after its restart, a node takes back the leadership of the groups that it \
    should lead.\n\n\
    Example:\n  multiraft node drain 3 --endpoint a:8080"
)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub positional: PositionalNode,
    /// The node to drain.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `multiraft node maintain`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The node gets no new replicas, and its replicas are not replaced while it is down. The maintenance \
    ends after the time in --for, or with `node activate`.\n\n\
    Example:\n  multiraft node maintain 3 --for 2h"
)]
pub(crate) struct MaintainArgs {
    /// The length of the maintenance.
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = parse_millis)]
    pub millis: u64,
    #[command(flatten)]
    pub node: NodeModeArgs,
}

/// The arguments of `multiraft node decommission`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "In a cluster with a directory, the planner replaces each replica of the node before it removes that \
    replica. The subcommand waits until the node is retired and empty. It fails if the remaining groups cannot move, for \
    example because they are pinned. The node then stays in the mode `leaving`, until `node activate`.\n\n\
    Without a directory, the node is removed from its groups and not replaced. It need not be running. The \
    subcommand queries the endpoints, their peers, and the peers of \
    those.\n\n\
    A group that would lose data is left unchanged and reported, and the exit code is 1. Add other \
    members to such groups, then repeat the subcommand.\n\n\
    The exit code is also 1 if an endpoint or a peer does not respond, because groups may have been \
    missed. If the node itself is down, omit it from --endpoint. A --token is sent only to the \
    endpoints, so list all running nodes when you use one.\n\n\
    Example:\n  \
    multiraft node decommission 3 --endpoint a:8080,b:8080,c:8080"
)]
pub(crate) struct Decommission {
    #[command(flatten)]
    pub node: NodeModeArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
}
