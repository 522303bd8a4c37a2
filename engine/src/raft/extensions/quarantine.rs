//! A replica whose part of the log was given up after damage, or whose disk went back in time: it may have forgotten what it promised.
//!
//! ```text
//! lost ─ ReadIndex ─▶ all, leader: all that was committed so far ends at b
//! lost ─ ProposeConfChange: without me, if nobody came behind b ─▶ leader ─▶ committed and applied by the others
//! lost ─ AmIMember ─▶ all: Removed, from a quorum of those who stay, each with b applied ─▶ left; joins anew
//! ```
//! Its node has no other incarnation: the other groups of the same log are whole. So nobody else can tell
//! that this replica has forgotten something, and it has to keep silent by itself. It gives no vote and no
//! pre-vote, does not campaign, acknowledges no entries, and does not even echo heartbeats, which would say
//! that it knows no newer term. A snapshot alone would not do:
//!
//! 1. Of three, 2 and 3 acknowledge entry 9 of leader 2: it is committed. Node 3 loses the group.
//! 2. Leader 2 sends a snapshot up to entry 8 and fails before it sends entry 9.
//! 3. Node 3, with state again, votes for 1, which lacks entry 9 too: the entry is lost.
//!
//! When the others have committed a change without it, no quorum that elects needs what it has forgotten:
//! every one has a member that holds that change, and with it all that the replica ever acknowledged. Nor
//! can a vote that it has forgotten make a second leader, for the same member would have to have voted
//! for both. From there on it is one that has left and comes back ([`super::joining`]).
//!
//! It may have left and come back before, and forgotten that. So word of a configuration without it counts
//! only from members that have applied its barrier (`barrier.rs`): they know its last return.
//!
//! Nor may its request outlive it. Else: 1. a copy of it waits in the network; 2. the replica is removed and comes back;
//! 3. the copy removes it again, and with another loss at that moment the group has no quorum. So the request says up to
//! where it counts, and a return is always behind that. Seen in simulation.

use rand::Rng;

use super::barrier::Barrier;
use super::removal::{Coverage, Farewell};
use crate::raft::Group;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::{Member, Membership};
use crate::raft::message::Scope;
use crate::raft::rpc::{Rpc, Sender};
use crate::types::{Index, NodeId, Term};

/// Removal is proposed again each so many times that it asks: somebody may have added the replica again before
/// it has heard from enough that it was removed, and then nobody else says so.
const ASKS_A_PROPOSAL: u32 = 4;

/// What a lost replica knows of the others.
#[derive(Debug, Default)]
pub(in crate::raft) struct Lost {
    /// Who leads, as far as it was heard, and in which term.
    leader: Option<(Term, NodeId)>,
    /// So far was the group when it answered last: up to there a request to be removed counts.
    known: Index,
    /// How often it has asked whether it is gone.
    asks: u32,
    /// The place of a replica that has just noticed its rollback, until the shard takes it.
    rolled_back: Option<Member>,
}

impl Group {
    /// The leader, which has this membership, has proved that the replica lacks what it has acknowledged.
    pub(in crate::raft) fn on_rollback(&mut self, told: &Membership) {
        self.become_follower(self.term(), None);
        let outgoing = told.joint.iter().flat_map(|joint| &joint.outgoing);
        let mut members = told.members.iter().chain(outgoing);
        let place = members.find(|(id, _)| **id == self.node);
        let lost = Lost {
            rolled_back: place.map(|(_, place)| place.clone()),
            ..Lost::default()
        };
        let barrier = Barrier::new(self.rng.random(), None);
        self.lifecycle.become_waiting(barrier, Some(lost));
        self.hear_of(told.configuration().all());
        self.learn_addresses(told);
    }

    /// The place to which the replica returns, if it has just noticed its rollback.
    pub(crate) fn take_rollback(&mut self) -> Option<Member> {
        self.lifecycle.lost_mut()?.rolled_back.take()
    }

    /// Whether who has applied this much may not know of the last return of a lost replica.
    pub(in crate::raft) fn may_have_forgotten(&self, applied: Index) -> bool {
        self.is_lost() && self.barrier().is_none_or(|(_, barrier)| applied < barrier)
    }

    /// All that a lost replica takes of what is said to it.
    pub(in crate::raft) fn on_message_while_lost(&mut self, sender: Sender, rpc: Rpc) {
        let Some(lost) = self.lifecycle.lost_mut() else {
            return;
        };
        let (from, term) = (sender.node, sender.term);
        match rpc {
            _ if rpc.scope() == Scope::Leader
                && lost.leader.is_none_or(|known| known.0 <= term) =>
            {
                lost.leader = Some((term, from));
                self.election.leaderless_ticks = 0;
            }
            Rpc::RemovalNotice(report)
            | Rpc::CommitNotice(report)
            | Rpc::HistoryResponse(report) => {
                self.on_removed(
                    from,
                    term,
                    &report.membership,
                    report.applied,
                    Coverage::Unknown,
                );
            }
            _ => {} // silence is the rule, also for a kind of message that is added later
        }
    }

    /// One step towards a group that goes on without this replica.
    pub(in crate::raft) fn ask_for_removal(&mut self) {
        let (Some(&Lost { leader, known, .. }), Some(&Barrier { question, .. })) =
            (self.lifecycle.lost(), self.lifecycle.barrier())
        else {
            return;
        };
        let others = self.known_others();
        let is_heard = self.election.leaderless_ticks <= 2 * self.limits.election_ticks;
        let leader = leader.filter(|_| is_heard).map(|(_, leader)| leader);
        if self.awaits_barrier() {
            self.ask_for_barrier(others);
            return;
        }
        let Some(to) = self.next_to_ask(leader, &others) else {
            return;
        };
        let lost = self.lifecycle.lost_mut().expect("looked at above");
        let asks = lost.asks;
        lost.asks += 1;
        let is_repeated = asks.is_multiple_of(ASKS_A_PROPOSAL);
        if is_repeated || !self.lifecycle.farewell().is_some_and(Farewell::has_begun) {
            let remove = vec![Change::Remove(self.node)];
            let change = ConfChange {
                expected: Some(known),
                ..ConfChange::new(Transition::Auto, remove)
            };
            self.forward_conf_change(to, question, change);
        }
        if (asks + 1).is_multiple_of(ASKS_A_PROPOSAL) {
            self.ask_for_barrier(others.clone()); // it was refused if the membership has changed since
        }
        for other in others {
            self.send(other, Rpc::MembershipRequest);
        }
    }
}

impl Lost {
    /// The group has named a committed entry.
    pub(in crate::raft) fn on_read_index(&mut self, index: Index) {
        self.known = self.known.max(index);
    }
}
