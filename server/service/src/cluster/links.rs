//! The HTTP/2 connections on tunnels to peers: one for each peer and lane, opened on first use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::Body;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_transport::TcpTransport;
use parking_lot::Mutex;
use tonic::Status;
use tonic::codegen::{BoxFuture, Service, StdError};

/// How long a peer may take to accept a tunnel.
const DIAL_TIME: Duration = Duration::from_secs(2);
/// How long a peer is skipped after a failed dial.
const DIAL_PAUSE: Duration = Duration::from_secs(1);
/// A peer with open calls is pinged after so much silence. The connection ends if the ping is not acknowledged in time.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The receive window. `h2` derives from it how many small responses may be unread: one for each 512 bytes.
const WINDOW_BYTES: u32 = 32 << 20;

/// The receive window of one stream on [`Lane::Streams`]. That connection's own window is the largest that HTTP/2 has.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 64 << 10;

/// What a connection carries. No lane waits behind another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Forwarded unary calls, whose responses are read at once.
    Calls,
    /// Forwarded streams, which are read as fast as their clients read.
    Streams,
    /// The nodes' own calls.
    Control,
}

type Key = (NodeId, Lane);

/// Why a forwarded call has no response.
pub(crate) enum Unanswered {
    /// The peer has not received it.
    NotSent,
    /// The call may have taken effect.
    Lost,
}

/// The state of a peer's tunnel, in the order in which peers are tried.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Open,
    Closed,
    Dialling,
    Failed,
}

#[derive(Clone)]
pub(crate) struct Links {
    transport: Arc<TcpTransport>,
    links: Arc<Mutex<BTreeMap<Key, SharedLink>>>,
}

type SharedLink = Arc<tokio::sync::Mutex<Link>>;

/// The control lane to one peer, for a generated client.
pub(crate) struct Channel(Links, NodeId, PeerAddress);

impl Service<Request<tonic::body::Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Response<Body>, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<tonic::body::Body>) -> Self::Future {
        let (links, peer, address) = (self.0.clone(), self.1, self.2.clone());
        Box::pin(async move {
            let uri = format!("http://peer{}", request.uri().path()).parse();
            *request.uri_mut() =
                uri.map_err(|_| Status::internal("the path of a call is malformed"))?;
            let called = links
                .call((peer, Lane::Control), &address, request.map(Body::new))
                .await;
            called.map_err(|_| Status::unavailable(format!("node {peer} does not answer")))
        })
    }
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
            links: Arc::default(),
        }
    }

    pub fn channel(&self, peer: NodeId, address: PeerAddress) -> Channel {
        Channel(self.clone(), peer, address)
    }

    /// A peer whose dial has failed is dialled again in the background. Calls avoid it, so it would never be found to be back.
    pub fn state(&self, peer: NodeId, address: &PeerAddress) -> State {
        let links = self.links.lock();
        let lanes = [Lane::Calls, Lane::Streams].map(|lane| (peer, lane));
        let Some((key, link)) = lanes
            .into_iter()
            .find_map(|key| Some((key, links.get(&key)?)))
        else {
            return State::Closed;
        };
        match link.try_lock().as_deref() {
            Ok(Link::Open(sender)) if !sender.is_closed() => State::Open,
            Ok(Link::Open(_) | Link::Unused) => State::Closed,
            Ok(Link::Failed(at)) => {
                if at.elapsed() >= DIAL_PAUSE {
                    let (links, address) = (self.clone(), address.clone());
                    tokio::spawn(async move { links.sender(key, &address).await });
                }
                State::Failed
            }
            Err(_) => State::Dialling,
        }
    }

    /// Sends a call to a peer, and waits for the head of its response.
    pub async fn call(
        &self,
        key: Key,
        address: &PeerAddress,
        request: Request<Body>,
    ) -> Result<Response<Body>, Unanswered> {
        let sender = self.sender(key, address).await;
        let mut sender = sender.ok_or(Unanswered::NotSent)?;
        match sender.try_send_request(request).await {
            Ok(response) => Ok(response.map(Body::new)),
            Err(error) if error.message().is_some() => Err(Unanswered::NotSent),
            Err(_) => Err(Unanswered::Lost),
        }
    }

    async fn sender(
        &self,
        key @ (peer, lane): Key,
        address: &PeerAddress,
    ) -> Option<SendRequest<Body>> {
        let link = Arc::clone(self.links.lock().entry(key).or_default());
        let asked = Instant::now();
        let mut link = link.lock_owned().await;
        match &*link {
            Link::Open(sender) if !sender.is_closed() => return Some(sender.clone()),
            Link::Failed(at)
                if *at > asked || (lane != Lane::Control && at.elapsed() < DIAL_PAUSE) =>
            {
                return None;
            }
            Link::Unused | Link::Open(_) | Link::Failed(_) => {}
        }
        let (transport, address) = (Arc::clone(&self.transport), address.clone());
        // A task of its own: the dial is shared, and must outlive a call that is cancelled.
        let dialling = tokio::spawn(async move {
            let sender = dial(&transport, key, &address).await;
            let sender = sender.inspect_err(|error| {
                tracing::debug!(%peer, %address, error, "no tunnel to this peer can be opened");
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
    (peer, lane): Key,
    address: &PeerAddress,
) -> Result<SendRequest<Body>, StdError> {
    let stream = transport.tunnel(peer, address, DIAL_TIME).await?;
    let (connection_window, stream_window) = match lane {
        Lane::Streams => (u32::MAX >> 1, Some(STREAM_WINDOW_BYTES)),
        Lane::Calls | Lane::Control => (WINDOW_BYTES, None),
    };
    let (sender, connection) = Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_connection_window_size(connection_window)
        .initial_stream_window_size(stream_window)
        // A late response to a cancelled call counts as such a reset, and the count never falls.
        .max_local_error_reset_streams(None)
        .handshake(TokioIo::new(stream))
        .await?;
    tokio::spawn(connection);
    if lane == Lane::Calls {
        tracing::info!(%peer, "calls for groups that this node cannot serve are forwarded to this peer");
    }
    Ok(sender)
}
