//! Why a connection, or the transport itself, does not work.

use std::net::SocketAddr;

use multiraft_engine::block::BlockError;
use multiraft_engine::types::NodeId;
use tokio_rustls::rustls::{AlertDescription, Error as TlsError, InvalidMessage};

use crate::certificates::CertificateError;

/// See the variants.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum Error {
    /// The caller's configuration.
    #[error("transport: {0}")]
    Config(&'static str),
    /// Another process listens there, or the address is not this machine's.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        address: String,
        source: std::io::Error,
    },
    /// The connection broke.
    #[error("connection lost: {0}")]
    Io(#[source] std::io::Error),
    /// Others could reach it there, and nobody would ask them who they are.
    #[error(
        "at {0} the Raft port can be reached from other machines, and without certificates nobody knows who they are"
    )]
    Exposed(SocketAddr),
    /// The node's own certificates.
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    /// The ends do not come to terms, or one does not believe the other's certificate.
    #[error("TLS: {}{}", .0, advice(.0))]
    Tls(TlsError),
    /// A certificate of the right authority.
    #[error(
        "the certificate is for {found} and not for {expected}, which has to be among its alternative names as a URI"
    )]
    Identity { expected: String, found: String },
    /// The same where peers are known by their hosts.
    #[error("the certificate is for {found} and not for {expected}")]
    Host { expected: String, found: String },
    /// One end does not know it.
    #[error("the cluster's secret: {0}")]
    Secret(&'static str),
    /// Too many connections of one address were in their handshake.
    #[error("newer connections took its place before it said who it is")]
    Displaced,
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// Nothing came for too long.
    #[error("the peer was silent for too long")]
    Silent,
    /// The peer's bytes are none of ours.
    #[error("malformed frame: {0}")]
    Malformed(&'static str),
    /// A frame's header and messages do not match their checksum.
    #[error("frame checksum mismatch")]
    Checksum,
    /// A block's bytes are damaged.
    #[error("damaged block in a frame: {0}")]
    Block(#[from] BlockError),
    /// The other end speaks no version of this protocol that we do.
    #[error(
        "the peer speaks protocol {theirs}, this node {ours}: upgrade the node with the lower version"
    )]
    Version { theirs: u16, ours: u16 },
    /// Two clusters are wired together.
    #[error(
        "the peer belongs to cluster {theirs}, this node to {ours}: check --cluster-id and addresses"
    )]
    Cluster { theirs: u64, ours: u64 },
    /// An address leads to the wrong node.
    #[error(
        "expected node {expected} at the other end, found {found}: check the members' addresses"
    )]
    Node { expected: u32, found: u32 },
    /// The configuration keeps this node out.
    #[error("node {0} is among the refused nodes")]
    Banned(u32),
    /// This node is enrolled, and the peer is not, or not with it.
    #[error(transparent)]
    NotAdmitted(#[from] multiraft_engine::enrolment::NotAdmitted),
    /// After a power loss the former process counts as connected until its silence is noticed.
    #[error(
        "another process is connected as node {0}: if this lasts, its id or its data directory was copied; stop the copy"
    )]
    Duplicate(NodeId),
    /// See [`crate::Config::receive_bytes`].
    #[error("unfinished frames of peers take all the memory that is set aside for them")]
    Overloaded,
    /// The peer refused us; its own log says why.
    #[error("the peer refused the handshake: {0}")]
    Refused(&'static str),
    /// A receiver of snapshots has no place at the moment.
    #[error("the peer is busy with other snapshots")]
    Busy,
    /// A newer connection took this one's place.
    #[error("replaced by a newer connection of node {0}")]
    Replaced(NodeId),
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        let tls = error.get_ref().and_then(|error| error.downcast_ref());
        match tls {
            Some(error) => Self::Tls(TlsError::clone(error)),
            None => Self::Io(error),
        }
    }
}

/// What to do about it, where the error alone does not say so.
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
    /// Whether an operator has to act before it gets better.
    pub(crate) fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::Tls(_)
                | Self::Identity { .. }
                | Self::Host { .. }
                | Self::Secret(_)
                | Self::Version { .. }
                | Self::Duplicate(_)
                | Self::Overloaded
        )
    }

    /// Whether the peer's process is surely gone or deaf, and not only some bytes wrong.
    pub(crate) fn means_down(&self) -> bool {
        matches!(self, Self::Io(_) | Self::Closed | Self::Silent)
    }
}
