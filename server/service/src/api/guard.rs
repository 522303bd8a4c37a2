//! Middleware that checks the client's role for administrative calls, and writes the audit log.
//!
//! The node's mode decides which clients may administer the node:
//! - A node that hosts many groups gives each client a role: reader, writer or operator.
//! - A node that replaces an etcd member serves one group. The user `root` of that group is the node's operator. While
//!   authentication is disabled, every client is an operator.
//!
//! The [`Gate`] knows the mode, the roles and each group's users, and performs the checks.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use multiraft_kv::auth::Need;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Status};
use tracing::Level;

use crate::access::{audit_refusal, caller};
use crate::config::Role;
use crate::error::BackendError;
use crate::groups::local::HostBackend;
use crate::groups::route::DedicatedPort;
use crate::groups::{Backend, Gate};
use crate::methods::{self, Kind, Method, PREFIX_BYTES};
use crate::telemetry::calls::on_end;

/// The size limit for audited calls of operators. It is the size of the largest request that a service accepts.
const MAX_OPERATOR_REQUEST_BYTES: usize = (4 << 20) + PREFIX_BYTES;
/// The size limit for all other audited calls. It is small because the audit decodes each request, and unknown fields then take 100
/// times their size in memory.
const MAX_OTHER_REQUEST_BYTES: usize = 1 << 10;
/// The period of the rate limit for a group's audited calls. Each group has a fixed number of permits, and each call holds one for
/// this long.
const AUDIT_RATE_PERIOD: Duration = Duration::from_secs(30);

/// Refuses a request that arrived on a port dedicated to one group. Such a port serves only etcd's API.
pub(super) fn check_node_port(extensions: &Extensions) -> Result<(), Status> {
    match extensions.get() {
        Some(DedicatedPort(group, _)) => Err(Status::permission_denied(format!(
            "this port serves etcd's API for group {group} alone: use the node's API port"
        ))),
        None => Ok(()),
    }
}

/// Authorizes a call that needs a role on the node, or is audited. The first case that applies decides:
///
/// 1. On a node that replaces an etcd member, a membership change needs the group's user `root`, as in etcd.
/// 2. A method that has a role needs a client with that role on the node.
/// 3. Any other audited call, such as etcd's `Snapshot`, needs the group's user `root`. Such calls are rate-limited for each group, so
///    that one group cannot flood the audit log.
///
/// `head` is the request without its body. `Gate::admit` checks the caller's permission in the group that the request selects.
async fn authorize(
    gate: &Gate<HostBackend>,
    head: &tonic::Request<()>,
    method: Method,
) -> Result<(), Status> {
    if method.kind == Kind::Membership && gate.mode().treats_root_as_operator() {
        return gate.admit(head, Need::Root).await.map(drop);
    }
    if !method.is_etcd_api() {
        check_node_port(head.extensions())?;
    }
    if let Some(role) = method.role() {
        // An etcd member derives the client's role from the users of its group (`node_auth_group`). Those users are replicated state,
        // so the check normally waits until the replica has caught up after its start. Three kinds of call skip that wait, because
        // they must work without a quorum: reads, exports with a certificate for `root`, and the recovery of a leaderless group.
        let skips_catch_up = |group| {
            role == Role::Read
                // No entry that is still unapplied can take the rights of `root` from such a certificate.
                || (method.is_export() && gate.is_certified_root(head))
                || (method.is_recovery() && !gate.backend().has_leader(group))
        };
        if let Some(group) = gate.mode().node_auth_group()
            && !skips_catch_up(group)
        {
            // This first check refuses a client without making it wait. The check after the wait is the decisive one.
            gate.check_role(head.extensions(), role)?;
            if gate.is_starting_up() {
                gate.startup_complete().await;
            }
            gate.backend().catch_up(group).await?; // the check below must not use a partly replayed state
        }
        return gate.check_role(head.extensions(), role);
    }
    // Case 3: the permit is released only after the period, however soon the call ends.
    let group = gate.admit(head, Need::Root).await?;
    let permit = gate
        .admission
        .audited_calls
        .try_take(group)
        .ok_or(BackendError::Busy)?;
    tokio::spawn(async {
        tokio::time::sleep(AUDIT_RATE_PERIOD).await;
        drop(permit);
    });
    Ok(())
}

/// Authorizes and audits a request before it reaches any service.
pub(crate) async fn guard(
    State(gate): State<Gate<HostBackend>>,
    request: Request,
    next: Next,
) -> Response {
    let uri = request.uri().clone();
    let method = Method::of(uri.path());
    let role = method.role();
    if role.is_none() && !method.is_audited() {
        return next.run(request).await;
    }
    let metadata = MetadataMap::from_headers(request.headers().clone());
    let head = tonic::Request::from_parts(metadata, request.extensions().clone(), ());
    let extensions = head.extensions();
    if let Err(refusal) = authorize(&gate, &head, method).await {
        audit_refusal(uri.path(), extensions);
        let advice = if method.kind == Kind::Membership && !gate.mode().treats_root_as_operator() {
            "; only operators change members: ask one"
        } else {
            ""
        };
        return Status::new(refusal.code(), format!("{}{advice}", refusal.message())).into_http();
    }
    if !method.is_audited() || !tracing::enabled!(target: "audit", Level::INFO) {
        return next.run(request).await;
    }
    // These two kinds of method belong to etcd's API: membership changes, and calls that are reserved for a group's `root`.
    let group = if matches!(method.kind, Kind::Membership | Kind::GroupRoot) {
        gate.group(&head).ok()
    } else {
        None
    };
    let (client, from) = caller(extensions);
    let mut audit = Audit {
        // The path is `/SERVICE/METHOD`.
        call: methods::split(uri.path()).unwrap_or_default().1.to_owned(),
        client,
        from,
        group: group.map(|group| group.0),
        request: String::new(),
        code: Code::Cancelled,
    };
    let max_bytes = if role == Some(Role::Operate) {
        MAX_OPERATOR_REQUEST_BYTES
    } else {
        MAX_OTHER_REQUEST_BYTES
    };
    // A request stream carries bulk data, which is not logged.
    let descriptor = methods::descriptor(uri.path()).filter(|_| !method.has_request_stream());
    let message_type = descriptor.map(|descriptor| descriptor.input());
    let response = match audit
        .validate_and_record_request(request, max_bytes, message_type)
        .await
    {
        Ok(request) => {
            audit.log("begun"); // in case the process dies before the call ends
            next.run(request).await
        }
        Err(status) => status.into_http(),
    };
    // If the headers contain a status, the call has already ended. A response stream reports its status only at its end.
    match Status::from_header_map(response.headers()) {
        Some(status) => audit.end(status.code()),
        None if method.has_response_stream() => {
            return response.map(|body| {
                Body::new(on_end(tonic::body::Body::new(body), |code| audit.end(code)))
            });
        }
        None => audit.end(Code::Ok),
    }
    response
}

/// The audit record of a call. Dropping the record logs the call's end, even if the client has disconnected.
struct Audit {
    /// The name of the method.
    call: String,
    /// The client's name, if the client has authenticated.
    client: Option<String>,
    /// The client's network address.
    from: Option<String>,
    /// The group of a call to etcd's API, whose request message does not name the group.
    group: Option<u32>,
    /// The request message as JSON.
    request: String,
    /// The call's result. It stays `Cancelled` if the client disconnects first.
    code: Code,
}

impl Audit {
    /// Records the request's message as JSON, and returns the request. Fails if the body exceeds `max_bytes`, or is not one message
    /// of `message_type`. Without a `message_type`, the request is neither checked nor recorded.
    async fn validate_and_record_request(
        &mut self,
        request: Request,
        max_bytes: usize,
        message_type: Option<MessageDescriptor>,
    ) -> Result<Request, Status> {
        let Some(message_type) = message_type else {
            return Ok(request);
        };
        let (head, body) = request.into_parts();
        let body = to_bytes(body, max_bytes).await;
        let body = body.map_err(|error| Status::from_error(error.into_inner()))?;
        // The body must be exactly one gRPC message: a compression flag, the length, and that many bytes. Trailing bytes could hide a
        // second message from the audit, which the service would still decode.
        let message =
            DynamicMessage::decode(message_type, body.get(PREFIX_BYTES..).unwrap_or_default());
        let length = body
            .first_chunk()
            .map(|&[_, length @ ..]: &[u8; PREFIX_BYTES]| u32::from_be_bytes(length));
        let is_single_message =
            length.is_some_and(|length| PREFIX_BYTES + length as usize == body.len());
        let message = message.ok().filter(|_| is_single_message).ok_or_else(|| {
            Status::invalid_argument(
                "the request must be one message of its type, without compression",
            )
        })?;
        self.request = serde_json::to_string(&message).unwrap_or_default();
        Ok(Request::from_parts(head, Body::from(body)))
    }

    /// Sets the call's result. The record is then dropped, which logs the call's end.
    fn end(mut self, code: Code) {
        self.code = code;
    }

    fn log(&self, outcome: &str) {
        let Self {
            call,
            client,
            from,
            group,
            request,
            ..
        } = self;
        tracing::info!(target: "audit", call, outcome, client, from, group, %request);
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        self.log(&format!("{:?}", self.code));
    }
}
