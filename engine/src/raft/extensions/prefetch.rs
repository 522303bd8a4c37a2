//! The memory that a replica's steps use, by its distance from the replica. See [`crate::prefetch`].

use crate::prefetch;
use crate::raft::{Group, Role};

impl Group {
    /// Loads what is one pointer away.
    pub(crate) fn prefetch_near(&self) {
        self.log.prefetch();
        if let Role::Leader(leader) = &self.role {
            prefetch::value(&**leader);
        }
    }

    /// Loads what is two pointers away.
    pub(crate) fn prefetch_far(&self) {
        self.progress().for_each(|(_, peer)| prefetch::value(peer));
    }
}
