//! The protocol that transfers a snapshot between two nodes, as state machines without sockets, threads or clocks.
//!
//! The sender *offers* a snapshot file. The receiver responds with the offset from which it needs the file. The sender then sends
//! *chunks*, each labelled with its offset. The offer includes Raft's `InstallSnapshot` message, which the follower's replica
//! receives only when the whole file is durable.
//!
//! ```text
//! leader's node                                                    follower's node
//! SendingSnapshot ── Offer ──────────────────────────────────────▶ Incoming ─▶ SnapshotStore::receive
//!                 ◀───────────────────────────────── Resume(0) ──
//!                 ── Chunk(0) Chunk(1 MiB) Chunk(2 MiB) ──────────▶ append, append
//!                 ◀──────────────────── Ack(1 MiB) Ack(2 MiB) ──
//!        the connection breaks; Chunk(2 MiB) is lost
//!                 ── Offer, on a new connection ─────────────────▶
//!                 ◀───────────────────────────── Resume(2 MiB) ──  acknowledged bytes are not sent again
//!                 ── Chunk(2 MiB) … ─────────────────────────────▶ append … finish: verify and sync
//!                 ◀────────────────────────────────────── Done ──  InstallSnapshot is delivered
//! ```
//! A connection carries one transfer at a time, and is reliable until it breaks: if a frame is lost, all later ones are lost too.
//! [`crate::snapshot_net`] adds sockets and timers to both ends. The simulator calls the state machines directly.
//!
//! A good reading order is [`wire`], [`sender`], [`receiver`], [`rate`]. [`hostile`] is a fuzzing harness.

pub mod hostile;
pub mod rate;
pub mod receiver;
pub mod sender;
pub mod wire;

pub use receiver::{Answer, Ends, Incoming, Receiver, Then};
pub use sender::SendingSnapshot;
pub use wire::{Frame, Offer, Refusal};
