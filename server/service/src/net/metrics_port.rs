//! The HTTP server of the metrics port. `api/http/metrics.rs` starts it and supplies the pages.
//!
//! An HTTP/1 connection serves a single request, and an HTTP/2 connection serves one request at a time.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures_util::FutureExt;
use hyper::Request;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use multiraft_transport::socket::Bound;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::listener::Listener;
use crate::access::tls::Certificates;
use crate::admission::Tenants;
use crate::admission::address::ConnectionRate;

/// The number of file descriptors that the metrics port may use.
const PORT_FILES: usize = 32;
/// The maximum lifetime of a connection.
const CONNECTION_TIME: Duration = Duration::from_secs(10);

/// Serves the pages of `handler` until the task is dropped.
///
/// `tenants` is the node's admission control, which limits the rate of connections from each client address.
pub(crate) async fn serve<F: Future<Output = Response> + Send + 'static>(
    listener: Bound,
    certificates: Option<Certificates>,
    tenants: Arc<Tenants>,
    handler: impl Fn(Request<()>) -> F + Clone + Send + 'static,
) {
    let mut port = Listener::new(
        listener,
        certificates,
        PORT_FILES,
        ConnectionRate::of_metrics(tenants),
    );
    let mut connections = JoinSet::new();
    loop {
        let (connection, slot) = port.next().await;
        // Remove the tasks of finished connections.
        while connections.try_join_next().is_some() {}
        let handler = handler.clone();
        let service = service_fn(move |request: Request<_>| {
            handler(request.map(drop)).map(Ok::<_, Infallible>)
        });
        // A TLS client may have negotiated HTTP/2.
        let mut builder = Builder::new(TokioExecutor::new());
        builder.http1().keep_alive(false);
        builder.http2().max_concurrent_streams(1);
        let served = builder
            .serve_connection(TokioIo::new(connection), service)
            .into_owned();
        connections.spawn(async move {
            // The slot counts this connection against `PORT_FILES` until the task ends.
            let _slot = slot;
            timeout(CONNECTION_TIME, served).await
        });
    }
}
