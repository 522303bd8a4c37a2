//! A client for a cluster's directory, which is the Raft group that stores the records of all nodes and groups. The module wraps
//! the directory's calls, connects to the cluster's nodes, and implements the procedures that take several calls.
//!
//! Each call and each procedure can be repeated after a failure.

mod census;
mod directory;
mod enrol;
mod recover;
mod routes;
mod wait;

#[doc(hidden)]
pub use census::all_statuses;
pub use directory::Directory;
pub(crate) use enrol::enrol_together;
pub use enrol::{adopt_for_join, init};
pub use recover::RecoveryPlan;
pub(crate) use routes::find_replica_via;
pub use routes::reach;
pub use wait::Progress;
