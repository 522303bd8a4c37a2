//! One connection of a port: its handshake, and the filters on the bytes that it receives.
//!
//! The handshake runs TLS, and detects the HTTP version. Afterwards each read passes up to three filters:
//! 1. The frame limiter delays the read while the client sends too many frames.
//! 2. The escaper rewrites invalid `:authority` headers.
//! 3. The pacer splits a burst of HTTP/2 frames into batches.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use multiraft_transport::pending::holder;
use multiraft_transport::throttle::Throttle;
use multiraft_transport::tunnel::Tunnel;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::access::certificate::ClientCertificate;
use crate::access::chain::without_unrelated;
use crate::access::tls::handshake_failure;
use crate::admission::Tenants;
use crate::admission::address::{FrameBalance, FrameLimiter};
use crate::admission::pacing::{BatchDriver, Pacer};
use crate::net::authority::Escaper;
use crate::net::listen_options::{Io, ListenOptions};

/// The HTTP/2 connection preface. The handshake ends after these bytes, or at the first byte that differs from them. From then on,
/// hyper's own timers apply.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A connection that has finished its handshake.
pub(crate) struct Connection {
    pub from: SocketAddr,
    pub options: ListenOptions,
    pub certificate: Option<ClientCertificate>,
    /// The bytes sent to the client. The periodic check of the connection's progress reads this counter, and resets it.
    pub written: Arc<AtomicU64>,
    /// The client's certificate chain.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// Whether this is a tunnel: a connection on which another node forwards client calls.
    pub is_tunnel: bool,
    is_http2: bool,
    /// Bytes that were read from the stream and not passed on yet.
    buffered: Bytes,
    stream: Box<dyn Io>,
    /// Delays reads while the client sends too many frames.
    frame_limiter: Option<FrameLimiter>,
    /// Splits a burst of received HTTP/2 frames into batches, which are read one at a time.
    pacer: Option<Pacer>,
    /// Rewrites the invalid `:authority` headers that some etcd clients send.
    escaper: Option<Escaper>,
    /// Whether the client's address opens connections faster than its rate limit allows.
    is_throttled: bool,
}

impl From<Tunnel> for Connection {
    fn from(tunnel: Tunnel) -> Self {
        Self {
            is_tunnel: true,
            ..Self::new(tunnel.from, Box::new(tunnel.stream))
        }
    }
}

impl Connection {
    /// Creates an HTTP/2 connection without a certificate, from a stream that has not been read yet.
    fn new(from: SocketAddr, stream: Box<dyn Io>) -> Self {
        Self {
            from,
            options: ListenOptions::default(),
            certificate: None,
            written: Arc::default(),
            chain: Arc::default(),
            is_tunnel: false,
            is_http2: true,
            buffered: Bytes::new(),
            stream,
            frame_limiter: None,
            pacer: None,
            escaper: None,
            is_throttled: false,
        }
    }

    /// Enables the rate limit for received frames. Each frame is charged to `balance`, the connection's credit, and reads wait while
    /// the balance is negative. `tenants` holds the rate limit of each client address. Call this before the first read.
    pub fn limit_frame_rate(&mut self, balance: Arc<FrameBalance>, tenants: Arc<Tenants>) {
        if self.is_throttled {
            // The connection starts with less credit.
            balance.on_throttled();
        }
        let preface_length = self.is_http2.then_some(PREFACE.len());
        self.frame_limiter = Some(FrameLimiter::new(
            balance,
            preface_length,
            // `holder` returns the address under which a client is counted: for IPv6, its /64 network.
            holder(self.from.ip()),
            tenants,
        ));
    }

    /// Enables the batching of HTTP/2 frames, and the rewriting of invalid `:authority` headers. Call this before the first read.
    pub fn enable_http2_filters(&mut self, batch_driver: Arc<BatchDriver>) {
        if self.is_http2 {
            self.pacer = Some(Pacer::new(batch_driver, PREFACE.len(), self.is_tunnel));
            self.escaper = Some(Escaper::new(PREFACE.len()));
            let buffered = std::mem::take(&mut self.buffered);
            self.escape(&buffered);
        }
    }

    /// Passes `bytes` through the escaper into `buffered`, which must be empty.
    fn escape(&mut self, bytes: &[u8]) {
        if let Some(escaper) = &mut self.escaper {
            self.buffered = escaper.feed(bytes);
        }
        self.escaper.take_if(|escaper| escaper.is_done());
    }

    /// Reads from `buffered`, or else from the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        while self.buffered.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
            if self.escaper.is_none() || buf.filled().len() == start {
                return Poll::Ready(Ok(()));
            }
            // The new bytes move from `buf` through the escaper into `buffered`. The escaper holds back an incomplete frame, in which
            // case `buffered` stays empty and the loop reads again.
            self.escape(&buf.filled()[start..]);
            buf.set_filled(start);
        }
        let length = self.buffered.len().min(buf.remaining());
        buf.put_slice(&self.buffered.split_to(length));
        Poll::Ready(Ok(()))
    }
}

/// Logs a failed TLS handshake, at most once a second. A client that only connects and closes, as a probe does, is not logged.
/// The field `refused` counts the failures since the last log line.
fn log_refusal(from: SocketAddr, error: &io::Error) {
    static REFUSALS: LazyLock<Throttle> = LazyLock::new(Throttle::default);
    if let Some(error) = error.get_ref().and_then(|error| error.downcast_ref())
        && let Some(refused) = REFUSALS.pass()
    {
        let reason = handshake_failure(error);
        tracing::warn!(%from, reason, refused, "a client's TLS handshake has failed");
    }
}

/// Runs the TLS handshake if `tls` is given, and reads enough bytes to distinguish HTTP/2 from HTTP/1.
pub(super) async fn handshake(
    socket: Box<dyn Io>,
    from: SocketAddr,
    tls: Option<TlsAcceptor>,
    is_throttled: bool,
) -> io::Result<Connection> {
    let (mut stream, chain): (Box<dyn Io>, _) = match tls {
        None => (socket, Vec::new()),
        Some(acceptor) => {
            let stream = acceptor.accept(socket).await;
            let stream = stream.inspect_err(|error| log_refusal(from, error))?;
            let (_, tls_session) = stream.get_ref();
            // Keep only the client's certificate and its possible issuers.
            let chain = without_unrelated(tls_session.peer_certificates().unwrap_or_default());
            (Box::new(stream), chain)
        }
    };
    let mut buffered = BytesMut::with_capacity(PREFACE.len());
    while buffered.len() < PREFACE.len() && PREFACE.starts_with(&buffered) {
        if stream.read_buf(&mut buffered).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(Connection {
        certificate: chain.first().map(|leaf| ClientCertificate::read(leaf)),
        chain: chain.into(),
        is_http2: buffered.starts_with(PREFACE),
        buffered: buffered.freeze(),
        is_throttled,
        ..Connection::new(from, stream)
    })
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(limiter) = &mut self.frame_limiter {
            ready!(limiter.poll_may_read(cx));
        }
        if let Some(pacer) = &self.pacer {
            ready!(pacer.poll_ready(cx));
        }
        let start = buf.filled().len();
        ready!(self.poll_fill(cx, buf))?;
        if let Some(pacer) = &mut self.pacer {
            // `admit` returns how many of the new bytes fit into the current batch.
            let end = start + pacer.admit(&buf.filled()[start..]);
            // Keep the bytes beyond this batch for the next read.
            if end < buf.filled().len() {
                self.buffered = [&buf.filled()[end..], &self.buffered].concat().into();
                buf.set_filled(end);
            }
        }
        if let Some(limiter) = &mut self.frame_limiter {
            limiter.count(&buf.filled()[start..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf))?;
        self.written.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
