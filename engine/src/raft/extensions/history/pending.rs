//! Holds back a peer's messages while the replica checks that peer's log.
//!
//! A group that was bootstrapped twice, or restored from old disks, can have two logs with different entries at the same index and term.
//! A replica therefore runs a **history check** before it follows a leader, and before some of its votes:
//!
//! 1. `defer_until_checked` holds back (**defers**) the peer's message, and requests a **summary** of the peer's log.
//! 2. The summary arrives, and `verdict.rs` compares it with the replica's own log. A leader is **verified** if the logs have not
//!    diverged.
//! 3. `take_deferred` and `handle_deferred` pass the deferred messages on to Raft.
//!
//! A node's **incarnation** is the random id of its data directory.

use super::{Deferred, is_from_leader};
use crate::raft::Group;
use crate::raft::message::{Message, Sender, blocks_bytes};
use crate::types::NodeId;

/// The maximum number of messages that wait for summaries. Beyond it, the oldest is dropped, and its sender repeats it.
const MAX_DEFERRED_MESSAGES: usize = 8;
/// The maximum payload of a deferred message. The limit is low, because thousands of groups run a check at once after a restart.
const MAX_DEFERRED_BYTES: usize = 1 << 10;

impl Group {
    /// Requests the sender's summary, and defers the message until the summary arrives. Snapshots and large appends are dropped.
    pub(super) fn defer_until_checked(&mut self, sender: Sender, message: Message) {
        self.request_history(sender.node);
        let may_defer = match &message {
            // The node acts on a snapshot's file as soon as it arrives, so the message cannot be handled later.
            Message::InstallSnapshot { .. } => false,
            Message::AppendEntries { blocks, .. } => blocks_bytes(blocks) <= MAX_DEFERRED_BYTES,
            _ => true,
        };
        if may_defer {
            let deferred = &mut self.history.touch_pending().deferred;
            if deferred.len() == MAX_DEFERRED_MESSAGES {
                deferred.remove(0);
            }
            deferred.push(Deferred { sender, message });
        }
    }

    /// Requests a peer's summary, unless a request to that peer from this tick is still unanswered. A node without an incarnation
    /// (value 0) runs no history checks, and requests nothing.
    pub(in crate::raft) fn request_history(&mut self, peer: NodeId) {
        if self.incarnation == 0 || self.history.touch_pending().requested_peers.contains(&peer) {
            return;
        }
        self.history.touch_pending().requested_peers.push(peer);
        let nonce = self.history.nonce;
        self.send(peer, Message::HistoryRequest { nonce });
    }

    /// Takes the deferred messages of a peer that has sent its summary.
    ///
    /// The call also lets `request_history` ask that peer again in the same tick. A strict limit of one request per tick could block
    /// elections:
    ///
    /// 1. A candidate's pre-vote causes this tick's only `HistoryRequest`, and the summary arrives.
    /// 2. The candidate's vote request arrives in the same tick, and waits for a second summary that is never requested.
    /// 3. Each later campaign ends the same way, and the group has no leader.
    pub(super) fn take_deferred(&mut self, sender: Sender) -> Vec<Deferred> {
        let is_from_sender = |waiting: &mut Deferred| {
            (waiting.sender.node, waiting.sender.incarnation) == (sender.node, sender.incarnation)
        };
        match &mut self.history.pending {
            Some(pending) => {
                pending.requested_peers.retain(|&node| node != sender.node);
                pending.deferred.extract_if(.., is_from_sender).collect()
            }
            None => Vec::new(),
        }
    }

    /// Handles deferred messages. A message that would make the replica follow an unverified leader is dropped.
    pub(super) fn handle_deferred(&mut self, deferred: Vec<Deferred>) {
        for Deferred { sender, message } in deferred {
            let would_follow = is_from_leader(&message) && sender.term >= self.term();
            if !would_follow || self.is_verified_leader(sender) {
                self.on_history_checked_message(sender, message);
            }
        }
    }

    /// Discards the result of a node's check, and its deferred messages. This is needed in two cases:
    ///
    /// - A summary has shown that the node's log contradicts this replica's.
    /// - The node's connection has ended. Its next connection may come from another copy of its disk.
    pub(in crate::raft) fn discard_history_checks(&mut self, node: NodeId) {
        if self.leader == Some(node) {
            self.history.verified_term_and_incarnation = None;
        }
        if let Some(pending) = &mut self.history.pending {
            pending
                .deferred
                .retain(|waiting| waiting.sender.node != node);
            pending
                .verified_leader
                .take_if(|verified| verified.sender.node == node);
        }
    }

    /// Counts a tick, and abandons the pending checks after an election timeout without a request or a summary.
    pub(in crate::raft) fn tick_history_checks(&mut self) {
        self.history.pending.take_if(|pending| {
            pending.requested_peers.clear();
            pending.idle_ticks += 1;
            pending.idle_ticks > self.limits.election_ticks
        });
    }
}
