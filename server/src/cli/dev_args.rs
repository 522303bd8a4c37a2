//! The arguments of `dev`.

use std::path::PathBuf;

use clap::Args;

use super::LoggingArgs;

/// In `dev`, a node's Raft port is this much above its API port.
pub const RAFT_PORT_OFFSET: u16 = 100;

/// The arguments of `multiraft dev`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Ports, all on 127.0.0.1: node i serves its API on BASE + i and Raft on \
    BASE + 100 + i; with the default, node 1 has API 7401 and Raft 7501.\n\n\
    Examples:\n  \
    multiraft dev\n  \
    multiraft dev --nodes 5 --groups 1000 --fresh\n  \
    multiraft kv put --endpoint 127.0.0.1:7401 greeting hello"
)]
pub struct DevArgs {
    /// The number of nodes.
    #[arg(long, env = "MULTIRAFT_NODES", default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..i64::from(RAFT_PORT_OFFSET)))]
    pub nodes: u16,
    /// The number of groups, each with a replica on every node.
    #[arg(long, env = "MULTIRAFT_GROUPS", default_value_t = 16)]
    pub groups: u32,
    /// The directory of all that the nodes store, one directory in it for each node. The data directory
    /// of a server, `MULTIRAFT_DATA_DIR`, is never meant.
    #[arg(
        long,
        env = "MULTIRAFT_DEV_DATA_DIR",
        value_name = "DIR",
        default_value = "multiraft-data"
    )]
    pub data_dir: PathBuf,
    /// The port below the first: node i serves its API on BASE + i and Raft on BASE + 100 + i.
    #[arg(long, env = "MULTIRAFT_BASE_PORT", value_name = "BASE", default_value_t = 7400,
        value_parser = clap::value_parser!(u16).range(1..=65_336))]
    pub base_port: u16,
    /// Delete what an earlier run left in the data directory, and start anew.
    #[arg(long)]
    pub fresh: bool,
    /// What is logged.
    #[command(flatten)]
    pub logging: LoggingArgs,
}
