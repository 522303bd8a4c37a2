//! The background tasks that maintain this node's groups.

pub mod auto_compaction;
pub mod clocks;
pub mod corruption;
pub mod log_size;
pub mod memory;
pub mod saturation;
pub mod scrub;
pub(crate) mod waiting_snapshots;
