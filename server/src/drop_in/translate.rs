//! Translates the etcd flags of `multiraft etcd` into the settings of a node.
//!
//! `multiraft serve` starts the same node with multiraft's own flags, and `multiraft etcd` accepts some of those too.

mod listeners;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches, ValueEnum};
use multiraft_engine::types::NodeId;
use multiraft_kv::auth::password::MAX_COST as MAX_SUPPORTED_COST;
use multiraft_kv::check::MAX_LARGE_REQUEST_BYTES;
use multiraft_server_service::config::args::{CompactionMode, HistoryArgs};
use multiraft_server_service::config::values::{parse_duration, parse_period};
use multiraft_server_service::config::{Config, EtcdMember, Given, Mode, Roles, TlsPolicy};
use multiraft_server_service::node::NodeError;

use super::auto_tls::SelfSigned;
use super::cluster::InitialCluster;
use super::data_dir::DataDir;
use super::flags::{Flags, parse_integer};
use super::logging::Logging;
use super::table;
use super::url::Url;

pub(super) const PEER_PORT: u16 = 2380;
/// The highest cost that bcrypt defines. etcd uses its default cost for any higher value.
const MAX_DEFINED_COST: u32 = 31;

/// All settings that are needed to start a member. The cluster id and node id in `config` are placeholders.
#[derive(Debug)]
pub(super) struct Setup {
    pub config: Config,
    pub logging: Logging,
    /// etcd's `--data-dir`. The node's own data directory, `config.data_dir`, is normally its subdirectory `member`.
    pub data_dir: DataDir,
    /// Whether `--force-new-cluster` is given.
    pub forces_new_cluster: bool,
    /// The cluster that the `--initial-*` flags describe.
    pub cluster: InitialCluster,
    /// The snapshot file of `--import`.
    pub import: Option<PathBuf>,
    /// Warnings about values that are only partly honoured.
    pub warnings: Vec<String>,
    /// The certificates that must be created before the node starts.
    pub self_signed: Vec<SelfSigned>,
}

impl Setup {
    /// Translates and validates the flags.
    pub(super) fn of(flags: &Flags) -> Result<Self, String> {
        let mut member = EtcdMember::default();
        flags
            .text("name")
            .unwrap_or("default")
            .clone_into(&mut member.name);
        // The id 1 is a placeholder. `start_node` sets the real one.
        let mut config = Config::new(NodeId::new(1).expect("1 is an id"));
        let data_dir_path = flags
            .text("data-dir")
            .map_or_else(|| format!("{}.etcd", member.name).into(), PathBuf::from);
        let data_dir = DataDir::new(data_dir_path, flags.text("wal-dir").map(PathBuf::from));
        // As in etcd, the data is in the subdirectory `member`.
        config.data_dir = data_dir.member();
        // The node's own access rules are turned off: it has no roles, and admits all clients. As in etcd, only the etcd users
        // of the member's one Raft group control access.
        (config.roles, config.clients) = (Roles::new(), vec!["*".to_owned()]);
        // As in etcd, other machines may reach any address of the listen flags, even if it requires no certificates.
        (config.insecure_clients, config.insecure_peers) = (true, true);
        let peer_urls = urls_or_localhost(flags, "listen-peer-urls", PEER_PORT)?;
        let mut setup = Self {
            config,
            logging: Logging::of(flags)?,
            data_dir,
            forces_new_cluster: flags.switch("force-new-cluster")?,
            cluster: InitialCluster::of(flags, &member.name, &peer_urls)?,
            import: flags.text("import").map(PathBuf::from),
            warnings: Vec::new(),
            self_signed: Vec::new(),
        };
        setup.set_client_listeners(flags, &mut member)?;
        setup.set_peer_listeners(flags, &peer_urls, &mut member)?;
        setup.apply_serve_flags(flags)?;
        setup.set_limits(flags)?;
        setup.set_times(flags)?;
        (member.tls, member.token_life) = (tls_policy(flags)?, token_ttl(flags)?);
        member.password_cost = password_cost(flags)?;
        member.refuses_passwords = refuses_passwords(flags);
        setup.config.mode = Mode::EtcdMember(Box::new(member));
        setup.config.validate().map_err(|error| error.to_string())?;
        Ok(setup)
    }

    /// Returns the settings that only an etcd member has.
    pub(super) fn member(&self) -> &EtcdMember {
        self.config.mode.member().expect("`of` has set it")
    }

    /// Applies the flags that are shared with `serve`. The parser of `serve` reads them, so both modes accept the same values.
    fn apply_serve_flags(&mut self, flags: &Flags) -> Result<(), String> {
        // Integers are rewritten in decimal, because etcd's flags accept more notations than those of `serve`.
        let to_argument = |name| {
            let text = flags.text(name)?;
            Some(format!(
                "--{name}={}",
                parse_integer(text).map_or(text.to_owned(), |number| number.to_string())
            ))
        };
        // The parser requires a node id, which is not used here.
        let arguments = table::SERVE_FLAGS
            .split_whitespace()
            .filter_map(to_argument)
            .chain(["--node=1".to_owned()]);
        // The parser must not read environment variables, because `flags` includes them already.
        let command = Given::augment_args(Command::new(super::NAME).no_binary_name(true))
            .mut_args(|flag| flag.env(None));
        let given = command
            .try_get_matches_from(arguments)
            .and_then(|matches| Given::from_arg_matches(&matches));
        let first_line = |text: String| {
            text.trim_start_matches("error: ")
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        let given = given.map_err(|error| first_line(error.to_string()))?;
        // `given` holds the parsed flags, and `load` turns them into settings.
        let serve = given.load().map_err(|error| error.to_string())?;
        self.config = Config {
            limits: serve.config.limits,
            quotas: serve.config.quotas,
            queue_bytes: serve.config.queue_bytes,
            segment_bytes: serve.config.segment_bytes,
            spare_segments: serve.config.spare_segments,
            preallocated_segments: serve.config.preallocated_segments,
            entry_compression: serve.config.entry_compression,
            snapshot_bytes: serve.config.snapshot_bytes,
            snapshot_rate: serve.config.snapshot_rate,
            given_budgets: serve.config.given_budgets,
            max_streams: serve.config.max_streams,
            memory: serve.config.memory,
            memory_limit: serve.config.memory_limit,
            scrub_interval: serve.config.scrub_interval,
            ..self.config.clone()
        };
        Ok(())
    }

    fn set_limits(&mut self, flags: &Flags) -> Result<(), String> {
        let config = &mut self.config;
        if let Some(quota) = flags.number("quota-backend-bytes", i64::MAX)? {
            config.quotas.bytes.all = quota.try_into().unwrap_or(0); // a negative quota becomes 0, which means no limit
        }
        override_if_given(
            &mut config.snapshot_entry_threshold,
            flags.number("snapshot-count", u64::MAX)?,
        );
        override_if_given(
            &mut config.compaction_retain_entries,
            flags.number("snapshot-catchup-entries", u64::MAX)?,
        );
        override_if_given(
            &mut config.limits.concurrent_streams,
            flags.number("max-concurrent-streams", u32::MAX)?,
        );
        override_if_given(
            &mut config.max_txn_ops,
            flags.number("max-txn-ops", usize::MAX)?,
        );
        override_if_given(
            &mut config.max_request_bytes,
            flags.number("max-request-bytes", usize::MAX)?,
        );
        if config.max_request_bytes > MAX_LARGE_REQUEST_BYTES {
            config.max_request_bytes = MAX_LARGE_REQUEST_BYTES;
            self.warnings.push(format!(
                "--max-request-bytes is lowered to its maximum, {MAX_LARGE_REQUEST_BYTES}"
            ));
        }
        Ok(())
    }

    fn set_times(&mut self, flags: &Flags) -> Result<(), String> {
        let config = &mut self.config;
        let millis = |name| {
            Ok::<_, String>(
                flags
                    .number(name, u32::MAX)?
                    .map(|millis| Duration::from_millis(millis.into())),
            )
        };
        override_if_given(&mut config.heartbeat_period, millis("heartbeat-interval")?);
        override_if_given(&mut config.election_timeout, millis("election-timeout")?);
        override_if_given(
            &mut config.corrupt_check_time,
            flags.duration("corrupt-check-time")?,
        );
        override_if_given(
            &mut config.slow_request,
            flags.duration("warning-unary-request-duration")?,
        );
        override_if_given(
            &mut config.watch_progress_interval,
            flags.duration("watch-progress-notify-interval")?,
        );
        let mode = flags.read("auto-compaction-mode", |text| {
            CompactionMode::from_str(text, true)
        })?;
        let history = HistoryArgs {
            auto_compaction_retention: flags
                .text("auto-compaction-retention")
                .unwrap_or("0")
                .to_owned(),
            auto_compaction_mode: mode.unwrap_or(CompactionMode::Periodic),
        };
        let retention_text = &history.auto_compaction_retention;
        match history.retention() {
            Ok(retention) => config.retention = retention,
            // `serve` rejects a duration in revision mode, and a number above `u32::MAX`. etcd accepts both, and reads the duration
            // as one revision for each nanosecond. No cluster has that much history, so nothing is compacted.
            Err(_)
                if parse_period(retention_text).is_ok()
                    || retention_text.parse::<u64>().is_ok() =>
            {
                config.retention = None;
                self.warnings.push(format!(
                    "--auto-compaction-retention {retention_text} keeps all history in this mode"
                ));
            }
            Err(error) => return Err(format!("--auto-compaction-retention: {error}")),
        }
        Ok(())
    }
}

fn override_if_given<T>(default: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *default = given;
    }
}

/// Returns the URLs of a flag, or `localhost` with the default port if the flag has none.
fn urls_or_localhost(flags: &Flags, name: &str, default_port: u16) -> Result<Vec<Url>, String> {
    let given = Url::all_of(flags, name)?;
    Ok(if given.is_empty() {
        vec![Url::local(default_port)]
    } else {
        given
    })
}

/// Returns the bcrypt cost of new password hashes, or 0 for the default.
fn password_cost(flags: &Flags) -> Result<u32, String> {
    match flags.number("bcrypt-cost", u32::MAX)? {
        Some(cost @ ..=MAX_SUPPORTED_COST) => Ok(cost),
        Some(cost) if cost <= MAX_DEFINED_COST => Err(format!(
            "--bcrypt-cost above {MAX_SUPPORTED_COST} is not supported"
        )),
        Some(_) | None => Ok(0),
    }
}

fn tls_policy(flags: &Flags) -> Result<TlsPolicy, String> {
    let is_tls13 = |text: &str| match text {
        "TLS1.2" => Ok(false),
        "TLS1.3" => Ok(true),
        _ => Err("write TLS1.2 or TLS1.3"),
    };
    let mut policy = TlsPolicy::default();
    let min_is_tls13 = flags.read("tls-min-version", is_tls13)?.unwrap_or(false);
    let max_is_tls13 = flags.read("tls-max-version", is_tls13)?.unwrap_or(true);
    policy.refuses_tls12 = min_is_tls13;
    policy.refuses_tls13 = !max_is_tls13;
    policy.cipher_suites = flags.list("cipher-suites");
    policy.clients.common_names = flags.list("client-cert-allowed-cn");
    policy.clients.hosts = flags.list("client-cert-allowed-hostname");
    // `filters` is true if either of the two lists above restricts the clients.
    if policy.clients.filters() && flags.text("trusted-ca-file").is_none() {
        return Err(
            "--client-cert-allowed-cn and --client-cert-allowed-hostname need --trusted-ca-file"
                .to_owned(),
        );
    }
    if policy.refuses_tls12 && policy.refuses_tls13 {
        return Err("--tls-min-version is above --tls-max-version".to_owned());
    }
    Ok(policy)
}

/// Whether `--auth-token TYPE,OPTION=VALUE,…` disables password logins.
///
/// A login returns a token. etcd cannot issue one if the type is empty, or if the type is `jwt` and it has only a public key.
fn refuses_passwords(flags: &Flags) -> bool {
    let options = flags.list("auth-token");
    let has_option = |name| {
        let mut pairs = options.iter().filter_map(|option| option.split_once('='));
        pairs.any(|(key, value)| key == name && !value.is_empty())
    };
    match flags
        .text("auth-token")
        .and_then(|text| text.split(',').next())
    {
        Some("") => true,
        Some("jwt") => has_option("pub-key") && !has_option("priv-key"),
        _ => false,
    }
}

/// Returns the lifetime of auth tokens. The keys in `--auth-token` are ignored, because the group signs tokens with its own key.
fn token_ttl(flags: &Flags) -> Result<Option<Duration>, String> {
    let options = flags.list("auth-token");
    match options
        .iter()
        .find_map(|option| option.strip_prefix("ttl="))
    {
        Some(ttl) => parse_duration(ttl)
            .map(Some)
            .map_err(|error| format!("--auth-token: ttl {error}")),
        None => Ok(flags
            .number("auth-token-ttl", u32::MAX)?
            .map(|seconds| Duration::from_secs(seconds.into()))),
    }
}

/// Describes a node's startup error in terms of etcd's flags, instead of those of `multiraft serve`.
pub(super) fn describe_with_etcd_flags(error: &NodeError) -> String {
    let cannot_listen = |address: &dyn std::fmt::Display, flag: &str, cause: &std::io::Error| {
        let advice = if cause.kind() == ErrorKind::AddrInUse {
            "bind: address already in use".to_owned()
        } else {
            format!("{cause}; give an address of this machine")
        };
        format!("cannot listen on {address} ({flag}): {advice}")
    };
    match error {
        NodeError::Port {
            address,
            what: "metrics",
            source,
            ..
        } => cannot_listen(address, "--listen-metrics-urls", source),
        NodeError::Port {
            address, source, ..
        } => cannot_listen(address, "--listen-client-urls", source),
        NodeError::RaftPort(multiraft_transport::Error::Bind { address, source }) => {
            cannot_listen(address, "--listen-peer-urls", source)
        }
        other => other.to_string(),
    }
}
