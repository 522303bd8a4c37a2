//! Parses and compares the URLs in the flags of `multiraft etcd`, such as `--listen-client-urls`.

use std::net::SocketAddr;
use std::str::FromStr;

use multiraft_engine::traits::PeerAddress;
use multiraft_server_client::address::parse_host;
use multiraft_server_service::config::{HOST, Listen};
use multiraft_transport::socket;

use super::flags::Flags;

/// An `http` or `https` URL with a port and no path, or the URL of a Unix socket. For a Unix socket, `host` encodes the path (see
/// [`socket`]).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Url {
    pub host: String,
    pub port: u16,
    pub has_tls: bool,
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((PeerAddress { host, port }, has_tls)) = socket::parse_unix_url(text) {
            return Ok(Self {
                host,
                port,
                has_tls,
            });
        }
        let (scheme, rest) = text
            .trim()
            .split_once("://")
            .ok_or("write a URL, as in http://10.0.0.1:2379")?;
        // Port 0 means any free port. `parse_host` rejects it, so the URL is parsed with port 1 in its place.
        let with_dummy_port = rest
            .trim_end_matches('/')
            .strip_suffix(":0")
            .map(|host| format!("{scheme}://{host}:1"));
        let (host, port) = parse_host(with_dummy_port.as_deref().unwrap_or(text))?;
        Ok(Self {
            host,
            port: port.filter(|_| with_dummy_port.is_none()).unwrap_or(0),
            has_tls: scheme.eq_ignore_ascii_case("https"),
        })
    }
}

impl std::fmt::Display for Url {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&socket::url(&self.address(), self.has_tls))
    }
}

impl Url {
    /// Returns the URLs of a flag, without duplicates.
    pub(super) fn all_of(flags: &Flags, name: &str) -> Result<Vec<Self>, String> {
        let mut urls = Vec::new();
        for text in flags.list(name) {
            let url = text
                .parse()
                .map_err(|error| format!("--{name} {text}: {error}"))?;
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        Ok(urls)
    }

    /// Returns `http://localhost:PORT`, which is the default of etcd's URL flags.
    pub(super) fn local(port: u16) -> Self {
        let host = "localhost".to_owned();
        Self {
            host,
            port,
            has_tls: false,
        }
    }

    pub(super) fn address(&self) -> PeerAddress {
        let (host, port) = (self.host.clone(), self.port);
        PeerAddress { host, port }
    }

    pub(super) fn is_unix(&self) -> bool {
        socket::unix_path(&self.host).is_some()
    }

    /// Whether this URL and `other` are literally equal, or resolve to a common socket address.
    pub(super) async fn resolves_to(&self, other: &PeerAddress) -> bool {
        let own = self.address();
        if own == *other {
            return true;
        }
        if own.port != other.port || self.is_unix() {
            return false;
        }
        let (own, other) = tokio::join!(resolve(&own), resolve(other));
        own.iter().any(|address| other.contains(address))
    }

    /// Returns the listener for this URL. As in etcd, `localhost` means the IPv4 loopback address, whatever the resolver returns.
    pub(super) fn listen(&self) -> Listen {
        let host = if self.host == "localhost" {
            HOST
        } else {
            &self.host
        };
        Listen {
            host: host.to_owned(),
            port: self.port,
            has_tls: self.has_tls,
        }
    }
}

async fn resolve(address: &PeerAddress) -> Vec<SocketAddr> {
    let addresses = tokio::net::lookup_host((address.host.as_str(), address.port)).await;
    addresses.into_iter().flatten().collect()
}

/// Returns the listeners for these URLs, without duplicates and without those that a wildcard address covers.
pub(super) fn listeners(urls: &[Url]) -> Vec<Listen> {
    let mut candidates: Vec<_> = urls.iter().map(Url::listen).collect();
    // Wildcard addresses come first, so that they are kept and the addresses that they cover are dropped.
    candidates.sort_by_key(|listener| !socket::is_wildcard(&listener.host));
    let mut distinct: Vec<Listen> = Vec::new();
    for listener in candidates {
        let covers = |other: &Listen| {
            (other.port, other.has_tls) == (listener.port, listener.has_tls)
                && (other.host == listener.host || socket::is_wildcard(&other.host))
        };
        if !distinct.iter().any(covers) {
            distinct.push(listener);
        }
    }
    distinct
}
