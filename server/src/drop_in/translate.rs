//! The settings of a node that etcd's settings stand for.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use multiraft_engine::types::NodeId;
use multiraft_kv::check::MAX_LARGE_REQUEST_BYTES;
use multiraft_server_service::config::args::{CompactionMode, HistoryArgs};
use multiraft_server_service::config::spelling::parse_switch;
use multiraft_server_service::config::values::parse_duration;
use multiraft_server_service::config::{
    Config, EtcdMember, Listen, PeerIdentity, Roles, TlsPolicy, Tuning,
};
use multiraft_server_service::node::NodeError;
use multiraft_transport::{CertificateFiles, HostCheck, PeerCheck, PemFile};

use super::auto_tls::SelfSigned;
use super::cluster::InitialCluster;
use super::flags::Flags;
use super::url::{Url, unix_socket};
use crate::cli::{Failure, LogFormat, LoggingArgs};

/// What etcd has in its data directory.
const ETCD_DATA: &str = "member";
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// The cost of the password hashes that a node makes.
const BCRYPT_COST: u32 = 10;
/// The flags of one end of TLS: certificate, key, authority, revocation list, demand for certificates, self-signing.
type TlsFlags = [&'static str; 6];
const CLIENT_TLS: TlsFlags = [
    "--cert-file",
    "--key-file",
    "--trusted-ca-file",
    "--client-crl-file",
    "--client-cert-auth",
    "--auto-tls",
];
const PEER_TLS: TlsFlags = [
    "--peer-cert-file",
    "--peer-key-file",
    "--peer-trusted-ca-file",
    "--peer-crl-file",
    "--peer-client-cert-auth",
    "--peer-auto-tls",
];

/// All that a start needs. The ids in `config` are placeholders.
#[derive(Debug)]
pub(super) struct Setup {
    pub config: Config,
    pub tuning: Tuning,
    pub logging: LoggingArgs,
    pub cluster: InitialCluster,
    pub import: Option<PathBuf>,
    /// Values that hold only in part.
    pub warnings: Vec<String>,
    self_signed: Vec<SelfSigned>,
}

impl Setup {
    pub(super) fn of(flags: &Flags) -> Result<Self, String> {
        let mut member = EtcdMember::default();
        flags
            .text("name")
            .unwrap_or("default")
            .clone_into(&mut member.name);
        let mut config = Config::new(NodeId::new(1).expect("1 is an id"));
        config.data_dir = flags
            .text("data-dir")
            .map_or_else(|| format!("{}.etcd", member.name).into(), PathBuf::from);
        // The group's users are the only access control, and a URL is exposed because its flag says so.
        (config.roles, config.clients) = (Roles::new(), vec!["*".to_owned()]);
        (config.insecure_clients, config.insecure_peers) = (true, true);
        let peer_urls = urls(flags, "listen-peer-urls", PEER_PORT)?;
        let mut setup = Self {
            config,
            tuning: Tuning::default(),
            logging: logging(flags)?,
            cluster: InitialCluster::of(flags, &member.name, &peer_urls[0])?,
            import: flags.text("import").map(PathBuf::from),
            warnings: Vec::new(),
            self_signed: Vec::new(),
        };
        setup.serve_clients(flags, &mut member)?;
        setup.serve_peers(flags, &peer_urls, &mut member)?;
        setup.serve_unix_sockets(flags, &mut member);
        setup.set_limits(flags)?;
        setup.set_times(flags)?;
        (member.tls, member.token_life) = (tls_policy(flags)?, token_life(flags)?);
        member.refuses_passwords = refuses_passwords(flags);
        setup.tuning.etcd = Some(member);
        setup.config.validate().map_err(|error| error.to_string())?;
        Ok(setup)
    }

    pub(super) fn member(&self) -> &EtcdMember {
        self.tuning.etcd.as_ref().expect("`of` has set it")
    }

    /// Refuses the data directory of a real etcd, and makes the self-signed certificates.
    pub(super) fn prepare_directory(&self) -> Result<(), Failure> {
        let dir = self.config.data_dir.display();
        if self.config.data_dir.join(ETCD_DATA).is_dir() {
            if self.config.log_dir().exists() {
                return Err(super::refused(format!(
                    "both etcd and multiraft have used {dir}: move {dir}/{ETCD_DATA} away to go on with multiraft's data"
                )));
            }
            return Err(super::refused(format!(
                "{dir} is the data directory of an etcd, and stays as it is. To move its data, run `etcdctl snapshot save FILE` \
                against that etcd, then `multiraft etcd --import FILE --data-dir NEW` with this member's other flags"
            )));
        }
        self.self_signed.iter().try_for_each(SelfSigned::make)
    }

    /// An etcd would ignore this node's data and serve an empty cluster. A file in the place of its directory stops it.
    pub(super) fn keep_etcd_out(&self) {
        let path = self.config.data_dir.join(ETCD_DATA);
        if !path.exists()
            && let Err(error) = std::fs::write(
                &path,
                "This directory has the data of multiraft, which etcd cannot read.\n",
            )
        {
            tracing::warn!(path = %path.display(), %error, "the file that keeps an etcd out cannot be written");
        }
    }

    fn serve_clients(&mut self, flags: &Flags, member: &mut EtcdMember) -> Result<(), String> {
        let given = urls(flags, "listen-client-urls", CLIENT_PORT)?;
        let advertised =
            Some(Url::all_of(flags, "advertise-client-urls")?).filter(|urls| !urls.is_empty());
        let advertised = advertised.unwrap_or_else(|| given.clone());
        let mut listeners: Vec<Listen> = given.iter().map(Url::listen).collect();
        let http_urls = Url::all_of(flags, "listen-client-http-urls")?;
        member.http_only = http_urls.iter().map(Url::listen).collect();
        member.http_only.retain(|one| !listeners.contains(one));
        match flags.read("enable-grpc-gateway", parse_switch) {
            Ok(is_on) => member.lacks_gateway = is_on == Some(false),
            Err(error) => self.warnings.push(format!("{error}; the gateway stays on")),
        }
        listeners.extend(member.http_only.clone());
        listeners.sort_by_key(|one| {
            (
                !one.has_tls,
                member.http_only.contains(one),
                one.port,
                one.host.clone(),
            )
        });
        listeners.dedup();
        let has_twin = |one: &&Listen| {
            listeners
                .iter()
                .any(|other| (&other.host, other.port) == (&one.host, one.port) && other != *one)
        };
        if let Some(both) = listeners.iter().find(has_twin) {
            return Err(format!(
                "--listen-client-urls has http and https on port {}: give each a port of its own",
                both.port
            ));
        }
        let first = listeners.remove(0);
        let shown = advertised
            .iter()
            .find(|url| url.has_tls == first.has_tls)
            .unwrap_or(&advertised[0]);
        (self.config.api_host, self.config.api_port) = (first.host, first.port);
        self.config.api_advertise =
            (shown.port != 0).then(|| (shown.host.clone(), Some(shown.port)));
        member.client_urls = advertised.iter().map(Url::to_string).collect();
        member.listeners = listeners;
        member.metrics = Url::all_of(flags, "listen-metrics-urls")?
            .iter()
            .map(Url::listen)
            .collect();
        member.trusts_common_names = flags.switch("client-cert-auth")?;
        if !first.has_tls && member.metrics.iter().any(|listener| listener.has_tls) {
            return Err(
                "an https URL in --listen-metrics-urls needs one in --listen-client-urls too"
                    .to_owned(),
            );
        }
        self.config.tls = self.certificates(flags, CLIENT_TLS, first.has_tls, &advertised)?;
        Ok(())
    }

    fn serve_unix_sockets(&mut self, flags: &Flags, member: &mut EtcdMember) {
        let names = super::table::TRANSLATED.split_whitespace();
        for name in names.filter(|name| name.ends_with("-urls")) {
            for url in flags.list(name) {
                let Some(socket) = unix_socket(&url) else {
                    continue;
                };
                let cause = if name != "listen-client-urls" {
                    "only --listen-client-urls takes Unix sockets"
                } else if socket.has_tls && self.config.tls.is_none() {
                    "a unixs URL needs an https URL beside it"
                } else {
                    member.unix_sockets.push(socket);
                    continue;
                };
                self.warnings
                    .push(format!("--{name} {url} is left out: {cause}"));
            }
        }
    }

    fn serve_peers(
        &mut self,
        flags: &Flags,
        given: &[Url],
        member: &mut EtcdMember,
    ) -> Result<(), String> {
        let own = self.cluster.advertised.clone();
        let url = given.iter().find(|url| url.address() == own.address());
        let url = url
            .or_else(|| given.iter().find(|url| url.port == own.port))
            .unwrap_or(&given[0]);
        if given.len() > 1 {
            self.warnings
                .push(format!("of --listen-peer-urls, only {url} is served"));
        }
        let Listen {
            host,
            port,
            has_tls,
        } = url.listen();
        (self.config.raft_host, self.config.raft_port) = (host, port);
        self.config.raft_advertise = Some((own.host.clone(), Some(own.port)));
        let Some(files) = self.certificates(flags, PEER_TLS, has_tls, &[own])? else {
            return Ok(());
        };
        let mut check = HostCheck::default();
        check.skips_address = flags.switch("peer-skip-client-san-verification")?;
        check.common_names = flags.list("peer-cert-allowed-cn");
        check.hosts = flags.list("peer-cert-allowed-hostname");
        let has_filter = !(check.common_names.is_empty() && check.hosts.is_empty());
        member.peer_check = match files.authority {
            Some(_) => PeerCheck::Host(check),
            None if files.certificate.name == "--peer-auto-tls" && !has_filter => PeerCheck::Nothing,
            None => return Err("peers with certificates need --peer-trusted-ca-file; the system's authorities are not used".to_owned()),
        };
        self.config.peers = PeerIdentity::Certificates(files);
        Ok(())
    }

    /// The files of one end. The scheme of its URLs decides whether it has TLS, as in etcd.
    fn certificates(
        &mut self,
        flags: &Flags,
        names: TlsFlags,
        has_tls: bool,
        advertised: &[Url],
    ) -> Result<Option<CertificateFiles>, String> {
        let [certificate, key, authority, crl, demand, auto] = names;
        let file = |name: &'static str| {
            flags.text(&name[2..]).map(|path| PemFile {
                name,
                path: path.into(),
            })
        };
        let demands = flags.switch(&demand[2..])?;
        if !has_tls {
            if demands || file(certificate).is_some() {
                self.warnings.push(format!(
                    "{certificate} and {demand} have no effect on http URLs: the port has no TLS"
                ));
            }
            return Ok(None);
        }
        if file(authority).is_none() && (demands || file(crl).is_some()) {
            return Err(format!("{demand} and {crl} need {authority}"));
        }
        let (certificate, key) = match (file(certificate), file(key)) {
            (Some(certificate), Some(key)) => (certificate, key),
            (None, None) if flags.switch(&auto[2..])? => {
                let hosts = advertised.iter().map(|url| url.host.clone()).collect();
                let years = flags.number("self-signed-cert-validity")?.unwrap_or(1);
                let made =
                    SelfSigned::new(auto, &self.config.data_dir.join("fixtures"), hosts, years);
                let files = made.files.clone();
                self.self_signed.push(made);
                (files.certificate, files.key)
            }
            _ => {
                return Err(format!(
                    "an https URL needs {certificate} and {key}, or {auto}"
                ));
            }
        };
        Ok(Some(CertificateFiles {
            certificate,
            key,
            authority: file(authority),
            crl: file(crl),
        }))
    }

    fn set_limits(&mut self, flags: &Flags) -> Result<(), String> {
        let (config, tuning) = (&mut self.config, &mut self.tuning);
        if let Some(quota) = flags.number::<i64>("quota-backend-bytes")? {
            config.quotas.bytes.all = quota.try_into().unwrap_or(0); // a negative quota is none
        }
        replace(
            &mut config.snapshot_entry_threshold,
            flags.number("snapshot-count")?,
        );
        replace(
            &mut config.compaction_retain_entries,
            flags.number("snapshot-catchup-entries")?,
        );
        replace(
            &mut config.limits.concurrent_streams,
            flags.number("max-concurrent-streams")?,
        );
        replace(&mut tuning.max_txn_ops, flags.number("max-txn-ops")?);
        replace(
            &mut tuning.max_request_bytes,
            flags.number("max-request-bytes")?,
        );
        if tuning.max_request_bytes > MAX_LARGE_REQUEST_BYTES {
            tuning.max_request_bytes = MAX_LARGE_REQUEST_BYTES;
            self.warnings.push(format!(
                "--max-request-bytes is lowered to its maximum, {MAX_LARGE_REQUEST_BYTES}"
            ));
        }
        if flags
            .number("bcrypt-cost")?
            .is_some_and(|cost: u32| cost > BCRYPT_COST)
        {
            return Err(format!(
                "--bcrypt-cost above {BCRYPT_COST} is not supported: passwords would be hashed with cost {BCRYPT_COST}"
            ));
        }
        Ok(())
    }

    fn set_times(&mut self, flags: &Flags) -> Result<(), String> {
        let config = &mut self.config;
        let millis = |name| {
            Ok::<_, String>(
                flags
                    .number::<u32>(name)?
                    .map(|millis| Duration::from_millis(millis.into())),
            )
        };
        replace(&mut config.heartbeat_period, millis("heartbeat-interval")?);
        replace(&mut config.election_timeout, millis("election-timeout")?);
        replace(
            &mut config.corrupt_check_time,
            flags.duration("corrupt-check-time")?,
        );
        replace(
            &mut config.slow_request,
            flags.duration("warning-unary-request-duration")?,
        );
        replace(
            &mut self.tuning.watch_progress_interval,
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
        config.retention = history
            .retention()
            .map_err(|error| format!("--auto-compaction-retention: {error}"))?;
        Ok(())
    }
}

fn replace<T>(default: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *default = given;
    }
}

/// At least one URL.
fn urls(flags: &Flags, name: &str, default_port: u16) -> Result<Vec<Url>, String> {
    let given = Url::all_of(flags, name)?;
    Ok(if given.is_empty() {
        vec![Url::local(default_port)]
    } else {
        given
    })
}

fn logging(flags: &Flags) -> Result<LoggingArgs, String> {
    let format = flags.read("log-format", |text| LogFormat::from_str(text, true))?;
    let logging = LoggingArgs {
        log_level: match flags.text("log-level") {
            Some("debug") => "info,multiraft=debug", // not each frame of the libraries
            level => level.unwrap_or("info"),
        }
        .to_owned(),
        log_format: format.unwrap_or(LogFormat::Json),
    };
    logging.check().map(|()| logging)
}

fn tls_policy(flags: &Flags) -> Result<TlsPolicy, String> {
    let is_13 = |text: &str| match text {
        "TLS1.2" => Ok(false),
        "TLS1.3" => Ok(true),
        _ => Err("write TLS1.2 or TLS1.3"),
    };
    let mut policy = TlsPolicy::default();
    policy.refuses_tls12 = flags.read("tls-min-version", is_13)? == Some(true);
    policy.refuses_tls13 = flags.read("tls-max-version", is_13)? == Some(false);
    policy.cipher_suites = flags.list("cipher-suites");
    if policy.refuses_tls12 && policy.refuses_tls13 {
        return Err("--tls-min-version is above --tls-max-version".to_owned());
    }
    Ok(policy)
}

/// An etcd cannot issue tokens without a type of token, or with a public key alone.
fn refuses_passwords(flags: &Flags) -> bool {
    let options = flags.list("auth-token");
    let has = |name| {
        let mut pairs = options.iter().filter_map(|option| option.split_once('='));
        pairs.any(|(key, value)| key == name && !value.is_empty())
    };
    match flags
        .text("auth-token")
        .and_then(|text| text.split(',').next())
    {
        Some("") => true,
        Some("jwt") => has("pub-key") && !has("priv-key"),
        _ => false,
    }
}

/// The keys of `--auth-token` are not read: the group signs its tokens with a key of its own.
fn token_life(flags: &Flags) -> Result<Option<Duration>, String> {
    let options = flags.list("auth-token");
    match options
        .iter()
        .find_map(|option| option.strip_prefix("ttl="))
    {
        Some(life) => parse_duration(life)
            .map(Some)
            .map_err(|error| format!("--auth-token: ttl {error}")),
        None => Ok(flags
            .number::<u32>("auth-token-ttl")?
            .map(|seconds| Duration::from_secs(seconds.into()))),
    }
}

/// Why a node has not started, without the flags of `multiraft serve`.
pub(super) fn in_etcds_words(error: &NodeError) -> String {
    let cannot_listen = |address: &dyn std::fmt::Display, flag: &str, cause: &std::io::Error| {
        let advice = if cause.kind() == ErrorKind::AddrInUse {
            "another process has the port"
        } else {
            "give an address of this machine"
        };
        format!("cannot listen on {address} ({flag}): {cause}; {advice}")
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
