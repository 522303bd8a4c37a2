//! Serves the web console's static files, and the console's calls to the node's services:
//! `POST /console/SERVICE/METHOD` with proto3 JSON. `api::router` adds these routes to the node's API port.
//!
//! The files contain no cluster data. Each call passes the same audit as a gRPC call, and the same check of the client's role on the
//! node (`Read`, `Write` or `Operate`).

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use tonic::{Code, Status};

use crate::access::audit_refusal;
use crate::api::guard::check_node_port;
use crate::api::http::json;
use crate::config::Role;
use crate::console::Console;
use crate::groups::route::{Authority, host_of};
use crate::groups::{Backend, NodeParts};
use crate::methods::console_paths;

/// The path that returns the rows of the console's table of tenants (the owners of groups). No gRPC method provides these rows.
const TENANTS: &str = "/console/tenants";
/// The path that returns the times to which a tenant's backup can be restored, given the id of one of the tenant's groups.
const RESTORE_POINTS: &str = "/console/restore-points/{group}";
/// The name and the contents of each static file.
const FILES: [(&str, &str); 15] = [
    ("index.html", include_str!("page/index.html")),
    ("style.css", include_str!("page/style.css")),
    ("actions.js", include_str!("page/actions.js")),
    ("api.js", include_str!("page/api.js")),
    ("backup.js", include_str!("page/backup.js")),
    ("directory.js", include_str!("page/directory.js")),
    ("dom.js", include_str!("page/dom.js")),
    ("group.js", include_str!("page/group.js")),
    ("key-text.js", include_str!("page/key-text.js")),
    ("keys.js", include_str!("page/keys.js")),
    ("main.js", include_str!("page/main.js")),
    ("map.js", include_str!("page/map.js")),
    ("overview.js", include_str!("page/overview.js")),
    ("slow.js", include_str!("page/slow.js")),
    ("tenants.js", include_str!("page/tenants.js")),
];
/// The content security policy: the page contacts no other origin, runs only its own scripts, and cannot be embedded in a frame.
const SECURITY_POLICY: &str = "default-src 'self'; img-src data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// Returns the console's routes, whose calls go to `services`.
pub fn router(services: Router, console: Arc<Console>) -> Router {
    let node = console.node().clone();
    let mut router = Router::new()
        .route(TENANTS, post(tenants))
        .route(RESTORE_POINTS, post(restore_points))
        .with_state(console);
    for (name, text) in FILES {
        let (path, content_type) = match name {
            "index.html" => ("/".to_owned(), "text/html; charset=utf-8"),
            "style.css" => (format!("/console/{name}"), "text/css"),
            _ => (format!("/console/{name}"), "text/javascript"),
        };
        let headers = [
            (header::CONTENT_TYPE, content_type),
            (header::CONTENT_SECURITY_POLICY, SECURITY_POLICY),
            (header::CACHE_CONTROL, "no-cache"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        let mut methods = get((headers, text));
        if path == "/" {
            // HAProxy's bare `option httpchk` sends `OPTIONS /`, to which etcd responds with 200.
            methods = methods.options(StatusCode::OK);
        }
        router = router.route(&path, methods);
    }
    for path in console_paths() {
        let handler = async move |State((services, node)), request| {
            call(services, &node, path, request)
                .await
                .unwrap_or_else(|status| error_response(&status))
        };
        router = router.route(&format!("/console{path}"), post(handler));
    }
    router.with_state((services, node))
}

/// Converts a gRPC error to an HTTP response with the error's text.
fn error_response(status: &Status) -> Response {
    let code = match status.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (code, status.message().to_owned()).into_response()
}

/// Refuses cross-site requests from an operator's browser.
///
/// A browser sends JSON to another origin only if that origin agrees, so JSON is required. DNS rebinding can still point a
/// foreign host name at this node, so the host name is checked too, unless TLS or a token protects the node.
fn check_origin(node: &NodeParts, head: &Parts) -> Result<(), Status> {
    if head
        .headers
        .get(header::CONTENT_TYPE)
        .is_none_or(|content_type| content_type != "application/json")
    {
        return Err(Status::permission_denied(
            "the content type must be application/json",
        ));
    }
    let host = head
        .extensions
        .get()
        .map_or("", |Authority(authority)| host_of(authority));
    let is_own_host = node.gate.backend().routes().is_own_host(host);
    // `access()` is `Some` if clients must authenticate.
    if is_own_host || node.about.has_tls || node.gate.backend().access().is_some() {
        return Ok(());
    }
    Err(Status::permission_denied(
        "open the console by the node's IP address, or give the node this name with `serve --api-advertise`",
    ))
}

/// Checks the request's origin, and that its client has at least the role for reading. Audits a refusal for lack of the role.
fn authorize(node: &NodeParts, path: &str, head: &Parts) -> Result<(), Status> {
    check_origin(node, head)?;
    let allowed = node.gate.check_role(&head.extensions, Role::Read);
    allowed.inspect_err(|_| audit_refusal(path, &head.extensions))
}

async fn tenants(State(console): State<Arc<Console>>, head: Parts) -> Response {
    let json = Box::pin(async { Ok(console.tenants().await) });
    serve_json(console.node(), &head, json).await
}

async fn restore_points(
    State(console): State<Arc<Console>>,
    Path(group): Path<u32>,
    head: Parts,
) -> Response {
    serve_json(console.node(), &head, console.restore_points(group)).await
}

/// Serves JSON that has no gRPC method. The future `json` runs only after the request is authorized.
async fn serve_json(
    node: &NodeParts,
    head: &Parts,
    json: impl Future<Output = Result<Bytes, Status>>,
) -> Response {
    let authorized = authorize(node, head.uri.path(), head);
    // `check_node_port` refuses a request that has arrived on a port dedicated to a single group.
    if let Err(status) = authorized.and_then(|()| check_node_port(&head.extensions)) {
        return error_response(&status);
    }
    match json.await {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(status) => error_response(&status),
    }
}

/// Authorizes a JSON request, and passes it to the gRPC method at `path`.
async fn call(
    services: Router,
    node: &NodeParts,
    path: &'static str,
    request: Request,
) -> Result<Response, Status> {
    let (head, body) = request.into_parts();
    authorize(node, path, &head)?;
    json::call(services, path, head, body).await
}
