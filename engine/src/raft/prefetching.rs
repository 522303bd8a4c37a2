//! The memory that a replica's steps use, by its distance from the replica. See [`crate::prefetch`].

use super::{Group, Role};
use crate::prefetch;

impl Group {
    /// Loads what is one pointer away.
    pub(crate) fn prefetch_near(&self) {
        prefetch::queue(&self.pending);
        self.log.prefetch_near();
        if let Role::Leader(leader) = &self.role {
            prefetch::value(&**leader);
        }
    }

    /// Loads what is two pointers away.
    pub(crate) fn prefetch_far(&self) {
        self.log.prefetch_far();
        if let Role::Leader(leader) = &self.role {
            leader.prefetch();
        }
    }

    /// Loads what is three pointers away.
    pub(crate) fn prefetch_farthest(&self) {
        self.progress().for_each(|(_, peer)| peer.prefetch());
    }
}
