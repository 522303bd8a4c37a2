//! The HTTP/2 connections that carry forwarded calls: one for each peer, opened on first use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_transport::TcpTransport;
use parking_lot::Mutex;
use tonic::codegen::StdError;

/// How long a peer may take to accept a tunnel.
const DIAL_TIME: Duration = Duration::from_secs(2);
/// How long a peer is skipped after a failed dial.
const DIAL_PAUSE: Duration = Duration::from_secs(1);
/// A peer with open calls is pinged after so much silence. The connection ends if the ping is not acknowledged in time.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The receive window. `h2` derives from it how many small responses may be unread: one for each 512 bytes.
const WINDOW_BYTES: u32 = 32 << 20;

/// Why a forwarded call has no response.
pub(super) enum Unanswered {
    /// The peer has not received it.
    NotSent,
    /// The call may have taken effect.
    Lost,
}

/// The state of a peer's tunnel, in the order in which peers are tried.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Open,
    Closed,
    Dialling,
    Failed,
}

pub(super) struct Links {
    transport: Arc<TcpTransport>,
    links: Mutex<BTreeMap<NodeId, Arc<tokio::sync::Mutex<Link>>>>,
}

#[derive(Default)]
enum Link {
    #[default]
    Unused,
    Open(SendRequest<Body>),
    Failed(Instant),
}

impl Links {
    pub fn new(transport: Arc<TcpTransport>) -> Self {
        Self {
            transport,
            links: Mutex::default(),
        }
    }

    pub fn state(&self, peer: NodeId) -> State {
        let links = self.links.lock();
        let Some(link) = links.get(&peer) else {
            return State::Closed;
        };
        match link.try_lock().as_deref() {
            Ok(Link::Open(sender)) if !sender.is_closed() => State::Open,
            Ok(Link::Open(_) | Link::Unused) => State::Closed,
            Ok(Link::Failed(_)) => State::Failed,
            Err(_) => State::Dialling,
        }
    }

    /// Sends a call to a peer, and waits for the head of its response.
    pub async fn call(
        &self,
        peer: NodeId,
        address: &PeerAddress,
        request: Request<Body>,
    ) -> Result<Response<Body>, Unanswered> {
        let sender = self.sender(peer, address).await;
        let mut sender = sender.ok_or(Unanswered::NotSent)?;
        match sender.try_send_request(request).await {
            Ok(response) => Ok(response.map(Body::new)),
            Err(error) if error.message().is_some() => Err(Unanswered::NotSent),
            Err(_) => Err(Unanswered::Lost),
        }
    }

    async fn sender(&self, peer: NodeId, address: &PeerAddress) -> Option<SendRequest<Body>> {
        let link = Arc::clone(self.links.lock().entry(peer).or_default());
        let mut link = link.lock_owned().await;
        match &*link {
            Link::Open(sender) if !sender.is_closed() => return Some(sender.clone()),
            Link::Failed(at) if at.elapsed() < DIAL_PAUSE => return None,
            Link::Unused | Link::Open(_) | Link::Failed(_) => {}
        }
        let (transport, address) = (Arc::clone(&self.transport), address.clone());
        // A task of its own: the dial is shared, and must outlive a call that is cancelled.
        let dialling = tokio::spawn(async move {
            let sender = dial(&transport, peer, &address).await;
            let sender = sender.inspect_err(|error| {
                tracing::debug!(%peer, %address, error, "calls cannot be forwarded to this peer");
            });
            let sender = sender.ok();
            let open = sender.clone().map(Link::Open);
            *link = open.unwrap_or_else(|| Link::Failed(Instant::now()));
            sender
        });
        dialling.await.ok()?
    }
}

async fn dial(
    transport: &TcpTransport,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<SendRequest<Body>, StdError> {
    let stream = transport.tunnel(peer, address, DIAL_TIME).await?;
    let (sender, connection) = Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_connection_window_size(WINDOW_BYTES)
        // A late response to a cancelled call counts as such a reset, and the count never falls.
        .max_local_error_reset_streams(None)
        .handshake(TokioIo::new(stream))
        .await?;
    tokio::spawn(connection);
    tracing::info!(%peer, "calls for groups that this node cannot serve are forwarded to this peer");
    Ok(sender)
}
