//! The error responses that the dispatcher sends itself, instead of a service's response: for a refused call, and for a forwarded
//! call that this node gives up.

use std::sync::Arc;

use axum::http::Request;
use multiraft_engine::types::GroupId;
use tonic::Status;

use super::Reply;
use crate::admission::connection::OpenCall;
use crate::admission::request_body::{RequestBody, read_message};
use crate::methods::Method;
use crate::net::forward::Forwarder;

/// Awaits `reply`, the local response to a call that a peer has forwarded. Returns an error instead if the local replica becomes
/// unable to serve the call meanwhile. The peer can then try another member.
pub(super) fn serve_until_abandoned(
    reply: Reply,
    forwarder: Arc<Forwarder>,
    group: GroupId,
    method: Method,
) -> Reply {
    Box::pin(async move {
        tokio::select! {
            biased;
            response = reply => response,
            status = forwarder.wait_until_abandoned(group, method) => Ok(status.into_http()),
        }
    })
}

/// Refuses a call with `status`.
///
/// A request with a single message is read first. Its frames would otherwise arrive for an ended HTTP/2 stream, and count as errors
/// of the connection.
pub(super) fn drain_and_refuse(
    request: Request<RequestBody>,
    method: Method,
    open_call: Arc<OpenCall>,
    status: Status,
) -> Reply {
    let body = axum::body::Body::new(request.into_body());
    Box::pin(async move {
        if !method.has_request_stream() {
            drop(read_message(body, &open_call).await);
        }
        Ok(status.into_http())
    })
}
