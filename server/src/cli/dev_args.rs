//! The arguments of `multiraft dev`, which runs a whole cluster on this host for development.
//!
//! In the help text, the directory in "a cluster with a directory" is the cluster's metadata group, not a folder. Its planner
//! chooses the nodes of each group. A pinned group stays on the nodes that it was created on.

use std::path::PathBuf;

use clap::Args;
use multiraft_server_service::config::args::LoggingArgs;

/// The difference between a node's Raft port and its API port in `multiraft dev`.
pub(crate) const RAFT_PORT_OFFSET: u16 = 100;

/// The arguments of `multiraft dev`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "All nodes listen on 127.0.0.1. Node i serves its API on port BASE + i and Raft on port BASE + 100 \
    + i. By default, node 1 uses 7401 for the API and 7501 for Raft.\n\n\
    The nodes share one host, so a group with the dedicated port P listens on port P + i - 1 on node i. Group 1 gets P = BASE + 51: \
    by default, 7451 on node 1 and 7452 on node 2.\n\n\
    In a new data directory, the nodes form a cluster with a directory, in the zones a, b and c. The numbered groups are \
    pinned to all nodes. The planner places named groups.\n\n\
    Examples:\n  \
    multiraft dev\n  \
    multiraft dev --nodes 5 --groups 1000 --fresh\n  \
    multiraft kv put --endpoint 127.0.0.1:7401 greeting hello"
)]
pub(crate) struct DevArgs {
    /// The number of nodes.
    #[arg(long, env = "MULTIRAFT_NODES", default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..i64::from(RAFT_PORT_OFFSET)))]
    pub nodes: u16,
    /// The number of groups, each with a replica on every node.
    #[arg(long, env = "MULTIRAFT_GROUPS", default_value_t = 16)]
    pub groups: u32,
    /// The directory for all data, with one subdirectory for each node.
    ///
    /// `MULTIRAFT_DATA_DIR`, which names a server's data directory, is ignored.
    #[arg(
        long,
        env = "MULTIRAFT_DEV_DATA_DIR",
        value_name = "DIR",
        default_value = "multiraft-data"
    )]
    pub data_dir: PathBuf,
    /// The base of the nodes' port numbers.
    ///
    /// Node i serves its API on port BASE + i and Raft on port BASE + 100 + i.
    #[arg(long, env = "MULTIRAFT_BASE_PORT", value_name = "BASE", default_value_t = 7400,
        value_parser = clap::value_parser!(u16).range(1..=65_336))]
    pub base_port: u16,
    /// Delete the data of earlier runs from the data directory before starting.
    #[arg(long)]
    pub fresh: bool,
    /// Log messages.
    #[command(flatten)]
    pub logging: LoggingArgs,
}
