//! The records of a cluster's directory, and the rules by which they change. The crate has no clock and no I/O.
//!
//! The directory is the Raft group that stores a record for the cluster, for each node and for each group. Operators send it
//! requests ("orders"), and nodes send it reports.
//!
//! This crate is internal to the `multiraft` program, and promises no stable API.
//!
//! ```text
//! orders, reports ─▶ Directory (at the leader) ─▶ Change ─▶ the directory's log ─▶ the Catalog of every node
//! ```
//! A [`Catalog`] is a node's copy of the records. It always equals the directory at some revision, so a node with a newer copy can
//! update an older one. Client requests read only the local catalog.
//!
//! The directory's leader also plans which replicas move to which nodes. [`founding`] builds the first records of a directory.
//! [`adoption`] checks running nodes before they are added to a directory.

#![forbid(unsafe_code)]

pub mod adoption;
mod catalog;
mod change;
mod directory;
pub mod founding;
pub mod internal;
mod record;
mod tenures;

pub use catalog::{Catalog, position};
pub use change::Change;
pub use directory::{Directory, Now, reused_id};
pub use record::{
    FIRST_GROUP_ID, address, directory_group, is_directory, is_live, list, members, same_group,
};
