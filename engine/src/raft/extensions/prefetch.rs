//! Prefetches a replica's state into the CPU cache before the replica is run. See [`crate::prefetch`].
//!
//! Reading a pointer stalls unless the pointer itself is cached. Prefetching therefore has two steps: the first loads the
//! structures that hold the pointers which the second follows.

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
