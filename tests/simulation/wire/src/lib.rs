//! The transport's codec, lanes and snapshot protocol, compiled from the transport's own source files.
//!
//! The simulator runs this code, and needs none of the TLS crates that `multiraft-transport` builds. That crate cannot
//! leave them out: its `Error` and `Config` contain TLS types, also without default features.
//!
//! The modules have the paths that they have in the transport. Their types are distinct from the transport's.
#![forbid(unsafe_code)]

#[path = "../../../../transport/src/codec/mod.rs"]
pub mod codec;
#[path = "../../../../transport/src/config/snapshots.rs"]
#[expect(
    dead_code,
    reason = "only the transport's `Config` validates the limits"
)]
pub mod config;
mod error;
#[path = "../../../../transport/src/queue/lane.rs"]
pub mod queue;
#[path = "../../../../transport/src/snapshot/mod.rs"]
pub mod snapshot;

pub use error::Error;
