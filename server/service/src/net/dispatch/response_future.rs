//! Awaits the response to a dispatched request, enforces the client's deadline, and records the outcome.
//!
//! If another node should serve the call, the future may reset the HTTP/2 stream with `REFUSED_STREAM` instead of responding. The
//! official gRPC libraries then retry the call once on another connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::Response;
use h2::Reason;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;

use super::Reply;
use crate::admission::address::Outcome;
use crate::admission::connection::OpenCall;
use crate::error::{BackendError, ELSEWHERE};
use crate::groups::gate::call::ResolvedCall;
use crate::telemetry::calls::{Call, code_in};

/// A request in progress, which completes with its response.
pub(super) struct ResponseFuture {
    /// The future that produces the response.
    pub reply: Reply,
    /// Counts the call in the metrics.
    pub counted_call: Option<Call>,
    /// The call's group and credentials, which the dispatcher has looked up and cached for the handler. The cache expires after the first
    /// poll, because the result of the lookup may change while the call waits.
    pub resolved: Option<Arc<ResolvedCall>>,
    /// The call's share of its connection's limits, such as the memory for its request.
    pub reservations: Option<Arc<OpenCall>>,
    /// The client's deadline. The node enforces it too, because a lost connection may never deliver the cancellation.
    pub deadline: Option<Pin<Box<Sleep>>>,
    /// Whether the call belongs to multiraft's own Node API, which reports timeouts differently from etcd's API.
    pub is_node_api: bool,
    /// The outcome to record if the call succeeds. After a failure, the response's error code decides the outcome.
    ///
    /// The outcome determines what the call costs its connection. Connections pay for the work that no group's rate limit covers.
    pub outcome: Outcome,
    /// Whether the call ends with `REFUSED_STREAM` without being run, because this node has failed and cannot forward it.
    pub is_refused_by_failed_node: bool,
    /// Whether the client can safely retry the call even after its handler has started, so that `REFUSED_STREAM` is still allowed.
    pub is_retryable_once_started: bool,
}

impl Future for ResponseFuture {
    type Output = Result<Response<Body>, h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.is_refused_by_failed_node {
            return Poll::Ready(Err(Reason::REFUSED_STREAM.into()));
        }
        let polled = self.reply.as_mut().poll(cx);
        if let Some(resolved) = self.resolved.take() {
            resolved.expire();
        }
        let response = match (polled, &mut self.deadline) {
            (Poll::Ready(Ok(response)), _) => response,
            (Poll::Pending, Some(deadline)) => {
                ready!(deadline.as_mut().poll(cx));
                if self.is_node_api {
                    Status::deadline_exceeded("there was no answer in time").into_http()
                } else {
                    Status::from(BackendError::Timeout).into_http()
                }
            }
            (Poll::Pending, None) => return Poll::Pending,
        };
        // The header `ELSEWHERE` marks a call that had no effect, and that another node can serve. A refused stream makes the client's
        // library retry it. Otherwise a client that balances over three nodes, one of which cannot serve, would see every third write
        // fail.
        if self.is_retryable_once_started && response.headers().contains_key(ELSEWHERE) {
            return Poll::Ready(Err(Reason::REFUSED_STREAM.into()));
        }
        // The response is wrapped twice: to count its final status, and to keep the call's reservations until it is sent.
        let mut response = match self.counted_call.take() {
            Some(counted_call) => counted_call.follow(response),
            None => response,
        };
        if let Some(reservations) = self.reservations.take() {
            reservations
                .set_outcome(code_in(response.headers()).map_or(self.outcome, Outcome::of_failure));
            response = reservations.keep_open_until_sent(response);
        }
        Poll::Ready(Ok(response))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use std::time::Duration;

    use tonic::Code;

    use super::*;
    use crate::groups::Gate;
    use crate::groups::route::DedicatedPort;
    use crate::groups::testing::{GROUPS, GroupOfOne};

    #[tokio::test]
    async fn a_call_is_resolved_again_only_after_it_has_waited() {
        let (gate, mut request) = (Gate::new(GroupOfOne::new()), tonic::Request::new(()));
        let resolved = gate
            .resolve(request.metadata(), request.extensions(), || {})
            .unwrap();
        request.extensions_mut().insert(Arc::clone(&resolved));
        // The port now selects another group. The handler sees that group only once the cached resolution has expired.
        request
            .extensions_mut()
            .insert(DedicatedPort(GROUPS[1], 2379));
        let reply = Box::pin(async move {
            assert_eq!(gate.sender(&request).unwrap().0, GROUPS[0]);
            tokio::task::yield_now().await;
            assert_eq!(gate.sender(&request).unwrap().0, GROUPS[1]);
            Ok(Response::default())
        });
        let response = ResponseFuture {
            reply,
            counted_call: None,
            resolved: Some(resolved),
            reservations: None,
            deadline: None,
            is_node_api: false,
            outcome: Outcome::ChargedBySize,
            is_refused_by_failed_node: false,
            is_retryable_once_started: false,
        };
        response.await.unwrap();
    }

    #[tokio::test]
    async fn a_call_times_out_at_the_clients_deadline() {
        let responding = |reply, millis, is_node_api| ResponseFuture {
            reply,
            counted_call: None,
            resolved: None,
            reservations: None,
            deadline: Some(Box::pin(tokio::time::sleep(Duration::from_millis(millis)))),
            is_node_api,
            outcome: Outcome::ChargedBySize,
            is_refused_by_failed_node: false,
            is_retryable_once_started: false,
        };
        // etcd's API must return etcd's own timeout error. After any other error, etcd's clients repeat the write.
        for (is_node_api, code) in [(true, Code::DeadlineExceeded), (false, Code::Unavailable)] {
            let never = Box::pin(std::future::pending());
            let ended = responding(never, 1, is_node_api).await.unwrap();
            let status = Status::from_header_map(ended.headers()).unwrap();
            assert_eq!(status.code(), code);
            assert_eq!(
                !is_node_api,
                status.message() == "etcdserver: request timed out"
            );
        }
        let at_once = Box::pin(std::future::ready(Ok(Response::default())));
        let ended = responding(at_once, 0, false).await.unwrap();
        assert!(Status::from_header_map(ended.headers()).is_none());
    }
}
