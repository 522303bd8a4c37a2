//! Opens TCP connections to endpoints, including subdomains of `localhost` that the system's resolver does not know.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use tokio::net::{TcpStream, lookup_host};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint, Error, Uri};

/// Connects to an endpoint. The host name stays the request's authority and the TLS server name.
pub async fn dial(endpoint: &Endpoint) -> Result<Channel, Error> {
    if endpoint.uri().host().is_some_and(is_localhost_subdomain) {
        endpoint.connect_with_connector(Localhost).await
    } else {
        endpoint.connect().await
    }
}

fn is_localhost_subdomain(host: &str) -> bool {
    let parts = host.trim_end_matches('.').rsplit_once('.');
    parts.is_some_and(|(_, domain)| domain.eq_ignore_ascii_case("localhost"))
}

/// A connector for subdomains of `localhost`. It uses the loopback addresses if the system's resolver fails (RFC 6761 §6.3), so an
/// entry in the hosts file takes precedence.
struct Localhost;

impl Service<Uri> for Localhost {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(async move {
            let is_tls = uri.scheme_str() == Some("https");
            let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
            let resolved = lookup_host((uri.host().unwrap_or_default(), port)).await;
            // `connect` reports the error of the last address. IPv4 comes last, because a machine without IPv6 would otherwise report
            // a misleading error.
            let loopback = [Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()];
            let addresses: Vec<_> = match resolved {
                Ok(addresses) => addresses.collect(),
                Err(_) => loopback.map(|ip| SocketAddr::new(ip, port)).into(),
            };
            let stream = TcpStream::connect(addresses.as_slice()).await?;
            stream.set_nodelay(true)?;
            Ok(TokioIo::new(stream))
        })
    }
}
