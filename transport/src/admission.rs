//! Decides which nodes may connect and stay connected.
//!
//! A node is *refused* in three cases:
//!
//! - The operator has *banned* its id.
//! - This node is *isolated*: it has started with all peers locked out, and its application has not let them in yet.
//! - This process has found a *twin*: another process that runs under this node's id, and is the real owner of that id. This process
//!   then *yields*: it closes and refuses all connections for a while.
//!
//! A peer is checked three times:
//!
//! 1. Early in the handshake, `check_not_refused` checks its node id.
//! 2. At the end of the handshake, `Admission::verify` checks its node id again, and its certificate. A peer can prolong its
//!    handshake, and may have been banned meanwhile.
//! 3. While the connection is open, its task waits on [`Admission::revoked`]. That call returns when the connection must close.
//!
//! # Enrolment
//!
//! Enrolment is a further, optional check, which keeps out a node whose disk was wiped or that belongs elsewhere.
//!
//! 1. Each node's disk has a random id, its *incarnation*, which changes when the disk is wiped.
//! 2. The *directory*, a Raft group that holds the cluster's metadata, *enrols* a node: it records the node's id and incarnation.
//! 3. An enrolled node keeps a copy of all these records, its *roster*.
//! 4. That node exchanges Raft traffic only with peers that its roster admits (`check_enrolment`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use multiraft_engine::enrolment::{NotAdmitted, Roster};
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::address_book::AddressBook;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::handshake::OtherVersions;
use crate::ports::SchemeSelector;
use crate::standby::Standbys;
use crate::twin::TwinEvidence;

/// How often the dates of a connection's certificates are checked. A single timer for their expiry would miss a jump of the wall
/// clock.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of peers whose IP address is remembered.
const MAX_KNOWN_PEERS: usize = 1024;

/// The state by which a node admits peers. It also holds the state for reaching them (`address_book`, `scheme_selector` and `standbys`).
pub struct Admission {
    /// The nodes that are banned from connecting. The settings call them `refused_nodes`.
    banned: watch::Sender<BTreeSet<NodeId>>,
    /// The IP address from which each peer completed its last handshake. The listener reserves some handshake capacity for these.
    peer_ips: Mutex<BTreeMap<NodeId, IpAddr>>,
    /// This node's roster, or `None` if it is not enrolled.
    roster: watch::Sender<Option<Roster>>,
    /// The addresses of the enrolled nodes.
    pub(crate) address_book: AddressBook,
    /// Chooses between TLS and plain TCP for outgoing connections.
    pub(crate) scheme_selector: SchemeSelector,
    /// Idle connections that peers have opened in advance. This node uses one if it cannot dial that peer.
    pub(crate) standbys: Standbys,
    /// Detects another process that runs under this node's id.
    pub(crate) twin: TwinEvidence,
    /// The peers that are refused because they speak another protocol version.
    pub(crate) other_versions: OtherVersions,
    /// The time of the last handshake in which the peer was enrolled and this node was not. Such a peer normally rejects this node.
    /// The application reads this time to explain why the node has no connections.
    pub(crate) met_enrolled_peer_at: Mutex<Option<Instant>>,
    /// While this is set, all nodes are refused.
    pub(crate) is_isolated: AtomicBool,
}

impl Admission {
    pub(crate) fn new(banned: &[NodeId]) -> Self {
        Self {
            banned: watch::Sender::new(banned.iter().copied().collect()),
            peer_ips: Mutex::default(),
            roster: watch::Sender::default(),
            address_book: AddressBook::default(),
            scheme_selector: SchemeSelector::default(),
            twin: TwinEvidence::default(),
            other_versions: OtherVersions::default(),
            met_enrolled_peer_at: Mutex::default(),
            standbys: Standbys::default(),
            is_isolated: false.into(),
        }
    }

    /// Enrols this node, or replaces its roster.
    pub fn set_roster(&self, roster: Roster) {
        self.roster.send_replace(Some(roster));
    }

    /// Returns the id of the directory that has enrolled this node.
    pub(crate) fn directory(&self) -> Option<NonZeroU64> {
        self.roster.borrow().as_ref().map(Roster::directory)
    }

    /// Whether [standby connections](crate::standby), the idle connections in `standbys`, are enabled. They are enabled on a node that
    /// is enrolled, or that listens on etcd peer URLs.
    pub(crate) fn are_standbys_enabled(&self) -> bool {
        let listens_on_peer_urls = !self.scheme_selector.ports.listeners.is_empty();
        self.directory().is_some() || listens_on_peer_urls
    }

    /// Checks that Raft messages and snapshots may be exchanged with a peer. `directory` is the id of the directory by which the peer
    /// claims to be enrolled.
    ///
    /// A roster admits each peer that it lists with this incarnation. It may be out of date, so it also admits an unlisted peer that
    /// claims this node's directory. A peer that claims another directory is never admitted.
    ///
    /// A node without a roster admits every peer. It only records when it has met an enrolled one.
    pub(crate) fn check_enrolment(
        &self,
        node: NodeId,
        incarnation: u64,
        directory: Option<NonZeroU64>,
    ) -> Result<(), NotAdmitted> {
        let roster = self.roster.borrow();
        if let Some(roster) = roster.as_ref() {
            return roster.admit(node, incarnation, directory);
        }
        if directory.is_some() {
            *self.met_enrolled_peer_at.lock() = Some(Instant::now());
        }
        Ok(())
    }

    /// Whether the roster lists `node` with this incarnation.
    pub(crate) fn is_in_roster(&self, node: NodeId, incarnation: u64) -> bool {
        // With `None` as the peer's directory, `check_enrolment` admits only a peer that the roster lists.
        let is_enrolled = self.directory().is_some();
        is_enrolled && self.check_enrolment(node, incarnation, None).is_ok()
    }

    /// Waits until the roster lists a connected peer with another incarnation, and returns that error.
    pub(crate) async fn incarnation_mismatch(&self, node: NodeId, incarnation: u64) -> Error {
        let contradicts_peer = |roster: &Roster| roster.contradicts(node, incarnation);
        let mut rosters = self.roster.subscribe();
        let waited = rosters.wait_for(|roster| roster.as_ref().is_some_and(contradicts_peer));
        drop(waited.await); // the sender lives as long as `self`
        NotAdmitted::OtherIncarnation(node).into()
    }

    /// Replaces the set of banned nodes. Their open connections end.
    pub(crate) fn set_banned(&self, nodes: BTreeSet<NodeId>) {
        self.peer_ips.lock().retain(|node, _| !nodes.contains(node));
        self.banned.send_replace(nodes);
    }

    /// Fails if `node` is banned, if this node is isolated, or if this process yields to a twin. Isolation is reported as a ban.
    pub(crate) fn check_not_refused(&self, node: NodeId) -> Result<(), Error> {
        if self.banned.borrow().contains(&node) || self.is_isolated.load(Ordering::Relaxed) {
            return Err(Error::Banned(node.get()));
        }
        self.twin.check_not_yielding()
    }

    /// Checks that `node` may be connected at this moment, with the certificate `chain` that it presented.
    pub(crate) fn verify(
        &self,
        credentials: &Credentials,
        node: NodeId,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        if let Credentials::Certificates(certificates) = credentials
            && !self.is_allowed_plaintext(chain)
        {
            certificates.current().verify(chain).map_err(Error::Tls)?;
        }
        self.check_not_refused(node)
    }

    /// Whether a connection needs no certificate: it has no TLS, which an empty `chain` shows, and this node has a plaintext listener.
    fn is_allowed_plaintext(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain.is_empty() && self.scheme_selector.ports.has_plaintext_listener()
    }

    /// Records the IP address at which a handshake with `node` has succeeded.
    pub(crate) fn on_authenticated(&self, node: NodeId, address: IpAddr) {
        let mut peer_ips = self.peer_ips.lock();
        if peer_ips.len() < MAX_KNOWN_PEERS || peer_ips.contains_key(&node) {
            peer_ips.insert(node, address.to_canonical());
        }
    }

    /// Whether any peer completed its last handshake from this address.
    pub(crate) fn is_known_peer_ip(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.peer_ips.lock().values().any(|ip| *ip == address)
    }

    /// Waits until the peer's admission is revoked, and returns the reason: `node` is banned, this process yields to a twin, or the
    /// peer's certificate `chain` no longer verifies. The caller must then close the connection.
    pub async fn revoked(
        &self,
        credentials: &Credentials,
        node: NodeId,
        chain: &[CertificateDer<'_>],
    ) -> Error {
        let mut banned = self.banned.subscribe();
        tokio::select! {
            _ = banned.wait_for(|nodes| nodes.contains(&node)) => Error::Banned(node.get()),
            error = self.twin.yielded() => error,
            error = wait_until_invalid(credentials, chain), if !self.is_allowed_plaintext(chain) => error,
        }
    }
}

/// Waits until `chain` no longer verifies, because it has expired or the trusted certificates were reloaded.
async fn wait_until_invalid(credentials: &Credentials, chain: &[CertificateDer<'_>]) -> Error {
    let Credentials::Certificates(certificates) = credentials else {
        return std::future::pending().await; // without certificates, nothing can become invalid
    };
    let mut reloads = certificates.subscribe();
    loop {
        if let Err(error) = certificates.current().verify(chain) {
            return Error::Tls(error);
        }
        tokio::select! {
            _ = reloads.changed() => {}
            () = wait_until_expired(chain) => {}
        }
    }
}

/// Waits until a certificate is outside its validity period. Only the dates are checked, because nothing else can invalidate a chain
/// between two reloads of the certificate files. Verifying all signatures each time would take most of an idle node's CPU time.
async fn wait_until_expired(chain: &[CertificateDer<'_>]) {
    let is_within_dates = |certificate: &CertificateDer<'_>| {
        X509Certificate::from_der(certificate).is_ok_and(|(_, parsed)| parsed.validity().is_valid())
    };
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        if !chain.iter().all(is_within_dates) {
            return;
        }
    }
}
