//! A node's validated [`Config`].
//! Its sources, by rising precedence, are the defaults, the configuration file, the environment and the flags.
//!
//! [`Given::load`] merges these sources. The `Config` that it returns has passed [`Config::validate`].
//!
//! A new field in `Config` or `ClientLimits` would break the released API, so `Tuning` holds the newer public settings. `Config` and
//! `Tuning` are merged into the private `NodeSettings`, from which the node reads all its settings.
//!
//! A new setting needs a field in `NodeSettings`, a `#[doc(hidden)]` field in `Tuning`, and a flag in `config/cluster_args.rs`.

pub mod args;
mod backup_args;
mod cluster_args;
mod file;
pub mod limit_args;
mod limits;
mod log_filter;
mod member;
pub(crate) mod memory;
mod mode;
mod node_settings;
mod retention;
mod roles;
mod settings;
pub mod spelling;
#[cfg(test)]
mod tests;
pub mod tls_args;
mod tuning;
pub mod values;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_logdb::{Compression, DEFAULT_SPARES, Options};
use multiraft_transport::{CertificateFiles, SnapshotLimits};

use self::args::{SegmentArgs, ServeArgs, SnapshotArgs};
#[doc(hidden)]
pub use self::backup_args::{AccessArgs, BackupSettings};
#[doc(hidden)]
pub use self::file::decode_text;
pub(crate) use self::limits::is_at_quota;
pub use self::limits::{ClientLimits, Quota, Quotas, is_near_quota};
pub use self::member::{EtcdMember, Listen, TlsPolicy};
pub(crate) use self::mode::Mode;
pub(crate) use self::node_settings::{Identity, NodeSettings};
pub use self::retention::Retention;
pub use self::roles::{Role, Roles};
pub use self::settings::{Given, Settings};
pub use self::tuning::{DefaultGroup, Tuning};

/// The default address to listen on. Only the local machine reaches it, so it is safe without authentication.
pub const HOST: &str = "127.0.0.1";
/// The default port of the API.
pub const API_PORT: u16 = 8080;
/// The default port of the Raft transport.
pub const RAFT_PORT: u16 = 5000;
/// The default cluster id.
pub const CLUSTER_ID: u64 = 1;
/// The default group for a key-value request that selects none.
pub const DEFAULT_GROUP: u32 = 1;
/// A placeholder id that means "no group". It is used where a public type or a stored format requires an id.
pub(crate) const NO_GROUP: GroupId = GroupId(u32::MAX - 1);
/// The default domain whose host names select groups, as in `orders.localhost`.
pub const GROUP_DOMAIN: &str = "localhost";
/// The default common name of operators' certificates.
pub const OPERATOR: &str = "multiraft-operator";
/// The minimum number of heartbeat periods in an election timeout. One lost heartbeat must not start an election (Raft §5.6).
pub const HEARTBEATS_PER_ELECTION: u32 = 3;

/// The default interval between consistency checks of a group's replicas.
pub const CORRUPT_CHECK_TIME: Duration = Duration::from_secs(20);

/// The minimum of each memory budget, in bytes. A budget must hold several requests of the largest size.
pub const MIN_QUEUE_BYTES: u64 = 16 << 20;

/// The configuration of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The node's id.
    pub node: NodeId,
    /// The cluster's id. Nodes of different clusters refuse each other.
    pub cluster_id: u64,
    /// The address or host name that the API listens on.
    pub api_host: String,
    /// The port that the API listens on. 0 selects any free port.
    pub api_port: u16,
    /// The address or host name that the Raft transport listens on.
    pub raft_host: String,
    /// The port that the Raft transport listens on. 0 selects any free port.
    pub raft_port: u16,
    /// The host and port at which peers reach this node, if they differ from the listen address.
    /// The port defaults to `raft_port`.
    pub raft_advertise: Option<(String, Option<u16>)>,
    /// The host and port at which clients reach this node, if they differ from the listen address.
    /// The port defaults to `api_port`.
    pub api_advertise: Option<(String, Option<u16>)>,
    /// The certificates of the API. With `None`, the API is unencrypted.
    pub tls: Option<CertificateFiles>,
    /// How peers authenticate each other.
    pub peers: PeerIdentity,
    /// Whether other machines may reach the Raft port although it requires no certificates.
    pub insecure_peers: bool,
    /// Whether other machines may reach the API although it requires no certificates.
    pub insecure_clients: bool,
    /// The nodes whose connections are refused, even with valid credentials.
    pub refused_nodes: Vec<NodeId>,
    /// The role of each client name. Roles apply only with certificates or tokens.
    pub roles: Roles,
    /// The client names that may access the keys of all groups. `*` matches every name without a role.
    pub clients: Vec<String>,
    /// The file of bearer tokens and their client names.
    pub token_file: Option<PathBuf>,
    /// Whether a connection needs a certificate even if tokens are configured.
    pub client_cert_auth: bool,
    /// The budgets that all clients share.
    pub limits: ClientLimits,
    /// The minimum latency of a request whose trace is kept. Zero disables tracing.
    pub slow_request: Duration,
    /// The URL of an OpenTelemetry collector for the traces of slow requests.
    pub otlp_endpoint: Option<String>,
    /// The directory for all of the node's data.
    pub data_dir: PathBuf,
    /// The time between two heartbeats of a leader; default 100 ms.
    pub heartbeat_period: Duration,
    /// The time without a leader's messages after which a follower starts an election; default 1 s, at least
    /// [`HEARTBEATS_PER_ELECTION`] heartbeat periods.
    pub election_timeout: Duration,
    /// The budget for writes that await their results, in bytes, for all groups together; default 256 MiB.
    pub queue_bytes: u64,
    /// The storage quota and the rate limit of each group.
    pub quotas: Quotas,
    /// The interval between consistency checks of a group with new writes; default [`CORRUPT_CHECK_TIME`]. Zero disables them.
    pub corrupt_check_time: Duration,
    /// How much history automatic compaction keeps. The default, `None`, keeps all history until a client compacts it.
    pub retention: Option<Retention>,
    /// The number of applied entries that triggers compaction of a group's log; default 100,000.
    pub snapshot_entry_threshold: u64,
    /// The size of applied entries that triggers compaction of a group's log, in bytes; default 64 MiB.
    pub snapshot_bytes: u64,
    /// The rate limit for all snapshots that this node sends, in bytes per second; default 0, no limit.
    pub snapshot_rate: u64,
    /// The number of entries that log compaction keeps for lagging peers; default 1,000.
    pub compaction_retain_entries: u64,
    /// The size of a log segment, in bytes; default 32 MiB.
    pub segment_bytes: u64,
    /// The number of obsolete segments that are kept for reuse; default 8.
    pub spare_segments: u32,
    /// The number of segments that are created in advance; default 0.
    pub preallocated_segments: u32,
    /// The compression of log entries; default none.
    pub entry_compression: Compression,
    /// The port of the metrics page. `None` opens no such port.
    pub metrics_port: Option<u16>,
    /// The group for a key-value request that selects none.
    pub default_group: GroupId,
    /// The domains whose host names select groups, in lowercase. [`GROUP_DOMAIN`] is always among them.
    pub group_domains: Vec<String>,
}

/// How peers authenticate each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerIdentity {
    /// No authentication.
    None,
    /// A shared secret, which is in this file.
    Secret(PathBuf),
    /// Mutual TLS with these certificates.
    Certificates(CertificateFiles),
}

/// An invalid configuration. Each message says what to change.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum ConfigError {
    /// The file is missing or unreadable.
    #[error("cannot read the configuration file {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("--group-domain {0:?} is no domain: it has to be one like groups.example.com")]
    Domain(String),
    /// The file is not valid JSON.
    #[error("{}: not valid JSON: {source}", path.display())]
    Json {
        path: PathBuf,
        source: serde_json::Error,
    },
    /// The file is not valid TOML.
    #[error("{}: not valid TOML (the file must be TOML or JSON): {source}", path.display())]
    Toml {
        path: PathBuf,
        source: Box<toml::de::Error>,
    },
    /// The file is valid JSON, but not an object.
    #[error("{}: must be one object, {{\"dataDir\": …}}", path.display())]
    NoObject { path: PathBuf },
    /// The file has an unknown field.
    #[error("{}: there is no field `{field}`; the fields are the flags of `serve`, as `multiraft config print --node 1` lists them", path.display())]
    UnknownField { path: PathBuf, field: String },
    #[error("{}: field `{field}`: write text, a number, true or false, or a list of these", path.display())]
    Nested { path: PathBuf, field: String },
    /// The flags are invalid. The text comes from clap, or from a later check of the flags.
    #[error("{0}")]
    Flags(String),
    /// The file has a field twice, such as `dataDir` and `data_dir`.
    #[error("{}: field `{field}` is there twice; leave one out", path.display())]
    DuplicateField { path: PathBuf, field: String },
    /// A field has a value of the wrong type.
    #[error("{}: field `{field}`: {source}; {expected}", path.display())]
    Field {
        path: PathBuf,
        field: String,
        source: serde_json::Error,
        expected: &'static str,
    },
    /// A duration is negative or out of range.
    #[error("{}: field `{field}`: {seconds} s is no span of time; give a positive one", path.display())]
    Duration {
        path: PathBuf,
        field: &'static str,
        seconds: i64,
    },
    #[error("{0} is {1}: give at least 16MiB, or large values could not pass")]
    SmallBudget(&'static str, ByteSize),
    #[error("--auto-compaction-retention: {0}")]
    Retention(String),
    #[error("node 0 is no node: give this node an id from 1 with --node or MULTIRAFT_NODE")]
    NodeZero,
    #[error("group 0 is no group: give an id from 1 with --default-group")]
    DefaultGroupZero,
    #[error("{field} is zero: give a time such as \"{example}\"")]
    ZeroDuration {
        field: &'static str,
        example: &'static str,
    },
    #[error(
        "election_timeout {election:?} is shorter than {HEARTBEATS_PER_ELECTION} heartbeat \
         periods of {heartbeat:?}, so that lost heartbeats would start elections: raise it to at \
         least {minimum:?}, or lower heartbeat_period"
    )]
    ElectionTooShort {
        election: Duration,
        heartbeat: Duration,
        minimum: Duration,
    },
    #[error("{field} is zero: give a number from 1, or leave it out")]
    Zero { field: &'static str },
    #[error(
        "--snapshot-rate {rate} is so slow that transfers would be given up for it: give at least \
         {minimum}, or 0 for no limit"
    )]
    SlowSnapshots { rate: ByteSize, minimum: ByteSize },
    #[error("{flag} is {value}: allowed is {allowed}")]
    Log {
        flag: &'static str,
        value: u64,
        allowed: &'static str,
    },
    #[error("the log's options: {0}")]
    LogOptions(#[source] multiraft_logdb::Error),
    #[error(
        "--{port}-port 0 is drawn anew at each start: say with --{port}-advertise HOST:PORT which port the \
         others shall use"
    )]
    NoAdvertisedPort { port: &'static str },
    #[error(
        "--{flag} is an {scheme}:// URL, but that port {problem}; write HOST:PORT, or the other scheme"
    )]
    Scheme {
        flag: &'static str,
        scheme: &'static str,
        problem: &'static str,
    },
    #[error("{flag} is empty: give a value, or leave it out")]
    Empty { flag: &'static str },
    #[error("{first} and {second} are both port {port}: give each a port of its own")]
    SamePort {
        first: &'static str,
        second: &'static str,
        port: u16,
    },
}

/// Rewrites an error about the log's options, so that it names the flag.
fn log_error(error: multiraft_logdb::Error) -> ConfigError {
    let multiraft_logdb::Error::Options {
        option,
        value,
        allowed,
    } = error
    else {
        return ConfigError::LogOptions(error);
    };
    let flag = match option {
        "segment_bytes" => "--segment-size, in bytes,",
        "max_spares" => "--spare-segments",
        "preallocated" => "--preallocated-segments",
        other => other,
    };
    ConfigError::Log {
        flag,
        value,
        allowed,
    }
}

impl Config {
    /// Returns the default configuration for a node.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            cluster_id: CLUSTER_ID,
            api_host: HOST.to_owned(),
            api_port: API_PORT,
            raft_host: HOST.to_owned(),
            raft_port: RAFT_PORT,
            raft_advertise: None,
            api_advertise: None,
            tls: None,
            peers: PeerIdentity::None,
            insecure_peers: false,
            insecure_clients: false,
            refused_nodes: Vec::new(),
            roles: [(OPERATOR.to_owned(), Role::Operate)].into(),
            clients: Vec::new(),
            token_file: None,
            client_cert_auth: false,
            limits: ClientLimits::default(),
            slow_request: Duration::from_millis(100),
            otlp_endpoint: None,
            data_dir: PathBuf::from(format!("data/node-{node}")),
            heartbeat_period: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            queue_bytes: 256 << 20,
            quotas: Quotas::default(),
            corrupt_check_time: CORRUPT_CHECK_TIME,
            retention: None,
            snapshot_entry_threshold: 100_000,
            snapshot_bytes: 64 << 20,
            snapshot_rate: 0,
            compaction_retain_entries: 1_000,
            segment_bytes: 32 << 20,
            spare_segments: DEFAULT_SPARES,
            preallocated_segments: 0,
            entry_compression: Compression::None,
            metrics_port: None,
            default_group: GroupId(DEFAULT_GROUP),
            group_domains: vec![GROUP_DOMAIN.to_owned()],
        }
    }

    /// Builds and validates the configuration from the flags of `serve`.
    fn of(args: &ServeArgs) -> Result<Self, ConfigError> {
        let node = NodeId::new(args.node).ok_or(ConfigError::NodeZero)?;
        let mut config = Self::new(node);
        config.apply_args(args);
        config.retention = args.history.retention().map_err(ConfigError::Retention)?;
        config.validate()?;
        Ok(config)
    }

    fn apply_args(&mut self, args: &ServeArgs) {
        self.cluster_id = args.cluster_id;
        self.api_host.clone_from(&args.api_host);
        self.api_port = args.api_port;
        self.raft_host.clone_from(&args.raft_host);
        self.raft_port = args.raft_port;
        self.metrics_port = args.metrics_port;
        self.default_group = GroupId(args.default_group);
        self.queue_bytes = args.queue_size.as_u64();
        self.quotas = args.limits.quotas();
        self.heartbeat_period = args.heartbeat_period;
        self.election_timeout = args.election_timeout;
        self.slow_request = args.slow_request;
        self.otlp_endpoint.clone_from(&args.otlp_endpoint);
        self.corrupt_check_time = args.corrupt_check_time;
        self.raft_advertise.clone_from(&args.raft_advertise);
        self.api_advertise.clone_from(&args.api_advertise);
        self.tls = args.tls.files();
        self.peers = args.peers.identity();
        self.insecure_peers = args.peers.insecure_peers;
        self.insecure_clients = args.tls.insecure_clients;
        self.refused_nodes = args
            .peers
            .refuse_node
            .iter()
            .copied()
            .filter_map(NodeId::new)
            .collect();
        self.roles = args.tls.roles();
        self.clients.clone_from(&args.tls.client);
        self.token_file.clone_from(&args.tls.token_file);
        self.client_cert_auth = args.tls.client_cert_auth;
        self.limits = args.limits.clients();
        let domains = args.group_domain.iter();
        let given = domains.map(|domain| domain.trim().trim_matches('.').to_ascii_lowercase());
        self.group_domains.extend(given);
        self.group_domains.sort_unstable();
        self.group_domains.dedup();
        if let Some(data_dir) = &args.data_dir {
            self.data_dir.clone_from(data_dir);
        }
        let SnapshotArgs {
            snapshot_entry_threshold,
            snapshot_byte_threshold,
            compaction_retain_entries,
            snapshot_rate,
        } = args.snapshots;
        self.snapshot_rate = snapshot_rate.as_u64();
        let SegmentArgs {
            segment_size,
            spare_segments,
            preallocated_segments,
            entry_compression,
        } = args.segments;
        self.segment_bytes = segment_size.as_u64();
        self.spare_segments = spare_segments;
        self.preallocated_segments = preallocated_segments;
        self.entry_compression = entry_compression.into();
        self.snapshot_entry_threshold = snapshot_entry_threshold;
        self.snapshot_bytes = snapshot_byte_threshold.as_u64();
        self.compaction_retain_entries = compaction_retain_entries;
    }

    /// Returns the directory of the log.
    pub fn log_dir(&self) -> PathBuf {
        self.data_dir.join("log")
    }

    /// Checks the ranges of the settings, and the rules between them.
    ///
    /// # Errors
    /// Returns the first invalid setting, with advice on how to correct it.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check_times()?;
        for (field, value) in [
            ("snapshot_entry_threshold", self.snapshot_entry_threshold),
            ("--snapshot-byte-threshold", self.snapshot_bytes),
            ("--max-calls", self.limits.calls as u64),
            (
                "--max-concurrent-streams",
                u64::from(self.limits.concurrent_streams),
            ),
        ] {
            if value == 0 {
                return Err(ConfigError::Zero { field });
            }
        }
        let min_snapshot_rate = SnapshotLimits::default().min_bytes_per_second();
        for (flag, bytes) in [
            ("--queue-size", self.queue_bytes),
            ("--request-memory", self.limits.request_bytes as u64),
            ("--answer-memory", self.limits.answer_bytes as u64),
        ] {
            if bytes < MIN_QUEUE_BYTES {
                return Err(ConfigError::SmallBudget(flag, ByteSize(bytes)));
            }
        }
        if self.snapshot_rate != 0 && self.snapshot_rate < min_snapshot_rate {
            return Err(ConfigError::SlowSnapshots {
                rate: ByteSize(self.snapshot_rate),
                minimum: ByteSize(min_snapshot_rate),
            });
        }
        self.log_options(PathBuf::new())
            .validate()
            .map_err(log_error)?;
        for (port, number, advertised) in [
            ("raft", self.raft_port, &self.raft_advertise),
            ("api", self.api_port, &self.api_advertise),
        ] {
            // Port 0 selects another port at each start, so an advertised address must then state its port explicitly.
            if number == 0 && matches!(advertised, Some((_, None))) {
                return Err(ConfigError::NoAdvertisedPort { port });
            }
        }
        if self.default_group == GroupId(0) {
            return Err(ConfigError::DefaultGroupZero);
        }
        for (flag, is_empty) in [
            ("--api-host", self.api_host.is_empty()),
            ("--raft-host", self.raft_host.is_empty()),
            ("--data-dir", self.data_dir.as_os_str().is_empty()),
            (
                "--group-domain",
                self.group_domains.iter().any(String::is_empty),
            ),
        ] {
            if is_empty {
                return Err(ConfigError::Empty { flag });
            }
        }
        if let Some(role) = self.roles.get("") {
            return Err(ConfigError::Empty { flag: role.flag() });
        }
        let is_label = |label: &str| {
            let mut bytes = label.bytes();
            !label.is_empty()
                && bytes.all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
        };
        let mut domains = self.group_domains.iter();
        match domains.find(|domain| !domain.split('.').all(is_label)) {
            Some(domain) => Err(ConfigError::Domain(domain.clone())),
            None => self.check_ports(),
        }
    }

    /// Returns the options for opening the log in `dir`.
    pub fn log_options(&self, dir: PathBuf) -> Options {
        let identity = multiraft_logdb::Identity {
            cluster_id: self.cluster_id,
            node: self.node,
        };
        Options {
            segment_bytes: self.segment_bytes,
            max_spares: self.spare_segments,
            preallocated: self.preallocated_segments,
            compression: self.entry_compression,
            ..Options::new(dir, identity)
        }
    }

    fn check_times(&self) -> Result<(), ConfigError> {
        let (heartbeat, election) = (self.heartbeat_period, self.election_timeout);
        if heartbeat.is_zero() {
            return Err(ConfigError::ZeroDuration {
                field: "heartbeat_period",
                example: "0.1s",
            });
        }
        if election.is_zero() {
            return Err(ConfigError::ZeroDuration {
                field: "election_timeout",
                example: "1s",
            });
        }
        let minimum = heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION);
        if election < minimum {
            return Err(ConfigError::ElectionTooShort {
                election,
                heartbeat,
                minimum,
            });
        }
        Ok(())
    }

    /// Rejects two listeners with the same port. They could listen on different addresses, but a shared port is usually a mistake.
    fn check_ports(&self) -> Result<(), ConfigError> {
        let api = ("--api-port", self.api_port);
        let raft = ("--raft-port", self.raft_port);
        let metrics = ("--metrics-port", self.metrics_port.unwrap_or(0));
        for ((first, port), (second, other)) in [(api, raft), (api, metrics), (raft, metrics)] {
            if port == other && port != 0 {
                return Err(ConfigError::SamePort {
                    first,
                    second,
                    port,
                });
            }
        }
        Ok(())
    }
}
