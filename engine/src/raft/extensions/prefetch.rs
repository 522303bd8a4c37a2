//! CPU cache prefetching for the memory that a replica's next step uses. See [`crate::prefetch`].
//!
//! A pointer can be followed without a stall only when it is in the cache itself, so each level of indirection has its own
//! function.

use crate::prefetch;
use crate::raft::{Group, Role};

impl Group {
    /// Prefetches the data that is one pointer away: the log's and the leader's state.
    pub(crate) fn prefetch_near(&self) {
        self.log.prefetch();
        if let Role::Leader(leader) = &self.role {
            prefetch::value(&**leader);
        }
    }

    /// Prefetches the data that is two pointers away: the progress of each peer.
    pub(crate) fn prefetch_far(&self) {
        self.progress().for_each(|(_, peer)| prefetch::value(peer));
    }
}
