//! The HTTP pages that etcd's tools expect beside the gRPC services: `/version`, `/health`, `/livez` (also as `/healthz`),
//! `/readyz` and `/metrics`.
//!
//! A node runs either as a host of many groups, or as an etcd member with one group (`mode().member()` is set). A request can
//! select a group, which the pages reach through the [`Gate`].

pub(super) mod checks;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, any, on};
use multiraft_engine::types::GroupId;
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::etcdserverpb::AlarmType;
use multiraft_server_cluster::is_live;
use tonic::{Code, Status};

use super::metrics::Metrics;
use crate::access::audit_refusal;
use crate::api::etcd::ETCD_VERSION;
use crate::config::Role;
use crate::groups::backend::Backend;
use crate::groups::gate::Gate;
use crate::groups::route::{DedicatedPort, metadata_from_query};

/// The HTTP methods that the health pages accept. A load balancer may check with `OPTIONS`. `GET` includes `HEAD`.
const METHODS: MethodFilter = MethodFilter::GET.or(MethodFilter::OPTIONS);

/// Returns the routes of the pages, which reach groups through `gate`.
pub fn router<B: Backend>(gate: Gate<B>, metrics: Arc<Metrics>) -> Router {
    let metrics_page =
        async move |State(gate): State<Gate<B>>, request: Request| match metrics_scope(
            &gate, &request,
        ) {
            Ok(MetricsScope::Group {
                group,
                includes_node_series,
            }) => metrics.group_page(group, includes_node_series).await,
            Ok(MetricsScope::Node) => metrics.page().await,
            Ok(MetricsScope::NodeAlone) => metrics.page_without_group().await,
            Ok(MetricsScope::ForeignHost(refusal)) => forbidden(&refusal),
            Err(status)
                if matches!(
                    status.code(),
                    Code::PermissionDenied | Code::Unauthenticated
                ) =>
            {
                audit_refusal(request.uri().path(), request.extensions());
                StatusCode::FORBIDDEN.into_response()
            }
            Err(status) => {
                (StatusCode::NOT_FOUND, format!("{}\n", status.message())).into_response()
            }
        };
    Router::new()
        .route("/version", on(METHODS, version))
        .route("/health", on(METHODS, health::<B>))
        .route("/livez", on(METHODS, livez::<B>))
        .route("/readyz", on(METHODS, readyz::<B>))
        .route("/livez/{check}", on(METHODS, livez::<B>))
        .route("/readyz/{check}", on(METHODS, readyz::<B>))
        .route("/healthz", on(METHODS, livez::<B>))
        .route("/metrics", any(metrics_page))
        .with_state(gate)
}

async fn version() -> Response {
    let versions = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{ETCD_VERSION}","storage":"{ETCD_VERSION}"}}"#
    );
    json(StatusCode::OK, versions)
}

/// The query string of a request.
#[derive(Clone, Copy)]
pub(super) struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    pub fn of(uri: &'a Uri) -> Self {
        Self(uri.query().unwrap_or_default())
    }

    fn has_key(self, key: &str) -> bool {
        self.0
            .split('&')
            .any(|part| part.split('=').next() == Some(key))
    }

    /// Returns whether the query contains the pair `wanted`, such as `serializable=true`.
    fn has_pair(self, wanted: &str) -> bool {
        self.0.split('&').any(|part| part == wanted)
    }
}

/// The metrics page that a request gets.
enum MetricsScope {
    /// The node's page, with the series of the default group.
    Node,
    /// The node's page, without the series of any group.
    NodeAlone,
    /// No page, because the request selects a group under a foreign host name.
    ForeignHost(Status),
    Group {
        group: GroupId,
        /// Whether the page also has the node's own series, which describe all its groups.
        includes_node_series: bool,
    },
}

/// Decides which metrics a request gets.
///
/// The node's series need the role `Read`. A client without that role gets only the page of a group whose keys it may access. Such
/// a client must either be authenticated or select the group.
fn metrics_scope<B: Backend>(gate: &Gate<B>, request: &Request) -> Result<MetricsScope, Status> {
    let (metadata, extensions) = (metadata_from_query(request)?, request.extensions());
    // `requested_group` returns the group that the port, the query or the host name selects.
    let is_selected = gate
        .requested_group(&metadata, extensions)
        .is_ok_and(|group_ref| group_ref.is_some());
    if let Err(refusal) = gate.check_page_host(request) {
        return Ok(if is_selected || !metadata.is_empty() {
            MetricsScope::ForeignHost(refusal)
        } else {
            MetricsScope::NodeAlone
        });
    }
    let role_check = gate.check_role(extensions, Role::Read);
    let includes_node_series = role_check.is_ok() && extensions.get::<DedicatedPort>().is_none();
    match role_check {
        // A client that has the role, and selects no group, gets the node's page. `metadata` is empty unless the query has `group=`.
        Ok(()) if !is_selected && metadata.is_empty() => Ok(MetricsScope::Node),
        Err(status) if !is_selected && status.code() == Code::Unauthenticated => Err(status),
        // Any other client with a role gets the page of the selected group, or else of the default group.
        Ok(()) => Ok(MetricsScope::Group {
            group: gate.group_of_page(&metadata, extensions)?,
            includes_node_series,
        }),
        // For a client without a role, `resolve` checks that the client may access the group. The callback, which `resolve` runs on
        // a refusal, is not needed here.
        Err(_) => Ok(MetricsScope::Group {
            group: gate.resolve(&metadata, extensions, || {})?.group,
            includes_node_series: false,
        }),
    }
}

async fn health<B: Backend>(State(gate): State<Gate<B>>, request: Request) -> Response {
    if let Some(health) = node_health_if_no_group(&gate, &request) {
        return as_json(health);
    }
    let (group, uri) = (group_of(&gate, &request), request.uri().clone());
    group_health(&gate, group, Query::of(&uri)).await
}

/// Reports whether a group responds and has no alarm. The check needs a quorum, unless the query has `serializable=true`. An
/// alarm that is named by `exclude` is ignored.
pub(super) async fn group_health<B: Backend>(
    gate: &Gate<B>,
    group: Result<GroupId, Status>,
    query: Query<'_>,
) -> Response {
    // The group's counters for the metrics.
    let counts = group.as_ref().ok().and_then(|group| gate.counts(*group));
    let check = async {
        let group = group?;
        let is_serializable = query.has_pair("serializable=true");
        // Liveness probes send `serializable=true`. They get only a local check, because a restart helps neither a slow disk nor a
        // replica that waits for its quorum.
        if is_serializable {
            gate.backend().check_local(group)?;
        } else {
            check_quorum(gate, group).await?;
        }
        for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
            let name = kind.as_str_name();
            if has_alarm(gate, group, kind).await? && !query.has_pair(&format!("exclude={name}")) {
                return Err(Status::unavailable(format!("ALARM {name}")));
            }
        }
        Ok(())
    };
    let health = check.await;
    if let Some(counts) = counts {
        let counter = if health.is_ok() {
            &counts.health_successes
        } else {
            &counts.health_failures
        };
        counter.fetch_add(1, Relaxed);
    }
    as_json(health)
}

/// Checks the quorum with a linearizable read. An etcd member fails at once without a leader. A host of many groups always tries
/// the read, because an idle group may only be quiesced (sending no heartbeats), and the read wakes it.
async fn check_quorum<B: Backend>(gate: &Gate<B>, group: GroupId) -> Result<(), Status> {
    check_not_stuck(gate)?;
    if gate.mode().member().is_some() && !gate.backend().has_leader(group) {
        return Err(Status::unavailable("RAFT NO LEADER"));
    }
    // The member was added as a voter, and is still a learner.
    if gate.awaits_promotion() {
        return Err(Status::unavailable("the member has no vote yet"));
    }
    // `false` selects a linearizable read.
    gate.barrier(group, false).await.map(drop)
}

/// Returns whether this replica has detected the alarm's cause, or a client has raised the alarm.
async fn has_alarm<B: Backend>(
    gate: &Gate<B>,
    group: GroupId,
    kind: AlarmType,
) -> Result<bool, Status> {
    gate.backend().check_local(group)?;
    let client_alarms = gate
        .ask(group, move |machine| machine.client_alarms(group))
        .await?;
    let is_detected = match kind {
        AlarmType::Nospace => gate.is_full(group),
        AlarmType::Corrupt => gate.backend().machine().is_corrupt(group),
        AlarmType::None => false,
    };
    Ok(is_detected || client_alarms.iter().any(|alarm| alarm.alarm == kind as i32))
}

/// Returns a response in the format of etcd's `/health`.
pub(super) fn as_json(health: Result<(), Status>) -> Response {
    match health {
        Ok(()) => json(
            StatusCode::OK,
            r#"{"health":"true","reason":""}"#.to_owned(),
        ),
        Err(status) => {
            let reason = serde_json::Value::from(status.message());
            let text = format!(r#"{{"health":"false","reason":{reason}}}"#);
            json(StatusCode::SERVICE_UNAVAILABLE, text)
        }
    }
}

/// Serves `/livez`, which fails only if the node needs a restart. The check passes even if the node has no replica of the
/// group, or if the replica still awaits its state.
async fn livez<B: Backend>(State(gate): State<Gate<B>>, request: Request) -> Response {
    let group = group_of(&gate, &request);
    let group = group.unwrap_or(gate.config().default_group_id());
    let uri = request.uri().clone();
    checks::page(&gate, group, &uri).await
}

async fn readyz<B: Backend>(State(gate): State<Gate<B>>, request: Request) -> Response {
    if let Some(health) = node_health_if_no_group(&gate, &request) {
        return as_text(health);
    }
    let (group, uri) = (group_of(&gate, &request), request.uri().clone());
    match group {
        Ok(group) => checks::page(&gate, group, &uri).await,
        Err(status) => as_text(Err(status)),
    }
}

/// Returns the health of the node itself, which is what a load balancer asks for.
///
/// Returns `None` if the check should apply to a group instead, which is the case if any of these holds:
/// - The request selects a group.
/// - A default group exists.
/// - The node is not registered in a directory (the group that holds the cluster's metadata), and its default group has yet
///   to be created.
fn node_health_if_no_group<B: Backend>(
    gate: &Gate<B>,
    request: &Request,
) -> Option<Result<(), Status>> {
    // The catalog is this node's copy of the cluster's metadata.
    let catalog = gate.backend().records().read();
    let is_selected =
        gate.names_any_group(&metadata_from_query(request).ok()?, request.extensions());
    let default = gate.default_group();
    let refuses_default =
        (default.as_ref()).is_err_and(|status| status.code() == Code::InvalidArgument);
    let default = default.ok().and_then(|group| gate.find(group).ok());
    // A group exists if the catalog lists it as not deleted, or if this node has a readable replica of it.
    let exists = |group: GroupId| {
        catalog.group(group.0).is_some_and(is_live) || gate.backend().check_local(group).is_ok()
    };
    if is_selected || default.is_some_and(exists) {
        return None;
    }
    // The catalog has a cluster record only if the node is registered.
    (catalog.cluster().is_some() || refuses_default).then(|| check_node(gate))
}

/// Fails if a load balancer should send clients to other nodes instead.
pub(super) fn check_node<B: Backend>(gate: &Gate<B>) -> Result<(), Status> {
    gate.backend().check_useful().map_err(Status::unavailable)
}

/// Checks for a disk that hangs (`Stuck`), which a read of an idle group would not detect.
///
/// With such a disk, the check always fails on an etcd member. On a host of many groups, `check_node` decides. A full disk does not
/// count here: it is reported as an alarm, as in etcd.
fn check_not_stuck<B: Backend>(gate: &Gate<B>) -> Result<(), Status> {
    let stuck = NodeCondition::Stuck;
    if gate.backend().condition() != stuck {
        Ok(())
    } else if gate.mode().member().is_some() {
        Err(Status::unavailable(stuck.as_str_name()))
    } else {
        check_node(gate)
    }
}

/// Returns the group that the query, the port or the host name selects, or else the default group.
fn group_of<B: Backend>(gate: &Gate<B>, request: &Request) -> Result<GroupId, Status> {
    gate.check_page_host(request)?;
    gate.group_of_page(&metadata_from_query(request)?, request.extensions())
}

/// Returns the response to a request that may not see a group's page.
pub(super) fn forbidden(refusal: &Status) -> Response {
    (StatusCode::FORBIDDEN, format!("{}\n", refusal.message())).into_response()
}

fn as_text(health: Result<(), Status>) -> Response {
    match health {
        Ok(()) => "ok\n".into_response(),
        Err(status) => {
            let text = format!("{}\n", status.message());
            (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
        }
    }
}

fn json(status: StatusCode, text: String) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], text).into_response()
}
