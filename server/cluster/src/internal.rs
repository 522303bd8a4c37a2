//! The decisions of a node, which the node and the simulator share. This module is no part of the public API.

pub mod follow;
pub mod leading;
mod moves;
pub mod names;
pub mod recovery;
pub mod route;
pub mod steward;

/// The `records_version` of this program.
pub const RECORDS_VERSION: u32 = 1;
