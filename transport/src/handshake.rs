//! The handshake that opens every connection between two nodes. Each end sends a *hello* with its identity and the kind of
//! connection.
//!
//! The dialler (the end that connects) sends its hello first. The acceptor responds with its own even if it refuses the connection,
//! so that both ends can log the reason. Another major version is refused. Within a major version the hello keeps its length, and a
//! newer minor version must understand the older ones.
//!
//! The kinds of connection are:
//!
//! | Kind | Dialled by | Carries |
//! |---|---|---|
//! | Messages | The lower node id of each pair | Raft messages in both directions |
//! | Snapshots | The sender, which may open several | A snapshot file |
//! | Introduction | The higher node id, if its peer does not connect | The address that the peer should dial ([`crate::introduce`]) |
//! | Inquiry | Either node | One request and its response, outside Raft ([`crate::inquiry`]) |
//!
//! With TLS, each end's certificate must name the node in its hello ([`crate::credentials`]). A node that has a cluster secret
//! sets the highest bit of the kind. Both ends then prove that they know the secret, directly after the hellos
//! ([`crate::secret`]).
//!
//! The complete handshake has these steps. An older minor version omits some of them (see the list below).
//!
//! 1. The hellos.
//! 2. The proofs of the cluster secret, if there is one.
//! 3. Each end's process id and directory id, each a u64. The dialler sends first. "Who may connect" below explains both ids.
//! 4. The dialler's own address, if the kind is Messages or Introduction.
//! 5. The address at which each end serves clients, if the kind is Messages.
//!
//! The submodules are:
//!
//! | Part | Content |
//! |---|---|
//! | `dialler` | The dialler's side, which starts in the `connect_*` functions |
//! | `acceptor` | The acceptor's side, which starts in [`accept`] |
//! | `hello` | The bytes and the checks of step 1 |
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
//!   of their data on disk). It accepts only the peers that its roster admits, except for inquiries.
//!
//! # Minor versions
//!
//! Each minor version adds a feature, which is used only if both ends have that version:
//!
//! 1. Introductions.
//! 2. The dialler's own address on a connection for messages, encoded as in an introduction. The acceptor might otherwise know only
//!    the connection's ephemeral source port.
//! 3. The addresses for clients, in the same encoding, with port 0 for none. The transport only stores them, for callers that list
//!    the members of a group.
//! 4. An idle group may pause its heartbeats (`codec`).
//! 5. A group's preferred leader requests a leadership transfer (`codec`).
//! 6. Inquiries, and process ids.
//! 7. A directory id after each process id. The hello of an inquiry may also name node 0 as its receiver, which matches any node.
//! 8. Each end of a connection for messages sends a frame at least every 200 ms.
//! 9. A long frame travels in fragments, which control messages overtake (`fragments`).
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

mod acceptor;
mod dialler;
mod hello;
mod peer_data;

use std::num::NonZeroU64;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;

pub use acceptor::accept;
pub(crate) use acceptor::{receive, respond};
pub use dialler::{connect_for_messages, connect_for_snapshot};
pub(crate) use dialler::{
    connect_for_standby, connect_to_any, connect_to_inquire, connect_to_introduce,
};
pub use hello::HELLO_BYTES;
pub(crate) use hello::{Hello, read};
pub(crate) use peer_data::to_dialable;

const MAJOR: u16 = 2;
const MINOR: u16 = 9;
/// The receiver's id (`to`) in the hello of an inquiry that any node may answer.
const ANY_NODE: u32 = 0;
/// The acceptor sends this value instead of its process id to refuse a dialler whose twin is already connected.
const REFUSED_AS_TWIN: u64 = 0;
// The kinds of connection.
const MESSAGES: u32 = 1;
const SNAPSHOTS: u32 = 2;
const INTRODUCTION: u32 = 3;
const INQUIRY: u32 = 4;
/// The first minor version with inquiries ([`crate::inquiry`]).
const INQUIRIES_SINCE_MINOR: u16 = 6;
/// The first minor version with introductions.
const INTRODUCTIONS_SINCE_MINOR: u16 = 1;
/// The first minor version in which the dialler of a connection for messages sends its own address.
const ADDRESS_SINCE_MINOR: u16 = 2;
/// The first minor version in which both ends send their client address.
const CLIENT_ADDRESS_SINCE_MINOR: u16 = 3;
/// The first minor version in which both ends send their process id.
const PROCESS_SINCE_MINOR: u16 = 6;
/// The first minor version in which both ends send the id of their directory (the cluster's metadata group).
const DIRECTORY_SINCE_MINOR: u16 = 7;
/// The first minor version in which both ends send a frame at least every 200 ms.
pub(crate) const FREQUENT_PINGS_SINCE_MINOR: u16 = 8;
/// The first minor version with fragments.
pub(crate) const FRAGMENTS_SINCE_MINOR: u16 = 9;

/// The data that a peer sends about itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The random id of the peer's data on disk.
    pub incarnation: u64,
    /// The peer's minor protocol version.
    pub minor: u16,
    /// The address at which the peer serves clients, if it has one and its version sends it.
    pub client_address: Option<PeerAddress>,
    /// The random id that the peer's process chose at its start, if its version sends it.
    pub process: Option<NonZeroU64>,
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

/// The kind of an accepted connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Purpose {
    /// Raft messages in both directions. Holds the dialler's address, if its version sends it.
    Messages(Option<PeerAddress>),
    /// A snapshot from the dialler.
    Snapshots,
    /// An introduction. Holds the dialler's address.
    Introduction(PeerAddress),
    /// One request and its response.
    Inquiry,
}

/// Returns this node's protocol version as `MAJOR.MINOR`.
pub fn version() -> String {
    format!("{MAJOR}.{MINOR}")
}
