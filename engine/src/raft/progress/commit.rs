//! Decides whether a leader must send a peer an extra append, only to announce a new commit index.
//!
//! The commit index normally travels with the next append or heartbeat. That is too late for a client that waits at the peer's node, after
//! the peer has forwarded its proposal or read. `Progress` therefore tracks two indexes for each peer:
//!
//! - `sent_commit` is the highest commit index that the peer was sent.
//! - `client_awaited_commit` is the commit index that the peer's clients wait for.

use super::Progress;
use crate::types::Index;

impl Progress {
    /// Records the commit index that a heartbeat has carried.
    pub fn on_commit_sent(&mut self, commit: Index) {
        self.sent_commit = commit;
    }

    /// Records that a client of the peer waits for the commit of `index`.
    pub(in crate::raft) fn record_waiting_client(&mut self, index: Index) {
        self.client_awaited_commit = self.client_awaited_commit.max(index);
    }

    /// Whether a client of the peer still waits. The wait ends when the peer has the awaited entry, and was told that it is committed.
    pub(in crate::raft) fn has_waiting_client(&self) -> bool {
        self.client_awaited_commit > self.matched.min(self.sent_commit)
    }

    /// Whether a newer commit index should be sent to the peer at once, and not only with the next append or heartbeat.
    ///
    /// That holds while the sent commit index is below the index that the peer's clients wait for, or below `urgent_commit`. The leader
    /// chooses `urgent_commit` for all peers, for example as the index of its last configuration change.
    pub(in crate::raft) fn needs_commit_at_once(&self, urgent_commit: Index) -> bool {
        self.sent_commit < self.client_awaited_commit.max(urgent_commit)
    }

    /// Whether sending `commit` would let the peer commit more of the entries that it was sent.
    pub fn can_bump_commit(&self, commit: Index) -> bool {
        commit > self.sent_commit && self.sent_commit < self.next.prev()
    }

    /// Lowers `sent_commit` after `next` was rewound, because the lost appends also carried the commit index.
    pub(super) fn lower_sent_commit(&mut self) {
        self.sent_commit = self.sent_commit.min(self.next.prev());
    }
}
