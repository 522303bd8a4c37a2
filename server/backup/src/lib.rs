//! The bucket of the continuous backup. This crate is internal to the `multiraft` program, and none of it is public API.
//!
//! | Module | Job |
//! |---|---|
//! | `procedures` | The commands: restores into a cluster, checks, erasures and requested uploads |
//! | `point` | One point of a tenant, and the doubts about it |
//! | `ship`, `restore`, `retention` | One upload, join or deletion |
//! | `descent`, `rollback` | Whether a group, or the directory, has the history that the bucket holds |
//! | `tenants` | The directory's records in the bucket |
//! | `heartbeat` | The nodes' signs of life, and the ends that the chains must have |
//! | `plan`, `marks` | The objects that a point needs, and the times of revisions; without I/O |
//! | `dates`, `hold` | Times that a wrong clock has written, and the pause of deletions after its step; without I/O |
//! | `archive` | The objects of one cluster |
//! | `name`, `object`, `keys` | The format |
//! | `bucket` | S3, or a directory |
//!
//! Invariants:
//! - The bucket is the only state, and only heartbeats are ever overwritten.
//! - A cluster writes and deletes only below its directory's id.
//! - A slice continues only a chain whose content its group has.
//! - A time never resolves to a revision that the group's leader applied later.
//!
//! All calls outside `procedures` block, and belong on threads that may do so.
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
