//! Keeps the public paths of earlier releases valid, such as `raft::recovery::Seen`, so that existing applications still compile.
//!
//! The code has moved to [`crate::raft::extensions`], and some types have new names. [`crate::raft`] re-exports each module below.
//! The empty modules export no items, and remain only so that an import of the module itself compiles.

/// The versions of a group's commands.
pub mod formats {
    pub use crate::raft::extensions::formats::{FIRST_FORMAT, Formats};
}

/// The identity of a node's data directory.
pub mod incarnation {
    pub use crate::raft::extensions::incarnation::Identity;
}

/// A node's request to join or leave a group.
pub mod joining {
    pub use crate::raft::extensions::joining::DesiredMembership as Wish;
}

/// The recovery of a group that has lost its quorum.
pub mod recovery {
    pub use crate::raft::extensions::recovery::{
        RecoveryBasis as Seen, RecoveryRefusal, TERM_LEAP,
    };
}

/// A released path without items.
#[cfg_attr(doc, doc(hidden))]
pub mod life {}

/// A released path without items.
#[cfg_attr(doc, doc(hidden))]
pub mod lost {}

/// A released path without items.
#[cfg_attr(doc, doc(hidden))]
pub mod preferred {}

/// A released path without items.
#[cfg_attr(doc, doc(hidden))]
pub mod rest {}

/// A released path without items.
#[cfg_attr(doc, doc(hidden))]
pub mod stateless {}
