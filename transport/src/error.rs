//! The errors of the transport and its connections.

use std::net::SocketAddr;

use multiraft_engine::block::BlockError;
use multiraft_engine::types::NodeId;
use tokio_rustls::rustls::{AlertDescription, Error as TlsError, InvalidMessage};

use crate::certificates::CertificateError;
use crate::handshake::UPGRADE_STEP;

/// The reason why the transport could not start, or why a connection failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum Error {
    /// The caller's configuration is invalid.
    #[error("transport: {0}")]
    Config(&'static str),
    /// The address cannot be bound, because it is in use or does not belong to this machine.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        address: String,
        source: std::io::Error,
    },
    /// The connection broke.
    #[error("connection lost: {0}")]
    Io(#[source] std::io::Error),
    /// The port would be reachable from other machines without certificates; see [`crate::Config::is_exposed`].
    #[error(
        "at {0} the Raft port can be reached from other machines, and without certificates nobody knows who they are"
    )]
    Exposed(SocketAddr),
    /// One of this node's certificate files is unusable.
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    /// The TLS negotiation failed, or one end does not trust the other's certificate.
    #[error("TLS: {}{}", .0, advice(.0))]
    Tls(TlsError),
    /// The peer's certificate has a trusted issuer, but does not name the expected node.
    #[error(
        "the certificate is for {found} and not for {expected}, which has to be among its alternative names as a URI"
    )]
    Identity { expected: String, found: String },
    /// The peer's certificate has a trusted issuer, but lacks the expected host name, or a name that the configuration allows.
    #[error("the certificate is for {found} and not for {expected}")]
    Host { expected: String, found: String },
    /// The two ends do not have the same cluster secret.
    #[error("the cluster's secret: {0}")]
    Secret(&'static str),
    /// The connection was evicted during its handshake, because too many handshakes were pending.
    #[error("newer connections took its place before it said who it is")]
    Displaced,
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// The peer did not respond before a timeout.
    #[error("the peer was silent for too long")]
    Silent,
    /// The peer's bytes do not follow the protocol.
    #[error("malformed frame: {0}")]
    Malformed(&'static str),
    /// A frame's header and messages do not match their checksum.
    #[error("frame checksum mismatch")]
    Checksum,
    /// A block of log entries in a frame is corrupt.
    #[error("damaged block in a frame: {0}")]
    Block(#[from] BlockError),
    /// The peer has another protocol version.
    #[error("the peer speaks protocol {theirs}, this node {ours}: {UPGRADE_STEP}")]
    Version { theirs: u16, ours: u16 },
    /// The peer belongs to another cluster.
    #[error(
        "the peer belongs to cluster {theirs}, this node to {ours}: check --cluster-id and addresses"
    )]
    Cluster { theirs: u64, ours: u64 },
    /// An address leads to the wrong node.
    #[error(
        "expected node {expected} at the other end, found {found}: check the members' addresses"
    )]
    Node { expected: u32, found: u32 },
    /// The node is on this node's list of refused nodes. An isolated transport, which admits no peer yet, reports this for every node.
    #[error("node {0} is among the refused nodes")]
    Banned(u32),
    /// The peer does not match the cluster's list of nodes, which binds each node id to one data directory. See
    /// [`multiraft_engine::enrolment`].
    #[error(transparent)]
    NotAdmitted(#[from] multiraft_engine::enrolment::NotAdmitted),
    /// Another process is already connected with the given node id. This also happens briefly when a node restarts after a power
    /// loss, because its former process counts as connected until that connection times out.
    #[error(
        "another process is connected as node {0}: if this lasts, its id or its data directory was copied; stop the copy"
    )]
    Duplicate(NodeId),
    /// The memory budget for partly received frames is exhausted; see [`crate::Config::receive_bytes`].
    #[error("unfinished frames of peers take all the memory that is set aside for them")]
    Overloaded,
    /// One end has refused the connection, for the given reason. That end may be this node, although the message says "the peer". If the
    /// peer has refused, its log has the details.
    #[error("the peer refused the handshake: {0}")]
    Refused(&'static str),
    /// The peer cannot accept a snapshot now, because it is already receiving as many as it allows.
    #[error("the peer is busy with other snapshots")]
    Busy,
    /// A newer connection has replaced this one.
    #[error("replaced by a newer connection of node {0}")]
    Replaced(NodeId),
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        // A TLS stream wraps its TLS errors in I/O errors.
        let tls = error.get_ref().and_then(|error| error.downcast_ref());
        match tls {
            Some(error) => Self::Tls(TlsError::clone(error)),
            None => Self::Io(error),
        }
    }
}

/// Returns a hint for the operator, for the TLS errors that do not explain themselves.
fn advice(error: &TlsError) -> &'static str {
    match error {
        TlsError::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "; the other end speaks without TLS: give certificates to all nodes, or to none"
        }
        TlsError::AlertReceived(AlertDescription::UnknownCA) => {
            "; the other end does not know the authority of this node's certificate"
        }
        TlsError::AlertReceived(AlertDescription::CertificateExpired) => {
            "; this node's certificate has expired: replace its file"
        }
        TlsError::AlertReceived(AlertDescription::CertificateRevoked) => {
            "; this node's certificate is revoked: replace its file"
        }
        _ => "",
    }
}

impl Error {
    /// Whether the error is likely to persist until an operator acts. Such an error is logged as a warning. `Version` is left out,
    /// because the handshake logs it.
    pub(crate) fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::Tls(_)
                | Self::Identity { .. }
                | Self::Host { .. }
                | Self::Secret(_)
                | Self::Duplicate(_)
                | Self::Overloaded
        )
    }

    /// Whether the error shows that the peer is down or unreachable. A peer that sends invalid bytes is not down.
    pub(crate) fn means_down(&self) -> bool {
        matches!(self, Self::Io(_) | Self::Closed | Self::Silent)
    }
}
