//! The flags of `serve` for joining a cluster, and for the periodic check ("scrub") of the store's files.
//!
//! The help texts mention the cluster's *directory*. It is the Raft group that stores a record of each node and each group, and is
//! unrelated to a node's data directory. A node with a record is *enrolled*. The directory's *planner* places the replicas.
//!
//! A *seat* is a fixed number that identifies a machine. A machine with a new disk keeps its seat, but gets a new node id. To *found* a
//! cluster is to create its directory.

use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use multiraft_engine::traits::PeerAddress;
use multiraft_server_client::address::parse_host;
use multiraft_transport::credentials::SEAT_STRIDE;

use super::RAFT_PORT;
use super::args::heading;
use super::values::parse_period;

/// The maximum length of a zone's name. Kubernetes has the same limit for the value of a label.
const MAX_ZONE_BYTES: usize = 63;

#[derive(Debug, Clone, Args)]
pub(super) struct ClusterArgs {
    /// The failure domain of this node, such as a rack or an availability zone.
    ///
    /// The planner spreads the voters of each group over zones.
    #[arg(long, env = "MULTIRAFT_ZONE", value_name = "ZONE", value_parser = parse_zone, help_heading = heading::CLUSTER)]
    pub zone: Option<String>,
    /// The Raft addresses of nodes of the cluster to join, separated by commas.
    ///
    /// The cluster's directory binds this node's id to its data directory for ever. The node takes no new group until then.
    /// An enrolled node uses these addresses to find peers that have moved.
    #[arg(long, env = "MULTIRAFT_JOIN", value_name = "HOST[:PORT]", value_delimiter = ',', value_parser = parse_peer,
        help_heading = heading::CLUSTER)]
    pub join: Vec<PeerAddress>,
    /// A host name with the addresses of all running nodes, such as that of a headless Service.
    ///
    /// A new node asks these nodes too, so it finds its cluster when all nodes of --join have lost their disks.
    #[arg(long, env = "MULTIRAFT_JOIN_ANY", value_name = "HOST[:PORT]", value_parser = parse_peer, requires = "join",
        help_heading = heading::CLUSTER)]
    pub join_any: Option<PeerAddress>,
    /// A number in place of --node, for a machine that keeps its name when it loses its disk.
    ///
    /// With --join, each empty data directory in seat 3 gets the next free id of 3, 10003, 20003 and so on.
    #[arg(long, env = "MULTIRAFT_SEAT", value_name = "SEAT", value_parser = clap::value_parser!(u32).range(1..i64::from(SEAT_STRIDE)),
        help_heading = heading::CLUSTER)]
    pub seat: Option<u32>,
    /// An empty data directory in a seat waits for its id without a time limit.
    ///
    /// All seats of a new cluster can then start with the same --join. `cluster init --waiting-seat` lets one of them found it.
    #[arg(long, env = "MULTIRAFT_WAIT_FOR_CLUSTER", requires_all = ["seat", "join"], help_heading = heading::CLUSTER)]
    pub wait_for_cluster: bool,
    /// The time between two checks of all files of the store; 0 turns them off.
    ///
    /// A check reads at most 8MiB per second. A replica with a damaged file is refilled.
    #[arg(long, env = "MULTIRAFT_SCRUB_INTERVAL", value_name = "TIME", value_parser = parse_period,
        default_value = "6h", help_heading = heading::REPLICATION)]
    pub scrub_interval: Duration,
    /// A memory limit that the node cannot see, such as that of a container's parent; 0 means none.
    ///
    /// The node keeps within the lowest of this limit, those of its cgroups, and the machine's memory. The largest groups stop growing
    /// before it is reached.
    #[arg(long, env = "MULTIRAFT_MEMORY_LIMIT", value_name = "SIZE", value_parser = parse_memory_limit, help_heading = heading::LIMITS)]
    pub memory_limit: Option<ByteSize>,
}

/// Parses `--memory-limit`. Rejects a limit that is too small for any node, such as a number whose unit was forgotten. With such a limit,
/// the node would start but refuse every call.
fn parse_memory_limit(text: &str) -> Result<ByteSize, String> {
    const MINIMUM: ByteSize = ByteSize::mib(16);
    let size: ByteSize = text.parse().map_err(|_| "give a size, such as 4GiB")?;
    if size.as_u64() != 0 && size < MINIMUM {
        return Err(format!("give 0, or a size of at least {MINIMUM}"));
    }
    Ok(size)
}

fn parse_zone(text: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let zone = text.trim();
    (zone.len() <= MAX_ZONE_BYTES && zone.chars().all(is_plain))
        .then(|| zone.to_owned())
        .ok_or_else(|| {
            format!("write at most {MAX_ZONE_BYTES} letters, digits, dots, hyphens and underscores")
        })
}

fn parse_peer(text: &str) -> Result<PeerAddress, String> {
    let (host, port) = parse_host(text.trim())?;
    let port = port.unwrap_or(RAFT_PORT);
    Ok(PeerAddress { host, port })
}

#[cfg(test)]
#[test]
fn a_memory_limit_without_its_unit_is_refused() {
    for (text, is_valid) in [
        ("2048", false),
        ("many", false),
        ("0", true),
        ("64MiB", true),
    ] {
        assert_eq!(parse_memory_limit(text).is_ok(), is_valid, "{text}");
    }
}
