//! Connections between nodes: one for each pair, for all groups, and others for snapshots.
//!
//! ```text
//! Host ─ send(envelopes) ─▶ a bounded queue a peer ─▶ frames ─▶ one TCP connection ─▶ frames ─▶ observer
//!
//! frame:  | header 16 | meta: heartbeat lists, messages | blocks, as they lie in the log |
//!           lengths     checksummed with the header       each with its own checksum
//! ```
//! Of two nodes the one with the lower id dials, the other accepts; messages go both ways. A frame
//! names no sender and no receiver: those are the ends of the connection, named once in the
//! [`mod@handshake`], so a peer can speak for itself only. Who it is its certificate says, if the nodes have some
//! ([`credentials`]). A higher id that is not dialled tells the lower where it is ([`mod@introduce`]).
//!
//! Files of snapshots travel on connections of their own, which the sender dials ([`snapshot`]), so
//! that no heartbeat waits behind a chunk.
//!
//! Invariants: appends and forwarded proposals of one group to one peer keep their order, and so does all else, which
//! overtakes them ([`queue`]); deferred appends and backlogs are overtaken by the data of other groups;
//! what cannot be queued or sent is dropped and counted, never waited for; no
//! frame is larger than its receiver takes; bytes from a peer are checked before they are believed, and
//! lengths before anything is allocated.
//!
//! [`codec`] and [`snapshot`] use no socket and no TLS, because `tests/simulation/wire` compiles their files for the simulator.
//!
//! Read [`codec`], [`frame`], [`mod@handshake`], [`address`], [`queue`], [`link`],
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
pub mod frame;
mod frame_writer;
pub mod handshake;
pub mod hosts;
pub mod inquiry;
pub mod introduce;
pub mod link;
pub mod links;
pub mod metrics;
mod p521;
pub mod pending;
#[doc(hidden)]
pub mod ports;
pub mod queue;
pub mod secret;
mod slots;
pub mod snapshot;
pub mod snapshot_net;
#[doc(hidden)]
pub mod socket;
mod standby;
pub mod stream;
pub mod tcp;
pub mod throttle;
pub mod traffic;
pub mod tunnel;
mod twin;
pub mod verifier;
#[doc(hidden)]
pub mod woken;

pub use certificates::{CertificateFiles, PemFile};
pub use config::{Config, SnapshotLimits};
pub use credentials::Authentication;
pub use error::Error;
pub use hosts::{HostCheck, PeerCheck};
pub use secret::Secret;
pub use tcp::TcpTransport;
