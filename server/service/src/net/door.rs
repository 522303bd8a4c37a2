//! The addresses of the API, and what each of them serves.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use multiraft_engine::types::GroupId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_stream::StreamExt;
use tonic::transport::server::TcpIncoming;

use super::gateway;
use super::socket::Socket;
use crate::admission::budget::Budget;
use crate::methods::is_grpc;

/// After so much silence the kernel asks whether a client is still there.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);
/// The pause after a failed accept: there may be no file left, which does not change at once.
const REFUSAL_PAUSE: Duration = Duration::from_millis(50);

/// A new connection, and its client's address.
pub(super) type Accepted = (Box<dyn Io>, SocketAddr);

/// The kinds of request that an address serves. The default has all.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Protocols {
    pub lacks_gateway: bool,
    /// It serves neither gRPC nor the console's calls.
    pub is_http_only: bool,
}

impl Protocols {
    pub fn refuse<B>(self, request: &Request<B>) -> bool {
        let is_json = || gateway::endpoint_path(request).is_some();
        let is_page = || request.method().is_safe() && !is_grpc(request);
        (self.lacks_gateway && is_json()) || (self.is_http_only && !is_json() && !is_page())
    }
}

/// What is special about the address to which a client has connected.
#[derive(Debug, Clone, Default)]
pub(crate) struct Door {
    /// It serves this group alone.
    pub group: Option<GroupId>,
    /// It has no TLS, whatever the port's own address has.
    pub is_plain: bool,
    pub protocols: Protocols,
    /// Its sender is dropped when the address is no longer served.
    open: Option<watch::Receiver<()>>,
}

impl Door {
    pub fn of_group(group: GroupId) -> Self {
        Self {
            group: Some(group),
            ..Self::default()
        }
    }

    pub fn of_node(has_tls: bool, protocols: Protocols) -> Self {
        Self {
            is_plain: !has_tls,
            protocols,
            ..Self::default()
        }
    }

    /// Returns when the address no longer serves its group. It may be another group's then, so its connections must end.
    pub fn closed(&self) -> impl Future<Output = ()> + use<> {
        let open = self.open.clone().filter(|_| self.group.is_some());
        async {
            match open {
                Some(mut open) => drop(open.changed().await),
                None => std::future::pending().await,
            }
        }
    }
}

/// Brings the connections of further addresses to a [`Listener`](super::listener::Listener).
#[derive(Clone)]
pub(crate) struct Doors(
    pub(super) mpsc::Sender<(Accepted, Door)>,
    pub(super) Arc<Budget<IpAddr>>,
);

impl Doors {
    /// Until it is dropped, or the listener is.
    pub async fn accept(self, listener: TcpListener, mut door: Door) {
        let _slot = self.1.overdraw(Ipv4Addr::UNSPECIFIED.into(), 1);
        let serving = watch::Sender::new(());
        door.open = Some(serving.subscribe());
        let mut incoming = incoming(listener);
        while self
            .0
            .send((accept(&mut incoming).await, door.clone()))
            .await
            .is_ok()
        {}
    }

    /// The same for a Unix socket. Its clients share the limits of the loopback address.
    pub async fn accept_unix(self, listener: UnixListener, door: Door) {
        let from = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        while !self.0.is_closed() {
            match listener.accept().await {
                Ok((stream, _)) => {
                    drop(self.0.send(((Box::new(stream), from), door.clone())).await);
                }
                Err(error) => {
                    tracing::debug!(%error, "no client can be accepted");
                    sleep(REFUSAL_PAUSE).await;
                }
            }
        }
    }
}

/// Without the first option, an answer's second segment waits for the client's delayed acknowledgement, 40 ms.
pub(super) fn incoming(listener: TcpListener) -> TcpIncoming {
    TcpIncoming::from(listener)
        .with_nodelay(Some(true))
        .with_keepalive(Some(TCP_KEEPALIVE))
}

pub(super) async fn accept(incoming: &mut TcpIncoming) -> Accepted {
    loop {
        match incoming.next().await {
            Some(Ok(stream)) => match stream.peer_addr() {
                Ok(from) => return (Box::new(Socket::new(stream)), from),
                Err(_) => continue, // the client has gone
            },
            failure => tracing::debug!(?failure, "no client can be accepted"),
        }
        sleep(REFUSAL_PAUSE).await;
    }
}

pub(super) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}
