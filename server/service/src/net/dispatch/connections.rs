//! Runs the HTTP connections of the API port, each in a task of its own, and closes those that must end.
//!
//! `serve` accepts the connections. `spawn_connection` sets up the limits of each one, and the conditions under which it is closed.
//!
//! A connection comes from a client, or is a *tunnel*, on which another node forwards the calls of many clients.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use multiraft_transport::pending::holder;
use multiraft_transport::tunnel::Tunnel;
use multiraft_transport::woken::when_woken;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::client::Client;
use super::{DirectKvService, Dispatcher};
use crate::access::Principal;
use crate::admission::ConnectionSlot;
use crate::admission::connection::CloseReason;
use crate::admission::pacing::{BATCH_FRAMES, BatchDriver};
use crate::net::cork::Corked;
use crate::net::forward::Forwarder;
use crate::net::listener::{Connection, Listener};

/// The idle time after which a client is sent an HTTP/2 ping.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The bytes that HTTP/2 buffers for a stream whose client does not read.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The maximum size of an HTTP/1.1 request head. It equals the limit in HTTP/2.
const HEAD_BYTES: usize = 16 << 10;

/// Returns the HTTP settings for client connections.
fn client_builder(concurrent_streams: u32) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        // This timeout is off because it would also run between requests. `ConnectionUsage::monitor` closes idle connections.
        .header_read_timeout(None)
        .max_buf_size(HEAD_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(concurrent_streams)
        .max_pending_accept_reset_streams(BATCH_FRAMES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .keep_alive_interval(KEEPALIVE);
    builder
}

/// Returns the HTTP settings for tunnels. A tunnel gets higher limits, because many clients share it. The forwarding node applies
/// the normal limits to each client.
pub(in crate::net) fn tunnel_builder() -> Builder<TokioExecutor> {
    let mut builder = client_builder(u32::MAX);
    builder
        .http2()
        // The limit also applies to the encoded headers, and HPACK's Huffman code takes up to 30 bits for one byte.
        .max_header_list_size(4 * crate::cluster::links::MAX_HEAD_BYTES)
        .initial_connection_window_size(u32::MAX >> 1)
        .initial_stream_window_size(2 * crate::cluster::links::STREAM_WINDOW_BYTES)
        .max_local_error_reset_streams(None);
    builder
}

/// Why the node closes a connection.
enum Closing {
    /// The client may no longer use the connection, for this reason.
    AccessLost(&'static str),
    /// `ConnectionUsage::monitor` has found a reason, such as idleness.
    ByMonitor(CloseReason),
    NodeStopping,
}

/// Returns a future that accepts connections until `shutdown` completes, and ends when all of them have ended.
///
/// The tunnels that peers open after this call wait for that future, as the clients of `listener` do.
pub(crate) fn serve<K: DirectKvService + Send + Sync + 'static>(
    listener: Listener,
    dispatcher: Dispatcher<K>,
    shutdown: impl Future<Output = ()>,
) -> impl Future<Output = ()> {
    let tunnels = dispatcher.forwarder.as_deref().map(Forwarder::tunnels);
    accept(listener, tunnels, dispatcher, shutdown)
}

async fn accept<K: DirectKvService + Send + Sync + 'static>(
    mut listener: Listener,
    mut tunnels: Option<mpsc::Receiver<Tunnel>>,
    dispatcher: Dispatcher<K>,
    shutdown: impl Future<Output = ()>,
) {
    let for_clients = client_builder(dispatcher.admission.limits.concurrent_streams);
    let for_tunnels = tunnel_builder();
    let dispatcher = Arc::new(dispatcher);
    let (stop, stopping) = watch::channel(());
    let mut shutdown = pin!(shutdown);
    let mut clients = JoinSet::new(); // aborting this task aborts all connections
    loop {
        // A client's connection holds a `slot` of the listener's connection limit. A tunnel holds none.
        let (connection, slot) = tokio::select! {
            () = &mut shutdown => break,
            Some(_) = clients.join_next() => continue,
            (connection, slot) = listener.next() => (connection, Some(slot)),
            Some(tunnel) = async { tunnels.as_mut()?.recv().await } => (tunnel.into(), None),
        };
        let builder = if connection.is_tunnel {
            &for_tunnels
        } else {
            &for_clients
        };
        spawn_connection(
            &mut clients,
            connection,
            slot,
            builder,
            &listener,
            &dispatcher,
            stopping.clone(),
        );
    }
    drop((listener, tunnels));
    drop(stopping);
    stop.send_replace(());
    while clients.join_next().await.is_some() {}
}

/// Spawns the task that serves one connection. The task holds `slot` until the connection ends.
fn spawn_connection<K: DirectKvService + Send + Sync + 'static>(
    tasks: &mut JoinSet<()>,
    mut connection: Connection,
    slot: Option<ConnectionSlot>,
    builder: &Builder<TokioExecutor>,
    listener: &Listener,
    dispatcher: &Arc<Dispatcher<K>>,
    mut stopping: watch::Receiver<()>,
) {
    let limits = dispatcher.admission.limits;
    // The node closes the connection at its shutdown, or when one of five futures completes. `close_signal`, below, waits for all:
    // - `certificate_invalid`: the client's certificate has expired, or is revoked.
    // - `port_closed`: the port was dedicated to a group, and no longer serves it.
    // - `access_lost`: the client has lost a right, or has stayed anonymous for too long.
    // - `revocation`: the certificate was issued for the clients of one group (a tenant), and the tenant's access has ended.
    // - `monitor`: the connection's use gives a reason, such as idleness.
    let certificate_invalid = listener.certificate_invalid(&connection);
    let port_closed = Box::pin(connection.options.closed());
    let access = dispatcher.access.clone().filter(|_| !connection.is_tunnel);
    let batch_driver = Arc::<BatchDriver>::default();
    // Received frames are passed to HTTP/2 in batches, so that a burst cannot exceed the limits of the `h2` library.
    connection.enable_http2_filters(Arc::clone(&batch_driver));
    let client = Client {
        dispatcher: Arc::clone(dispatcher),
        principal: Principal::new(access, connection.certificate.clone()),
        from: connection.from,
        group: connection.options.group,
        protocols: connection.options.protocols,
        usage: dispatcher
            .admission
            .connections
            .new_usage(holder(connection.from.ip())),
        batch_driver: Arc::clone(&batch_driver),
        chain: Arc::clone(&connection.chain),
        is_tunnel: connection.is_tunnel,
    };
    let is_tunnel = client.is_tunnel;
    if !is_tunnel {
        let tenants = Arc::clone(&dispatcher.admission.tenants);
        // Each received frame is charged to the connection's credit, `balance`. The connection is not read while that credit is negative
        // (see `crate::admission::address`).
        connection.limit_frame_rate(Arc::clone(&client.usage.balance), tenants);
    }
    let access_lost = Arc::clone(&client.principal).access_lost();
    let revocation = match (&dispatcher.forwarder, &connection.certificate) {
        (Some(forwarder), Some(certificate)) => forwarder.revocation(certificate),
        _ => None,
    };
    let revocation = future::OptionFuture::from(revocation.map(Box::pin));
    let monitor =
        Arc::clone(&client.usage).monitor(limits.timeout, Arc::clone(&connection.written));
    // `Corked` buffers the connection's small writes, and `cork` sends them to the socket as larger ones.
    let (connection, cork) = Corked::pair(connection);
    // The futures are boxed to save memory. An async block would store each of them twice: once captured, and once pinned.
    let http_connection = builder.serve_connection(TokioIo::new(connection), client);
    let mut http_connection = Box::pin(http_connection.into_owned());
    let (certificate_invalid, access_lost, monitor) = (
        Box::pin(certificate_invalid),
        Box::pin(access_lost),
        Box::pin(monitor),
    );
    // `when_woken` polls these futures only after one of them has been woken, not on each poll of the connection.
    let close_signal = when_woken(async move {
        tokio::select! {
            () = certificate_invalid => Closing::AccessLost("its certificate has expired, or is revoked"),
            () = port_closed => Closing::AccessLost("its port no longer serves its group"),
            () = access_lost => Closing::AccessLost("it has no name, or has lost a right"),
            Some(()) = revocation => Closing::AccessLost("its tenant is deleted, or its credentials are revoked"),
            close_reason = monitor, if !is_tunnel => Closing::ByMonitor(close_reason),
            _ = stopping.changed() => Closing::NodeStopping,
        }
    });
    let serving = async move {
        let _slot = slot;
        let ended = tokio::select! {
            ended = http_connection.as_mut() => ended,
            closing = close_signal => match closing {
                Closing::AccessLost(reason) => Err(reason.into()),
                Closing::ByMonitor(close_reason) => {
                    if close_reason == CloseReason::Idle {
                        http_connection.as_mut().graceful_shutdown();
                        drop(tokio::time::timeout(limits.timeout, http_connection).await);
                    }
                    Err(close_reason.into())
                }
                Closing::NodeStopping => {
                    http_connection.as_mut().graceful_shutdown();
                    http_connection.await
                }
            }
        };
        if let Err(error) = ended {
            tracing::debug!(error, "a client's connection has failed");
        }
    };
    // On each poll, `cork` flushes the buffered writes, and `batch_driver` admits the next batch of frames.
    tasks.spawn(cork.drive(batch_driver.drive(serving)));
}
