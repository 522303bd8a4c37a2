//! Admits the connections of a port, and runs their TLS and HTTP handshakes. The API port and the metrics port each have a
//! `Listener`.
//!
//! ```text
//! accepted ─▶ the client address's rate limit ─▶ handshake: TLS, first bytes of HTTP ─▶ a slot, held until the connection ends
//! ```
//! A slot is the permission to keep one connection open. The slots are divided among the client addresses, and a connection that
//! gets no slot is closed.
//!
//! Each step before the slot times out after ten seconds. If too many handshakes are pending, the listener finds the client
//! address with the most pending handshakes, and aborts that address's oldest one.
//!
//! These limits keep file descriptors free for the log and the store. Without them, one client could open connections until the log
//! cannot create its next segment file, and no group could write any more.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use multiraft_transport::pending::holder;
use multiraft_transport::socket::Bound;
use multiraft_transport::throttle::Throttle;
use multiraft_transport::tunnel::Tunnel;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::authority::Escaper;
use super::listen_options::{Accepted, ExtraListeners, Io, ListenOptions, accept};
use crate::access::certificate::ClientCertificate;
use crate::access::chain::without_unrelated;
use crate::access::tls::{Certificates, handshake_failure};
use crate::admission::address::{ConnectionRate, FrameBalance, FrameLimiter};
use crate::admission::pacing::{Batches, Pacer};
use crate::admission::{ConnectionSlot, ConnectionSlots, Tenants};

/// The timeout for each step of a handshake, in which a client presents its certificate and its HTTP version.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 connection preface. The handshake ends after these bytes, or at the first byte that differs from them. From then on,
/// hyper's own timers apply.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A port that yields the connections that have passed admission and their handshake.
pub(crate) struct Listener {
    incoming: Bound,
    /// The options of the main listen address, `incoming`.
    pub options: ListenOptions,
    /// The handle by which additional listen addresses submit their connections. All addresses share the limits.
    extra_listeners: ExtraListeners,
    extra_connections: mpsc::Receiver<(Accepted, ListenOptions)>,
    certificates: Option<Certificates>,
    connection_rate: ConnectionRate,
    handshakes: JoinSet<io::Result<Connection>>,
    handshake_timeout: Duration,
    slots: ConnectionSlots,
    /// Limits the rate of the warning about too many connections.
    warnings: Throttle,
}

/// A connection that has finished its handshake.
pub(crate) struct Connection {
    pub from: SocketAddr,
    pub options: ListenOptions,
    pub certificate: Option<ClientCertificate>,
    /// The bytes sent to the client since the last check of the connection's progress, which resets the counter.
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
    /// Rewrites the invalid `:authority` headers that legacy clients send.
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
    pub fn enable_http2_filters(&mut self, batches: Arc<Batches>) {
        if self.is_http2 {
            self.pacer = Some(Pacer::new(batches, PREFACE.len(), self.is_tunnel));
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

impl Listener {
    /// Creates a listener whose connections use at most `files` file descriptors.
    pub fn new(
        listener: impl Into<Bound>,
        certificates: Option<Certificates>,
        files: usize,
        connection_rate: ConnectionRate,
    ) -> Self {
        let (to_main_listener, extra_connections) = mpsc::channel(1);
        let slots = ConnectionSlots::new(files);
        Self {
            incoming: listener.into(),
            options: ListenOptions::default(),
            extra_listeners: ExtraListeners {
                to_main_listener,
                slots: slots.budget(),
            },
            extra_connections,
            certificates,
            connection_rate,
            handshakes: JoinSet::new(),
            handshake_timeout: HANDSHAKE_TIMEOUT,
            slots,
            warnings: Throttle::default(),
        }
    }

    pub fn extra_listeners(&self) -> ExtraListeners {
        self.extra_listeners.clone()
    }

    /// Returns the next admitted connection, with its slot. This method is cancel safe.
    pub async fn next(&mut self) -> (Connection, ConnectionSlot) {
        loop {
            let finished = tokio::select! {
                biased;
                Some(finished) = self.handshakes.join_next() => finished,
                Some((stream, options)) = self.extra_connections.recv() => {
                    self.begin_handshake(stream, options);
                    continue;
                }
                stream = accept(&self.incoming) => {
                    self.begin_handshake(stream, self.options.clone());
                    continue;
                }
            };
            match finished.unwrap_or_else(|error| Err(error.into())) {
                Ok(connection) => {
                    if let Some(slot) = self.take_slot(&connection) {
                        return (connection, slot);
                    }
                }
                Err(error) => tracing::debug!(%error, "a client does not come in"),
            }
        }
    }

    /// Returns a future that completes when a connection's certificate expires or is revoked.
    pub fn certificate_invalid(&self, connection: &Connection) -> impl Future<Output = ()> + use<> {
        let valid_for = connection
            .certificate
            .as_ref()
            .map(ClientCertificate::valid_for);
        let certificate_check = self.certificates.clone().zip(valid_for);
        let chain = connection.chain.to_vec();
        async move {
            match certificate_check {
                Some((certificates, valid_for)) => {
                    drop(timeout(valid_for, certificates.revoked(chain)).await);
                }
                None => std::future::pending().await,
            }
        }
    }

    fn begin_handshake(&mut self, (stream, from): Accepted, mut options: ListenOptions) {
        // This registers the pending handshake. `lost` completes if it is aborted in favour of newer ones.
        let mut pending_entry = self.slots.handshakes.admit(from.ip());
        let tls = self.certificates.as_ref().map(Certificates::acceptor);
        let rate_limit_wait = self.connection_rate.pay(holder(from.ip()));
        let step_timeout = self.handshake_timeout;
        let handshaking = async move {
            let is_throttled = timeout(step_timeout, rate_limit_wait).await?;
            // An address that accepts both TLS and plaintext sets `is_plain` from the first byte.
            timeout(step_timeout, options.detect_scheme(&stream)).await??;
            let (stream, tls) = (Box::new(stream), tls.filter(|_| !options.is_plain));
            let mut connection =
                timeout(step_timeout, handshake(stream, from, tls, is_throttled)).await??;
            if options.is_plain {
                // A plaintext client cannot present a certificate, so it gets a placeholder without names.
                connection.certificate = Some(ClientCertificate::nameless());
            }
            connection.options = options;
            Ok(connection)
        };
        self.handshakes.spawn(async move {
            tokio::select! {
                biased;
                finished = handshaking => finished,
                () = pending_entry.lost() => Err(io::Error::other("newer connections have taken its place")),
            }
        });
    }

    /// Reserves a slot for a connection. A client is *anonymous* if the port asks for a certificate and the client presents none.
    /// Anonymous clients also count against a separate, smaller budget.
    fn take_slot(
        &self,
        Connection {
            from, certificate, ..
        }: &Connection,
    ) -> Option<ConnectionSlot> {
        let is_anonymous =
            certificate.is_none() && self.certificates.as_ref().is_some_and(Certificates::asks);
        let slot = self.slots.take(holder(from.ip()), is_anonymous);
        // `pass` suppresses frequent warnings, and returns the number of occurrences since the last logged one.
        if slot.is_none()
            && let Some(refused) = self.warnings.pass()
        {
            tracing::warn!(%from, refused, "too many connections: end some, or let this process open more files (LimitNOFILE, ulimit -n)");
        }
        slot
    }
}

/// Logs a failed TLS handshake, at most once a second. A client that only connects and closes, as a probe does, is not logged.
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
async fn handshake(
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
            // Keep only the client's certificate and its possible issuers.
            let chain =
                without_unrelated(stream.get_ref().1.peer_certificates().unwrap_or_default());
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

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_client_that_does_not_finish_the_preface_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut port = Listener::new(listener, None, 64, ConnectionRate::of_api(Arc::default()));
        port.handshake_timeout = Duration::from_millis(50);
        for sent in [0, 1, PREFACE.len() - 1] {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(&PREFACE[..sent]).await.unwrap();
            tokio::select! {
                _ = port.next() => panic!("{sent} bytes are let in"),
                ended = timeout(Duration::from_secs(60), client.read_u8()) => drop(ended.unwrap().unwrap_err()),
            }
        }
    }

    #[tokio::test]
    async fn an_additional_listener_uses_one_connection_slot() {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = Listener::new(
            bind().await,
            None,
            64,
            ConnectionRate::of_api(Arc::default()),
        );
        let free = || {
            let slots = std::iter::from_fn(|| port.slots.take([127, 0, 0, 1].into(), false));
            slots.collect::<Vec<_>>().len()
        };
        let before = free();
        let extra_listener = bind().await;
        tokio::select! {
            biased;
            () = port.extra_listeners().accept(extra_listener, ListenOptions::default()) => panic!("it has ended"),
            () = async { assert_eq!(free(), before - 1) } => {}
        }
        assert_eq!(free(), before);
    }

    #[tokio::test]
    async fn new_connections_wait_for_the_rate_of_their_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let tenants = Arc::<Tenants>::default();
        let bucket = tenants.of_address(holder(address.ip()));
        bucket.set_quota(1);
        let mut port = Listener::new(listener, None, 64, ConnectionRate::of_api(tenants));
        port.handshake_timeout = Duration::from_secs(60);
        let mut clients = Vec::new();
        for _ in 0..15 {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(PREFACE).await.unwrap();
            clients.push(client);
        }
        let mut finished = 0;
        while timeout(Duration::from_millis(200), port.next())
            .await
            .is_ok()
        {
            finished += 1;
        }
        assert!(finished < 10, "{finished} have come in at once");
        bucket.set_quota(0);
        for _ in finished..clients.len() {
            port.next().await;
        }
    }

    // "Owes" means that the address has exceeded its rate limit.
    #[tokio::test]
    async fn a_connection_is_not_read_while_its_address_owes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let pings = b"\0\0\x08\x06\0\0\0\0\0opaque!!".repeat(60_000);
        tokio::spawn(async move { client.write_all(&[PREFACE, &pings].concat()).await });
        let mut connection =
            Listener::new(listener, None, 64, ConnectionRate::of_api(Arc::default()))
                .next()
                .await
                .0;
        let tenants = Arc::<Tenants>::default();
        tenants.of_address(holder(address.ip())).set_quota(1);
        connection.limit_frame_rate(Arc::default(), tenants);
        let (mut read, mut buffer) = (0, [0; 16 << 10]);
        while let Ok(more) = timeout(Duration::from_millis(200), connection.read(&mut buffer)).await
        {
            read += more.unwrap();
            assert!(read < 1_000_000, "the whole flood is read");
        }
    }
}
