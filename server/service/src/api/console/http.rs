//! The page's files, and its way to the node's services: `POST /console/SERVICE/METHOD` with proto3 JSON.
//!
//! The files say nothing of the cluster. Each call passes the same roles and audit as one by gRPC.

use std::net::IpAddr;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use multiraft_proto::descriptor_pool;
use multiraft_proto::etcdserverpb::SnapshotResponse;
use prost::Message;
use prost_reflect::{DynamicMessage, MethodDescriptor, SerializeOptions};
use tokio_stream::StreamExt;
use tonic::codec::Codec;
use tonic::codegen::Service;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::access::Role;
use crate::admission::request_body::PREFIX_BYTES;
use crate::api::admin::NodeParts;
use crate::api::guard::audit_refusal;
use crate::groups::Backend;
use crate::groups::route::{Authority, host_of};

const REQUEST_BYTES: usize = 16 << 10;
const ANSWER_BYTES: usize = 8 << 20;
const SCRIPT: &str = "text/javascript";
const FILES: [(&str, &str, &str); 11] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("page/index.html"),
    ),
    (
        "/console/style.css",
        "text/css",
        include_str!("page/style.css"),
    ),
    (
        "/console/actions.js",
        SCRIPT,
        include_str!("page/actions.js"),
    ),
    ("/console/api.js", SCRIPT, include_str!("page/api.js")),
    ("/console/dom.js", SCRIPT, include_str!("page/dom.js")),
    ("/console/group.js", SCRIPT, include_str!("page/group.js")),
    ("/console/keys.js", SCRIPT, include_str!("page/keys.js")),
    ("/console/main.js", SCRIPT, include_str!("page/main.js")),
    ("/console/map.js", SCRIPT, include_str!("page/map.js")),
    (
        "/console/overview.js",
        SCRIPT,
        include_str!("page/overview.js"),
    ),
    ("/console/slow.js", SCRIPT, include_str!("page/slow.js")),
];
/// The page asks no other address, runs no script but its own, and stands in no other page.
const POLICY: &str = "default-src 'self'; img-src data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";
/// The calls that the page makes.
const CALLS: [&str; 8] = [
    "/multiraft.console.v1.Console/Overview",
    "/multiraft.console.v1.Console/Group",
    "/multiraft.console.v1.Console/Upkeep",
    "/multiraft.admin.v1.Admin/PromoteMember",
    "/multiraft.admin.v1.Admin/RemoveMember",
    "/multiraft.admin.v1.Admin/Export",
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Auth/Authenticate",
];

/// The page, in front of these services.
pub fn router(services: Router, node: NodeParts) -> Router {
    let mut router = Router::new();
    for (path, kind, text) in FILES {
        let headers = [
            (header::CONTENT_TYPE, kind),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::CACHE_CONTROL, "no-cache"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        router = router.route(path, get((headers, text)));
    }
    for path in CALLS {
        let answer = async move |State((services, node)), request| {
            call(services, &node, path, request)
                .await
                .unwrap_or_else(|status| refusal(&status))
        };
        router = router.route(&format!("/console{path}"), post(answer));
    }
    router.with_state((services, node))
}

fn refusal(status: &Status) -> Response {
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

/// Refuses what a foreign page has an operator's browser send. A browser sends JSON to another origin only if that origin
/// agrees. But a foreign name can be made to lead here, and only TLS or a token would stop that.
fn check_origin(node: &NodeParts, head: &Parts) -> Result<(), Status> {
    if head
        .headers
        .get(header::CONTENT_TYPE)
        .is_none_or(|kind| kind != "application/json")
    {
        return Err(Status::permission_denied(
            "the content type must be application/json",
        ));
    }
    let host = head
        .extensions
        .get()
        .map_or("", |Authority(authority)| host_of(authority));
    let is_own = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host == "localhost"
        || host.eq_ignore_ascii_case(host_of(&node.about.api_address));
    if is_own || node.about.has_tls || node.gate.backend().access().is_some() {
        return Ok(());
    }
    Err(Status::permission_denied(
        "open the console by the node's IP address, or give the node this name with `serve --api-advertise`",
    ))
}

fn method(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path[1..].split_once('/')?;
    descriptor_pool()
        .get_service_by_name(service)?
        .methods()
        .find(|method| method.name() == name)
}

async fn call(
    mut services: Router,
    node: &NodeParts,
    path: &'static str,
    request: Request,
) -> Result<Response, Status> {
    let (mut head, body) = request.into_parts();
    check_origin(node, &head)?;
    let allowed = node.gate.check_role(&head.extensions, Role::Read);
    allowed.inspect_err(|_| audit_refusal(path, &head.extensions))?;
    let method = method(path).expect("the API has the calls of the page");
    let json = to_bytes(body, REQUEST_BYTES).await.map_err(invalid)?;
    let message = DynamicMessage::deserialize(
        method.input(),
        &mut serde_json::Deserializer::from_slice(&json),
    );
    let message = message.map_err(invalid)?.encode_to_vec();
    let length = u32::try_from(message.len()).map_err(invalid)?.to_be_bytes();
    head.uri = hyper::Uri::from_static(path);
    head.headers
        .insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    let Ok(response) = services
        .call(Request::from_parts(
            head,
            Body::from([&[0][..], &length, &message].concat()),
        ))
        .await;
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    if method.is_server_streaming() {
        let decoder = ProstCodec::<(), SnapshotResponse>::default().decoder();
        let parts =
            Streaming::new_response(decoder, response.into_body(), StatusCode::OK, None, None);
        return Ok(Body::from_stream(parts.map(|part| part.map(|part| part.blob))).into_response());
    }
    let (mut head, body) = response.into_parts();
    let answer = to_bytes(body, ANSWER_BYTES).await.map_err(invalid)?;
    let answer = DynamicMessage::decode(
        method.output(),
        answer.get(PREFIX_BYTES..).unwrap_or_default(),
    )
    .map_err(invalid)?;
    let mut json = serde_json::Serializer::new(Vec::new());
    answer
        .serialize_with_options(
            &mut json,
            &SerializeOptions::new().skip_default_fields(false),
        )
        .map_err(invalid)?;
    head.headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    Ok(Response::from_parts(head, json.into_inner().into()))
}

fn invalid(error: impl std::error::Error) -> Status {
    Status::invalid_argument(error.to_string())
}
