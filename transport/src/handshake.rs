//! The handshake that opens every connection between two nodes. Each end sends a *hello* with its identity and the kind of
//! connection.
//!
//! The dialler (the end that connects) sends its hello first. The acceptor responds with its own even if it refuses the connection,
//! so that both ends can log the reason. A peer with another protocol version is refused (`other_versions`).
//!
//! The kinds of connection are:
//!
//! | Kind | Dialled by | Carries |
//! |---|---|---|
//! | Messages | The lower node id of each pair | Raft messages in both directions |
//! | Snapshots | The sender, which may open several | A snapshot file |
//! | Introduction | The higher node id, if its peer does not connect | The address that the peer should dial ([`crate::introduce`]) |
//! | Inquiry | Either node | One request and its response, outside Raft ([`crate::inquiry`]) |
//! | Tunnel | Either node | A byte stream for the application ([`crate::tunnel`]) |
//! | Discovery | A node that has just started | The addresses of the cluster's nodes (`discovery`) |
//! | Standby | Either node | Nothing, until the acceptor uses it in place of a dial (`standby`) |
//!
//! With TLS, each end's certificate must name the node in its hello ([`crate::credentials`]). A node that has a cluster secret
//! sets the highest bit of the kind. Both ends then prove that they know the secret, directly after the hellos
//! ([`crate::secret`]).
//!
//! The complete handshake has these steps.
//!
//! 1. The hellos.
//! 2. The proofs of the cluster secret, if there is one.
//! 3. Each end's process id and directory id, each a u64. The dialler sends first. "Who may connect" below explains both ids.
//! 4. The dialler's own address, if the kind is Messages, Introduction or Discovery.
//! 5. The address at which each end serves clients, if the kind is Messages.
//!
//! The submodules are:
//!
//! | Part | Content |
//! |---|---|
//! | `dialler` | The dialler's side, which starts in the `connect_*` functions |
//! | `acceptor` | The acceptor's side, which starts in [`accept`] |
//! | `hello` | The bytes and the checks of step 1 |
//! | `other_versions` | The record of the peers whose hello names another protocol version |
//! | `peer_data` | The fields of steps 3 to 5 |
//!
//! # Who may connect
//!
//! The module `admission` decides which peers may connect. The handshake exchanges the data for two of its rules:
//!
//! - Two processes must not run under one node id, for example on copies of one disk, because both would vote as that node. Such
//!   processes are *twins*. Each process has a random *process id*, which distinguishes it from a twin. If a twin of the dialler is
//!   already connected, the acceptor sends 0 as its process id, and closes the connection.
//! - A cluster may register its nodes in a Raft group for metadata. That group is the *directory* (as in "phone directory"), and a node
//!   that is registered there is *enrolled*. A node that is not enrolled sends 0 as its *directory id*. An enrolled node has a
//!   [`Roster`](multiraft_engine::enrolment::Roster), which lists the enrolled nodes and their incarnations (the random ids
//!   of their data on disk). It exchanges messages, snapshots and introductions only with the peers that its roster admits.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

mod acceptor;
mod dialler;
mod hello;
mod other_versions;
mod peer_data;

use std::num::NonZeroU64;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;

use crate::error::Error;

pub use acceptor::accept;
pub(crate) use acceptor::{receive, respond};
pub(crate) use dialler::{connect_directly, connect_to_any, connect_to_peer};
pub use dialler::{connect_for_messages, connect_for_snapshot};
pub use hello::HELLO_BYTES;
pub(crate) use hello::{Hello, read};
pub(crate) use other_versions::OtherVersions;
pub use other_versions::UPGRADE_STEP;
pub(crate) use peer_data::to_dialable;

/// The version of the peer protocol. Nodes with different versions refuse each other.
pub const VERSION: u16 = 3;
/// The receiver's id (`to`) in a hello that any node may answer.
const ANY_NODE: u32 = 0;
/// The acceptor sends this value instead of its process id to refuse a dialler whose twin is already connected.
const REFUSED_AS_TWIN: u64 = 0;

/// The kind of a connection, with its code in the hello. The module's documentation describes each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Messages = 1,
    Snapshots = 2,
    Introduction = 3,
    Inquiry = 4,
    Tunnel = 5,
    Discovery = 6,
    Standby = 7,
}

impl Kind {
    fn decode(code: u32) -> Result<Self, Error> {
        Ok(match code {
            1 => Self::Messages,
            2 => Self::Snapshots,
            3 => Self::Introduction,
            4 => Self::Inquiry,
            5 => Self::Tunnel,
            6 => Self::Discovery,
            7 => Self::Standby,
            _ => return Err(Error::Malformed("an unknown kind of connection")),
        })
    }

    /// Whether an enrolled node requires its roster to admit the peer. Only the connections that serve Raft need that.
    fn needs_enrolment(self) -> bool {
        match self {
            Self::Messages | Self::Snapshots | Self::Introduction => true,
            Self::Inquiry | Self::Tunnel | Self::Discovery | Self::Standby => false,
        }
    }

    /// Whether the hello may name [`ANY_NODE`] as its receiver.
    fn may_address_any_node(self) -> bool {
        matches!(self, Self::Inquiry | Self::Discovery)
    }
}

/// The data that a peer sends about itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The random id of the peer's data on disk.
    pub incarnation: u64,
    /// The address at which the peer serves clients, if it has one. Only a connection for messages carries it.
    pub client_address: Option<PeerAddress>,
    /// The random id that the peer's process chose at its start.
    pub process: NonZeroU64,
}

/// The result of an incoming handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accepted {
    /// The dialler's node id.
    pub node: NodeId,
    /// The dialler's data from the handshake.
    pub peer: Peer,
    /// The kind of connection.
    pub purpose: Purpose,
}

/// The kind of an accepted connection, with the address that the dialler has sent for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Purpose {
    /// Raft messages in both directions. Holds the dialler's address.
    Messages(PeerAddress),
    /// A snapshot from the dialler.
    Snapshots,
    /// An introduction. Holds the dialler's address.
    Introduction(PeerAddress),
    /// One request and its response.
    Inquiry,
    /// A byte stream for the application.
    Tunnel,
    /// An exchange of addresses. Holds the dialler's address.
    Discovery(PeerAddress),
    /// An idle connection, which the acceptor may use to reach the dialler.
    Standby,
}
