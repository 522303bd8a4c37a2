//! Starts the parts of a node, and connects them. `Node::assemble` starts them in this order:
//!
//! 1. The storage: `log` is the write-ahead log that all groups share, and `machine` is the state machine that holds their keys.
//! 2. The API port and the Raft port.
//! 3. The engine (`host`), which runs the Raft groups. `events` tracks the leader and the members of each local group.
//! 4. The `gate`, through which request handlers reach the groups.
//! 5. The node's registration ("enrolment") in the *directory*, the group that stores a record of each node and each group.
//! 6. The background tasks, and the gRPC and HTTP services.

use std::path::Path;
use std::sync::Arc;

use multiraft_engine::description::{Description, Standing};
use multiraft_engine::host::Parts;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_logdb::{Disk, LogDb};
use multiraft_transport::TcpTransport;
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;
use tonic_health::ServingStatus;

use super::background::{spawn_background, spawn_early_tasks};
use super::engine::{engine_config, start_host, wait_for_groups};
use super::network::{
    api_certificates, bind_transport, check_exposure, client_address, host_and_port,
};
use super::{Node, NodeError, enrolment, listeners, series, set_limits, storage};
use crate::access::{Access, SharedAccess};
use crate::admission::address::ConnectionRate;
use crate::api::http::metrics::Metrics;
use crate::api::http::metrics::cluster::ClusterMetrics;
use crate::api::http::metrics::group::Probes;
use crate::api::router::serve;
use crate::config::Config;
use crate::config::memory::MemoryShares;
use crate::console::{Console, Reporter};
use crate::groups::events::EventHub;
use crate::groups::local::HostBackend;
use crate::groups::local::health::driver;
use crate::groups::{Gate, NodeInfo, NodeParts, condition};
use crate::net::group_ports;
use crate::net::listener::Listener;
use crate::operations::Operations;
use crate::spawning::SpawnBoxed;
use crate::tasks::{clocks, memory};
use crate::telemetry::cgroup::MemoryLimit;
use crate::telemetry::process;
use crate::telemetry::traces::otlp;
use crate::{backup, peers};

impl Node {
    /// Opens the storage, starts the transport and the engine, and then the services and the background tasks.
    pub(super) async fn assemble(
        disk: Arc<dyn Disk>,
        mut config: Config,
    ) -> Result<Self, NodeError> {
        config.node = enrolment::node_id(&config).await?;
        let config = &Arc::new(config);
        let system_memory = MemoryLimit::read(config.memory_limit).bytes;
        let memory_shares = MemoryShares::of(config, system_memory);
        // The bucket is the object store of the continuous backup, if one is configured. Dropping `closer` cancels all calls to it.
        let (bucket, closer) = backup::open(config).map_err(NodeError::Backup)?.unzip();
        let (log, machine) = storage::open(disk.clone(), config, memory_shares.machine).await?;
        // A group's in-memory key index must not be loaded if it would exceed the memory limit. The replay of the log loads indexes,
        // so the limit is set first.
        memory::limit_index_loading(&machine, config.memory_limit);
        // This node's copy of the directory's records.
        let records = enrolment::open_records(config, &log)?;
        // A group that is being imported has no clients yet that could renew its leases, so their expiry is paused.
        machine.hold_leases_of(records.pending_import_check());
        // The incarnation is the random id that the data directory got at its creation.
        let snapshots = storage::open_snapshots(config, log.incarnation(), &machine).await?;
        let api =
            listeners::listen(config, &config.api_host, config.api_port, listeners::API).await?;
        check_exposure(config, &api)?;
        // A node can run in place of a single etcd member, and then has additional settings. Any other node uses their defaults.
        let etcd_member = config.mode.member().cloned().unwrap_or_default();
        let tls = api_certificates(config, etcd_member.tls.clone(), records.clone())?;
        let access = Access::load(config)?.map(|access| SharedAccess::new(access.into()));
        let collector = (config.otlp_endpoint.as_deref()).and_then(otlp::connect_or_warn);
        let api_addr = client_address(config, &api);
        let transport =
            bind_transport(config, &etcd_member, &log, &snapshots, api_addr.clone()).await?;
        // An enrolled node accepts only enrolled peers.
        records.admit_peers(&transport);
        transport.find_peers(config.join.clone());
        let about = node_info(config, &log, &api_addr, &transport);
        let events = Arc::new(EventHub::new(config.node).with_incarnation(log.incarnation()));
        // `events` learns which groups this node has left, and their last known members.
        events.record_left_groups(left_groups(&log, config.node));
        // The log also describes the groups that have ended.
        events.learn_of(log.descriptions().into_iter().map(|(group, _)| group));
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
        let host = start_host(engine, host_parts, config, &records)?;
        wait_for_groups(&host).await;
        let backend = HostBackend::new(
            host.clone(),
            events.clone(),
            transport.clone(),
            records,
            about.clone(),
            access,
            config,
        );
        let gate = Gate::with_config(
            Arc::new(backend),
            &memory_shares.clients,
            Arc::clone(config),
        );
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
        // `operations` implements the administrative calls. Its `agent` is this node's client of the directory.
        let operations = Operations::new(parts.clone(), bucket);
        let page = metrics_page(&operations, series::registry(&parts, &snapshots, &*disk));
        let metrics = listeners::serve_metrics(config, &page).await?;
        let (stop, stopped) = oneshot::channel();
        let (health, health_service) = tonic_health::server::health_reporter();
        condition::tell(&health, ServingStatus::Serving).await;
        let has_groups = !parts.events.is_empty();
        enrolment::enrol_and_sync(&operations.agent, config, has_groups).await?;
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
        // `tenants` is the gate's admission control, which limits the load from each group and each client address.
        let connection_rate = ConnectionRate::of_api(Arc::clone(parts.gate.tenants()));
        let mut port = Listener::new(api, tls, process::files_for_clients(), connection_rate);
        // This task listens on the ports that are dedicated to single groups.
        background.spawn_boxed(group_ports::keep(parts.clone(), port.extra_listeners()));
        listeners::open(config, &mut port, &mut background).await?;
        let server = serve(&operations, health_service, &page, console, port, stopped)?;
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
}

/// Returns the data of the metrics pages, which both the metrics port and the API port serve.
fn metrics_page(operations: &Arc<Operations>, registry: Registry) -> Arc<Metrics> {
    Arc::new(Metrics {
        cluster: ClusterMetrics::new(operations.clone()),
        registry,
        calls: Arc::default(),
        probes: Probes::default(),
        node: operations.node.clone(),
        cached_series: None.into(),
        serves_api: false.into(),
    })
}

fn log_ready(about: &NodeInfo) {
    tracing::info!(node = %about.node, api = about.api_address, raft = about.raft_address, "ready");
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
