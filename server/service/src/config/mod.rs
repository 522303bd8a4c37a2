//! A node's validated [`Config`].
//! Its sources, by rising precedence, are the defaults, the configuration file, the environment and the flags.
//!
//! [`Given::load`] merges these sources. The `Config` that it returns has passed [`Config::validate`].
//!
//! A new setting needs a field in `Config`, a flag in one of the `args` modules, and a line in `Config::of`.

pub mod args;
mod backup_args;
mod cluster_args;
mod file;
mod limit_args;
mod limits;
mod log_filter;
mod member;
pub(crate) mod memory;
mod mode;
mod retention;
mod roles;
mod settings;
pub mod spelling;
#[cfg(test)]
mod tests;
mod tls_args;
pub mod values;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::check::{MAX_REQUEST_BYTES, MAX_TXN_OPS};
use multiraft_logdb::{Compression, DEFAULT_SPARES, Options};
use multiraft_server_client::GroupRef;
use multiraft_server_client::address::has_user;
use multiraft_transport::{CertificateFiles, SnapshotLimits};

use self::args::ServeArgs;
pub use self::backup_args::{AccessArgs, BackupSettings};
pub use self::file::decode_text;
pub use self::limits::{ClientLimits, Quota, Quotas};
pub(crate) use self::limits::{is_at_quota, is_near_quota};
pub use self::member::{EtcdMember, Listen, TlsPolicy};
pub use self::mode::Mode;
pub use self::retention::Retention;
pub use self::roles::{Role, Roles};
pub use self::settings::{Given, Settings};

/// The default address to listen on. Only the local machine reaches it, so it is safe without authentication.
pub const HOST: &str = "127.0.0.1";
/// The default port of the API.
pub const API_PORT: u16 = 8080;
/// The default port of the Raft transport.
pub const RAFT_PORT: u16 = 5000;
/// The default cluster id.
pub const CLUSTER_ID: u64 = 1;
/// A placeholder id that means "no group". It is used where a message or a stored format requires an id.
pub(crate) const NO_GROUP: GroupId = GroupId(u32::MAX - 1);
/// The default domain whose host names select groups, as in `orders.localhost`.
pub const GROUP_DOMAIN: &str = "localhost";
/// The default common name of operators' certificates.
pub const OPERATOR: &str = "multiraft-operator";
/// The minimum number of heartbeat periods in an election timeout. One lost heartbeat must not start an election (Raft §5.6).
const HEARTBEATS_PER_ELECTION: u32 = 3;

/// The default interval between consistency checks of a group's replicas.
const CORRUPT_CHECK_TIME: Duration = Duration::from_secs(20);

/// The minimum of each memory budget, in bytes. A budget must hold several requests of the largest size.
const MIN_QUEUE_BYTES: u64 = 16 << 20;

/// The minimum interval between a watcher's progress notifications. A shorter setting is raised to this value, as in etcd.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The lower bound for the size limit of gRPC messages.
const MIN_MESSAGE_BYTES: usize = 4 << 20;
/// A request that exceeds `max_request_bytes` by up to this margin gets etcd's "request is too large" error, instead of
/// gRPC's error for an oversized message.
const MESSAGE_MARGIN_BYTES: usize = 512 << 10;

/// The configuration of one node.
///
/// A running node keeps the configuration of its start. A reload updates the running components, and leaves that value unchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a switch of `serve`")]
pub struct Config {
    /// The node's id. With [`Self::has_seat`], it is the seat's number until the starting node has determined its id.
    pub node: NodeId,
    /// Whether the operator has given the machine a fixed number, its *seat* (`--seat`), in place of an id. The machine gets a new
    /// node id with each new disk. The seat's number is also the node id of the first disk.
    pub has_seat: bool,
    /// Whether the node hosts many groups, or runs as an etcd member with one group.
    pub mode: Mode,
    /// The node's failure domain, such as a rack. It is empty if none was given.
    pub zone: String,
    /// The Raft addresses of the nodes through which this node joins the cluster.
    pub join: Vec<PeerAddress>,
    /// A host name that resolves to further nodes to join through.
    pub join_any: Option<PeerAddress>,
    /// Whether a node with a seat and an empty disk waits without a time limit. The wait ends when the cluster assigns an id, or when
    /// an operator tells the node to create the cluster.
    pub waits_for_cluster: bool,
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
    /// three heartbeat periods.
    pub election_timeout: Duration,
    /// The budget for writes that await their results, in bytes, for all groups together; default 256 MiB.
    pub queue_bytes: u64,
    /// The storage quota and the rate limit of each group.
    pub quotas: Quotas,
    /// The interval between consistency checks of a group with new writes; default 20 s. Zero disables them.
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
    pub default_group: DefaultGroup,
    /// The domains whose host names select groups, in lowercase. [`GROUP_DOMAIN`] is always among them.
    pub group_domains: Vec<String>,
    /// The number that this node adds to the port of each group that has a dedicated client port.
    pub group_port_offset: u16,
    /// The bytes for indexes, caches and buffers together (`--memory`). `None`: half of the machine's or cgroup's memory.
    pub memory: Option<u64>,
    /// A limit on the process's memory that the node cannot read from its cgroups (`--memory-limit`), in bytes.
    pub memory_limit: Option<u64>,
    /// The flags of the memory budgets that the operator has set, even to their defaults. The other budgets follow the memory.
    pub given_budgets: Vec<&'static str>,
    /// The maximum number of open streams of all clients. `None`: it is derived from the memory.
    pub max_streams: Option<usize>,
    /// The maximum number of comparisons, and of operations in each branch, of a transaction.
    pub max_txn_ops: usize,
    /// The largest write, in bytes.
    pub max_request_bytes: usize,
    /// The time without events after which a watcher gets a progress notification, if it asked for them; default 60 s.
    pub watch_progress_interval: Duration,
    /// The minimum time between the starts of two scrubs, which check the store's files for damage. Zero disables scrubbing.
    pub scrub_interval: Duration,
    /// The settings of the continuous backup. `None`: the node has no bucket.
    pub backup: Option<BackupSettings>,
}

/// The group for a key-value request that selects none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum DefaultGroup {
    /// The only tenant that the node knows. Such a request is refused once the node knows a second one.
    #[default]
    SoleTenant,
    /// No group: such a request is refused.
    None,
    /// The group that the operator has named.
    Named(GroupRef),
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
    /// The message does not quote the URL, which may have a password.
    #[error("{flag} has a user in its URL, which the node would show and never send: leave it out")]
    UrlWithUser { flag: &'static str },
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

fn default_data_dir(node: NodeId) -> PathBuf {
    format!("data/node-{node}").into()
}

/// Returns the given domains and [`GROUP_DOMAIN`], in lowercase, sorted and without duplicates.
fn normalise_domains(given: &[String]) -> Vec<String> {
    let given = given.iter().map(|domain| domain.trim().trim_matches('.'));
    let domains = given.chain([GROUP_DOMAIN]).map(str::to_ascii_lowercase);
    domains.collect::<BTreeSet<_>>().into_iter().collect()
}

/// The configuration for services that run without a node.
impl Default for Config {
    fn default() -> Self {
        Self::new(NodeId::new(1).expect("1 is an id"))
    }
}

impl Config {
    /// Returns the default configuration for a node.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            has_seat: false,
            mode: Mode::Groups,
            zone: String::new(),
            join: Vec::new(),
            join_any: None,
            waits_for_cluster: false,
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
            data_dir: default_data_dir(node),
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
            default_group: DefaultGroup::SoleTenant,
            group_domains: vec![GROUP_DOMAIN.to_owned()],
            group_port_offset: 0,
            memory: None,
            memory_limit: None,
            given_budgets: Vec::new(),
            max_streams: None,
            max_txn_ops: MAX_TXN_OPS,
            max_request_bytes: MAX_REQUEST_BYTES,
            watch_progress_interval: Duration::from_secs(60),
            scrub_interval: Duration::from_hours(6),
            backup: None,
        }
    }

    /// Builds and validates the configuration from the flags of `serve`.
    fn of(args: ServeArgs, given_budgets: Vec<&'static str>) -> Result<Self, ConfigError> {
        let node = NodeId::new(args.node).ok_or(ConfigError::NodeZero)?;
        let config = Self {
            node,
            has_seat: args.cluster.seat.is_some(),
            mode: Mode::Groups,
            zone: args.cluster.zone.unwrap_or_default(),
            join: args.cluster.join,
            join_any: args.cluster.join_any,
            waits_for_cluster: args.cluster.wait_for_cluster,
            cluster_id: args.cluster_id,
            api_host: args.api_host,
            api_port: args.api_port,
            raft_host: args.raft_host,
            raft_port: args.raft_port,
            raft_advertise: args.raft_advertise,
            api_advertise: args.api_advertise,
            tls: args.tls.files(),
            peers: args.peers.identity(),
            insecure_peers: args.peers.insecure_peers,
            insecure_clients: args.tls.insecure_clients,
            refused_nodes: (args.peers.refuse_node.into_iter())
                .filter_map(NodeId::new)
                .collect(),
            roles: args.tls.roles(),
            clients: args.tls.client,
            token_file: args.tls.token_file,
            client_cert_auth: args.tls.client_cert_auth,
            limits: args.limits.clients(),
            slow_request: args.slow_request,
            otlp_endpoint: args.otlp_endpoint,
            data_dir: args.data_dir.unwrap_or_else(|| default_data_dir(node)),
            heartbeat_period: args.heartbeat_period,
            election_timeout: args.election_timeout,
            queue_bytes: args.queue_size.as_u64(),
            quotas: args.limits.quotas(),
            corrupt_check_time: args.corrupt_check_time,
            retention: args.history.retention().map_err(ConfigError::Retention)?,
            snapshot_entry_threshold: args.snapshots.snapshot_entry_threshold,
            snapshot_bytes: args.snapshots.snapshot_byte_threshold.as_u64(),
            snapshot_rate: args.snapshots.snapshot_rate.as_u64(),
            compaction_retain_entries: args.snapshots.compaction_retain_entries,
            segment_bytes: args.segments.segment_size.as_u64(),
            spare_segments: args.segments.spare_segments,
            preallocated_segments: args.segments.preallocated_segments,
            entry_compression: args.segments.entry_compression.into(),
            metrics_port: args.metrics_port,
            default_group: args.default_group.unwrap_or_default(),
            group_domains: normalise_domains(&args.group_domain),
            group_port_offset: args.limits.group_port_offset,
            memory: args.limits.memory.map(|size| size.as_u64()),
            memory_limit: (args.cluster.memory_limit.map(|size| size.as_u64()))
                .filter(|bytes| *bytes > 0),
            given_budgets,
            max_streams: args.limits.max_streams.map(Into::into),
            max_txn_ops: args.limits.max_txn_ops.into(),
            max_request_bytes: args.limits.max_request_bytes,
            watch_progress_interval: args.limits.watch_progress_notify_interval,
            scrub_interval: args.cluster.scrub_interval,
            backup: args.backup.settings()?,
        };
        config.validate()?;
        Ok(config)
    }

    /// Returns the id of the default group. It is [`NO_GROUP`] unless the operator has given an id.
    pub(crate) fn default_group_id(&self) -> GroupId {
        match self.default_group {
            DefaultGroup::Named(GroupRef::Id(group)) => group,
            DefaultGroup::Named(GroupRef::Name(_))
            | DefaultGroup::SoleTenant
            | DefaultGroup::None => NO_GROUP,
        }
    }

    /// Returns the size of the largest gRPC message that a service accepts.
    pub(crate) fn message_bytes(&self) -> usize {
        MIN_MESSAGE_BYTES.max(self.max_request_bytes + MESSAGE_MARGIN_BYTES)
    }

    /// Returns [`Self::watch_progress_interval`], raised to its minimum.
    pub(crate) fn progress_interval(&self) -> Duration {
        self.watch_progress_interval.max(MIN_PROGRESS_INTERVAL)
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
        if self.default_group_id() == GroupId(0) {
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
        if self.otlp_endpoint.as_deref().is_some_and(has_user) {
            return Err(ConfigError::UrlWithUser {
                flag: "--otlp-endpoint",
            });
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
    pub(crate) fn log_options(&self, dir: PathBuf) -> Options {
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
