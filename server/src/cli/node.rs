//! Declares the subcommands of `multiraft node`, and dispatches each to its module.
//!
//! The directory (the cluster's metadata group) stores a mode for each node, such as maintenance. The API calls that mode `Wish`.

mod continue_without;
pub(super) mod event_line;
pub(super) mod node_args;
mod node_commands;
mod watch;

use clap::Subcommand;
use multiraft_proto::cluster::node_record::Wish;

use self::continue_without::{ContinueWithout, continue_without};
use self::node_args::{Decommission, MaintainArgs, NodeModeArgs};
use self::node_commands::set_mode;
use self::watch::Watch;
use super::{ConnectionArgs, DrainArgs, Failure, NodeStatusArgs, status_commands};

/// The subcommands of `multiraft node`, in the order of an operator's tasks: inspect, maintain and remove.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeSubcommand {
    /// List the nodes of the directory with their zones, health and load.
    #[command(
        after_long_help = "A node is silent after 10 seconds without a report, and dead after the cluster's --dead-after.\n\n\
        Example:\n  multiraft node list --endpoint a:8080"
    )]
    List(ConnectionArgs),
    /// Show the state, contents and peer connections of nodes.
    Status(NodeStatusArgs),
    /// Print a node's events, one per line.
    Watch(Watch),
    /// Transfer the leadership of all groups away from a node, for maintenance.
    Drain(DrainArgs),
    /// Keep a node's replicas in place while it is down for maintenance.
    Maintain(MaintainArgs),
    /// End the maintenance or the decommissioning of a node.
    #[command(after_long_help = "Example:\n  multiraft node activate 3")]
    Activate(NodeModeArgs),
    /// Let the groups that wait for absent nodes continue without them.
    ContinueWithout(ContinueWithout),
    /// Remove a node from all its groups.
    Decommission(Decommission),
    /// Permanently remove a node that is down, and replace its replicas at once.
    #[command(
        after_long_help = "A retired node cannot return, and its id is never used again. To remove a running node, use `node \
        decommission`.\n\n\
        Example:\n  multiraft node retire 3"
    )]
    Retire(NodeModeArgs),
}

impl NodeSubcommand {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        // The last argument of `set_mode` is the duration of the maintenance in milliseconds. The other modes pass 0.
        match self {
            Self::List(connection) => node_commands::list(&connection).await,
            Self::Status(args) => status_commands::nodes(args).await,
            Self::Watch(args) => watch::watch(args).await,
            Self::Drain(args) => node_commands::drain(args).await,
            Self::Maintain(args) => {
                set_mode("node maintain", &args.node, Wish::Maintenance, args.millis).await
            }
            Self::Activate(args) => set_mode("node activate", &args, Wish::Active, 0).await,
            Self::ContinueWithout(args) => continue_without(args).await,
            Self::Decommission(args) => node_commands::decommission(args).await,
            Self::Retire(args) => set_mode("node retire", &args, Wish::Retired, 0).await,
        }
    }
}
