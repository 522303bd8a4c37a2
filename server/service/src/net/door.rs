//! The addresses of the API, and what each of them serves.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use multiraft_engine::types::GroupId;
use multiraft_transport::socket::{Bound, tune_for_client};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::gateway;
use crate::admission::budget::Budget;
use crate::methods::is_grpc;

/// After so much silence the kernel asks whether a client is still there.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);
/// The pause after a failed accept: there may be no file left, which does not change at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The first byte of a connection with TLS.
const TLS_HANDSHAKE: u8 = 0x16;

/// A new connection, and its client's address.
pub(super) type Accepted = (TcpStream, SocketAddr);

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
    /// It has both schemes. A connection's first byte decides `is_plain`.
    pub detects_tls: bool,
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

    /// Sets the scheme of one connection.
    pub async fn detect_scheme(&mut self, stream: &TcpStream) -> std::io::Result<()> {
        if self.detects_tls {
            let mut first = [0];
            stream.peek(&mut first).await?;
            self.is_plain = first != [TLS_HANDSHAKE];
        }
        Ok(())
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
pub(crate) struct ExtraListeners(
    pub(super) mpsc::Sender<(Accepted, Door)>,
    pub(super) Arc<Budget<IpAddr>>,
);

impl ExtraListeners {
    /// Until it is dropped, or the listener is.
    pub async fn accept(self, listener: impl Into<Bound>, mut door: Door) {
        let _slot = self.1.force_take(Ipv4Addr::UNSPECIFIED.into(), 1);
        let serving = watch::Sender::new(());
        door.open = Some(serving.subscribe());
        let incoming = listener.into();
        while self
            .0
            .send((accept(&incoming).await, door.clone()))
            .await
            .is_ok()
        {}
    }
}

/// Without `TCP_NODELAY`, an answer's second segment waits for the client's delayed acknowledgement, 40 ms.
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

pub(super) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}
