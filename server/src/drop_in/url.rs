//! The URLs in etcd's flags.

use std::str::FromStr;

use multiraft_engine::traits::PeerAddress;
use multiraft_server_client::address::parse_host;
use multiraft_server_service::config::{HOST, Listen, UnixSocket};

use super::flags::Flags;

/// An `http` or `https` URL with a port and no path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Url {
    pub host: String,
    pub port: u16,
    pub has_tls: bool,
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text
            .trim()
            .split_once("://")
            .ok_or("write a URL, as in http://10.0.0.1:2379")?;
        // Port 0 is any free one. `parse_host` refuses it, and checks the rest of the URL with another port.
        let any_port = rest
            .strip_suffix(":0")
            .map(|host| format!("{scheme}://{host}:1"));
        let (host, port) = parse_host(any_port.as_deref().unwrap_or(text))?;
        Ok(Self {
            host,
            port: port.filter(|_| any_port.is_none()).unwrap_or(0),
            has_tls: scheme.eq_ignore_ascii_case("https"),
        })
    }
}

impl std::fmt::Display for Url {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let scheme = if self.has_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.address())
    }
}

impl Url {
    /// The TCP URLs of a flag, each once.
    pub(super) fn all_of(flags: &Flags, name: &str) -> Result<Vec<Self>, String> {
        let mut urls = Vec::new();
        for text in flags.list(name) {
            if unix_socket(&text).is_some() {
                continue;
            }
            let url = text
                .parse()
                .map_err(|error| format!("--{name} {text}: {error}"))?;
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        if urls.is_empty() && !flags.list(name).is_empty() {
            return Err(format!(
                "--{name} has only Unix sockets: add an http or https URL"
            ));
        }
        Ok(urls)
    }

    /// The default of etcd's flags for this port.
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

    /// `localhost` is the IPv4 address, as in etcd, whatever the resolver lists first.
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

/// The socket of a `unix` or `unixs` URL. All text after the scheme is its path, also in the form `HOST:PORT`.
pub(super) fn unix_socket(url: &str) -> Option<UnixSocket> {
    let (scheme, path) = url.split_once("://")?;
    let has_tls = scheme.eq_ignore_ascii_case("unixs");
    let path = path.into();
    (has_tls || scheme.eq_ignore_ascii_case("unix")).then_some(UnixSocket { path, has_tls })
}
