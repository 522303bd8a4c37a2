//! A quarantined replica: one that may have lost votes or acknowledged entries.
//!
//! A replica is quarantined when an operator has discarded its records from a corrupt log.
//! Its peers still take it for the same member, so the replica must exclude itself. It does not vote, campaign or
//! acknowledge entries. It does not respond to heartbeats either, because it may have forgotten a newer term.
//!
//! A snapshot from the leader would not make the replica safe again:
//!
//! 1. In a group of three, leader 2 and node 3 commit entry 9. Node 3 then loses its log.
//! 2. Leader 2 sends node 3 a snapshot up to entry 8, and fails before it sends entry 9.
//! 3. Node 3 votes for node 1, which lacks entry 9 too. The entry is lost.
//!
//! The replica therefore leaves the group, and joins again, in four steps:
//!
//! 1. It asks for the current commit index, which the leader confirms with a quorum. This index is the replica's
//!    [barrier](super::barrier). The replica trusts only members that have applied the log up to the barrier.
//! 2. It proposes its own removal.
//! 3. It asks each member for the membership that it has applied. A member that has applied the removal responds with a
//!    `RemovalNotice`.
//! 4. When a quorum has sent that notice, the node deletes the replica, and joins with a new one ([`super::joining`]).
//!
//! Messages can be lost, so the replica repeats its requests in periodic *rounds* (`request_own_removal`).
//!
//! The procedure is safe because the other members commit the removal without this replica. Every later election thus needs the vote
//! of a member that has the removal in its log. That member has all earlier committed entries too. It also votes only once per
//! term, so the replica's forgotten vote cannot give a term two leaders.

use super::barrier::Barrier;
use super::removal::{PeerLog, RemovalNotices};
use crate::raft::Group;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::message::{Message, Scope, Sender};
use crate::types::{Index, NodeId, Term};

/// The number of rounds between two proposals of the removal, once a removal notice has arrived. Until then, each round has a proposal.
///
/// The proposals continue after a notice, because the leader may add the node again before a quorum has sent notices. A quarantined
/// replica never asks for that, but a delayed `Join` from before the quarantine can cause it, and so can a configuration change that the
/// application proposes. Without another removal, the remaining members would then never send their notices.
const ROUNDS_PER_PROPOSAL: u32 = 4;

/// The state of a quarantined replica.
#[derive(Debug, Default)]
pub(in crate::raft) struct Quarantine {
    /// The latest term in which a leader has sent a message, and that leader.
    latest_leader: Option<(Term, NodeId)>,
    /// The highest commit index in a response to a barrier request. The replica repeats that request, so it gets several responses.
    /// After responses with 30 and 45, the barrier stays at the lowest index, 30, and this field is 45.
    ///
    /// The proposal of the removal carries this index, and the leader refuses the proposal if the membership has changed at a later
    /// index.
    highest_barrier_index: Index,
    /// The number of rounds so far. The first round begins when the replica has its barrier.
    rounds: u32,
}

impl Group {
    /// Whether a removal notice from a peer with this applied index may be outdated.
    ///
    /// A notice counts only if the barrier is known, and the sender has applied the log up to it. That rule prevents this:
    ///
    /// 1. The node is removed at index 10, and rejoins at index 20. The quarantined replica has forgotten both changes.
    /// 2. A lagging peer has applied only index 15, and reports the removal at index 10.
    /// 3. The replica takes that old removal for the one that it has proposed.
    ///
    /// The barrier is a current commit index, so it is at least 20 in this example.
    pub(in crate::raft) fn notice_may_predate_rejoin(&self, applied: Index) -> bool {
        self.is_quarantined() && self.barrier().is_none_or(|(_, barrier)| applied < barrier)
    }

    /// Handles a message to a quarantined replica, which only tracks the leader and collects removal notices.
    pub(in crate::raft) fn on_message_in_quarantine(&mut self, sender: Sender, message: Message) {
        let Some(quarantine) = self.lifecycle.quarantine_mut() else {
            return;
        };
        let (from, term) = (sender.node, sender.term);
        match message {
            // Only a leader sends messages of this scope. The replica remembers the sender, unless it knows a leader of a later term.
            _ if message.scope() == Scope::Leader
                && quarantine
                    .latest_leader
                    .is_none_or(|(latest_term, _)| latest_term <= term) =>
            {
                quarantine.latest_leader = Some((term, from));
                self.election.leaderless_ticks = 0;
            }
            // Each of these messages includes the sender's membership, which may show that this replica was removed.
            Message::RemovalNotice(report)
            | Message::CommitNotice(report)
            | Message::HistoryResponse(report) => {
                // The last argument assumes the worst: without a reliable log, this replica cannot check that the sender has all
                // committed entries.
                self.on_membership_report(
                    from,
                    term,
                    &report.membership,
                    report.applied,
                    PeerLog::MayLackCommittedEntries,
                );
            }
            _ => {} // Ignoring is the safe default, also for message kinds that are added later.
        }
    }

    /// Requests the barrier while the replica lacks it. After that, each call is one round, with these requests:
    ///
    /// - The proposal of the removal: in every round until the first notice arrives, and then only in rounds 0, 4, 8 and so on.
    /// - Another request for the barrier: in rounds 3, 7, 11 and so on.
    /// - A request for each peer's membership: in every round.
    pub(in crate::raft) fn request_own_removal(&mut self) {
        let Some(quarantine) = self.lifecycle.quarantine() else {
            return;
        };
        let Some(&Barrier { nonce, .. }) = self.lifecycle.barrier() else {
            return;
        };
        let latest_leader = quarantine.latest_leader;
        let highest_barrier_index = quarantine.highest_barrier_index;
        let peers = self.known_peers();
        // The proposal goes to the leader if it has sent a message within two election timeouts, or else to each peer in turn.
        let has_recent_leader = self.election.leaderless_ticks <= 2 * self.limits.election_ticks;
        let leader = latest_leader
            .filter(|_| has_recent_leader)
            .map(|(_, leader)| leader);
        if self.awaits_barrier() {
            self.request_barrier(peers);
            return;
        }
        let Some(to) = self.next_recipient(leader, &peers) else {
            return;
        };
        let quarantine = self.lifecycle.quarantine_mut().expect("is quarantined");
        let round = quarantine.rounds;
        quarantine.rounds += 1;
        let is_periodic_proposal_due = round.is_multiple_of(ROUNDS_PER_PROPOSAL);
        let is_periodic_proposal_next = (round + 1).is_multiple_of(ROUNDS_PER_PROPOSAL);
        let notices = self.lifecycle.removal_notices();
        let has_notices = notices.is_some_and(RemovalNotices::has_senders);
        if is_periodic_proposal_due || !has_notices {
            let remove = vec![Change::Remove(self.node)];
            // The leader refuses the proposal if the membership has changed after the `expected` index. That check prevents this:
            // 1. A copy of the proposal is delayed in the network.
            // 2. The replica is removed, and joins again.
            // 3. The copy removes the new replica. One more failure at that moment leaves the group without a quorum.
            let change = ConfChange {
                expected: Some(highest_barrier_index),
                ..ConfChange::new(Transition::Auto, remove)
            };
            // The barrier's nonce also serves as the proposal's request id.
            self.forward_conf_change(to, /* request */ nonce, change);
        }
        if is_periodic_proposal_next {
            // The replica has its barrier, and asks again only to raise `highest_barrier_index`. The leader would otherwise refuse all
            // further proposals once the membership has changed.
            self.request_barrier(peers.clone());
        }
        for peer in peers {
            self.send(peer, Message::MembershipRequest);
        }
    }
}

impl Quarantine {
    /// Records the committed index from a barrier response.
    pub(in crate::raft) fn on_barrier_index(&mut self, index: Index) {
        self.highest_barrier_index = self.highest_barrier_index.max(index);
    }
}
