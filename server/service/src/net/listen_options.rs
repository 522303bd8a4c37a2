//! Accepts TCP connections on the API's listen addresses, and holds the options of each address. The `Listener` takes
//! these connections, and runs their handshakes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use multiraft_transport::socket::{Bound, tune_for_client};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::gateway;
use crate::admission::budget::Budget;
use crate::groups::route::DedicatedPort;
use crate::methods::is_grpc;

/// The idle time after which the kernel sends TCP keep-alive probes.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);
/// The delay after a failed accept. The process may be out of file descriptors, which does not change at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// A new connection, and its client's address.
pub(super) type Accepted = (TcpStream, SocketAddr);

/// The kinds of request that an address serves. The default serves all kinds.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Protocols {
    /// Whether etcd's JSON gateway is disabled on the address.
    pub lacks_gateway: bool,
    /// Whether the address serves only web pages and the JSON gateway, and neither gRPC nor the web console's API calls.
    pub is_http_only: bool,
}

impl Protocols {
    /// Returns whether the address does not serve this kind of request.
    pub fn excludes<B>(self, request: &Request<B>) -> bool {
        let is_json = || gateway::endpoint_path(request).is_some();
        let is_page = || request.method().is_safe() && !is_grpc(request);
        (self.lacks_gateway && is_json()) || (self.is_http_only && !is_json() && !is_page())
    }
}

/// The options of the listen address to which a client has connected.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListenOptions {
    /// The only group that the address serves, if it is a group's own port.
    pub group: Option<DedicatedPort>,
    /// Whether the address uses plaintext, even if the main API address uses TLS.
    pub is_plain: bool,
    /// Whether the address accepts both TLS and plaintext. A connection's first byte then decides `is_plain`.
    pub detects_tls: bool,
    pub protocols: Protocols,
    /// A channel whose sender is dropped when the address stops being served.
    serving_signal: Option<watch::Receiver<()>>,
}

impl ListenOptions {
    pub fn of_group(group: DedicatedPort) -> Self {
        Self {
            group: Some(group),
            ..Self::default()
        }
    }

    /// Sets `is_plain` from a connection's first byte, if the address accepts both TLS and plaintext.
    pub async fn detect_scheme(&mut self, stream: &TcpStream) -> std::io::Result<()> {
        if self.detects_tls {
            let mut first_byte = [0];
            stream.peek(&mut first_byte).await?;
            self.is_plain = first_byte != [TLS_HANDSHAKE];
        }
        Ok(())
    }

    /// Completes when the address stops serving its group. Its connections must then end, because another group may
    /// take the port.
    pub fn closed(&self) -> impl Future<Output = ()> + use<> {
        let serving_signal = self.serving_signal.clone().filter(|_| self.group.is_some());
        async {
            match serving_signal {
                Some(mut serving_signal) => drop(serving_signal.changed().await),
                None => std::future::pending().await,
            }
        }
    }
}

/// A handle that feeds the connections of additional listen addresses into a [`Listener`](super::listener::Listener).
#[derive(Clone)]
pub(crate) struct ExtraListeners {
    pub(super) to_main_listener: mpsc::Sender<(Accepted, ListenOptions)>,
    /// The budget of connection slots, each of which permits one open file descriptor. Each additional listener takes one slot for
    /// its listening socket.
    pub(super) slots: Arc<Budget<IpAddr>>,
}

impl ExtraListeners {
    /// Accepts connections on `listener` until this future or the main listener is dropped.
    pub async fn accept(self, listener: impl Into<Bound>, mut options: ListenOptions) {
        // This slot belongs to no client, so it is counted under the unspecified address.
        let _slot = self.slots.force_take(Ipv4Addr::UNSPECIFIED.into(), 1);
        let serving = watch::Sender::new(());
        options.serving_signal = Some(serving.subscribe());
        let incoming = listener.into();
        loop {
            let connection = (accept(&incoming).await, options.clone());
            if self.to_main_listener.send(connection).await.is_err() {
                return;
            }
        }
    }
}

/// Accepts the next connection, and sets its socket options.
///
/// Without `TCP_NODELAY`, a response's second segment would wait 40 ms for the client's delayed acknowledgement.
pub(super) async fn accept(incoming: &Bound) -> Accepted {
    loop {
        match incoming.accept().await {
            Ok((stream, from)) => match tune_for_client(&stream, TCP_KEEPALIVE) {
                Ok(()) => return (stream, from),
                Err(_) => continue, // the client has gone
            },
            Err(error) => tracing::debug!(%error, "no client can be accepted"),
        }
        sleep(ACCEPT_BACKOFF).await;
    }
}

/// A connection's stream, with or without TLS.
pub(super) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}
