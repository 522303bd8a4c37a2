//! Prefetches a replica's state into the CPU cache before the replica is run. See [`crate::prefetch`].
//!
//! The address behind a pointer is known only when the pointer has been read, and that read stalls unless the pointer is cached.
//! Prefetching therefore has two steps. The caller first calls `prefetch_near`, which loads the structures that `Group` points to.
//! It calls `prefetch_far` a little later, when those structures are cached and their own pointers can be read without a stall.

use crate::prefetch;
use crate::raft::{Group, Role};

impl Group {
    /// Prefetches the data that is one pointer away: the leader's state.
    pub(crate) fn prefetch_near(&self) {
        if let Role::Leader(leader) = &self.role {
            prefetch::value(&**leader);
        }
    }

    /// Prefetches the data that is two pointers away: the progress of each peer.
    pub(crate) fn prefetch_far(&self) {
        self.progress().for_each(|(_, peer)| prefetch::value(peer));
    }
}
