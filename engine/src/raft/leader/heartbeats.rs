//! The leader's heartbeats, which prevent elections and confirm reads (Raft §5.2, thesis §6.4).
//!
//! The leader sends its heartbeats in numbered **rounds**, one heartbeat to each peer. Each response repeats the number (`read_round`).
//! A round on which reads wait is **open** until a quorum has responded to it or to a later round.
//!
//! A busy group skips some heartbeats, because its appends replace them. An idle group **quiesces**: its leader stops sending
//! heartbeats ([`quiescence`](crate::raft::extensions::quiescence)).

use super::Leader;
use crate::raft::message::Message;
use crate::raft::progress::Progress;
use crate::raft::read_index::ReadMode;
use crate::raft::{Group, Limits, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// Sends a round of heartbeats. Each commit index is capped at the peer's match index, beyond which the logs may differ.
    pub(in crate::raft) fn send_heartbeats(&mut self) {
        let commit = self.log.commit();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let read_round = leader.reads.next_round();
        if self.limits.reads != ReadMode::Index {
            // A read lease is measured from the time at which its heartbeat round was sent.
            leader
                .reads
                .note_time(self.driver.now, self.limits.election_ticks);
        }
        let mut peers = std::mem::take(&mut leader.peers); // moved out for the loop, because `send` borrows all of `self`
        for (&to, peer) in &mut peers {
            let commit = commit.min(peer.matched);
            peer.on_commit_sent(commit);
            self.send(to, Message::Heartbeat { commit, read_round });
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.peers = peers;
        }
    }

    /// Records that the peer is alive, and counts its response for the pending reads.
    pub(in crate::raft) fn on_heartbeat_response(&mut self, from: NodeId, read_round: u64) {
        if self.is_quiesced() {
            return; // a late response: the peer gets a new heartbeat when the group wakes
        }
        let last = self.log.last();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        peer.on_response(leader.ticks); // marks the peer as active
        peer.on_heartbeat_response(last);
        // A voter that responds before the oldest open round has its quorum is among the fastest. The leader remembers that voter,
        // because messages to slower ones may be delayed (`extensions/spare_follower.rs`).
        if leader.reads.counts_for_oldest_round(read_round) && self.configuration.votes(from) {
            leader.fastest_voter = Some(from);
        }
        leader.reads.on_heartbeat_response(from, read_round);
        self.advance_reads();
    }
}

impl Leader {
    /// Returns whether appends can replace the heartbeats that are due. `last` is the log's last index. All of these must hold:
    ///
    /// - The log has grown since heartbeats were last due, and each peer was sent all of it.
    /// - Heartbeats are skipped for at most a quarter of an election timeout, because an append may queue behind other data. The limit
    ///   is four times as high while each peer acknowledges one of the new entries, which proves that the appends arrive in time. Some
    ///   heartbeats must remain, because a peer that has lost its state machine's data asks for a snapshot in response.
    /// - No read waits, and reads use no lease (`ReadMode::Index`). Waiting reads and leases both need heartbeat responses.
    pub(super) fn try_skip_heartbeats(&mut self, last: Index, limits: &Limits) -> bool {
        let previous_last = std::mem::replace(&mut self.last_at_heartbeat, last);
        // The count restarts from zero unless these heartbeats are skipped too.
        let skipped = std::mem::take(&mut self.skipped_heartbeats) + 1;
        let was_sent_whole_log = |peer: &Progress| peer.next > last && !peer.is_paused();
        let do_appends_arrive = self.peers.values().all(|peer| peer.matched > previous_last);
        let short_pause = limits.election_ticks / 4 / limits.heartbeat_ticks.max(1);
        let max_skipped = short_pause * if do_appends_arrive { 4 } else { 1 };
        let is_skipped = previous_last < last
            && skipped <= max_skipped
            && limits.reads == ReadMode::Index
            && !self.reads.has_open_round()
            && self.peers.values().all(was_sent_whole_log);
        if is_skipped {
            self.skipped_heartbeats = skipped;
        }
        is_skipped
    }
}
