//! The pages that etcd's tools look for beside its gRPC services: `/version`, `/health`, `/livez` (also as `/healthz`),
//! `/readyz`, `/metrics`.

use std::sync::Arc;

use axum::Router;
use axum::extract::{RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use multiraft_engine::types::GroupId;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::metrics::Metrics;
use crate::access::audit_refusal;
use crate::api::etcd::ETCD_VERSION;
use crate::config::Role;
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::gate::Gate;

/// The pages, for a node behind this gate.
pub fn router<B: Backend>(gate: Gate<B>, metrics: Arc<Metrics>) -> Router {
    let page = async move |State(gate): State<Gate<B>>, request: Request| {
        if gate.check_role(request.extensions(), Role::Read).is_err() {
            audit_refusal(request.uri().path(), request.extensions());
            return StatusCode::FORBIDDEN.into_response(); // it tells of all groups
        }
        metrics.page().await
    };
    Router::new()
        .route("/version", get(version))
        .route("/health", get(health::<B>))
        .route("/livez", get(livez::<B>))
        .route("/readyz", get(readyz::<B>))
        .route("/healthz", get(livez::<B>))
        .route("/metrics", get(page))
        .with_state(gate)
}

async fn version() -> Response {
    let versions = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{ETCD_VERSION}","storage":"{ETCD_VERSION}"}}"#
    );
    json(StatusCode::OK, versions)
}

/// Whether the group that the host name leads to answers, and has no alarm: with `?serializable=true` here, else with its
/// quorum. An alarm that is named by `exclude` does not count.
async fn health<B: Backend>(
    State(gate): State<Gate<B>>,
    RawQuery(query): RawQuery,
    request: Request,
) -> Response {
    let (group, query) = (group_of(&gate, request), query.unwrap_or_default());
    let has = |wanted| query.split('&').any(|part| part == wanted);
    let asked = async {
        let group = group?;
        gate.barrier(group, has("serializable=true")).await?;
        let backend = gate.backend();
        if gate.is_full(group) && !has("exclude=NOSPACE") {
            Err(Status::resource_exhausted("ALARM NOSPACE"))
        } else if backend.machine().is_corrupt(group) && !has("exclude=CORRUPT") {
            Err(Status::data_loss("ALARM CORRUPT"))
        } else {
            Ok(())
        }
    };
    match asked.await {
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

/// Whether the node can go on; if not, it is to be started anew. Without a group, or while the state of one is on its way, it
/// is well.
async fn livez<B: Backend>(State(gate): State<Gate<B>>, request: Request) -> Response {
    let group = group_of(&gate, request);
    let group = group.unwrap_or(gate.backend().routes().default);
    match gate.backend().check_local(group) {
        Err(error @ BackendError::Fenced) => told(Err(error.into())),
        Ok(_) | Err(_) => told(Ok(())),
    }
}

/// Whether clients are to be sent here.
async fn readyz<B: Backend>(State(gate): State<Gate<B>>, request: Request) -> Response {
    let group = group_of(&gate, request);
    let asked = async {
        let group = group?;
        gate.barrier(group, false).await?;
        if gate.backend().machine().is_corrupt(group) {
            return Err(Status::data_loss("this member's data is corrupt"));
        }
        Ok(())
    };
    told(asked.await)
}

/// The group that the host name leads to.
fn group_of<B: Backend>(gate: &Gate<B>, request: Request) -> Result<GroupId, Status> {
    let (request, _) = request.into_parts();
    gate.meant_by(&MetadataMap::new(), &request.extensions)
}

fn told(asked: Result<(), Status>) -> Response {
    match asked {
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
