//! The continuous backup: its objects in a bucket, and restores from them.
//!
//! This crate is internal to the `multiraft` program, and promises no stable API.
//!
//! A node uploads a full copy of a group (a *base*), followed by incremental uploads (*slices*). A base and its slices form a
//! *chain*, and a restore merges the objects of one chain.
//!
//! The *directory* is the cluster's metadata group. It is backed up too, because its records say which group belongs to which
//! *tenant* (one key-value store, as its clients see it).
//!
//! | Module | Job |
//! |---|---|
//! | `procedures` | The commands: restores into a cluster, checks, erasures and requested uploads |
//! | `point` | Reads a tenant's state at one restore point, with warnings if that point is uncertain |
//! | `ship`, `restore`, `retention` | Upload objects, merge them into a snapshot, and delete expired ones |
//! | `descent`, `rollback` | Check that the history of a group, or of the directory, continues the history in the bucket |
//! | `tenants` | Reads the directory's records from the bucket |
//! | `heartbeat` | The nodes' periodic reports of where each chain ends; unrelated to Raft's heartbeats |
//! | `plan`, `marks` | Select the objects for a restore point, and map times to revisions; without I/O |
//! | `dates`, `hold` | Detect wrong clocks, and suspend deletions after a clock jump; without I/O |
//! | `archive` | Gives access to the objects of one cluster |
//! | `name`, `object`, `keys` | Define the stored format |
//! | `bucket` | Stores objects in S3 or in a local folder |
//!
//! Invariants:
//! - The bucket is the only state, and only heartbeats are ever overwritten.
//! - A cluster writes and deletes only in its own folder, which is named after its directory's id.
//! - A slice continues a chain only if the group's history includes that chain's content.
//! - A restore to a given time never includes a revision that the group's leader applied after that time.
//!
//! All calls outside `procedures` block, and must run on threads that may block.
//!
//! The tests restore random histories; `SEEDS=0..100` selects more of them. They also read the sample bucket in
//! `server/backup/samples`. A new format version needs a new sample, which `write.sh` in that folder records.

#![forbid(unsafe_code)]

pub mod archive;
pub mod bucket;
mod dates;
pub mod descent;
mod error;
pub mod heartbeat;
pub mod hold;
pub mod keys;
pub mod marks;
pub mod name;
pub mod object;
pub mod plan;
pub mod point;
pub mod procedures;
pub mod restore;
pub mod retention;
pub mod rollback;
pub mod ship;
pub mod tenants;
#[cfg(test)]
mod tests;
pub mod time;

pub use error::Error;
