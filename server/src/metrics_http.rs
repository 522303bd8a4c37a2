//! The page that Prometheus scrapes. No series is of one group: ten thousand groups make as few as one.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use multiraft_engine::host::Host;
use multiraft_engine::raft::RoleName;
use multiraft_engine::shard::GroupStatus;
use multiraft_kv::KvMachine;
use multiraft_transport::TcpTransport;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use rustix::time::ClockId;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::clients::Port;
use crate::etcd::certificate::expiry;
use crate::tls::Certificates;

/// The format's media type.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Files that the port for metrics may take, and how long one of its connections may live.
const PORT_FILES: usize = 32;
const CONNECTION_TIME: Duration = Duration::from_secs(10);
/// The groups are counted at most once in this time, and the page waits no longer for a shard that hangs.
const COUNT_PERIOD: Duration = Duration::from_secs(2);

/// All that the page shows.
pub struct Metrics {
    /// What is counted as it happens.
    pub(crate) registry: Registry,
    pub(crate) host: Arc<Host<KvMachine>>,
    pub(crate) transport: Arc<TcpTransport>,
    pub(crate) certificates: Option<Certificates>,
    pub(crate) group_quota: u64,
    /// The figures of the groups, and when they were counted.
    pub(crate) counted: Mutex<Option<(Instant, Registry)>>,
}

impl Metrics {
    /// The figures as they are now.
    pub async fn page(&self) -> Response {
        let mut counted = self.counted.lock().await;
        if counted
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= COUNT_PERIOD)
        {
            let groups = timeout(COUNT_PERIOD, self.host.status(&[])).await;
            let groups = groups
                .map(|groups| self.groups(&groups))
                .unwrap_or_default();
            *counted = Some((Instant::now(), groups));
        }
        let (node, process) = (self.node(), process());
        let groups = counted.iter().map(|(_, groups)| groups);
        let mut text = String::new();
        let written = groups
            .chain([&self.registry, &node, &process])
            .try_for_each(|registry| encode_registry(&mut text, registry))
            .and_then(|()| encode_eof(&mut text));
        match written {
            Ok(()) => ([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }

    fn groups(&self, groups: &[GroupStatus]) -> Registry {
        let mut registry = Registry::with_prefix("multiraft");
        let mut sum = |name, help, of: &dyn Fn(&GroupStatus) -> u64| {
            registry.register(name, help, gauge(groups.iter().map(of).sum()));
        };
        let bytes = |status: &GroupStatus| self.host.machine().bytes_now(status.group);
        let near_quota = self.group_quota - self.group_quota / 5;
        sum("groups", "Groups with a replica here", &|_| 1);
        sum("groups_led", "Groups that this node leads", &|s| {
            (s.role == RoleName::Leader).into()
        });
        sum(
            "groups_without_leader",
            "Groups whose replica here knows no leader",
            &|s| s.leader.is_none().into(),
        );
        sum("groups_resting", "Groups without work", &|s| {
            s.is_resting.into()
        });
        sum(
            "groups_halted",
            "Replicas that serve nothing until they have their state again",
            &|s| s.failure.is_some().into(),
        );
        sum(
            "groups_near_quota",
            "Groups that take four fifths of their quota or more",
            &|s| (near_quota > 0 && bytes(s) >= near_quota).into(),
        );
        sum(
            "groups_bytes",
            "Bytes of keys and history, as quotas count them",
            &bytes,
        );
        sum(
            "unapplied_entries",
            "Entries that are committed and not applied here",
            &|s| s.commit.0.saturating_sub(s.applied.0),
        );
        registry
    }

    fn node(&self) -> Registry {
        let mut registry = Registry::with_prefix("multiraft");
        let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "The program", build);
        let is_full = !self.host.has_room() || self.host.machine().lacks_room();
        registry.register(
            "disk_full",
            "1 while writes are refused for lack of room",
            gauge(is_full.into()),
        );
        registry.register(
            "store_stalled",
            "1 while the store applies nothing",
            gauge(self.host.is_stuck().into()),
        );
        for (name, shown) in [
            (
                "api_certificate_expiry_seconds",
                self.certificates.as_ref().map(Certificates::shown),
            ),
            (
                "peer_certificate_expiry_seconds",
                self.transport.certificate(),
            ),
        ] {
            if let Some(end) = shown.as_deref().and_then(expiry) {
                registry.register(
                    name,
                    "When the certificate in use expires, since 1970",
                    ConstGauge::new(end),
                );
            }
        }
        registry
    }
}

fn gauge(value: u64) -> ConstGauge {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

/// What Prometheus knows of each process, by the names that it has everywhere; `etcdctl check datascale` reads them.
fn process() -> Registry {
    let mut registry = Registry::with_prefix("process");
    let resident_bytes = std::fs::read_to_string("/proc/self/status").ok();
    let resident_bytes = resident_bytes.and_then(|status| {
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        line?.split_whitespace().next()?.parse::<i64>().ok()
    });
    if let Some(kib) = resident_bytes {
        let bytes = ConstGauge::new(kib * 1024);
        registry.register("resident_memory_bytes", "Memory in use", bytes);
    }
    let time = rustix::time::clock_gettime(ClockId::ProcessCPUTime);
    let seconds = ConstCounter::new(Duration::try_from(time).unwrap_or_default().as_secs_f64());
    registry.register("cpu_seconds", "Processor time", seconds);
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        let open = i64::try_from(files.count()).unwrap_or(i64::MAX);
        registry.register("open_fds", "Open files", ConstGauge::new(open));
    }
    registry
}

/// Serves `GET /metrics` until the task is dropped: one request on each connection.
pub async fn serve(listener: TcpListener, metrics: Arc<Metrics>) {
    let mut port = Port::new(listener, None, PORT_FILES);
    let mut connections = JoinSet::new();
    loop {
        let (connection, place) = port.next().await;
        while connections.try_join_next().is_some() {}
        let metrics = Arc::clone(&metrics);
        let answer = service_fn(move |request: hyper::Request<_>| {
            let (is_page, metrics) = (request.uri().path() == "/metrics", Arc::clone(&metrics));
            async move {
                Ok::<_, Infallible>(if is_page {
                    metrics.page().await
                } else {
                    StatusCode::NOT_FOUND.into_response()
                })
            }
        });
        let served = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(connection), answer);
        connections.spawn(async move {
            let _place = place;
            timeout(CONNECTION_TIME, served).await
        });
    }
}
