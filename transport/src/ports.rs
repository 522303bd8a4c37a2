//! Describes a node's listeners for peers, and chooses between TLS and plaintext for its outgoing connections.
//!
//! A node that replaces an etcd member has one listener for each of its peer URLs. The URL's *scheme* says whether the listener
//! uses TLS (`https`) or not (`http`).
//!
//! A group's membership stores addresses without a scheme, so a node does not know the scheme of a peer. The node's own settings
//! decide how it dials:
//!
//! | This node has | It dials |
//! |---|---|
//! | No certificates | In plaintext |
//! | Certificates, and no plaintext listener | With TLS |
//! | Certificates, and only plaintext listeners | In plaintext, and with TLS if that fails |
//! | Certificates, and listeners of both schemes | With TLS, and in plaintext if that fails (`may_dial_plain` has one exception) |
//!
//! If only the second scheme works, the node tries that one first at its next dial of the peer.
//!
//! The fallback to plaintext gives nothing to an attacker who makes TLS fail, because a node with a plaintext listener accepts
//! plaintext anyway.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;

use crate::credentials::Credentials;
use crate::error::Error;
use crate::socket::{is_local, unix_path};

/// The maximum number of peers whose scheme is remembered. At this limit all are forgotten, which costs each one a failed attempt.
const MAX_REMEMBERED_PEERS: usize = 256;

/// The listeners for a node's peer URLs. The default has none, and the node then uses the address in its [`Config`](crate::Config).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerPorts {
    /// Each listening address, and whether it uses TLS. Only a failure to bind the first one is fatal.
    pub listeners: Vec<(PeerAddress, bool)>,
    /// The alternative addresses of peers. All addresses in one inner list lead to the same peer.
    pub aliases: Vec<Vec<PeerAddress>>,
    /// If this is set, no peer is admitted before [`end_isolation`](crate::TcpTransport::end_isolation).
    pub starts_isolated: bool,
}

impl PeerPorts {
    /// Whether any listener uses TLS.
    pub fn has_tls(&self) -> bool {
        self.listeners.iter().any(|(_, has_tls)| *has_tls)
    }

    pub(crate) fn has_plaintext_listener(&self) -> bool {
        self.listeners.iter().any(|(_, has_tls)| !has_tls)
    }

    /// Whether `peer` may be dialled without TLS. That requires a plaintext listener on this node.
    ///
    /// One further rule applies to a node that also has a TLS listener. If all its plaintext listeners are local (on loopback or a
    /// Unix socket), it dials only local peers without TLS.
    fn may_dial_plain(&self, peer: &PeerAddress) -> bool {
        let mut plain_listeners = self.listeners.iter().filter(|(_, has_tls)| !has_tls);
        let any_listener_suffices = !self.has_tls() || is_local(&peer.host);
        plain_listeners.any(|(own, _)| any_listener_suffices || !is_local(&own.host))
    }

    /// Extends a peer's addresses with their aliases.
    pub(crate) fn with_aliases(&self, mut addresses: Vec<PeerAddress>) -> Vec<PeerAddress> {
        let peer_aliases = self
            .aliases
            .iter()
            .find(|aliases| aliases.iter().any(|alias| addresses.contains(alias)));
        for alias in peer_aliases.into_iter().flatten() {
            if !addresses.contains(alias) {
                addresses.push(alias.clone());
            }
        }
        addresses
    }
}

/// Chooses the scheme (TLS or plaintext) of each outgoing connection.
#[derive(Default)]
pub(crate) struct SchemeSelector {
    pub ports: PeerPorts,
    /// For each peer, whether the next dial tries TLS first. An entry is written when a dial succeeds only at its second attempt.
    /// The key `None` stands for all peers whose id is not known before dialling.
    tls_first_by_peer: Mutex<BTreeMap<Option<NodeId>, bool>>,
}

impl SchemeSelector {
    /// Calls `connect` with the scheme that is most likely to work. Retries with the other scheme if both are permitted. The
    /// argument of `connect` selects the scheme: `Credentials::None` stands for plaintext.
    pub async fn dial<T, F: Future<Output = Result<T, Error>>>(
        &self,
        (peer, address): (Option<NodeId>, &PeerAddress),
        credentials: &Credentials,
        connect: impl Fn(Credentials) -> F,
    ) -> Result<T, Error> {
        // Any peer can announce an address. It must not be able to make this node connect to another program's Unix socket.
        let is_unix = |address: &PeerAddress| unix_path(&address.host).is_some();
        if is_unix(address) && !self.ports.listeners.iter().any(|(own, _)| is_unix(own)) {
            return Err(Error::Config(
                "only a node that listens on a Unix socket dials one",
            ));
        }
        // Only one scheme is possible if this node has no certificates, or if plaintext is not permitted.
        if !matches!(credentials, Credentials::Certificates(_))
            || !self.ports.may_dial_plain(address)
        {
            return connect(credentials.clone()).await;
        }
        let credentials_for = |uses_tls| {
            if uses_tls {
                credentials.clone()
            } else {
                Credentials::None
            }
        };
        let tls_first = self
            .tls_first_by_peer
            .lock()
            .get(&peer)
            .copied()
            .unwrap_or(self.ports.has_tls());
        match connect(credentials_for(tls_first)).await {
            // A listener of the other scheme accepts the connection and then closes it, which is an I/O error. A refused connection
            // means that nothing listens there, so the other scheme would fail too.
            Err(Error::Io(error)) if error.kind() != ErrorKind::ConnectionRefused => {}
            result => return result,
        }
        let connected = connect(credentials_for(!tls_first)).await?;
        let mut remembered = self.tls_first_by_peer.lock();
        if remembered.len() >= MAX_REMEMBERED_PEERS {
            remembered.clear();
        }
        remembered.insert(peer, !tls_first);
        Ok(connected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_dialling_requires_a_matching_plaintext_listener() {
        let at = |host: &str| PeerAddress {
            host: host.to_owned(),
            port: 1,
        };
        for (listeners, local_and_remote) in [
            (&[][..], [false, false]),
            (&[("10.0.0.1", true)], [false, false]),
            (&[("10.0.0.1", true), ("127.0.0.1", false)], [true, false]),
            (&[("10.0.0.1", true), ("0.0.0.0", false)], [true, true]),
            (&[("127.0.0.1", false)], [true, true]),
        ] {
            let listeners = listeners
                .iter()
                .map(|(host, has_tls)| (at(host), *has_tls))
                .collect();
            let ports = PeerPorts {
                listeners,
                ..PeerPorts::default()
            };
            let found = ["127.0.0.2", "10.0.0.2"].map(|host| ports.may_dial_plain(&at(host)));
            assert_eq!(found, local_and_remote, "{ports:?}");
        }
    }
}
