//! HTTP/2 connections to peers. Each runs through a tunnel, which is a byte stream on the peer's Raft port.
//!
//! Each peer has one connection for each kind of traffic ([`Lane`]). A connection is opened ("dialled") on first use. A `Link` holds
//! the state of one lane to one peer, across all its dials. `Links` holds all of them.
//!
//! The node uses these connections to forward clients' calls to other nodes, and for its own calls to the directory (the Raft group
//! that stores the cluster's metadata).

mod silence;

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
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tonic::Status;
use tonic::codegen::{BoxFuture, Service, StdError};

use self::silence::Monitored;

/// How long a peer may take to accept a tunnel. It is the default limit of a Raft connection's handshake. With a shorter one, a slow
/// peer could be a working member that no call reaches. No call waits this long: the dial continues for later calls.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call on the control lane waits for a dial.
const CONTROL_DIAL_WAIT: Duration = Duration::from_secs(2);
/// How long a peer is skipped after a failed dial.
const DIAL_PAUSE: Duration = Duration::from_secs(1);
/// The time without data from a peer after which the control lane sends a ping, if it has open calls. The other lanes wait for half
/// an election timeout.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The number of election timeouts within which a ping must be acknowledged. The connection ends otherwise.
const PING_TIMEOUT_IN_ELECTIONS: u32 = 5;
/// The receive window of [`Lane::Control`]. `h2` allows one small unread response for each 512 bytes of this window.
const CONTROL_WINDOW_BYTES: u32 = 32 << 20;

/// The receive window of one stream on [`Lane::Streams`]. The window of the whole connection is the maximum that HTTP/2 allows.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// The receive window of one stream on [`Lane::Calls`].
pub(crate) const CALL_WINDOW_BYTES: u32 = 256 << 10;

/// The largest request head (the HTTP headers) of a forwarded call. It fits a client's headers and the 64 KiB of certificates that TLS
/// allows.
pub(crate) const MAX_HEAD_BYTES: u32 = 128 << 10;

/// The kind of traffic on a connection. Each lane has its own connection, so none blocks another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Forwarded unary calls.
    Calls,
    /// Forwarded streams.
    Streams,
    /// The nodes' own calls, such as reports to the directory's leader.
    Control,
}

type PeerLane = (NodeId, Lane);

/// Why a forwarded call has no response.
pub(crate) enum CallFailure {
    /// The call can be sent elsewhere. Either the peer has not received it, or the call is safe to repeat and its connection has failed.
    NotSent,
    /// A dial or a ping is overdue, although the peer may only be slow. The call has not been sent, or is safe to repeat.
    Overdue,
    /// The call was sent and has no response, so it may have taken effect.
    Lost,
}

/// The connections of this node to all peers.
#[derive(Clone)]
pub(crate) struct Links {
    transport: Arc<TcpTransport>,
    /// The Raft election timeout.
    election_time: Duration,
    by_peer: Arc<Mutex<BTreeMap<PeerLane, Link>>>,
}

/// The state of one lane to one peer. Clones share that state.
#[derive(Clone, Default)]
struct Link {
    /// Locked during a dial.
    state: Arc<tokio::sync::Mutex<DialState>>,
    /// Whether the last dial has failed, or a dial or a ping is overdue.
    is_down: watch::Sender<bool>,
}

/// A handle to a link's open connection, which sends one call.
pub(crate) struct Connection {
    sender: SendRequest<Body>,
    is_down: watch::Sender<bool>,
}

impl Connection {
    /// Sends a call, and waits for the head of its response.
    pub async fn call(mut self, request: Request<Body>) -> Result<Response<Body>, CallFailure> {
        match self.sender.try_send_request(request).await {
            Ok(response) => Ok(response.map(Body::new)),
            // hyper returns the request with the error only if it has not sent it.
            Err(error) if error.message().is_some() => Err(CallFailure::NotSent),
            Err(_) => Err(CallFailure::Lost),
        }
    }

    /// As [`Self::call`], for a call that is safe to repeat at another member of the group.
    /// The call is abandoned as soon as the peer counts as down.
    pub async fn call_until_peer_is_down(
        self,
        request: Request<Body>,
    ) -> Result<Response<Body>, CallFailure> {
        let mut is_down = self.is_down.subscribe();
        tokio::select! {
            biased;
            // The call is safe to repeat, so the caller need not know whether it was sent.
            outcome = self.call(request) => outcome.map_err(|_| CallFailure::NotSent),
            _ = is_down.wait_for(|is_down| *is_down) => Err(CallFailure::Overdue),
        }
    }
}

/// The transport of a generated gRPC client. It sends the client's calls to one peer on the control lane.
pub(crate) struct Channel {
    links: Links,
    peer: NodeId,
    address: PeerAddress,
}

impl Service<Request<tonic::body::Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Response<Body>, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<tonic::body::Body>) -> Self::Future {
        let (links, peer, address) = (self.links.clone(), self.peer, self.address.clone());
        Box::pin(async move {
            let uri = format!("http://peer{}", request.uri().path()).parse();
            *request.uri_mut() =
                uri.map_err(|_| Status::internal("the path of a call is malformed"))?;
            let key = (peer, Lane::Control);
            let connecting = links.reuse_or_dial(key, links.link(key), &address);
            let outcome = match tokio::time::timeout(CONTROL_DIAL_WAIT, connecting).await {
                Ok(Some(connection)) => connection.call(request.map(Body::new)).await,
                Ok(None) | Err(_) => Err(CallFailure::NotSent),
            };
            outcome.map_err(|_| Status::unavailable(format!("node {peer} does not answer")))
        })
    }
}

/// The result of the last dial.
#[derive(Default)]
enum DialState {
    #[default]
    Unused,
    Open(SendRequest<Body>),
    Failed(Instant),
}

impl Links {
    pub fn new(transport: Arc<TcpTransport>, election_time: Duration) -> Self {
        Self {
            transport,
            election_time,
            by_peer: Arc::default(),
        }
    }

    pub fn channel(&self, peer: NodeId, address: PeerAddress) -> Channel {
        Channel {
            links: self.clone(),
            peer,
            address,
        }
    }

    /// Whether a peer counts as down on the lane `Calls` or `Streams`.
    ///
    /// As a side effect, such a peer is dialled again in the background. Forwarded calls avoid that peer, so nothing else would detect
    /// that it is back.
    pub fn is_down(&self, peer: NodeId, address: &PeerAddress) -> bool {
        let (by_peer, mut is_any_down) = (self.by_peer.lock(), false);
        let lanes = by_peer.range((peer, Lane::Calls)..=(peer, Lane::Streams));
        for (&key, link) in lanes.filter(|(_, link)| *link.is_down.borrow()) {
            is_any_down = true;
            // A locked state means that a dial is already running.
            let needs_dial = link.state.try_lock().is_ok_and(|state| match &*state {
                DialState::Unused => true,
                DialState::Open(sender) => sender.is_closed(),
                DialState::Failed(at) => at.elapsed() >= DIAL_PAUSE,
            });
            if needs_dial {
                let (links, link, address) = (self.clone(), link.clone(), address.clone());
                tokio::spawn(async move { links.reuse_or_dial(key, link, &address).await });
            }
        }
        is_any_down
    }

    /// Returns a connection for a forwarded call. It does not wait for a peer that counts as down.
    pub async fn connect(
        &self,
        key: PeerLane,
        address: &PeerAddress,
    ) -> Result<Connection, CallFailure> {
        let link = self.link(key);
        let mut is_down = link.is_down.subscribe();
        let connection = tokio::select! {
            biased;
            opened = self.reuse_or_dial(key, link, address) => opened.ok_or(CallFailure::NotSent)?,
            _ = is_down.wait_for(|is_down| *is_down) => return Err(CallFailure::Overdue),
        };
        // An open connection is refused too, if its peer has stopped responding.
        let is_overdue = *is_down.borrow();
        (!is_overdue)
            .then_some(connection)
            .ok_or(CallFailure::Overdue)
    }

    fn link(&self, key: PeerLane) -> Link {
        self.by_peer.lock().entry(key).or_default().clone()
    }

    /// Returns the open connection, or dials a new one. Returns `None` if the dial fails, or if another dial has just failed.
    async fn reuse_or_dial(
        &self,
        key @ (peer, lane): PeerLane,
        link: Link,
        address: &PeerAddress,
    ) -> Option<Connection> {
        let (Link { state, is_down }, requested_at) = (link, Instant::now());
        let mut state = state.lock_owned().await;
        match &*state {
            DialState::Open(sender) if !sender.is_closed() => {
                return Some(Connection {
                    sender: sender.clone(),
                    is_down,
                });
            }
            // Either a dial has failed while this call waited for the lock, or the pause after a failure has not ended. The control
            // lane ignores that pause.
            DialState::Failed(at)
                if *at > requested_at || (lane != Lane::Control && at.elapsed() < DIAL_PAUSE) =>
            {
                return None;
            }
            DialState::Unused | DialState::Open(_) | DialState::Failed(_) => {}
        }
        let (links, address) = (self.clone(), address.clone());
        // The dial runs in its own task, because calls share it and it must outlive a cancelled call.
        let dialling = tokio::spawn(async move {
            let mut dial = Box::pin(links.dial(key, &address, is_down.clone()));
            let in_time = tokio::time::timeout(links.election_time / 2, &mut dial).await;
            // A slow dial marks the peer as down, so that waiting calls try another member. The dial itself continues.
            let sender = if let Ok(sender) = in_time {
                sender
            } else {
                is_down.send_replace(true);
                dial.await
            };
            let sender = sender.inspect_err(|error| {
                tracing::debug!(%peer, %address, error, "no tunnel to this peer can be opened");
            });
            let sender = sender.ok();
            let open = sender.clone().map(DialState::Open);
            *state = open.unwrap_or_else(|| DialState::Failed(Instant::now()));
            is_down.send_replace(sender.is_none());
            Some(Connection {
                sender: sender?,
                is_down,
            })
        });
        dialling.await.ok()?
    }

    /// Opens a tunnel, and starts HTTP/2 on it with the settings of its lane.
    async fn dial(
        &self,
        (peer, lane): PeerLane,
        address: &PeerAddress,
        is_down: watch::Sender<bool>,
    ) -> Result<SendRequest<Body>, StdError> {
        let stream = self.transport.tunnel(peer, address, DIAL_TIMEOUT).await?;
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_timeout(self.election_time * PING_TIMEOUT_IN_ELECTIONS)
            // A response head may quote the request in an error text, and so be large. A head over the limit would end the
            // connection, and with it the calls of all clients.
            .max_header_list_size(u32::MAX)
            // `h2` counts each late response to a cancelled call as an error, and never decreases that count. Any limit would
            // eventually end a healthy connection.
            .max_local_error_reset_streams(None);
        let stream_window = match lane {
            Lane::Calls => CALL_WINDOW_BYTES,
            Lane::Streams => STREAM_WINDOW_BYTES,
            Lane::Control => {
                builder
                    .keep_alive_interval(PING_INTERVAL)
                    .initial_connection_window_size(CONTROL_WINDOW_BYTES);
                return handshake(&builder, stream).await;
            }
        };
        builder
            .keep_alive_interval(self.election_time / 2)
            .keep_alive_while_idle(true)
            .initial_connection_window_size(u32::MAX >> 1)
            .initial_stream_window_size(stream_window);
        if lane == Lane::Calls {
            tracing::info!(%peer, "calls for groups that this node cannot serve are forwarded to this peer");
        }
        let (reader, writer) = tokio::io::split(stream);
        // The wrapper sets `is_down` while the peer sends nothing.
        let reader = Monitored::new(reader, self.election_time, is_down);
        handshake(&builder, tokio::io::join(reader, writer)).await
    }
}

async fn handshake(
    builder: &Builder<TokioExecutor>,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Body>, StdError> {
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}
