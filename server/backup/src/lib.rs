//! The continuous backup: its objects in a bucket, and restores from them. This crate is internal to the `multiraft` program, and
//! none of it is public API.
//!
//! A group's backup consists of full copies (bases) and incremental uploads (slices). A chain is a base and the slices that
//! follow it. A timeline is a group's history between two quorum recoveries or rollbacks. A restore joins the objects of a chain.
//!
//! | Module | Job |
//! |---|---|
//! | `procedures` | The commands: restores into a cluster, checks, erasures and requested uploads |
//! | `point` | Reads a tenant's state at one restore point, with warnings if that point is uncertain |
//! | `ship`, `restore`, `retention` | Uploads, joins and deletions of objects |
//! | `descent`, `rollback` | Whether a group, or the directory, has the history that the bucket holds |
//! | `tenants` | The directory's records in the bucket |
//! | `heartbeat` | The nodes' periodic statements of where each chain must end |
//! | `plan`, `marks` | The objects that a point needs, and the times of revisions; without I/O |
//! | `dates`, `hold` | Detection of wrong clocks, and the suspension of deletions after a clock jump; without I/O |
//! | `archive` | The objects of one cluster |
//! | `name`, `object`, `keys` | The format |
//! | `bucket` | S3, or a directory |
//!
//! Invariants:
//! - The bucket is the only state, and only heartbeats are ever overwritten.
//! - A cluster writes and deletes only below its directory's id.
//! - A slice continues a chain only if the group's history includes that chain's content.
//! - A time never resolves to a revision that the group's leader applied later.
//!
//! All calls outside `procedures` block, and must run on threads that may block.
//!
//! The tests restore random histories, and `SEEDS=0..100` makes them run more. They also read the sample bucket in
//! `server/backup/samples`. A new format version needs a further sample, which `write.sh` in that folder records.

#![forbid(unsafe_code)]
#![doc(hidden)]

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
