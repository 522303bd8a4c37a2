//! Builds the pages that Prometheus scrapes: one page for the node, and one for each group. Also serves the metrics port, which
//! offers these pages and the health checks.
//!
//! - A group's page has the `etcd_*` series and the call counters of that group.
//! - The node's page has the node's own series, such as its disk space and the totals over its groups. It has `etcd_*` series only for
//!   the default group, which serves the clients that select no group. Its size therefore does not grow with the number of groups.

pub(crate) mod cluster;
pub(crate) mod group;
mod store;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::OptionFuture;
use multiraft_engine::shard::GroupSummary;
use multiraft_engine::types::GroupId;
use multiraft_proto::admin::NodeCondition;
use multiraft_server_cluster::internal::health::{Pace, Unready};
use multiraft_transport::socket::Bound;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::health;
use crate::access::Principal;
use crate::access::tls::Certificates;
use crate::config::{Role, is_near_quota};
use crate::groups::route::{group_in_query, keep_authority};
use crate::groups::{Backend, NodeParts};
use crate::net::metrics_port;
use crate::telemetry::calls::CallMetrics;
use crate::telemetry::counts::GroupCounts;
use crate::telemetry::process;

/// The media type of the metrics pages.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// How long the totals over the groups and the cluster's series are cached.
const CACHE_PERIOD: Duration = Duration::from_secs(2);
/// The timeout for a query to the Raft engine, which may hang.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);

/// The sources of all series on the metrics pages.
pub struct Metrics {
    /// The metrics that are updated as events happen, instead of at each scrape.
    pub(crate) registry: Registry,
    /// The handles of the node's parts. Its `host` is the Raft engine, and its `gate` finds groups and passes requests to them.
    pub(crate) node: NodeParts,
    pub(crate) calls: Arc<CallMetrics>,
    pub(crate) cluster: cluster::ClusterMetrics,
    /// The measured round-trip times to peers.
    pub(crate) probes: group::Probes,
    /// The cached totals over the groups and the cached series of the cluster, with the time at which both were computed.
    pub(crate) cached_series: Mutex<Option<(Instant, [Registry; 2])>>,
    /// Whether the node serves its API. The metrics port opens earlier, so that liveness probes pass during a slow start.
    pub(crate) serves_api: AtomicBool,
}

impl Metrics {
    /// Returns the node's metrics page with the current values.
    pub async fn page(&self) -> Response {
        let default_group_series =
            OptionFuture::from(self.default_group().map(|group| self.etcd_series(group)));
        let etcd = default_group_series.await.flatten().map(|(etcd, _)| etcd);
        self.node_page(etcd.unwrap_or_default()).await
    }

    /// Returns the node's page for a client that may not see the default group's series.
    pub(super) async fn page_without_group(&self) -> Response {
        self.node_page(Registry::default()).await
    }

    /// Returns the node's page, with these series of the default group.
    async fn node_page(&self, etcd: Registry) -> Response {
        let mut calls = Registry::default();
        self.calls.register(&mut calls);
        self.page_with_node_series(vec![etcd, calls]).await
    }

    /// Returns the default group, if this node has a replica of it.
    fn default_group(&self) -> Option<GroupId> {
        let gate = &self.node.gate;
        let group = gate.find(gate.default_group().ok()?).ok()?;
        // Only a group with a local replica has a term.
        self.node.events.term(group).map(|_| group)
    }

    /// Returns the page of one group. The node's own series describe all groups, so they are included only if
    /// `includes_node_series` is set.
    pub(crate) async fn group_page(&self, group: GroupId, includes_node_series: bool) -> Response {
        let Some((etcd, counts)) = self.etcd_series(group).await else {
            return (
                StatusCode::NOT_FOUND,
                format!("group {group} is not on this node\n"),
            )
                .into_response();
        };
        let mut calls = Registry::default();
        calls.register_collector(Box::new(Arc::clone(&counts.calls)));
        if includes_node_series {
            self.page_with_node_series(vec![etcd, calls]).await
        } else {
            encode([&etcd, &calls, &process_series()])
        }
    }

    /// Returns a group's `etcd_*` series and its counters, or `None` if this node has no replica of it.
    async fn etcd_series(&self, group: GroupId) -> Option<(Registry, Arc<GroupCounts>)> {
        let counts = self.node.gate.counts(group)?;
        let replica = timeout(ENGINE_TIMEOUT, self.node.host.status(&[group]))
            .await
            .ok()?
            .pop()?;
        let mut registry = group::registry(&self.node, &self.probes, &replica, &counts);
        store::register(&mut registry, &self.node, group, &counts).await;
        Some((registry, counts))
    }

    /// Returns a page with the node's own series, and those in `others`.
    async fn page_with_node_series(&self, others: Vec<Registry>) -> Response {
        let mut cache = self.cached_series.lock().await;
        if cache
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= CACHE_PERIOD)
        {
            // `survey` returns a summary of each local replica.
            let summaries = timeout(ENGINE_TIMEOUT, self.node.host.survey(&[])).await;
            let totals = summaries.map_or_default(|summaries| self.group_totals(&summaries));
            *cache = Some((Instant::now(), [totals, self.cluster.registry()]));
        }
        let (node, process) = (
            self.node_series(self.node.disk_space().await),
            process_series(),
        );
        let cached = cache.iter().flat_map(|(_, registries)| registries);
        encode(
            cached
                .chain(&others)
                .chain([&self.registry, &node, &process]),
        )
    }

    /// Checks that a client of the metrics port may see a group's series, and learn whether a group has a name.
    ///
    /// The port takes no certificate, so on a node with access rules the client needs the token of a reader. On any other node, the
    /// port is as open as the API, and only foreign host names are refused. A node that acts as an etcd member has etcd's open pages.
    fn check_sees_groups(&self, request: &mut Request<()>) -> Result<(), Status> {
        let gate = &self.node.gate;
        if gate.mode().member().is_some() {
            return Ok(());
        }
        let Some(access) = gate.backend().access() else {
            keep_authority(request);
            return gate
                .backend()
                .routes()
                .check_page_host(request.extensions());
        };
        let identified = Principal::new(Some(access.clone()), None).identify(request);
        let checked = identified.and_then(|()| gate.check_role(request.extensions(), Role::Read));
        checked.map_err(|_| {
            Status::permission_denied(
                "a group's page needs a reader: send its token, or use the API port with its certificate",
            )
        })
    }

    /// Serves a request on the metrics port.
    ///
    /// A node is alive (`/livez`) unless it needs a restart. A node is ready (`/readyz`) once it has caught up after its start, as
    /// long as it serves or forwards calls.
    ///
    /// `?group=` selects a group's metrics or health. Without this parameter, `/health` reports on the default group if this node
    /// has a replica of that group, and otherwise on the node.
    async fn respond(&self, mut request: Request<()>) -> Response {
        let sees_groups = self.check_sees_groups(&mut request);
        let uri = request.uri();
        let (gate, query) = (&self.node.gate, health::Query::of(uri));
        let group_ref = group_in_query(uri);
        if let (Some(_), Err(refusal)) = (group_ref, &sees_groups) {
            return health::forbidden(refusal);
        }
        let group = group_ref.map(|group_ref| {
            group_ref
                .parse()
                .and_then(|group_ref| Ok(gate.find(group_ref)?))
        });
        let group = match group.transpose() {
            Ok(group) => group,
            Err(status) => {
                return (StatusCode::NOT_FOUND, format!("{}\n", status.message())).into_response();
            }
        };
        // `sole_group` is set if the node runs as a plain etcd member, which serves only one group.
        let sole_group = gate.mode().sole_group();
        let selected_group = group.or(sole_group);
        match (uri.path(), selected_group, self.default_group()) {
            ("/metrics", Some(group), _) => self.group_page(group, sole_group.is_some()).await,
            ("/metrics", None, _) if sees_groups.is_ok() => self.page().await,
            ("/metrics", None, _) => self.page_without_group().await,
            ("/health", Some(group), _) | ("/health", None, Some(group)) => {
                health::group_health(gate, Ok(group), query).await
            }
            ("/health", None, None) => health::as_json(health::check_node(gate)),
            (_, Some(group), _) => health::checks::page(gate, group, uri).await,
            // `/livez` and `/healthz` are the same check.
            ("/livez", ..) => self.node_check("/healthz").await,
            (path, ..) => self.node_check(path).await,
        }
    }

    /// Serves the liveness or readiness check of the node itself.
    async fn node_check(&self, path: &str) -> Response {
        let failed = || NodeCondition::Failed.as_str_name().to_owned();
        let failure = match path {
            "/healthz" => self.node.evaluate_health().disk.has_failed.then(failed),
            "/readyz" => {
                let is_starting = !self.serves_api.load(Ordering::Acquire);
                let unready = self.node.evaluate_health().unready;
                let unready = unready.or(is_starting.then_some(Unready::CatchingUp));
                match unready {
                    Some(reason) => Some(format!("{reason}{}", self.awaited_text(reason).await)),
                    None => None,
                }
            }
            _ => return StatusCode::NOT_FOUND.into_response(),
        };
        match failure {
            Some(failure) => (StatusCode::SERVICE_UNAVAILABLE, failure).into_response(),
            None => "ok\n".into_response(),
        }
    }

    /// Returns a line that names the nodes for which the group in `reason` waits. It is empty if the group waits for none.
    async fn awaited_text(&self, reason: Unready) -> String {
        let (Unready::Withdrawn(_, group, _) | Unready::NotAdmitted(group)) = reason else {
            return String::new();
        };
        let statuses = self.node.host.status(&[group]).await;
        let awaited = statuses.iter().flat_map(|status| &status.awaited);
        let line = |node| format!("group {group} waits for node {node}\n");
        awaited.map(line).collect()
    }

    /// Returns the series that count this node's groups by their condition.
    fn group_totals(&self, groups: &[GroupSummary]) -> Registry {
        let mut registry = Registry::with_prefix("multiraft");
        let mut register_sum = |name, help, value_of: &dyn Fn(&GroupSummary) -> u64| {
            registry.register(name, help, gauge(groups.iter().map(value_of).sum()));
        };
        let bytes = |summary: &GroupSummary| self.node.host.machine().bytes_now(summary.group);
        register_sum("groups", "Groups with a replica here", &|_| 1);
        register_sum("groups_led", "Groups that this node leads", &|summary| {
            (summary.leader == Some(self.node.about.node)).into()
        });
        register_sum(
            "groups_without_leader",
            "Groups whose replica here knows no leader",
            &|summary| summary.leader.is_none().into(),
        );
        // A resting group is quiesced: it is idle, and has stopped its heartbeats.
        register_sum("groups_resting", "Quiesced groups", &|summary| {
            summary.is_resting.into()
        });
        register_sum(
            "groups_halted",
            "Replicas that serve nothing until they have their state again",
            &|summary| summary.is_halted.into(),
        );
        register_sum(
            "groups_corrupt",
            "Replicas with the CORRUPT alarm: their data differs from that of the other members",
            &|summary| self.node.host.machine().is_corrupt(summary.group).into(),
        );
        register_sum(
            "groups_near_quota",
            "Groups that take four fifths of their quota or more",
            &|summary| {
                is_near_quota(
                    bytes(summary),
                    self.node.gate.backend().group_quota(summary.group),
                )
                .into()
            },
        );
        register_sum(
            "groups_bytes",
            "Bytes of keys and history, as quotas count them",
            &bytes,
        );
        register_sum(
            "unapplied_entries",
            "Entries that are committed and not applied here",
            &|summary| summary.unapplied,
        );
        let backend = self.node.gate.backend();
        // The results of the node's last health evaluation.
        let verdicts = backend.verdicts();
        for (name, help, count) in [
            (
                "groups_missing",
                "Groups that record this node as a voter, and have no replica here",
                backend.missing_replicas().len(),
            ),
            (
                "groups_replaying",
                "Replicas that have a leader, and take long to catch up",
                verdicts.catching_up().len(),
            ),
            (
                "groups_failing",
                "Groups whose calls keep failing at this node",
                verdicts.failing_calls.len(),
            ),
            (
                "voters_stalled",
                "Voters of the groups led here that respond, and make no progress",
                verdicts.stalled_voters.values().map(BTreeSet::len).sum(),
            ),
            (
                "peers_lossy",
                "Peers that respond to small messages only",
                verdicts.lossy_peers.len(),
            ),
        ] {
            registry.register(name, help, gauge(count as u64));
        }
        registry
    }

    /// Returns the series of the node's disk, memory, clock and certificates. `disk_space` holds the total and the free bytes.
    fn node_series(&self, disk_space: Option<(u64, u64)>) -> Registry {
        let mut registry = Registry::with_prefix("multiraft");
        // `build_info` is a gauge, because parsers of Prometheus's classic text format refuse a page with the type `info`.
        let build = Family::<_, Gauge>::default();
        build
            .get_or_create(&[("version", env!("CARGO_PKG_VERSION"))])
            .set(1);
        registry.register(
            "build_info",
            "1, with the program's version as a label",
            build,
        );
        let disk = self.node.evaluate_health().disk;
        registry.register(
            "disk_full",
            "1 while writes are refused for lack of room",
            gauge(disk.refuses_puts().into()),
        );
        registry.register(
            "store_stalled",
            "1 while the log or the store waits too long for the disk",
            gauge((disk.pace == Pace::Stuck).into()),
        );
        registry.register(
            "refused_certificate_files",
            "Certificate, key and revocation files whose present contents are unusable",
            gauge(self.node.refused_files().len() as u64),
        );
        registry.register(
            "clock_difference_seconds",
            "How far this machine's clock is from those of most of its peers; 0 if they agree within a second",
            ConstGauge::new(multiraft_kv::clock::offset_seconds().abs()),
        );
        let usage = self.node.host.machine().usage();
        // `own` returns this node's memory status. That status has a `warning` if memory is low, and its `stops` are the groups that
        // must refuse new data.
        let memory = self.node.gate.admission.growth.own();
        for (name, help, value) in [
            (
                "memory_low",
                "1 while less than a third of the memory for indexes is left",
                memory.warning.is_some().into(),
            ),
            (
                "memory_stopped_groups",
                "Groups that refuse new data, because this node lacks memory for their indexes",
                memory.stops.len() as u64,
            ),
            (
                "store_loaded_groups",
                "Groups whose index is in memory",
                usage.loaded_groups as u64,
            ),
            (
                "store_index_bytes",
                "Estimated memory of the loaded indexes",
                usage.index_bytes as u64,
            ),
            (
                "store_cached_bytes",
                "Memory of cached values",
                usage.value_bytes as u64,
            ),
            (
                "store_unstored_bytes",
                "Memory of changes that wait for a checkpoint",
                usage.unstored_bytes as u64,
            ),
            (
                "store_disk_bytes",
                "Bytes of the store's files",
                usage.disk_bytes,
            ),
        ] {
            registry.register(name, help, gauge(value));
        }
        if let Some((bytes, free_bytes)) = disk_space {
            registry.register(
                "disk_free_bytes",
                "Free bytes of the data directory's file system",
                gauge(free_bytes),
            );
            registry.register(
                "disk_bytes",
                "Size of the data directory's file system",
                gauge(bytes),
            );
        }
        let names = [
            "api_certificate_expiry_seconds",
            "peer_certificate_expiry_seconds",
        ];
        for (name, expiry) in names.into_iter().zip(self.node.expiries()) {
            if let Some(expiry) = expiry {
                registry.register(
                    name,
                    "The certificate's expiry, in seconds since 1970",
                    ConstGauge::new(expiry),
                );
            }
        }
        registry
    }
}

fn encode<'a>(registries: impl IntoIterator<Item = &'a Registry>) -> Response {
    let mut text = String::new();
    let written = registries
        .into_iter()
        .try_for_each(|registry| encode_registry(&mut text, registry))
        .and_then(|()| encode_eof(&mut text));
    match written {
        Ok(()) => ([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

fn gauge(value: u64) -> ConstGauge {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

/// Returns Prometheus's standard process metrics. `etcdctl check datascale` reads them.
fn process_series() -> Registry {
    let mut registry = Registry::with_prefix("process");
    if let Some(bytes) = process::resident_bytes() {
        registry.register("resident_memory_bytes", "Memory in use", gauge(bytes));
    }
    if let Some(bytes) = process::virtual_bytes() {
        registry.register("virtual_memory_bytes", "Address space in use", gauge(bytes));
    }
    if let Some(seconds) = process::start_seconds() {
        registry.register(
            "start_time_seconds",
            "When the process started, since 1970",
            gauge(seconds),
        );
    }
    let seconds = ConstCounter::new(process::cpu_time().as_secs_f64());
    registry.register("cpu_seconds", "Processor time", seconds);
    if let Some(limit) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        registry.register("max_fds", "Files that may be open", gauge(limit));
    }
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        let open = i64::try_from(files.count()).unwrap_or(i64::MAX);
        registry.register("open_fds", "Open files", ConstGauge::new(open));
    }
    registry
}

/// Serves `/metrics` and the health checks until the future is dropped. Each connection serves one request.
pub async fn serve(listener: TcpListener, metrics: Arc<Metrics>) {
    serve_with(listener.into(), None, metrics).await;
}

/// Like [`serve`], with optional TLS.
pub(crate) async fn serve_with(
    listener: Bound,
    certificates: Option<Certificates>,
    metrics: Arc<Metrics>,
) {
    let tenants = Arc::clone(metrics.node.gate.tenants());
    metrics_port::serve(listener, certificates, tenants, move |request| {
        let metrics = Arc::clone(&metrics);
        async move { metrics.respond(request).await }
    })
    .await;
}
