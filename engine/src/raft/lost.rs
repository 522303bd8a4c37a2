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
//! only from members that have applied all that was committed when this life began, which a leader's read
//! index tells (thesis §6.4): they know its last return.
//!
//! Nor may its request outlive it. Else: 1. a copy of it waits in the network; 2. the replica is removed and comes back;
//! 3. the copy removes it again, and with another loss at that moment the group has no quorum. So the request says up to
//! where it counts, and a return is always behind that. Seen in simulation.

use std::collections::BTreeSet;

use rand::Rng;

use super::Group;
use super::conf_change::{Change, ConfChange, Transition};
use super::life::Life;
use super::membership::{Member, Membership};
use super::message::{Envelope, Message, Scope};
use super::removal::{Coverage, Farewell};
use crate::types::{HardState, Index, NodeId, Term};

/// Removal is proposed again each so many times that it asks: somebody may have added the replica again before
/// it has heard from enough that it was removed, and then nobody else says so.
const ASKS_A_PROPOSAL: u32 = 4;

/// What a lost replica knows of the others.
#[derive(Debug)]
pub(super) struct Lost {
    /// Who leads, as far as it was heard, and in which term.
    leader: Option<(Term, NodeId)>,
    /// The number of the question for the barrier: answers to another life's are none.
    request: u64,
    /// All that was committed when this life of the replica began is at or before this.
    barrier: Option<Index>,
    /// So far was the group when it answered last: up to there a request to be removed counts.
    known: Index,
    /// How often it has asked whether it is gone.
    asks: u32,
    /// The place of a replica that has just noticed its rollback, until the shard takes it.
    rolled_back: Option<Member>,
}

impl Group {
    /// The leader, which has this membership, has proved that the replica lacks what it has acknowledged.
    pub(super) fn on_rollback(&mut self, told: &Membership) {
        self.become_follower(self.term(), None);
        let outgoing = told.joint.iter().flat_map(|joint| &joint.outgoing);
        let mut members = told.members.iter().chain(outgoing);
        let place = members.find(|(id, _)| **id == self.node);
        self.life = Life::given_up(Lost {
            rolled_back: place.map(|(_, place)| place.clone()),
            ..Lost::new(self.rng.random())
        });
        self.hear_of(told.configuration().all());
        self.learn_addresses(told);
    }

    /// The place to which the replica returns, if it has just noticed its rollback.
    pub(crate) fn take_rollback(&mut self) -> Option<Member> {
        self.life.lost_mut()?.rolled_back.take()
    }

    /// The term and vote that outlive the replica.
    ///
    /// A lost replica may have forgotten its term, so it takes that of the members that have confirmed its removal. Otherwise:
    /// 1. it returns, and takes a snapshot from before its removal for one of a later term;
    /// 2. it votes by that membership, without the entries that it has acknowledged.
    pub(crate) fn lasting_state(&self) -> HardState {
        let farewell = self.life.farewell().filter(|_| self.is_lost());
        let term = farewell.map_or(self.term(), |told| told.term.max(self.term()));
        HardState {
            term,
            vote: self.hard_state.vote.filter(|_| term == self.term()),
            commit: Index::ZERO,
        }
    }

    /// Whether who has applied this much may not know of the last return of a lost replica.
    pub(super) fn may_have_forgotten(&self, applied: Index) -> bool {
        let lost = self.life.lost();
        lost.is_some_and(|lost| lost.barrier.is_none_or(|barrier| applied < barrier))
    }

    /// All that a lost replica takes of what is said to it.
    pub(super) fn on_message_while_lost(&mut self, envelope: Envelope) {
        let Some(lost) = self.life.lost_mut() else {
            return;
        };
        let Envelope { from, term, .. } = envelope;
        match envelope.message {
            ref message
                if message.scope() == Scope::Leader
                    && lost.leader.is_none_or(|known| known.0 <= term) =>
            {
                lost.leader = Some((term, from));
                self.silence = 0;
            }
            Message::ReadIndexResponse { request, index } => {
                if request == lost.request
                    && let Some(index) = index
                {
                    lost.barrier.get_or_insert(index);
                    lost.known = lost.known.max(index);
                }
            }
            Message::Removed {
                membership,
                applied,
            } => self.on_removed(from, term, &membership, applied, Coverage::Unknown),
            _ => {} // silence is the rule, also for a kind of message that is added later
        }
    }

    /// One step towards a group that goes on without this replica.
    pub(super) fn ask_for_removal(&mut self) {
        let Some(&Lost {
            leader,
            request,
            barrier,
            known,
            ..
        }) = self.life.lost()
        else {
            return;
        };
        let others = self.known_others();
        let is_heard = self.silence <= 2 * self.limits.election_ticks;
        let leader = leader.filter(|_| is_heard).map(|(_, leader)| leader);
        if barrier.is_none() {
            self.ask_how_far(request, &others);
            return;
        }
        let Some(to) = self.next_to_ask(leader, &others) else {
            return;
        };
        let lost = self.life.lost_mut().expect("looked at above");
        let asks = lost.asks;
        lost.asks += 1;
        let is_repeated = asks.is_multiple_of(ASKS_A_PROPOSAL);
        if is_repeated || !self.life.farewell().is_some_and(Farewell::has_begun) {
            let remove = vec![Change::Remove(self.node)];
            let change = ConfChange {
                expected: Some(known),
                ..ConfChange::new(Transition::Auto, remove)
            };
            self.forward_conf_change(to, request, change);
        }
        if (asks + 1).is_multiple_of(ASKS_A_PROPOSAL) {
            self.ask_how_far(request, &others); // it was refused if the membership has changed since
        }
        for other in others {
            self.send(other, Message::AmIMember);
        }
    }

    /// Only the leader answers, and nobody says who leads to one who is no member any more.
    fn ask_how_far(&mut self, request: u64, others: &BTreeSet<NodeId>) {
        for &other in others {
            let question = Envelope {
                term: Term::ZERO, // else it would say that this replica knows no newer one
                ..self.envelope(other, Message::ReadIndex { request })
            };
            self.effects().send.push(question);
        }
    }
}

impl Lost {
    pub(super) fn new(request: u64) -> Self {
        Self {
            leader: None,
            request,
            barrier: None,
            known: Index::ZERO,
            asks: 0,
            rolled_back: None,
        }
    }
}
