//! A quarantined replica: one that may have lost votes or acknowledged entries.
//!
//! A replica is quarantined when an operator's repair of a corrupt log has discarded its records, or when its disk was rolled
//! back to an earlier copy. The node keeps the [id of its data directory](super::incarnation), as its other groups may be intact.
//! Its peers therefore cannot detect the loss, and the replica must exclude itself. It grants no vote or pre-vote, does not
//! campaign, and acknowledges no entries. It ignores heartbeats too, because a response asserts that it knows no newer term.
//!
//! `Group::is_lost` reports this state. The replica leaves the group, and joins again:
//!
//! 1. It requests a [barrier](super::barrier): a current commit index, which a quorum confirms.
//! 2. It proposes its own removal, on the condition that the membership has not changed after that index.
//! 3. It sends `MembershipRequest` until a quorum of the remaining members has confirmed the removal with a *removal notice*.
//! 4. Its node deletes it, and joins with a new replica ([`super::joining`]).
//!
//! A snapshot alone would not repair the replica:
//!
//! 1. In a group of three, leader 2 and node 3 commit entry 9. Node 3 then loses its log.
//! 2. Leader 2 sends node 3 a snapshot up to entry 8, and fails before it sends entry 9.
//! 3. Node 3 votes for node 1, which lacks entry 9 too. The entry is lost.
//!
//! The removal is safe because the other members commit it without this replica. Each later election quorum includes a member with
//! that change, and thus with all committed entries that the replica has acknowledged. A lost vote cannot elect a second leader in
//! one term either, because that same member would have to vote for both.
//!
//! The replica may have left and rejoined before, and forgotten that. A lagging member could then report that earlier removal. A
//! notice therefore counts only if its sender has applied the log up to the barrier, which covers the latest rejoin.
//!
//! The condition in step 2 makes the proposal invalid after a rejoin, because the rejoin changes the membership. Otherwise:
//!
//! 1. A copy of the proposal is delayed in the network.
//! 2. The replica is removed, and joins again.
//! 3. The copy removes the new replica. One more failure at that moment leaves the group without a quorum.

use rand::Rng;

use super::barrier::Barrier;
use super::removal::{Coverage, RemovalNotices};
use crate::raft::Group;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::{Member, Membership};
use crate::raft::message::Scope;
use crate::raft::rpc::{Rpc, Sender};
use crate::types::{Index, NodeId, Term};

/// The replica repeats the proposal of its removal after this many rounds of membership requests.
///
/// The node may have been added again before a quorum's removal notices arrived. No further notice would come then.
const ROUNDS_PER_PROPOSAL: u32 = 4;

/// The state of a quarantined replica.
#[derive(Debug, Default)]
pub(in crate::raft) struct Quarantine {
    /// The latest term in which a leader has sent a message, and that leader.
    leader: Option<(Term, NodeId)>,
    /// The highest index in a barrier response. A proposal for the removal is refused if the membership has changed after it.
    highest_barrier_index: Index,
    /// The rounds of membership requests so far.
    request_rounds: u32,
    /// The role and address of a replica that has just detected its rollback, until [`Group::take_rollback`] takes them.
    rejoin_member: Option<Member>,
}

impl Group {
    /// Quarantines the replica because its disk was rolled back: the leader has proved that acknowledged entries are missing.
    ///
    /// `reported` is the leader's membership.
    pub(in crate::raft) fn on_rollback(&mut self, reported: &Membership) {
        self.become_follower(self.term(), None);
        let outgoing = reported.joint.iter().flat_map(|joint| &joint.outgoing);
        let mut members = reported.members.iter().chain(outgoing);
        let member = members.find(|(id, _)| **id == self.node);
        let quarantine = Quarantine {
            rejoin_member: member.map(|(_, member)| member.clone()),
            ..Quarantine::default()
        };
        // The barrier request gets a random nonce, which identifies its responses.
        let barrier = Barrier::new(self.rng.random(), None);
        self.lifecycle.await_membership(barrier, Some(quarantine));
        self.add_contacts(reported.configuration().all());
        self.learn_addresses(reported);
    }

    /// Returns the role and address with which the replica must rejoin, if it has just detected its rollback.
    pub(crate) fn take_rollback(&mut self) -> Option<Member> {
        self.lifecycle.quarantine_mut()?.rejoin_member.take()
    }

    /// Whether a peer's removal notice may be outdated: this replica is quarantined, and the peer is behind the barrier.
    pub(in crate::raft) fn may_predate_rejoin(&self, applied: Index) -> bool {
        self.is_lost() && self.barrier().is_none_or(|(_, barrier)| applied < barrier)
    }

    /// Handles a message to a quarantined replica, which only tracks the leader and collects removal notices.
    pub(in crate::raft) fn on_message_in_quarantine(&mut self, sender: Sender, rpc: Rpc) {
        let Some(quarantine) = self.lifecycle.quarantine_mut() else {
            return;
        };
        let (from, term) = (sender.node, sender.term);
        match rpc {
            _ if rpc.scope() == Scope::Leader
                && quarantine.leader.is_none_or(|latest| latest.0 <= term) =>
            {
                quarantine.leader = Some((term, from));
                self.election.leaderless_ticks = 0;
            }
            Rpc::RemovalNotice(report)
            | Rpc::CommitNotice(report)
            | Rpc::HistoryResponse(report) => {
                // A quarantined replica cannot tell whether the sender's log covers its own.
                self.on_membership_report(
                    from,
                    term,
                    &report.membership,
                    report.applied,
                    Coverage::Unknown,
                );
            }
            _ => {} // Ignoring is the safe default, also for message kinds that are added later.
        }
    }

    /// Sends the next requests towards this replica's removal: first for the barrier, then the proposal and membership requests.
    pub(in crate::raft) fn request_own_removal(&mut self) {
        let (
            Some(&Quarantine {
                leader,
                highest_barrier_index,
                ..
            }),
            Some(&Barrier { nonce, .. }),
        ) = (self.lifecycle.quarantine(), self.lifecycle.barrier())
        else {
            return;
        };
        let others = self.known_peers();
        // The request goes to the leader only if it was heard within two election timeouts. Otherwise the peers are tried in turn.
        let has_recent_leader = self.election.leaderless_ticks <= 2 * self.limits.election_ticks;
        let leader = leader
            .filter(|_| has_recent_leader)
            .map(|(_, leader)| leader);
        if self.awaits_barrier() {
            self.request_barrier(others);
            return;
        }
        let Some(to) = self.next_recipient(leader, &others) else {
            return;
        };
        let quarantine = self.lifecycle.quarantine_mut().expect("looked at above");
        let request_rounds = quarantine.request_rounds;
        quarantine.request_rounds += 1;
        let repeats_proposal = request_rounds.is_multiple_of(ROUNDS_PER_PROPOSAL);
        if repeats_proposal
            || !self
                .lifecycle
                .removal_notices()
                .is_some_and(RemovalNotices::has_reports)
        {
            let remove = vec![Change::Remove(self.node)];
            let change = ConfChange {
                expected: Some(highest_barrier_index),
                ..ConfChange::new(Transition::Auto, remove)
            };
            self.forward_conf_change(to, nonce, change);
        }
        if (request_rounds + 1).is_multiple_of(ROUNDS_PER_PROPOSAL) {
            self.request_barrier(others.clone()); // The next proposal needs a newer index if the membership has changed.
        }
        for other in others {
            self.send(other, Rpc::MembershipRequest);
        }
    }
}

impl Quarantine {
    /// Records the committed index from a barrier response.
    pub(in crate::raft) fn on_barrier_index(&mut self, index: Index) {
        self.highest_barrier_index = self.highest_barrier_index.max(index);
    }
}
