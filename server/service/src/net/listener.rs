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
//!
//! [`connection`] has the handshake, and the stream of an admitted connection.

mod connection;

use std::io;
use std::time::Duration;

use multiraft_transport::pending::holder;
use multiraft_transport::socket::Bound;
use multiraft_transport::throttle::Throttle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

pub(crate) use self::connection::Connection;
use self::connection::handshake;
use super::listen_options::{Accepted, ExtraListeners, ListenOptions, accept};
use crate::access::certificate::ClientCertificate;
use crate::access::tls::Certificates;
use crate::admission::address::ConnectionRate;
use crate::admission::{ConnectionSlot, ConnectionSlots};

/// The timeout for each step of a handshake, in which a client presents its certificate and its HTTP version.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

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
    fn take_slot(&self, connection: &Connection) -> Option<ConnectionSlot> {
        let from = connection.from;
        let is_anonymous = connection.certificate.is_none()
            && self.certificates.as_ref().is_some_and(Certificates::asks);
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

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::connection::PREFACE;
    use super::*;
    use crate::admission::Tenants;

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
