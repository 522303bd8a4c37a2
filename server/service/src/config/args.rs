//! The flags of `serve`, which are also the fields of the configuration file.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use multiraft_logdb::{Compression, DEFAULT_SPARES};
use multiraft_server_client::address::parse_host;

use super::backup_args::BackupArgs;
use super::cluster_args::ClusterArgs;
use super::limit_args::LimitArgs;
use super::tls_args::{PeerArgs, TlsArgs};
use super::values::{
    parse_default_group, parse_duration, parse_election_timeout, parse_listen_host, parse_period,
    parse_url,
};
use super::{DefaultGroup, Retention};
use crate::config::{API_PORT, CLUSTER_ID, GROUP_DOMAIN, HOST, RAFT_PORT};

/// The headings of the help. Each flag sets its own heading, because the fields are ordered for `config print`, not for the help.
pub(super) mod heading {
    pub(in crate::config) const NODE: &str = "Node";
    pub(in crate::config) const CLUSTER: &str = "Cluster";
    pub(in crate::config) const NETWORK: &str = "Network";
    pub(in crate::config) const MONITORING: &str = "Monitoring";
    pub(in crate::config) const ROUTING: &str = "Group selection";
    pub(in crate::config) const LIMITS: &str = "Client limits";
    pub(in crate::config) const REPLICATION: &str = "Replication";
    pub(in crate::config) const HISTORY: &str = "History";
    pub(in crate::config) const QUOTAS: &str = "Group quotas and rate limits";
    pub(in crate::config) const CLIENT_TLS: &str = "Client TLS";
    pub(in crate::config) const ACCESS: &str = "Access control";
    pub(in crate::config) const PEERS: &str = "Peer security";
    pub(in crate::config) const SNAPSHOTS: &str = "Snapshots";
    pub(in crate::config) const WAL: &str = "Log storage";
    pub(in crate::config) const LOGGING: &str = "Logging";
}

/// The arguments of `multiraft serve`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "Each setting comes from the first source that has it: flag, environment variable, configuration \
    file, default.\n\n\
    Examples:\n  \
    multiraft serve --node 1\n  \
    multiraft serve --node 2 --api-host 0.0.0.0 --insecure-clients\n  \
    multiraft serve --node 3 --config multiraft.json"
)]
pub(super) struct ServeArgs {
    /// The id of this node, from 1.
    ///
    /// Each node of a cluster needs a unique id.
    #[arg(long, env = "MULTIRAFT_NODE", value_name = "ID",
        help_heading = heading::NODE)]
    pub node: u32,
    /// A configuration file in TOML or JSON.
    ///
    /// The file can have a field for each of the other flags. `multiraft config print` writes such a file and marks
    /// the settings that SIGHUP reloads.
    #[arg(long, env = "MULTIRAFT_CONFIG", value_name = "FILE",
        help_heading = heading::NODE)]
    pub config: Option<PathBuf>,
    /// The address on which the API listens.
    ///
    /// The default accepts only local connections. A non-loopback address, such as 0.0.0.0 for all interfaces,
    /// requires --trusted-ca-file or --insecure-clients.
    #[arg(long, env = "MULTIRAFT_API_HOST", value_name = "HOST", default_value = HOST,
        value_parser = parse_listen_host,
        help_heading = heading::NETWORK)]
    pub api_host: String,
    /// The port on which the API listens.
    #[arg(long, env = "MULTIRAFT_API_PORT", value_name = "PORT", default_value_t = API_PORT,
        help_heading = heading::NETWORK)]
    pub api_port: u16,
    /// The address on which the node listens for Raft peers.
    ///
    /// The default accepts only local connections. A non-loopback address, such as 0.0.0.0 for all interfaces,
    /// requires --peer-cert-file or --insecure-peers.
    #[arg(long, env = "MULTIRAFT_RAFT_HOST", value_name = "HOST", default_value = HOST,
        value_parser = parse_listen_host,
        help_heading = heading::NETWORK)]
    pub raft_host: String,
    /// The port on which the node listens for Raft peers.
    #[arg(long, env = "MULTIRAFT_RAFT_PORT", value_name = "PORT", default_value_t = RAFT_PORT,
        help_heading = heading::NETWORK)]
    pub raft_port: u16,
    /// The Raft address that peers use to reach this node.
    ///
    /// Set it if it differs from the listen address, as with 0.0.0.0, NAT or a proxy. The port defaults to
    /// --raft-port.
    #[arg(long, env = "MULTIRAFT_RAFT_ADVERTISE", value_name = "HOST[:PORT]",
        value_parser = parse_host,
        help_heading = heading::NETWORK)]
    pub raft_advertise: Option<(String, Option<u16>)>,
    /// The API address that clients use to reach this node.
    ///
    /// Set it if it differs from the listen address. Other nodes return it to clients that list a group's members.
    /// The port defaults to --api-port.
    #[arg(long, env = "MULTIRAFT_API_ADVERTISE", value_name = "HOST[:PORT]",
        value_parser = parse_host,
        help_heading = heading::NETWORK)]
    pub api_advertise: Option<(String, Option<u16>)>,
    /// The directory for all of the node's data.
    ///
    /// The default is data/node-ID.
    #[arg(long, env = "MULTIRAFT_DATA_DIR", value_name = "DIR",
        help_heading = heading::NODE)]
    pub data_dir: Option<PathBuf>,
    /// The id of the cluster.
    ///
    /// Nodes with different cluster ids reject each other.
    #[arg(long, env = "MULTIRAFT_CLUSTER_ID", value_name = "ID", default_value_t = CLUSTER_ID,
        help_heading = heading::NODE)]
    pub cluster_id: u64,
    /// The port for the node's /metrics and health checks.
    ///
    /// The port listens on --api-host and requires no certificate.
    #[arg(long, env = "MULTIRAFT_METRICS_PORT", value_name = "PORT",
        help_heading = heading::MONITORING)]
    pub metrics_port: Option<u16>,
    /// The group for key-value requests that select none: an id, a name, or `none`.
    ///
    /// With `none`, such requests are rejected. Without the flag, they are served only while the node knows exactly one
    /// tenant. A deleted tenant still counts.
    #[arg(long, env = "MULTIRAFT_DEFAULT_GROUP", value_name = "GROUP",
        value_parser = parse_default_group,
        help_heading = heading::ROUTING)]
    pub default_group: Option<DefaultGroup>,
    /// The domains whose host names select groups, separated by commas.
    ///
    /// With the default, orders.localhost selects the group named orders.
    #[arg(long, env = "MULTIRAFT_GROUP_DOMAIN", value_name = "DOMAIN", value_delimiter = ',',
        default_value = GROUP_DOMAIN,
        help_heading = heading::ROUTING)]
    pub group_domain: Vec<String>,
    /// The memory budget for writes that await their result. The default is lower on a node with little memory.
    ///
    /// All groups share the budget. When it is exhausted, the node rejects writes as busy.
    #[arg(
        long,
        env = "MULTIRAFT_QUEUE_SIZE",
        value_name = "SIZE",
        default_value = "256MiB",
        help_heading = heading::LIMITS
    )]
    pub queue_size: ByteSize,
    /// The interval between a leader's heartbeats.
    #[arg(long, env = "MULTIRAFT_HEARTBEAT_PERIOD", value_name = "TIME", value_parser = parse_duration, default_value = "100ms",
        help_heading = heading::REPLICATION)]
    pub heartbeat_period: Duration,
    /// The time without a leader's messages before a follower starts an election.
    ///
    /// The minimum is three heartbeat periods. A number without a unit means milliseconds, as in etcd.
    #[arg(long, env = "MULTIRAFT_ELECTION_TIMEOUT", value_name = "TIME", value_parser = parse_election_timeout, default_value = "1s",
        help_heading = heading::REPLICATION)]
    pub election_timeout: Duration,
    /// The latency from which a request's trace is kept.
    ///
    /// A trace records where the request spent its time. The console shows the traces. 0 disables tracing.
    #[arg(long, env = "MULTIRAFT_SLOW_REQUEST", value_name = "TIME", value_parser = parse_period, default_value = "100ms",
        help_heading = heading::MONITORING)]
    pub slow_request: Duration,
    /// The OpenTelemetry collector for traces of slow requests.
    ///
    /// The node sends the traces with OTLP over gRPC. An example is `http://localhost:4317`. A URL with a user is rejected.
    #[arg(long, env = "MULTIRAFT_OTLP_ENDPOINT", value_name = "URL", value_parser = parse_url, hide_env_values = true,
        help_heading = heading::MONITORING)]
    pub otlp_endpoint: Option<String>,
    /// The interval between consistency checks of a group's replicas.
    ///
    /// Only groups with new writes are checked. A replica that differs from the majority raises the CORRUPT alarm
    /// and rejects client requests. 0s or off disables the checks.
    #[arg(
        long,
        env = "MULTIRAFT_CORRUPT_CHECK_TIME",
        value_name = "TIME",
        value_parser = parse_period,
        default_value = "20s",
        help_heading = heading::REPLICATION
    )]
    pub corrupt_check_time: Duration,
    /// History retention.
    #[command(flatten)]
    pub history: HistoryArgs,
    /// Limits of clients and groups.
    #[command(flatten)]
    pub limits: LimitArgs,
    /// TLS and access control of the API.
    #[command(flatten)]
    pub tls: TlsArgs,
    /// Peer authentication.
    #[command(flatten)]
    pub peers: PeerArgs,
    /// Snapshots and log compaction.
    #[command(flatten)]
    pub snapshots: SnapshotArgs,
    /// Storage of the write-ahead log.
    #[command(flatten)]
    pub segments: SegmentArgs,
    /// Log messages.
    #[command(flatten)]
    pub logging: LoggingArgs,
    /// Joining a cluster.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The continuous backup.
    #[command(flatten)]
    pub backup: BackupArgs,
}

/// History retention, with etcd's flags.
#[derive(Debug, Clone, Args)]
pub struct HistoryArgs {
    /// The amount of history that each group keeps.
    ///
    /// The value is a duration, such as 1h30m, or a number of hours. With --auto-compaction-mode=revision, it is a
    /// number of revisions. 0 keeps all history until a client compacts it, as Kubernetes does.
    #[arg(
        long,
        env = "MULTIRAFT_AUTO_COMPACTION_RETENTION",
        value_name = "TIME",
        default_value = "0",
        help_heading = heading::HISTORY
    )]
    pub auto_compaction_retention: String,
    /// The unit of --auto-compaction-retention.
    #[arg(
        long,
        env = "MULTIRAFT_AUTO_COMPACTION_MODE",
        value_name = "MODE",
        value_enum,
        default_value_t = CompactionMode::Periodic,
        help_heading = heading::HISTORY
    )]
    pub auto_compaction_mode: CompactionMode,
}

/// See [`HistoryArgs::auto_compaction_mode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CompactionMode {
    /// A duration.
    Periodic,
    /// A number of revisions.
    Revision,
}

impl HistoryArgs {
    /// Returns the retention, or `None` if all history is kept. An error tells the user what to write instead.
    pub fn retention(&self) -> Result<Option<Retention>, String> {
        let text = self.auto_compaction_retention.trim();
        let number = text.parse::<u32>();
        Ok(match (self.auto_compaction_mode, number) {
            (_, Ok(0)) => None,
            (CompactionMode::Periodic, Ok(hours)) => {
                Some(Retention::Time(Duration::from_hours(1) * hours))
            }
            (CompactionMode::Periodic, Err(_)) => {
                let time = parse_period(text)?;
                (!time.is_zero()).then_some(Retention::Time(time))
            }
            // A zero duration, such as `0s` or `off`, disables compaction in this mode too.
            (CompactionMode::Revision, Err(_)) if parse_period(text) == Ok(Duration::ZERO) => None,
            (CompactionMode::Revision, Ok(kept)) => Some(Retention::Revisions(kept.into())),
            (CompactionMode::Revision, Err(_)) => {
                return Err(
                    "with --auto-compaction-mode=revision write a number, as in 1000".to_owned(),
                );
            }
        })
    }
}

/// Snapshots and log compaction.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct SnapshotArgs {
    /// The number of applied entries that triggers compaction of a group's log.
    #[arg(
        long,
        env = "MULTIRAFT_SNAPSHOT_ENTRY_THRESHOLD",
        default_value = "100000",
        value_name = "ENTRIES",
        help_heading = heading::SNAPSHOTS
    )]
    pub snapshot_entry_threshold: u64,
    /// The size of applied entries that triggers compaction of a group's log.
    ///
    /// Compaction starts at this size or at --snapshot-entry-threshold, whichever comes first.
    #[arg(
        long,
        env = "MULTIRAFT_SNAPSHOT_BYTE_THRESHOLD",
        default_value = "64MiB",
        value_name = "SIZE",
        help_heading = heading::SNAPSHOTS
    )]
    pub snapshot_byte_threshold: ByteSize,
    /// The number of entries that log compaction keeps for lagging members.
    ///
    /// A member that lags further receives a snapshot of the whole state.
    #[arg(
        long,
        env = "MULTIRAFT_COMPACTION_RETAIN_ENTRIES",
        default_value = "1000",
        value_name = "ENTRIES",
        help_heading = heading::SNAPSHOTS
    )]
    pub compaction_retain_entries: u64,
    /// The rate limit for sending snapshots, in bytes per second.
    ///
    /// All of the node's snapshots share the limit. An example is 20MiB. 0 means no limit.
    #[arg(
        long,
        env = "MULTIRAFT_SNAPSHOT_RATE",
        value_name = "SIZE",
        default_value = "0",
        help_heading = heading::SNAPSHOTS
    )]
    pub snapshot_rate: ByteSize,
}

/// Storage of the write-ahead log, which all groups share.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct SegmentArgs {
    /// The size of a segment file of the shared log, from 64KiB to 1GiB.
    #[arg(
        long,
        env = "MULTIRAFT_SEGMENT_SIZE",
        value_name = "SIZE",
        default_value = "32MiB",
        help_heading = heading::WAL
    )]
    pub segment_size: ByteSize,
    /// The number of obsolete log segments that are kept for reuse.
    ///
    /// The node deletes all other obsolete segments.
    #[arg(
        long,
        env = "MULTIRAFT_SPARE_SEGMENTS",
        value_name = "FILES",
        default_value_t = DEFAULT_SPARES,
        help_heading = heading::WAL
    )]
    pub spare_segments: u32,
    /// The number of log segments that are created in advance.
    ///
    /// These are in addition to the next segment. The maximum is --spare-segments.
    #[arg(
        long,
        env = "MULTIRAFT_PREALLOCATED_SEGMENTS",
        value_name = "FILES",
        default_value_t = 0,
        help_heading = heading::WAL
    )]
    pub preallocated_segments: u32,
    /// The compression method for log entries.
    ///
    /// Compression costs CPU time for each entry. It helps if the values are text and the disk is slow or small.
    #[arg(
        long,
        env = "MULTIRAFT_ENTRY_COMPRESSION",
        value_name = "METHOD",
        default_value = "none",
        help_heading = heading::WAL
    )]
    pub entry_compression: EntryCompression,
}

/// The compression method for log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum EntryCompression {
    /// No compression.
    None,
    /// LZ4 compression.
    Lz4,
}

impl From<EntryCompression> for Compression {
    fn from(value: EntryCompression) -> Self {
        match value {
            EntryCompression::None => Self::None,
            EntryCompression::Lz4 => Self::Lz4,
        }
    }
}

/// The level and format of log messages, which go to standard error.
#[derive(Debug, Clone, Args)]
pub struct LoggingArgs {
    /// The lowest level that is logged: error, warn, info, debug or trace.
    ///
    /// A module can have its own level, as in `info,multiraft_engine=debug`.
    #[arg(
        long,
        env = "MULTIRAFT_LOG_LEVEL",
        value_name = "LEVEL",
        default_value = "info",
        help_heading = heading::LOGGING
    )]
    pub log_level: String,
    /// The format of log messages.
    #[arg(
        long,
        env = "MULTIRAFT_LOG_FORMAT",
        value_name = "FORMAT",
        default_value = "text",
        help_heading = heading::LOGGING
    )]
    pub log_format: LogFormat,
}

/// The format of log messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// One line of text for each message.
    #[value(alias = "console")]
    Text,
    /// One JSON object for each message.
    Json,
}
