//! Declines forwarded calls while the node is starting.
//!
//! Peers forward client calls through *tunnels*, which are HTTP/2 connections to the Raft port. That port opens before the groups
//! have applied their logs. Each call is declined meanwhile, so that its sender tries the next member at once. If the tunnel were
//! left waiting instead, a write would time out with an unknown outcome.

use std::convert::Infallible;

use axum::http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use multiraft_transport::tunnel::Tunnel;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;

use super::{DECLINED, with_flag};
use crate::methods::Method;
use crate::net::dispatch::tunnel_builder;

/// Declines all calls until the `tunnels` channel closes. It closes when the node has started, and its dispatcher receives the new
/// tunnels instead. The open tunnels are then shut down, and the peers connect again.
pub(crate) async fn decline_calls(mut tunnels: mpsc::Receiver<Tunnel>) {
    let (stop, stopped) = watch::channel(());
    let mut connections = JoinSet::new();
    while let Some(tunnel) = tunnels.recv().await {
        connections.spawn(serve(tunnel.stream, stopped.clone()));
    }
    drop(stop);
    while connections.join_next().await.is_some() {}
}

/// Declines the calls on one tunnel. Shuts the tunnel down when the sender of `stopped` is dropped.
async fn serve(stream: DuplexStream, mut stopped: watch::Receiver<()>) {
    let builder = tunnel_builder().http2_only();
    let connection = builder.serve_connection(TokioIo::new(stream), service_fn(decline));
    let mut connection = Box::pin(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        _ = stopped.changed() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(error, "a tunnel has failed during the start");
    }
}

async fn decline(mut request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    // The request is read first, because HTTP/2 frames that arrive for an ended stream count as connection errors.
    if !Method::of(request.uri().path()).has_request_stream() {
        while let Some(Ok(_)) = request.frame().await {}
    }
    Ok(with_flag(Status::unavailable("the node is starting"), DECLINED).into_http())
}

#[cfg(test)]
mod tests {
    use hyper::client::conn::http2::handshake;
    use hyper_util::rt::TokioExecutor;
    use tonic::codegen::StdError;

    use super::*;

    #[tokio::test]
    async fn a_write_is_declined_and_the_tunnel_closes_when_the_node_serves() -> Result<(), StdError>
    {
        let ((own, peer), (stop, stopped)) = (tokio::io::duplex(1024), watch::channel(()));
        tokio::spawn(serve(own, stopped));
        let (mut sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(peer)).await?;
        let connection = tokio::spawn(connection);
        let put = Request::post("http://peer/etcdserverpb.KV/Put").body("x".repeat(1 << 18))?;
        assert!(
            sender
                .send_request(put)
                .await?
                .headers()
                .contains_key(DECLINED)
        );
        drop(stop);
        Ok(connection.await??)
    }
}
