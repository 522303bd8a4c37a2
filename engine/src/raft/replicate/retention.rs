//! The entries that a leader keeps for its peers, in the cache and in the log.

use crate::raft::progress::Progress;
use crate::raft::{Group, Role};
use crate::types::Index;

impl Group {
    /// Drops the cached entries that no peer is known to need ([`release`](crate::raft::log::RaftLog::release)). Returns the bytes
    /// still cached.
    pub fn release_entries(&mut self) -> usize {
        let matched = self.progress().map(|(_, peer)| peer.matched);
        let acknowledged = matched.min().unwrap_or(self.log.last());
        self.log.release(acknowledged)
    }

    /// Returns the highest index up to which the log can be compacted without losing an entry that a live peer needs, or `u64::MAX`
    /// if no peer sets a limit.
    ///
    /// A peer is live if it has responded within one election timeout. A peer that is receiving a snapshot needs the entries after it.
    pub fn needed_by_peers(&self) -> Index {
        let needed = self.live_peers(1).filter_map(Progress::needed);
        needed.min().unwrap_or(Index(u64::MAX))
    }

    /// Returns the peers that have responded to this leader within the last `timeouts` election timeouts.
    pub(crate) fn live_peers(&self, timeouts: u32) -> impl Iterator<Item = &Progress> {
        let now = if let Role::Leader(leader) = &self.role {
            leader.ticks
        } else {
            0 // the value is unused, because only a leader tracks peers
        };
        let max_silent_ticks = u64::from(timeouts) * u64::from(self.limits.election_ticks);
        let peers = self.progress().map(|(_, peer)| peer);
        peers.filter(move |peer| peer.is_heard_since(now.saturating_sub(max_silent_ticks)))
    }

    /// Drops all durable entries from the cache. Returns the bytes still cached.
    pub fn evict_entries(&mut self) -> usize {
        self.log.evict()
    }
}
