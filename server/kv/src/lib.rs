//! The key-value state machine. Each Raft group holds one key space with etcd's data model. This crate has no gRPC and no sockets.
//!
//! This crate is internal to the `multiraft` program, and promises no stable API.
//!
//! ```text
//! committed entries ─▶ machine ─▶ txn ─▶ the group's memory: index of keys, leases, newest changes ─▶ reads, watchers
//!                                             └─ rare checkpoints ─▶ store: one LSM tree for each group
//! ```
//! The Raft log is the only write-ahead log. An entry is applied in memory. A later *checkpoint* writes the group's accumulated
//! changes to the on-disk store, whose records are called *rows*. After a crash the Raft engine applies the entries after the last
//! checkpoint again.
//!
//! The modules, in reading order:
//!
//! | Module | Contents |
//! |---|---|
//! | [`error`], [`check`] | Errors, and the validation of requests before they are proposed |
//! | [`command`] | The payload of a log entry |
//! | `rows`, [`change`] | The stored format, and one change of a key |
//! | `keys`, `recent`, `settings` | The index of keys, the newest changes, and the rows that are not keys, such as leases and users |
//! | `digest` | Checksums over all rows |
//! | `lease`, [`auth`], [`name`] | Leases, users and permissions, and valid group names |
//! | `group` | All in-memory state of one group |
//! | `txn`, `read` | Writes and transactions, and range reads |
//! | [`machine`] | The state machine, which holds all groups of a node |
//! | `machine/apply`, `machine/reads`, `machine/history` | Applying entries, serving reads, and serving watchers |
//! | `machine/cost`, `machine/access` | The cost limits of a request, and access control |
//! | `machine/corruption`, [`compare`] | Detecting members whose states differ |
//! | `machine/load`, `machine/checkpoint` | Loading and unloading the index, and writing to the store |
//! | `machine/scheduler`, `machine/replace` | Background work, and restoring or removing a group |
//! | `snapshot`, `store` | A group's state as one stream, and the embedded store |
//! | `store/migrate`, [`backup::migrate`] | The readers of stores and backups whose formats are no longer written |
//! | [`backup`], `bolt` | A group as an etcd database, and that database's file format |
//!
//! Invariants:
//! - Equal logs give equal states on all replicas, regardless of batching and crashes. The responses are equal too, except that a
//!   replica omits a response if its batch of entries has read too much data.
//! - A group's rows and its applied index change in one atomic batch, so replaying the log from `applied + 1` is correct after
//!   any crash.
//! - An error affects only its group. A damaged row, a failed assertion or a command of a newer version *halts* that replica: it
//!   applies no further entries. The other groups continue. Only a failure of the whole store stops the node's service.
//! - A group is served only if its rows match its *digest*, a checksum that is the sum of the hashes of all rows.
//! - A read sees a group between two entries, never a partly applied entry or a partly installed snapshot.

#![forbid(unsafe_code)]

pub mod auth;
pub mod backup;
mod bolt;
pub mod change;
pub mod check;
pub mod clock;
pub mod command;
pub mod compare;
mod contain;
mod digest;
pub mod disk_space;
mod engine;
pub mod error;
pub mod fence;
mod group;
mod keys;
mod lease;
pub mod machine;
#[cfg(any(test, feature = "model"))]
pub mod model;
pub mod name;
mod ranges;
mod read;
mod recent;
mod rows;
mod settings;
mod snapshot;
mod span;
mod store;
mod txn;
mod work;

pub use auth::Credentials;
pub use change::Change;
pub use contain::is_contained;
pub use error::{KvError, Refusal, StoreError};
pub use machine::{ApplyOutcome, KvConfig, KvMachine, Response, Usage};
pub use read::is_in_key_order;
#[cfg(any(test, feature = "testing"))]
pub use store::convert_to_old_store;
pub use store::probe as probe_disk;
pub use work::Work;
