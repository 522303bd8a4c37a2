//! Binds the listening sockets of a transport.

use multiraft_engine::traits::PeerAddress;
use tokio::net::TcpListener;

use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::ports::PeerPorts;
use crate::socket::{self, Bound};

/// Binds the listeners in `ports`, or else the address in `config`. Returns at least one listener, each with its credentials.
pub(super) async fn bind_listeners(
    config: &Config,
    ports: &PeerPorts,
    credentials: &Credentials,
) -> Result<Vec<(Bound, Credentials)>, Error> {
    let mut listeners = Vec::new();
    for (listen_address, has_tls) in &ports.listeners {
        let address = socket::url(listen_address, *has_tls); // for the error or the warning
        let bound = Bound::open(&listen_address.host, listen_address.port).await;
        let credentials = if *has_tls {
            credentials.clone()
        } else {
            Credentials::None
        };
        match bound {
            Ok(bound) => listeners.push((bound, credentials)),
            // Only a failure of the first listener is fatal.
            Err(source) if listeners.is_empty() => return Err(Error::Bind { address, source }),
            Err(error) => tracing::warn!(address, %error, "a further peer URL is not served"),
        }
    }
    if listeners.is_empty() {
        // `ports` lists no listener.
        let (host, port) = (config.host.clone(), config.port);
        let bound = TcpListener::bind((host.as_str(), port)).await;
        let address = PeerAddress { host, port }.to_string();
        let bound = bound.map_err(|source| Error::Bind { address, source })?;
        listeners.push((bound.into(), credentials.clone()));
    }
    for (listener, credentials) in &listeners {
        check_exposure(config, listener, credentials)?;
    }
    Ok(listeners)
}

/// Checks that a listener without TLS has a loopback address, unless `config.is_exposed` permits others.
fn check_exposure(
    config: &Config,
    listener: &Bound,
    credentials: &Credentials,
) -> Result<(), Error> {
    let local = listener.local_addr()?;
    let has_tls = matches!(credentials, Credentials::Certificates(_));
    if has_tls || config.is_exposed || local.ip().to_canonical().is_loopback() {
        Ok(())
    } else {
        Err(Error::Exposed(local))
    }
}
