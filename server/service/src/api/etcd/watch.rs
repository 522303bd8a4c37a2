//! `etcdserverpb.Watch`: sends each change to clients once and in order, starting from any revision.
//!
//! ```text
//! client ── create, cancel, progress ─▶ session ── waits for a key range ─▶ dispatcher ◀── changed keys ── state machine
//!        ◀── events ───────────────────────┘ ◀── revision of the first match ──┘
//! ```
//! A session serves one gRPC stream, which can have many watchers. Each watcher has a key range and a start revision in the group's
//! history. The group's `dispatcher` wakes a session when a key in one of its ranges changes. The session then reads the events
//! from the history, and sends them.
//!
//! - A slow client blocks only its own session (`backlog`). The client loses no events, because events stay in the history until
//!   they are compacted.
//! - Watchers that start at a past revision share one scan of the store for each group. The scan alternates between the watcher
//!   that is least behind and the one that is most behind, so a client that has missed few events does not wait long.
//! - A session sends no event beyond the last revision that the dispatcher has processed. All its watchers thus reach one common
//!   revision, which a progress notification can report.

mod backlog;
mod dispatcher;
mod encoding;
mod filter;
mod index;
mod ranges;
mod session;
#[cfg(test)]
mod tests;
mod unsynced;
mod watchers;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use multiraft_proto::codec::MessageCodec;
use multiraft_proto::etcdserverpb::WatchRequest;
use session::Session;
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::{BoxFuture, Service, StdError, http};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::NamedService;
use tonic::{Request, Status, Streaming};

use self::dispatcher::Dispatchers;
use super::SERIALIZABLE;
use crate::error::{BackendError, has_cause};
use crate::groups::backend::Backend;
use crate::groups::binding::Binding;
use crate::groups::gate::{Gate, needs_leader};

/// Bytes of changes that are read from the store at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// Upper bound for the responses that one client has not read yet.
const MAX_QUEUED_RESPONSES: usize = 4;

/// etcd's `Watch` service, to be added to a router. It replaces tonic's generated server, which would encode each event
/// once per watcher.
#[derive(Debug)]
pub struct WatchService<B> {
    /// Gives access to each group's log and state.
    gate: Gate<B>,
    dispatchers: Arc<Dispatchers>,
}

impl<B> Clone for WatchService<B> {
    fn clone(&self) -> Self {
        Self {
            gate: self.gate.clone(),
            dispatchers: Arc::clone(&self.dispatchers),
        }
    }
}

impl<B: Backend> WatchService<B> {
    /// Creates the service, which reaches groups through `gate`.
    pub fn new(gate: Gate<B>) -> Self {
        Self {
            gate,
            dispatchers: Arc::default(),
        }
    }

    /// Starts a session for a new stream, and returns the response whose body the session fills.
    async fn watch(
        self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<http::Response<Body>, Status> {
        // The binding ends the stream if the client chose the group by name, and the group later loses that name.
        let (binding, credentials) = Binding::of(&self.gate, &request)?;
        let group = binding.group;
        let needs_leader = needs_leader(request.metadata());
        // The barrier waits until the replica can serve reads. `wait_for_eviction` ends the wait if the client should move to
        // another member.
        let readiness = tokio::select! {
            biased;
            readiness = binding.gate.barrier_unless_leaderless(group, SERIALIZABLE) => readiness,
            status = binding.gate.wait_for_eviction(group) => Err(status),
        };
        // The barrier returns `None` if the group still has no leader after the time of one election.
        let readiness = readiness.and_then(|index| Ok(index.ok_or(BackendError::NoLeader)?));
        readiness.map_err(|status| {
            // etcd's client never retries after the error text "no leader". A client that has not required a leader should retry,
            // and therefore gets another text.
            if !needs_leader && has_cause(&status, &BackendError::NoLeader) {
                return Status::unavailable("multiraft: this node knows no leader of the group");
            }
            status
        })?;
        let (responses, stream) = mpsc::channel(MAX_QUEUED_RESPONSES);
        let dispatcher = self.dispatchers.of(&self.gate, group);
        // The memory budget for unread responses.
        let budget = self.gate.answers().clone();
        let body = dispatcher.backlogs.body(stream, budget, group);
        let session = Session::new(
            self.gate,
            dispatcher,
            binding,
            credentials,
            needs_leader,
            responses,
        );
        tokio::spawn(session.run(request.into_inner()));
        let mut response = http::Response::new(Body::new(body));
        response
            .headers_mut()
            .insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        Ok(response)
    }
}

impl<B> NamedService for WatchService<B> {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl<B, R> Service<http::Request<R>> for WatchService<B>
where
    B: Backend,
    R: hyper::body::Body + Send + 'static,
    R::Error: Into<StdError> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<R>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            Ok(match request.uri().path() {
                "/etcdserverpb.Watch/Watch" => {
                    let decoder = MessageCodec::<(), WatchRequest>::default().decoder();
                    let request =
                        request.map(|body| Streaming::new_request(decoder, body, None, None));
                    service
                        .watch(Request::from_http(request))
                        .await
                        .unwrap_or_else(Status::into_http)
                }
                _ => Status::unimplemented("").into_http(),
            })
        })
    }
}
