//! The receiving side of snapshot transfers: the state of each connection, and the table of partial files that they share.
//!
//! The sender first *offers* a snapshot by describing its file. The receiver responds with the offset at which to resume, and the
//! sender then streams chunks. A *partial* file is one that is partly received. Each occupies one *slot* of the table.
//!
//! [`Receiver`] owns the table (`table`). Each connection has an [`Incoming`], which handles the sender's frames (`incoming`):
//!
//! | Event | Action | Reply |
//! |---|---|---|
//! | `Offer` | Finds or reserves the file's slot. | `Resume`; `Done` if the snapshot is already stored; or `Refuse` |
//! | `Chunk` | Appends the bytes to the file. | `Ack` |
//! | The file is complete. | Verifies the file, and makes it durable. | `Done` |
//! | The connection breaks. | Keeps the file, so that the next offer of the same file resumes it. | |
//! | The file does not grow for a while. | [`Receiver::expire`] deletes the file. | |
//!
//! With `Done`, the receiver builds Raft's `InstallSnapshot` message from the offer. The caller delivers that message to the engine.
//!
//! Invariants:
//! - The number of slots never exceeds [`parallel_receives`](crate::config::SnapshotLimits::parallel_receives).
//! - Each pair of sender and group has at most one slot. An offer of another snapshot takes that slot over.
//! - A chunk is accepted only at the end of the file, so acknowledged bytes are written once and in order.
//! - The `InstallSnapshot` message is delivered only after the store has made the whole file durable.

mod incoming;
mod table;

pub use incoming::{Answer, Ends, Incoming, Then};
pub use table::Receiver;
