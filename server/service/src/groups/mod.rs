//! The groups of this node, as request handlers see them.
//!
//! Each request to a group enters through the [`gate`]. The gate finds the group ([`route`]), applies rate and memory limits, and
//! proposes or reads through a [`Backend`]. [`local`] is the backend of a running node. [`events`] tracks its groups and peers.

pub mod backend;
pub(crate) mod binding;
pub(crate) mod checked_file;
pub mod condition;
pub mod convert;
pub mod events;
pub mod gate;
pub mod local;
pub(crate) mod outage;
pub mod outcome;
mod parts;
mod probe;
pub mod records;
pub mod route;
pub mod snapshot_file;
pub mod sole_tenant;
pub mod status;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use backend::{Backend, HeaderInfo};
pub use gate::Gate;
pub use parts::{NodeInfo, NodeParts};
