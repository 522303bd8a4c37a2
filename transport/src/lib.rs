//! The network transport between nodes. One TCP connection for each pair of nodes carries the Raft messages of all groups.
//!
//! This crate is internal to multiraft, and any release may change its API. A program uses the crate `multiraft`, which exports
//! [`Authentication`] and the types in it.
//!
//! ```text
//! engine ─ send(messages) ─▶ a bounded queue per peer ─▶ frames ─▶ one TCP connection ─▶ frames ─▶ the peer's observer
//! ```
//! The *observer* is the engine's callback for received messages and connection events. A *frame* is a batch of messages, and has
//! three parts:
//!
//! 1. A header of 16 bytes, which holds the lengths of the other parts.
//! 2. The *meta* part, which holds the messages without their log entries. One checksum covers this part and the header.
//! 3. The blocks of log entries, encoded as on disk. Each block has its own checksum.
//!
//! The node with the lower id dials, and messages flow in both directions. That node may not know its peer's address, so a peer
//! that is not dialled sends its address over a short-lived connection ([`mod@introduce`]).
//!
//! A frame names no sender and no receiver. The [`mod@handshake`] identifies both ends once, so a peer can send messages only as
//! itself. If the nodes have certificates, these prove the identities ([`credentials`]).
//!
//! Snapshot files use separate connections, which the sender dials ([`snapshot`]), so that no heartbeat waits behind a chunk.
//!
//! Invariants:
//! - The appends and forwarded proposals of one group to one peer keep their order. Such a *data* message may be overtaken by the
//!   data of other groups if it is large, or if it is briefly delayed to share a frame.
//! - Control messages, such as heartbeats and votes, keep their order and overtake data ([`queue`]).
//! - A message that cannot be queued or sent is dropped and counted. A sender never blocks.
//! - The engine's first note on a connection precedes all its messages.
//! - No frame exceeds the receiver's limits.
//! - Bytes from a peer are validated before use, and lengths are checked before memory is allocated.
//!
//! [`codec`] and [`snapshot`] use no socket and no TLS, because the simulator (`tests/simulation/wire`) compiles the same files.
//!
//! A good reading order is [`codec`], [`frame`], [`mod@handshake`], [`address`], [`queue`], [`link`],
//! [`connection`], [`mod@introduce`], [`links`], [`tcp`]; then [`credentials`], [`certificates`], [`secret`], [`stream`],
//! [`pending`], [`admission`]; then [`snapshot`], [`snapshot_net`].
#![forbid(unsafe_code)]

pub mod address;
mod address_book;
pub mod admission;
pub mod certificates;
pub mod codec;
pub mod config;
pub mod connection;
pub mod credentials;
mod deferral;
mod discovery;
pub mod error;
mod fragments;
pub mod frame;
mod frame_reader;
mod frame_writer;
pub mod handshake;
pub mod hosts;
pub mod inquiry;
pub mod introduce;
pub mod link;
pub mod links;
pub mod metrics;
mod notes;
mod p521;
pub mod pending;
pub mod ports;
pub mod queue;
pub mod secret;
mod slots;
pub mod snapshot;
pub mod snapshot_net;
pub mod socket;
mod standby;
pub mod stream;
pub mod tcp;
pub mod throttle;
pub mod traffic;
pub mod tunnel;
mod twin;
pub mod verifier;
pub mod woken;

pub use certificates::{CertificateFiles, PemFile};
pub use config::{Config, SnapshotLimits};
pub use credentials::Authentication;
pub use error::Error;
pub use hosts::{HostCheck, PeerCheck};
pub use secret::Secret;
pub use tcp::TcpTransport;
