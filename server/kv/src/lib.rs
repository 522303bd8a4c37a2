//! The key-value machine: every group an etcd, without gRPC and without sockets.
//!
//! ```text
//! committed entries ─▶ machine ─▶ txn ─▶ the group's memory: index of keys, leases, newest changes ─▶ reads, watchers
//!                                             └─ rare checkpoints ─▶ store: one LSM tree for each group
//! ```
//! The Raft log is the journal: an entry is applied in memory, and the store gets it with the next checkpoint. After a crash the
//! engine applies the rest again.
//!
//! Files in reading order: [`error`] what is refused; [`check`] what is checked before a proposal;
//! [`command`] the payload of a log entry; `rows` bytes on disk; [`change`] one change of a key; `keys` the index;
//! `recent` the newest changes; `settings` the other rows; `digest` the sums over both; `lease` leases; [`auth`] users and what they may do; [`name`] what a group can be called;
//! `group` all of it for one group; `txn` how requests change it; `read` ranges; [`machine`] the groups of a node:
//! `machine/apply` entries in, `machine/look` reads, `machine/reach` what is too much for one entry, `machine/access` who asks, `machine/history` what watchers are told,
//! `machine/corruption` and [`compare`] whether members have the same,
//! `machine/load` the index in and out of memory, `machine/checkpoint` into the store, `machine/keeper` background work,
//! `machine/replace` groups that are restored or removed; `snapshot` a group's state as
//! one stream; `store` the embedded store; [`backup`] a group as a file of etcd, and `bolt` the bytes of such a file.
//!
//! Invariants:
//! - The log decides: equal logs give equal states on each replica, whatever the batches or crashes. So do answers, but
//!   for those that are left out because too much was read at a time.
//! - A group's rows and its applied index change in one atomic batch, so that replaying the log
//!   from `applied + 1` after any crash is right.
//! - An error belongs to its group: a damaged row, a failed assertion, a command of a newer version stop that
//!   replica, and the others are applied. Only a store that fails as a whole ends the node's service.
//! - A group is served only if its rows match its digest.
//! - A read sees a group between two entries: never half of one, nor of a snapshot.

#![forbid(unsafe_code)]

pub mod auth;
pub mod backup;
mod bolt;
pub mod change;
pub mod check;
#[doc(hidden)]
pub mod clock;
pub mod command;
pub mod compare;
mod contain;
mod digest;
pub mod disk_space;
mod engine;
pub mod error;
#[doc(hidden)]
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
pub use store::downgrade;
#[doc(hidden)]
pub use store::probe as probe_disk;
pub use work::Work;
