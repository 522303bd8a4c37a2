//! Starts and stops a node: it wires the log, the state machine, the transport, the engine and the services together.
//!
//! A node hosts replicas of many Raft groups. The engine's `Host` runs them on a few threads, the *shards*. One special group, the
//! *directory*, stores a record of each node and each group. A node *enrols* to get its record, and keeps a copy of all records.
//! A node can instead run in place of one member of an etcd cluster (an *etcd member*), with a single group.
//!
//! `Node::assemble` starts these parts, in this order:
//! 1. The storage: the *log* is the write-ahead log that all groups share, and the *store* holds their keys.
//! 2. The API port and the Raft port.
//! 3. The engine, and the *event hub*, which tracks the leader and the members of each local group from the engine's events.
//! 4. The *gate*, through which request handlers reach the groups. `gate.tenants()` is its admission control, which limits the load
//!    from each group and each client address.
//! 5. The enrolment, the background tasks, and the gRPC and HTTP services.

mod enrolment;
#[doc(hidden)]
pub mod founding_order;
mod listeners;
pub mod member;
mod series;
mod storage;
mod waiting;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use multiraft_engine::config::Config as EngineConfig;
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::host::{Host, Parts};
use multiraft_engine::raft::CommitNotice;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::check::MAX_LARGE_REQUEST_BYTES;
use multiraft_kv::command::FORMAT;
use multiraft_kv::{KvError, KvMachine};
use multiraft_logdb::{Disk, FsDisk, LogDb, SnapshotDir};
use multiraft_transport::certificates::CertificateError;
use multiraft_transport::socket::Bound;
use multiraft_transport::{Authentication, PemFile, Secret, SnapshotLimits, TcpTransport};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tonic::transport::Channel;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::access::tenant_authority::TenantKeys;
use crate::access::tls::{Certificates, Uncertified};
use crate::access::{Access, SharedAccess};
use crate::admission::address::ConnectionRate;
use crate::api::http::metrics::Metrics;
use crate::api::http::metrics::cluster::ClusterMetrics;
use crate::api::http::metrics::group::Probes;
use crate::api::router::serve;
use crate::config::memory::MemoryShares;
use crate::config::{Config, EtcdMember, NodeSettings, PeerIdentity, TlsPolicy, Tuning};
use crate::console::{Console, Reporter};
use crate::groups::events::EventHub;
use crate::groups::local::HostBackend;
use crate::groups::local::health::driver;
use crate::groups::{Backend, Gate, NodeInfo, NodeParts, condition};
use crate::net::listener::Listener;
use crate::net::{forward, group_ports};
use crate::operations::Operations;
use crate::spawning::SpawnBoxed;
use crate::tasks::{auto_compaction, clocks, corruption, log_size, memory, saturation, scrub};
use crate::telemetry::process;
use crate::telemetry::traces::otlp;
use crate::{backup, peers};

/// How long a stopping node waits for the transfer of its leaderships.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long open calls may take to end when the node stops. Watches never end by themselves.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a start waits for its groups to replay their logs.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a node did not start, or did not stop cleanly.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Log(#[from] multiraft_logdb::Error),
    /// The key-value store cannot be used.
    #[error("the key-value store: {0}")]
    Store(String),
    #[error(
        "the store has keys of group {group}, but the log does not have the group: log and store do \
         not belong together; restore the log directory beside the store, or start with an empty \
         data directory"
    )]
    NoLog { group: GroupId },
    #[error("{0}; {advice}", advice = raft_advice(.0))]
    RaftPort(multiraft_transport::Error),
    #[error("cannot listen on {address} for {what}: {source}; {}", listen_advice(.source, "--api-host", .flag))]
    Port {
        address: String,
        what: &'static str,
        flag: &'static str,
        source: std::io::Error,
    },
    /// The groups could not be started.
    #[error(transparent)]
    Engine(#[from] multiraft_engine::error::StartError),
    #[error(
        "at {address} other machines reach the Raft port, and nobody would ask them who they are: give certificates with \
         --peer-cert-file, --peer-key-file and --peer-trusted-ca-file (`multiraft certs` makes them), or say --insecure-peers \
         with a --cluster-secret-file on a network that you trust"
    )]
    // The Raft port would accept unauthenticated peers from other machines.
    Exposed { address: SocketAddr },
    #[error(
        "at {address} other machines reach the API, and each client would be an operator: ask for certificates with \
         --cert-file, --key-file and --trusted-ca-file (`multiraft certs` makes them), or say --insecure-clients on a network \
         that you trust"
    )]
    // The client API would accept unauthenticated clients from other machines.
    OpenApi { address: SocketAddr },
    /// The certificates of the API or of the Raft port, or the cluster's secret, cannot be used.
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    #[error("--otlp-endpoint: {0}")]
    Collector(#[from] tonic::transport::Error),
    #[error("whether clients need certificates or tokens changes only with a restart")]
    NeedsRestart,
    /// The directory (the group that lists all nodes) refuses the node, or has recorded another data directory for its id.
    #[error("{0}")]
    Enrolment(String),
    /// The bucket or its key file cannot be used.
    #[doc(hidden)]
    #[error("{0}")]
    Backup(String),
    /// The reflection service could not be built.
    #[error("the reflection service: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// A task of the node has panicked or was cancelled.
    #[error("a task of the node failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// Returns the advice for a port that cannot be opened.
fn listen_advice(error: &std::io::Error, host_flag: &str, port_flag: &str) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => {
            format!("choose another port with {port_flag}, or end the process that has it")
        }
        ErrorKind::PermissionDenied => format!("choose a port from 1024 on with {port_flag}"),
        _ => format!("{host_flag} must be an address or a name of this machine"),
    }
}

fn raft_advice(error: &multiraft_transport::Error) -> String {
    match error {
        multiraft_transport::Error::Bind { source, .. } => {
            listen_advice(source, "--raft-host", "--raft-port")
        }
        _ => "check --raft-host and --raft-port".to_owned(),
    }
}

/// A running node.
pub struct Node {
    parts: NodeParts,
    /// The administrative operations, which the services share.
    operations: Arc<Operations>,
    /// Sets the status that the gRPC health service reports.
    health: HealthReporter,
    /// Tells `server`, the task that serves the API, to stop.
    stop: oneshot::Sender<()>,
    server: JoinHandle<()>,
    /// The servers of the metrics pages, one for each address.
    metrics: Vec<JoinHandle<()>>,
    /// The tasks that start before the engine. Dropping the set ends them.
    _early_tasks: JoinSet<()>,
    /// The background tasks, such as the health checks. They are stopped first.
    background: JoinSet<()>,
    /// The task that uploads the continuous backup.
    shipping: backup::Shipping,
}

impl Node {
    /// Opens the data directory, starts all groups in it and serves.
    ///
    /// A [`Config`] lacks some flags of `serve`, such as `--join` and `--zone`. [`Self::start_tuned`] takes them.
    pub async fn start(config: &Config) -> Result<Self, NodeError> {
        Self::start_tuned(config, Tuning::default()).await
    }

    /// As [`Self::start`], with the further settings in `tuning`.
    pub async fn start_tuned(config: &Config, tuning: Tuning) -> Result<Self, NodeError> {
        let disk = FsDisk::new(&config.log_dir(), multiraft_logdb::Access::ReadWrite);
        Self::assemble_boxed(Arc::new(disk), NodeSettings::new(config, tuning)).await
    }

    /// As [`Self::start`], with the log's segments on another disk.
    pub async fn start_on(disk: Arc<dyn Disk>, config: &Config) -> Result<Self, NodeError> {
        Self::assemble_boxed(disk, config.into()).await
    }

    /// Boxes the future of [`Self::assemble`], so that an edit of the command-line crate compiles quickly.
    ///
    /// A bare future is compiled in the crate that awaits it, together with all generic code that it reaches: here, the whole
    /// request path. The box keeps that code in this crate and at its optimisation level.
    #[inline(never)]
    fn assemble_boxed(
        disk: Arc<dyn Disk>,
        settings: NodeSettings,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        Box::pin(Self::assemble(disk, settings))
    }

    /// Opens the storage, starts the transport and the engine, and then the services and the background tasks.
    async fn assemble(disk: Arc<dyn Disk>, mut settings: NodeSettings) -> Result<Self, NodeError> {
        settings.config.node = enrolment::node_id(&settings).await?;
        let settings = Arc::new(settings);
        let config = &settings.config;
        let memory_shares = MemoryShares::of(&settings, process::memory_limit());
        // The bucket is the object store of the continuous backup, if one is configured. Dropping `closer` cancels all calls to it.
        let (bucket, closer) = backup::open(&settings).map_err(NodeError::Backup)?.unzip();
        let (log, machine) = storage::open(disk.clone(), config, memory_shares.machine).await?;
        // A group's in-memory key index must not be loaded if it would exceed the memory limit. The replay of the log loads indexes,
        // so the limit is set first.
        memory::limit_index_loading(&machine);
        // This node's copy of the directory's records.
        let records = enrolment::open_records(config, &log)?;
        // A group that is being imported has no clients yet that could renew its leases, so their expiry is paused.
        machine.hold_leases_of(records.pending_import_check());
        let snapshots = storage::open_snapshots(config, log.incarnation(), &machine).await?;
        let api =
            listeners::listen(&settings, &config.api_host, config.api_port, listeners::API).await?;
        check_exposure(config, &api)?;
        // An ordinary node gets the default values of an etcd member's settings.
        let etcd_member = settings.mode.member().cloned().unwrap_or_default();
        let tls = api_certificates(config, etcd_member.tls.clone(), records.clone())?;
        let access = Access::load(config)?.map(|access| SharedAccess::new(access.into()));
        let collector = (config.otlp_endpoint.as_deref()).and_then(otlp::connect_or_warn);
        let api_addr = client_address(config, &api);
        let transport =
            bind_transport(config, &etcd_member, &log, &snapshots, api_addr.clone()).await?;
        // An enrolled node accepts only enrolled peers.
        records.admit_peers(&transport);
        transport.find_peers(settings.join.clone());
        let about = node_info(config, &log, &api_addr, &transport);
        let events = Arc::new(EventHub::new(config.node).with_incarnation(log.incarnation()));
        // The event hub learns which groups this node has left, and their last known members.
        events.record_left_groups(left_groups(&log, config.node));
        let early_tasks = spawn_early_tasks(&events, &transport);
        let host_parts = Parts {
            log: log.clone(),
            transport: transport.clone(),
            machine,
            snapshots: snapshots.clone(),
            events: events.clone(),
            connections: events.clone(),
        };
        let engine = engine_config(config, &log, &memory_shares);
        // A group can be recovered by force after a lost quorum. A replica that the recovery has left out is an *outcast*.
        // `keep_outcasts` makes the engine stop such a replica instead of deleting it.
        let host = Arc::new(if settings.mode.member().is_some() {
            // As in etcd, a wiped member does not rejoin by itself.
            Host::start_without_rejoins(engine, host_parts)
                .inspect(|host| records.keep_outcasts(host.supervision()))?
        } else {
            Host::start(engine, host_parts)
                .inspect(|host| records.keep_outcasts_if_enrolled(host.supervision()))?
        });
        // A replica that must be discarded may hold the last copy of a write. With exports enabled, the engine keeps that replica until
        // its data is saved to a file.
        host.supervision().enable_exports();
        wait_for_groups(&host).await;
        let backend = HostBackend::new(host.clone(), events.clone(), about.clone(), access, config);
        let backend = backend.with_node_parts(transport.clone(), records, &settings);
        let gate = Gate::with_settings(Arc::new(backend), &memory_shares.clients, settings.clone());
        let parts = NodeParts {
            about,
            host,
            log,
            events,
            transport,
            gate,
            certificates: tls.clone(),
        };
        set_limits(&parts, config);
        let operations = Operations::new(parts.clone(), bucket);
        // The data of the metrics pages, which both the metrics port and the API port serve.
        let page = Arc::new(Metrics {
            cluster: ClusterMetrics::new(operations.clone()),
            registry: series::registry(&parts, &snapshots, &*disk),
            calls: Arc::default(),
            probes: Probes::default(),
            node: parts.clone(),
            cached_series: None.into(),
        });
        let metrics = listeners::serve_metrics(&settings, &page).await?;
        let (stop, stopped) = oneshot::channel();
        let (health, health_service) = tonic_health::server::health_reporter();
        condition::tell(&health, ServingStatus::Serving).await;
        // The agent is this node's client of the directory.
        let has_groups = !parts.events.is_empty();
        enrolment::enrol_and_sync(&operations.agent, &settings, has_groups).await?;
        // The reporter describes this node to its own web console, and to its peers.
        let reporter = Arc::new(Reporter::new(operations.clone()));
        let console = Console::new(reporter.clone());
        let mut background = spawn_background(&parts, config, collector);
        operations.agent.spawn(&mut background);
        // This channel closes after the first comparison of this node's clock with those of its peers.
        let clocks_compared = clocks::spawn(&parts, &mut background);
        // The continuous backup ("shipping") starts only after that comparison.
        let shipping =
            backup::Shipping::start(operations.shipper.clone().zip(closer), clocks_compared);
        background.spawn_boxed(peers::serve(reporter));
        background.spawn_boxed(console.clone().sample_history());
        // The periodic health checks.
        background.spawn_boxed(driver::run(parts.clone(), health.clone()));
        let connection_rate = ConnectionRate::of_api(Arc::clone(parts.gate.tenants()));
        let mut port = Listener::new(api, tls, process::files_for_clients(), connection_rate);
        // This task listens on the ports that are dedicated to single groups.
        background.spawn_boxed(group_ports::keep(parts.clone(), port.extra_listeners()));
        listeners::open(&settings, &mut port, &mut background).await?;
        let server = serve(&operations, health_service, page, console, port, stopped)?;
        log_ready(&parts.about);
        Ok(Self {
            parts,
            operations,
            health,
            stop,
            server,
            metrics,
            _early_tasks: early_tasks,
            background,
            shipping,
        })
    }

    /// Returns the node's identity and addresses.
    pub fn about(&self) -> &NodeInfo {
        &self.parts.about
    }

    /// Applies the settings that can change while the node runs. It applies all of them, or none.
    pub fn reload(&self, config: &Config) -> Result<(), NodeError> {
        match (self.parts.gate.backend().access(), Access::load(config)?) {
            (Some(access), Some(new)) if access.borrow().needs_identity == new.needs_identity => {
                access.send_replace(Arc::new(new));
            }
            (None, None) => {}
            _ => return Err(NodeError::NeedsRestart),
        }
        set_limits(&self.parts, config);
        Ok(())
    }

    /// Waits until each shard (a thread of the engine) has run one loop iteration.
    pub async fn ping(&self) {
        self.parts.host.survey(&[]).await;
    }

    /// Whether the log or the store has failed. The engine then serves nothing (it is "fenced") until a restart.
    #[doc(hidden)]
    pub fn has_failed(&self) -> bool {
        self.parts.host.metrics().fenced.get() != 0
    }

    /// Stops the node. It first transfers its leaderships, so that its groups need not wait for an election.
    /// It then ends calls, groups and connections, makes the state durable, and closes the log.
    pub async fn shut_down(mut self) -> Result<(), NodeError> {
        self.background.shutdown().await;
        condition::tell(&self.health, ServingStatus::NotServing).await;
        // The backup must list the groups to upload before this node transfers their leaderships.
        self.shipping.begin_stop();
        self.parts.host.drain(TRANSFER_TIMEOUT).await;
        if self.stop.send(()).is_err() {
            tracing::warn!("the API had ended before");
        }
        let server = self.server.abort_handle();
        match tokio::time::timeout(DRAIN_TIMEOUT, self.server).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the API's task failed"),
            Err(_) => server.abort(), // some watches are still open
        }
        self.shipping.finish().await;
        self.metrics.iter().for_each(JoinHandle::abort);
        let (host, log) = (self.parts.host, self.parts.log);
        let ended = tokio::task::spawn_blocking(move || {
            // Calls that wait for disk space must fail now, or they would block the shutdown.
            host.machine().stop_waiting();
            let flushed = host.shut_down();
            log.close();
            match flushed {
                // `passes` means that the error is transient. The log still has the entries that the store could not write.
                Err(KvError::Store(error)) if error.passes() => {
                    tracing::warn!(%error, "the next start applies again what the store lacks");
                    Ok(())
                }
                flushed => flushed,
            }
        });
        ended
            .await?
            .map_err(|error| NodeError::Store(error.to_string()))
    }
}

/// Applies the settings that a reload can change: refused nodes, quotas, the guaranteed rate and the slow-request threshold.
fn set_limits(node: &NodeParts, config: &Config) {
    node.transport
        .set_refused_nodes(config.refused_nodes.iter().copied());
    node.gate.backend().set_quotas(config.quotas.clone());
    node.gate.tenants().guarantee(config.quotas.guaranteed_rate);
    node.gate
        .tenants()
        .traces
        .set_threshold(config.slow_request);
}

/// Spawns the two tasks that start before the engine. One wakes watchers. The other declines the calls that peers forward while this
/// node is starting.
fn spawn_early_tasks(events: &Arc<EventHub>, transport: &TcpTransport) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn_boxed(events.waking());
    tasks.spawn_boxed(forward::decline_calls(transport.tunnels()));
    tasks
}

/// Spawns the background tasks that maintain the node's groups.
fn spawn_background(node: &NodeParts, config: &Config, collector: Option<Channel>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    if let Some(certificates) = node.certificates.clone() {
        tasks.spawn_boxed(certificates.renew_forever());
    }
    tasks.spawn_boxed(auto_compaction::compact_by_policy(
        node.gate.clone(),
        config.retention,
    ));
    if let Some(collector) = collector {
        let (gate, id) = (node.gate.clone(), config.node);
        tasks.spawn_boxed(async move { otlp::export(&gate.tenants().traces, id, collector).await });
    }
    // `tend` periodically removes the admission state of idle groups and client addresses.
    let gate = node.gate.clone();
    tasks.spawn_boxed(async move { gate.tenants().tend().await });
    // `share_fairly` throttles the busiest groups and client addresses while the node's processors or its disk are saturated.
    let (gate, is_saturated) = (
        node.gate.clone(),
        saturation::probe(node.host.clone(), &node.log),
    );
    tasks.spawn_boxed(async move { gate.tenants().share_fairly(is_saturated).await });
    let (host, log, events) = (node.host.clone(), node.log.clone(), node.events.clone());
    tasks.spawn_boxed(crate::tasks::waiting_snapshots::report(Arc::clone(&host)));
    tasks.spawn_boxed(log_size::bound(host, log, events, config.snapshot_bytes));
    let gate = node.gate.clone();
    tasks.spawn_boxed(async move { gate.backend().maintain_address_book().await });
    tasks.spawn_boxed(memory::watch(node.clone()));
    let interval = node.gate.settings().scrub_interval;
    tasks.spawn_boxed(scrub::run(node.gate.backend().clone(), interval));
    // A restarted replica serves only after it has got a read index and applied its log up to it. `end_replays` requests that index.
    tasks.spawn_boxed(Arc::clone(node.gate.backend()).end_replays());
    tasks.spawn_boxed(corruption::watch(
        node.gate.clone(),
        config.corrupt_check_time,
    ));
    tasks
}

/// Loads the API's certificates, if it uses TLS. A client without a certificate may connect only if it can send a token instead.
fn api_certificates(
    config: &Config,
    policy: TlsPolicy,
    tenant_keys: Arc<dyn TenantKeys>,
) -> Result<Option<Certificates>, CertificateError> {
    let uncertified = if config.token_file.is_some() && !config.client_cert_auth {
        Uncertified::Connected
    } else {
        Uncertified::Refused
    };
    config
        .tls
        .clone()
        .map(|files| Certificates::open_with(files, uncertified, policy, Some(tenant_keys)))
        .transpose()
}

fn log_ready(about: &NodeInfo) {
    tracing::info!(node = %about.node, api = about.api_address, raft = about.raft_address, "ready");
}

/// Refuses an API that other machines can reach without certificates, unless `--insecure-clients` is set.
fn check_exposure(config: &Config, api: &Bound) -> Result<(), NodeError> {
    let requires_certificates = config
        .tls
        .as_ref()
        .is_some_and(|tls| tls.authority.is_some());
    match api.local_addr() {
        Ok(address)
            if !requires_certificates
                && !config.insecure_clients
                && !address.ip().to_canonical().is_loopback() =>
        {
            Err(NodeError::OpenApi { address })
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns the groups that this node has left and that continue on other nodes, each with its last known membership.
fn left_groups(log: &LogDb, node: NodeId) -> Vec<(GroupId, Membership)> {
    let groups = log.descriptions().into_iter();
    let left = groups.filter_map(|(group, meta)| {
        let description = Description::decode(&meta).ok()?; // the engine reports a malformed one
        let mut members = description.membership.members.keys();
        let has_other_member = members.any(|member| *member != node);
        (description.standing == Standing::Left && has_other_member)
            .then_some((group, description.membership))
    });
    left.collect()
}

/// Opens the Raft port. The transport announces `api_address` to its peers.
async fn bind_transport(
    config: &Config,
    member: &EtcdMember,
    log: &LogDb,
    snapshots: &Arc<SnapshotDir>,
    api_address: PeerAddress,
) -> Result<Arc<TcpTransport>, NodeError> {
    let authentication = authentication(&config.peers)?;
    let transport = multiraft_transport::Config {
        authentication,
        is_exposed: config.insecure_peers,
        refused_nodes: config.refused_nodes.clone(),
        host: config.raft_host.clone(),
        port: config.raft_port,
        advertise: member::stored_address(member, log, config.node)
            .or_else(|| advertised(config.raft_advertise.as_ref(), config.raft_port)),
        client_address: Some(api_address),
        snapshots: SnapshotLimits {
            bytes_per_second: config.snapshot_rate,
            partial_retention: SnapshotLimits::default().stall_timeout,
            ..SnapshotLimits::default()
        },
        ..multiraft_transport::Config::new(config.cluster_id, config.node, log.incarnation())
    };
    let runtime = tokio::runtime::Handle::current();
    TcpTransport::bind_ports(
        transport,
        member.peer_check.clone(),
        member.peer_ports.clone(),
        snapshots.clone(),
        runtime,
    )
    .await
    .map_err(|error| match error {
        multiraft_transport::Error::Exposed(address) => NodeError::Exposed { address },
        multiraft_transport::Error::Certificates(error) => NodeError::Certificates(error),
        error => NodeError::RaftPort(error),
    })
}

/// Returns the method by which nodes authenticate each other. A shared secret is read from its file.
fn authentication(peers: &PeerIdentity) -> Result<Authentication, CertificateError> {
    Ok(match peers {
        PeerIdentity::None => Authentication::None,
        PeerIdentity::Certificates(files) => Authentication::Certificates(files.clone()),
        PeerIdentity::Secret(path) => {
            let file = PemFile {
                name: "--cluster-secret-file",
                path: path.clone(),
            };
            let secret = Secret::new(file.read()?.trim_ascii());
            Authentication::Secret(secret.map_err(|error| file.unusable(error))?)
        }
    })
}

/// Returns the address to advertise, if one is configured. Its port defaults to the port on which the node listens.
fn advertised(configured: Option<&(String, Option<u16>)>, listen_port: u16) -> Option<PeerAddress> {
    let (host, port) = configured.cloned()?;
    let port = port.unwrap_or(listen_port);
    Some(PeerAddress { host, port })
}

/// Returns the address at which clients reach the API. An empty host stands for every address of this machine.
fn client_address(config: &Config, api: &Bound) -> PeerAddress {
    let bound_address = api.local_addr();
    let port = bound_address
        .as_ref()
        .map_or(config.api_port, SocketAddr::port);
    let is_wildcard = bound_address.is_ok_and(|address| address.ip().is_unspecified());
    let host = if is_wildcard { "" } else { &config.api_host };
    let listen_address = PeerAddress {
        host: host.to_owned(),
        port,
    };
    advertised(config.api_advertise.as_ref(), port).unwrap_or(listen_address)
}

/// Formats an address, with brackets around an IPv6 host.
fn host_and_port(host: &str, port: u16) -> String {
    let host = host.to_owned();
    PeerAddress { host, port }.to_string()
}

/// Collects the node's identity and addresses.
fn node_info(
    config: &Config,
    log: &LogDb,
    api_address: &PeerAddress,
    transport: &TcpTransport,
) -> NodeInfo {
    let advertised_raft_address = transport.config().advertise.clone();
    let bound_raft_address = transport.local_addr();
    let data_dir_path =
        Path::canonicalize(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    NodeInfo {
        node: config.node,
        cluster_id: config.cluster_id,
        incarnation: log.incarnation(),
        api_address: match api_address.host.as_str() {
            "" => host_and_port(&config.api_host, api_address.port),
            _ => api_address.to_string(),
        },
        raft_address: advertised_raft_address.map_or(bound_raft_address.to_string(), |address| {
            address.to_string()
        }),
        data_dir: data_dir_path.display().to_string(),
        has_tls: config.tls.is_some(),
    }
}

/// Derives the engine's configuration from the node's settings and from its division of the memory.
fn engine_config(config: &Config, log: &LogDb, memory: &MemoryShares) -> EngineConfig {
    let mut engine = EngineConfig::new(config.node);
    engine.incarnation = log.incarnation();
    engine.command_format = FORMAT;
    engine.limits.proposal_bytes = MAX_LARGE_REQUEST_BYTES; // the node that receives a request enforces its own limit
    engine.snapshot_entries = config.snapshot_entry_threshold;
    engine.snapshot_bytes = log_size::threshold(config.snapshot_bytes, log);
    engine.retain_entries = config.compaction_retain_entries;
    engine.tick = config.heartbeat_period;
    engine.queue_bytes = memory.proposals;
    engine.entry_cache_bytes = memory.entry_cache;
    engine.apply_bytes = memory.applying;
    let ticks = config
        .election_timeout
        .as_nanos()
        .div_ceil(config.heartbeat_period.as_nanos());
    engine.limits.election_ticks = u32::try_from(ticks).unwrap_or(u32::MAX / 4);
    // A leader with a stuck disk steps down after this time. The time is long, because no successor could be elected if the disks of
    // all members are slow. The health checks transfer leadership earlier if another member is healthier.
    engine.limits.stuck_disk_ticks = engine.limits.election_ticks.saturating_mul(4);
    // Followers learn each new commit index at once, because clients may watch keys at a follower.
    engine.limits.commit_notice = CommitNotice::AtOnce;
    engine
}

/// Waits until the event hub knows each local group, and the groups have replayed their logs.
///
/// Clients may already wait at the port. etcd's clients treat an unknown group as a final error, which would end their watches.
async fn wait_for_groups(host: &Host<KvMachine>) {
    // In each iteration of its loop, a shard responds to requests before it publishes its events. The first response may thus arrive
    // before the events. The second response comes from a later iteration, which proves that the event hub has those events.
    for _ in 0..2 {
        host.status(&[]).await;
    }
    // After a crash, the stored state may be minutes old. No client should read it before the log is replayed.
    // `behind` has the groups that have had unapplied entries in every poll so far. It is `None` before the first poll.
    let (started_at, mut behind) = (Instant::now(), None::<BTreeSet<GroupId>>);
    while behind.as_ref().is_none_or(|behind| !behind.is_empty())
        && started_at.elapsed() < REPLAY_TIMEOUT
    {
        let groups = host.survey(&[]).await.into_iter();
        let groups = groups.filter(|group| group.unapplied > 0 && !group.is_halted);
        let was_behind =
            |group: &GroupId| behind.as_ref().is_none_or(|behind| behind.contains(group));
        behind = Some(groups.map(|group| group.group).filter(was_behind).collect());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
