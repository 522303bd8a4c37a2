//! The leader's side of log replication: sending appends, handling responses, and committing entries (Raft §5.3, §5.4).
//!
//! The handler of an input sends no append. It only *schedules* one, and [`Group::send_appends`] composes the messages once per batch of
//! inputs. Many proposals, acknowledgements and commits thus result in one append for each peer. A scheduled `Wanted::Entries` is sent
//! only if the peer lacks entries, and a `Wanted::Append` is sent even if it is empty.
//!
//! This file sends the appends, and handles the responses. A peer's *window* limits its unacknowledged appends. A *witness* is a voter
//! that stores only entry headers and cannot lead.
//!
//! The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `replicate/commit.rs` | The commit index, and its announcement to the peers |
//! | `replicate/witnesses.rs` | The delay of entries for witnesses |
//! | `replicate/retention.rs` | The entries that the peers still need |

mod commit;
mod retention;
mod witnesses;

use super::effects::Source;
use super::message::{AppendResponse, Message};
use super::progress::{Progress, Wanted};
use super::{Group, Role};
use crate::block::Block;
use crate::types::{Index, NodeId};

impl Group {
    /// Updates a peer's progress from its response to an append (Raft Figure 2, "Leaders").
    pub(super) fn on_append_response(&mut self, from: NodeId, response: AppendResponse) {
        let (own_first, own_last) = (self.log.first(), self.log.last());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        // Any response shows that the peer is alive.
        peer.on_response(leader.ticks);
        match response {
            AppendResponse::Accepted { last } => {
                if last > own_last {
                    tracing::error!(group = %self.id, %from, %last, "accepted what was never sent");
                } else if last < peer.matched {
                    // The peer acknowledges less than it did before. An append makes it verify its log up to the match index.
                    peer.schedule(Wanted::Append);
                } else if last == Index::ZERO && peer.next > Index(1) {
                    // A peer declines a snapshot by acknowledging index 0. The leader does not reset the peer's next index to 1. That
                    // would require another snapshot, and a leader that has lost its state machine data cannot send one.
                    peer.has_declined_snapshot = true;
                } else if peer.on_accepted(last, own_first) {
                    self.on_match_advanced(from);
                }
            }
            AppendResponse::Rejected {
                prev,
                hint_index,
                hint_term,
                last,
            } => {
                // The hint is the peer's last entry that may match. The leader moves it further back, past its own entries whose term
                // is later than `hint_term`, because those cannot match.
                let hint = hint_index.min(last);
                let hint = self.log.find_conflict_by_term(hint, hint_term);
                if peer.on_rejected(prev, hint) {
                    peer.schedule(Wanted::Append);
                }
            }
            // The peer's disk is full.
            AppendResponse::NoRoom { last } => {
                if last > own_last {
                    tracing::error!(group = %self.id, %from, %last, "holds what was never sent");
                } else if peer.on_disk_full(last) {
                    self.on_match_advanced(from);
                }
            }
            // The peer has lost its state machine data, and asks for a snapshot that covers `index`. The request is ignored while that
            // index is uncommitted: no snapshot covers it yet, and its commit may need this peer, so appends must continue. The peer
            // asks again at each heartbeat.
            AppendResponse::StateMissing { from: index } if index > self.log.commit() => {}
            AppendResponse::StateMissing { from: index } => peer.on_state_missing(index),
        }
    }

    /// Handles a higher match index of peer `from`. It may commit entries, make room in the peer's window,
    /// or let a leadership transfer proceed.
    fn on_match_advanced(&mut self, from: NodeId) {
        let has_commit_advanced = self.maybe_commit();
        let urgent = self.urgent_commit(); // all peers must learn at once of commits up to this index
        let (last, commit) = (self.log.last(), self.log.commit());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        // If the commit index has advanced, `maybe_commit` has scheduled the appends that announce it. Otherwise the current commit
        // index may still be news to this peer (`can_bump_commit`), for example if the other voters have committed without it.
        let awaits_commit = peer.can_bump_commit(commit) && peer.needs_commit_at_once(urgent);
        if !has_commit_advanced && awaits_commit {
            peer.schedule(Wanted::Append);
        }
        peer.schedule(Wanted::Entries);
        // Witnesses receive entries after the voters with data, so this progress may release entries for them.
        leader.schedule_entries(&self.configuration.witnesses);
        let Some(peer) = leader.peers.get(&from) else {
            return;
        };
        // The leader remembers which voter is ahead of all others, because messages to a slower one may be delayed and batched.
        let is_other_voter_as_far = |(&id, other): (&NodeId, &Progress)| {
            id != from && other.matched >= peer.matched && self.configuration.votes(id)
        };
        if self.configuration.votes(from) && !leader.peers.iter().any(is_other_voter_as_far) {
            leader.fastest_voter = Some(from);
        }
        if leader.transferee == Some(from) && peer.matched == last {
            leader.timeout_now_due = true; // the target of the leadership transfer now has the whole log
        }
    }

    /// Composes the scheduled appends, as far as each peer's window allows. Also chooses the *spare*: a follower that the quorum
    /// does not need, and whose messages may therefore be delayed. `source` reads the entries that are not in memory.
    ///
    /// [`Group::take_effects`] calls this. Call it directly only to get separate messages for each input.
    pub fn send_appends(&mut self, source: &mut dyn Source) {
        if !matches!(self.role, Role::Leader(_)) {
            return;
        }
        // The new entries are encoded into one block, which all peers and the disk share.
        self.log.seal();
        let last_index_for_witnesses = self.last_index_for_witnesses();
        let spare = self.choose_spare();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.spare = spare;
        let mut peers = std::mem::take(&mut leader.peers);
        for (&to, peer) in &mut peers {
            let mut wanted = std::mem::take(&mut peer.wanted);
            let last = if self.configuration.witnesses.contains(&to) {
                last_index_for_witnesses
            } else {
                self.log.last()
            };
            // Only the first append may be empty. Further ones follow while the peer lacks entries and its window has room.
            while wanted > Wanted::Nothing && self.send_append(to, peer, wanted, last, source) {
                wanted = Wanted::Entries;
            }
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.peers = peers;
        }
        self.send_timeout_now();
    }

    /// Sends one append with entries from the peer's next index up to `last`, or a snapshot if those are unavailable.
    /// Returns whether it has sent a message.
    fn send_append(
        &mut self,
        to: NodeId,
        peer: &mut Progress,
        wanted: Wanted,
        last: Index,
        source: &mut dyn Source,
    ) -> bool {
        if peer.is_paused() {
            return false;
        }
        let prev_index = peer.next.prev();
        // A snapshot replaces the append in three cases:
        // - The peer has requested one (`state_missing`).
        // - The peer needs an entry that cannot be read from the disk. `unreadable` is the last such index.
        // - The peer needs a compacted entry, so the term at `prev_index` is unknown.
        let is_readable = peer.next > self.log.unreadable();
        let needs_snapshot = peer.state_missing.is_some() || !is_readable;
        let Some(prev_term) = self.log.term(prev_index).filter(|_| !needs_snapshot) else {
            return self.send_snapshot(to, peer, source);
        };
        let mut blocks = Vec::new();
        // Entries that are not cached are read from disk in the background. `blocks` returns none until that read has completed.
        let mut is_read_pending = false;
        if peer.next <= last && peer.can_send_entries(self.limits.window) {
            let bytes = self.limits.append_bytes;
            match self.log.blocks(peer.next, last, bytes, source) {
                Ok(found) => {
                    is_read_pending = found.is_empty();
                    blocks = found;
                }
                Err(error) => {
                    self.on_read_error(&error, peer.next);
                    let is_unreadable = peer.next <= self.log.unreadable();
                    return is_unreadable && self.send_snapshot(to, peer, source);
                }
            }
        }
        if is_read_pending {
            peer.schedule(Wanted::Entries);
        }
        let wants_only_entries = wanted < Wanted::Append;
        if blocks.is_empty() && wants_only_entries {
            return false;
        }
        if self.configuration.witnesses.contains(&to) {
            blocks = blocks.iter().map(Block::headers_only).collect();
        }
        let bytes = blocks.iter().map(|block| block.bytes().len()).sum();
        let commit = self.log.commit();
        let last_sent = blocks.last().map(Block::last);
        peer.on_sent(last_sent, bytes, commit, self.limits.window);
        self.send(
            to,
            Message::AppendEntries {
                prev_index,
                prev_term,
                commit,
                blocks,
            },
        );
        true
    }
}
