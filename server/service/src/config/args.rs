//! The flags of `serve`, which are also the fields of the configuration file.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use multiraft_logdb::{Compression, DEFAULT_SPARES};
use multiraft_server_client::address::parse_host;

use super::Retention;
use super::limit_args::LimitArgs;
use super::tls_args::{PeerArgs, TlsArgs};
use super::values::{
    parse_duration, parse_election_timeout, parse_listen_host, parse_period, parse_url,
};
use crate::config::{API_PORT, CLUSTER_ID, DEFAULT_GROUP, GROUP_DOMAIN, HOST, RAFT_PORT};

/// Runs one storage node until it is told to stop.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Each setting is taken from the first place that has it: flag, environment \
    variable, configuration file, default.\n\n\
    Examples:\n  \
    multiraft serve --node 1\n  \
    multiraft serve --node 2 --api-host 0.0.0.0 --insecure-clients\n  \
    multiraft serve --node 3 --config multiraft.json"
)]
pub struct ServeArgs {
    /// This node's id, from 1. No two nodes of a cluster share one.
    #[arg(long, env = "MULTIRAFT_NODE", value_name = "ID")]
    pub node: u32,
    /// A configuration file with a field for any of these flags: TOML or JSON.
    /// `multiraft config print` writes one, and marks what SIGHUP reloads.
    #[arg(long, env = "MULTIRAFT_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The address that the API listens on. The default lets only this machine in. Any other, such as 0.0.0.0 for all
    /// addresses of this machine, needs --trusted-ca-file or --insecure-clients.
    #[arg(long, env = "MULTIRAFT_API_HOST", value_name = "HOST", default_value = HOST,
        value_parser = parse_listen_host)]
    pub api_host: String,
    /// The port that the API listens on.
    #[arg(long, env = "MULTIRAFT_API_PORT", value_name = "PORT", default_value_t = API_PORT)]
    pub api_port: u16,
    /// The address that peers connect to for Raft. The default lets only this machine in. Any other, such as 0.0.0.0 for all
    /// addresses of this machine, needs --peer-cert-file or --insecure-peers.
    #[arg(long, env = "MULTIRAFT_RAFT_HOST", value_name = "HOST", default_value = HOST,
        value_parser = parse_listen_host)]
    pub raft_host: String,
    /// The port that peers connect to for Raft.
    #[arg(long, env = "MULTIRAFT_RAFT_PORT", value_name = "PORT", default_value_t = RAFT_PORT)]
    pub raft_port: u16,
    /// Where peers reach this node, if that is not where it listens: behind 0.0.0.0, an address
    /// translation or a proxy. Without a port: that of --raft-port.
    #[arg(long, env = "MULTIRAFT_RAFT_ADVERTISE", value_name = "HOST[:PORT]",
        value_parser = parse_host)]
    pub raft_advertise: Option<(String, Option<u16>)>,
    /// Where clients reach this node, if that is not where it listens. Others pass it on to clients that ask for the
    /// members of a group. Without a port: that of --api-port.
    #[arg(long, env = "MULTIRAFT_API_ADVERTISE", value_name = "HOST[:PORT]",
        value_parser = parse_host)]
    pub api_advertise: Option<(String, Option<u16>)>,
    /// The directory of all that the node stores. The default is data/node-ID.
    #[arg(long, env = "MULTIRAFT_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The cluster's id. Nodes of different clusters refuse each other.
    #[arg(long, env = "MULTIRAFT_CLUSTER_ID", value_name = "ID", default_value_t = CLUSTER_ID)]
    pub cluster_id: u64,
    /// Serve /metrics, /healthz and /readyz of the whole node on this port of --api-host, without certificates.
    #[arg(long, env = "MULTIRAFT_METRICS_PORT", value_name = "PORT")]
    pub metrics_port: Option<u16>,
    /// The group of a key-value request that names none.
    #[arg(long, env = "MULTIRAFT_DEFAULT_GROUP", value_name = "GROUP", default_value_t = DEFAULT_GROUP)]
    pub default_group: u32,
    /// A domain whose names are those of groups: with the default, orders.localhost leads to the group called orders.
    /// Several may be given, separated by commas.
    #[arg(long, env = "MULTIRAFT_GROUP_DOMAIN", value_name = "DOMAIN", value_delimiter = ',',
        default_value = GROUP_DOMAIN)]
    pub group_domain: Vec<String>,
    /// Hold at most so many bytes of writes that wait for their results, in all groups together. Beyond it
    /// clients are told that the node is busy.
    #[arg(
        long,
        env = "MULTIRAFT_QUEUE_SIZE",
        value_name = "SIZE",
        default_value = "256MiB"
    )]
    pub queue_size: ByteSize,
    /// The time between two heartbeats of a leader.
    #[arg(long, env = "MULTIRAFT_HEARTBEAT_PERIOD", value_name = "TIME", value_parser = parse_duration, default_value = "100ms")]
    pub heartbeat_period: Duration,
    /// The time without word from a leader after which a follower starts an election; at least three heartbeat periods.
    /// A number without a unit is milliseconds, as in etcd.
    #[arg(long, env = "MULTIRAFT_ELECTION_TIMEOUT", value_name = "TIME", value_parser = parse_election_timeout, default_value = "1s")]
    pub election_timeout: Duration,
    /// Keep a trace of where the time went for requests that take so long; 0: for none. The console shows them.
    #[arg(long, env = "MULTIRAFT_SLOW_REQUEST", value_name = "TIME", value_parser = parse_period, default_value = "100ms")]
    pub slow_request: Duration,
    /// Send those traces to this collector of OpenTelemetry, by OTLP over gRPC, as in `http://localhost:4317`.
    #[arg(long, env = "MULTIRAFT_OTLP_ENDPOINT", value_name = "URL", value_parser = parse_url)]
    pub otlp_endpoint: Option<String>,
    /// The interval at which the replicas of a group are compared, if the group was written to; 0s or off: never. A replica
    /// that differs from the majority gets the CORRUPT alarm and refuses its clients.
    #[arg(
        long,
        env = "MULTIRAFT_CORRUPT_CHECK_TIME",
        value_name = "TIME",
        value_parser = parse_period,
        default_value = "20s"
    )]
    pub corrupt_check_time: Duration,
    /// How long history is kept.
    #[command(flatten)]
    pub history: HistoryArgs,
    /// What clients and groups may take.
    #[command(flatten)]
    pub limits: LimitArgs,
    /// The certificates of the API.
    #[command(flatten)]
    pub tls: TlsArgs,
    /// How nodes know each other.
    #[command(flatten)]
    pub peers: PeerArgs,
    /// When snapshots are made, and how fast they travel.
    #[command(flatten)]
    pub snapshots: SnapshotArgs,
    /// How the log of all groups is stored.
    #[command(flatten)]
    pub segments: SegmentArgs,
    /// What is logged.
    #[command(flatten)]
    pub logging: LoggingArgs,
}

/// How long history is kept, by etcd's flags.
#[derive(Debug, Clone, Args)]
pub struct HistoryArgs {
    /// Keep no more history of each group than this: a time such as 1h30m, or a number of hours; with
    /// --auto-compaction-mode=revision a number of revisions. 0: all of it, until a client compacts it, as Kubernetes does.
    #[arg(
        long,
        env = "MULTIRAFT_AUTO_COMPACTION_RETENTION",
        value_name = "TIME",
        default_value = "0"
    )]
    pub auto_compaction_retention: String,
    /// What --auto-compaction-retention counts.
    #[arg(
        long,
        env = "MULTIRAFT_AUTO_COMPACTION_MODE",
        value_name = "MODE",
        value_enum,
        default_value_t = CompactionMode::Periodic
    )]
    pub auto_compaction_mode: CompactionMode,
}

/// See [`HistoryArgs::auto_compaction_mode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CompactionMode {
    /// Time.
    Periodic,
    /// Revisions.
    Revision,
}

impl HistoryArgs {
    /// `Ok(None)`: all history is kept. An error says what to write instead.
    pub fn retention(&self) -> Result<Option<Retention>, String> {
        let text = self.auto_compaction_retention.trim();
        let number = text.parse::<u32>();
        Ok(match (self.auto_compaction_mode, number) {
            (_, Ok(0)) => None,
            (CompactionMode::Periodic, Ok(hours)) => {
                Some(Retention::Time(Duration::from_secs(60 * 60) * hours))
            }
            (CompactionMode::Periodic, Err(_)) => {
                let time = parse_period(text)?;
                (!time.is_zero()).then_some(Retention::Time(time))
            }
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

/// When snapshots are made, and how fast they travel.
#[derive(Debug, Clone, Copy, Args)]
pub struct SnapshotArgs {
    /// Compact a group's log after so many applied entries.
    #[arg(
        long,
        env = "MULTIRAFT_SNAPSHOT_ENTRY_THRESHOLD",
        default_value = "100000",
        value_name = "ENTRIES"
    )]
    pub snapshot_entry_threshold: u64,
    /// Compact a group's log after so many bytes of applied entries, if that comes first.
    #[arg(
        long,
        env = "MULTIRAFT_SNAPSHOT_BYTE_THRESHOLD",
        default_value = "64MiB",
        value_name = "SIZE"
    )]
    pub snapshot_byte_threshold: ByteSize,
    /// Keep so many entries at each compaction, for members that are a little behind: farther behind,
    /// they are sent the whole state.
    #[arg(
        long,
        env = "MULTIRAFT_COMPACTION_RETAIN_ENTRIES",
        default_value = "1000",
        value_name = "ENTRIES"
    )]
    pub compaction_retain_entries: u64,
    /// Send all snapshots together with at most so many bytes a second, such as 20MiB; 0: no limit.
    #[arg(
        long,
        env = "MULTIRAFT_SNAPSHOT_RATE",
        value_name = "SIZE",
        default_value = "0"
    )]
    pub snapshot_rate: ByteSize,
}

/// How the log of all groups is stored.
#[derive(Debug, Clone, Copy, Args)]
pub struct SegmentArgs {
    /// The size of the files that the log of all groups is written to, from 64KiB to 1GiB.
    #[arg(
        long,
        env = "MULTIRAFT_SEGMENT_SIZE",
        value_name = "SIZE",
        default_value = "32MiB"
    )]
    pub segment_size: ByteSize,
    /// Keep so many used-up files of the log, to be written to again, and delete the others.
    #[arg(
        long,
        env = "MULTIRAFT_SPARE_SEGMENTS",
        value_name = "FILES",
        default_value_t = DEFAULT_SPARES
    )]
    pub spare_segments: u32,
    /// Make so many files of the log ahead of need, beside the next one; at most --spare-segments.
    #[arg(
        long,
        env = "MULTIRAFT_PREALLOCATED_SEGMENTS",
        value_name = "FILES",
        default_value_t = 0
    )]
    pub preallocated_segments: u32,
    /// How entries are stored in the log. Compression costs time for each entry, and helps where the
    /// disk is slow or small and the values are text.
    #[arg(
        long,
        env = "MULTIRAFT_ENTRY_COMPRESSION",
        value_name = "METHOD",
        default_value = "none"
    )]
    pub entry_compression: EntryCompression,
}

/// How entries are stored in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EntryCompression {
    /// As they are.
    None,
    /// Compressed with LZ4.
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

/// What a node logs, and how. Logs go to standard error.
#[derive(Debug, Clone, Args)]
pub struct LoggingArgs {
    /// The least important messages to log: error, warn, info, debug or trace. Single parts can
    /// have a level of their own, as in `info,multiraft_engine=debug`.
    #[arg(
        long,
        env = "MULTIRAFT_LOG_LEVEL",
        value_name = "LEVEL",
        default_value = "info"
    )]
    pub log_level: String,
    /// How to write log messages.
    #[arg(
        long,
        env = "MULTIRAFT_LOG_FORMAT",
        value_name = "FORMAT",
        default_value = "text"
    )]
    pub log_format: LogFormat,
}

/// How log messages are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// A readable line for each message.
    #[value(alias = "console")]
    Text,
    /// A JSON object for each message.
    Json,
}
