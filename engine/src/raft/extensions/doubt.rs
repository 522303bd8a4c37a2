//! A replica **in doubt**: one that may have forgotten a vote or an acknowledged entry.
//!
//! Raft assumes that a disk keeps each promise. A blank replica, a cut log and an older copy of a volume all break that assumption:
//!
//! 1. A and B commit an entry while C is down.
//! 2. B forgets the entry, and A fails.
//! 3. B elects C, and the entry is lost.
//!
//! One rule prevents that: **a quorum is a majority of sure voters, or all voters.** A majority of sure voters overlaps each earlier
//! quorum in a voter that remembers. All voters include such a voter too, unless a whole quorum has forgotten.
//!
//! A replica in doubt follows a leader and votes as usual, but marks its responses ([`Message::InDoubt`]). Its doubt ends in place:
//!
//! 1. The leader hears of the doubt, and appends an empty entry. That entry is the replica's **barrier**.
//! 2. A quorum commits the barrier.
//! 3. The replica holds the barrier, and learns of its commit. It is sure again.
//!
//! The barrier follows each entry that the replica can have acknowledged. It also ends each election in which the replica can have voted:
//! the candidate's log lacks the barrier, so the quorum that holds it refuses its votes. A confirmed commit index would not do that.
//!
//! # Newcomers
//!
//! A **newcomer** has begun without a log in a running group: by a join, or after a wipe or a repair. It is in doubt too, because its
//! node may have been a member before. Unlike other replicas in doubt, it has certainly forgotten what that member knew. The votes of all
//! voters therefore count with a newcomer's only if each quorum has a sure voter. Otherwise:
//!
//! 1. K is down while the group {J, K, L} moves to other nodes.
//! 2. The group moves back to J and L, which make empty replicas.
//! 3. K returns with its old configuration. J and L elect it, and the group has two histories.
//!
//! | Part | Subject |
//! |---|---|
//! | `doubt/counting.rs` | The rule of quorums, for votes and commits |
//! | `doubt/peers.rs` | The leader's record of a peer in doubt, and its barrier |
//! | `doubt/inquiry.rs` | The questions to the other voters, which end the doubt of a new group, and an operator's order to wait no longer |

mod counting;
mod inquiry;
mod peers;

use rand::RngExt;

use self::inquiry::Inquiry;
pub(in crate::raft) use self::peers::PeerDoubt;
use crate::description::Certainty;
use crate::raft::Group;
use crate::raft::message::{DoubtMark, Message};
use crate::types::{Index, Term};

/// The state of a replica in doubt.
#[derive(Debug)]
pub(in crate::raft) struct Doubt {
    /// The random number of this doubt. A response with another number was meant for an earlier doubt, or an earlier process.
    nonce: u64,
    /// The cause of the doubt. It is never [`Certainty::Sure`].
    certainty: Certainty,
    /// The newest barrier that a leader has named.
    barrier: Option<(Term, Index)>,
    inquiry: Inquiry,
}

impl Doubt {
    /// Returns the doubt of a replica with this certainty, if it has one.
    pub(in crate::raft) fn new(certainty: Certainty, nonce: u64) -> Option<Box<Self>> {
        (certainty != Certainty::Sure).then(|| {
            Box::new(Self {
                nonce,
                certainty,
                barrier: None,
                inquiry: Inquiry::default(),
            })
        })
    }

    fn is_founding(&self) -> bool {
        self.certainty == Certainty::Founding
    }

    fn to_mark(&self) -> DoubtMark {
        DoubtMark {
            nonce: self.nonce,
            is_newcomer: self.certainty == Certainty::Newcomer,
        }
    }

    /// Marks an outgoing message, if its receiver would count it for a quorum.
    pub(in crate::raft) fn mark(&self, mut message: Message) -> Message {
        if let Message::HeartbeatResponse { read_round } = &mut message {
            *read_round = 0; // This round confirms no read.
        }
        if !message.counts_for_quorum() {
            return message;
        }
        Message::InDoubt {
            mark: self.to_mark(),
            response: Box::new(message),
        }
    }
}

impl Group {
    /// Returns whether the replica remembers all its promises.
    pub fn certainty(&self) -> Certainty {
        (self.doubt.as_ref()).map_or(Certainty::Sure, |doubt| doubt.certainty)
    }

    /// Returns what the replica tells its peers of its doubt.
    pub(in crate::raft) fn doubt_mark(&self) -> Option<DoubtMark> {
        self.doubt.as_ref().map(|doubt| doubt.to_mark())
    }

    /// Puts the replica into doubt, because its node has found that it runs on an older copy of its data.
    pub(in crate::raft) fn on_rollback(&mut self) {
        // A running doubt began after the node's start, and so covers the rollback.
        let is_covered = matches!(self.certainty(), Certainty::InDoubt | Certainty::Newcomer);
        if self.is_stopped() || is_covered {
            return;
        }
        self.history.needs_write = true;
        self.become_follower(self.term(), None);
        self.doubt = Doubt::new(Certainty::InDoubt, self.rng.random());
        self.ask_voters();
    }

    /// Records the barrier that the leader of `term` has named.
    pub(in crate::raft) fn on_barrier(&mut self, nonce: u64, term: Term, index: Index) {
        if let Some(doubt) = self.doubt.as_mut().filter(|doubt| doubt.nonce == nonce)
            && doubt.barrier.is_none_or(|(known, _)| known < term)
        {
            doubt.barrier = Some((term, index));
        }
    }

    /// Returns the barrier that the leader of the current term has named.
    pub(in crate::raft) fn barrier_in_term(&self) -> Option<Index> {
        let (term, index) = self.doubt.as_ref()?.barrier?;
        (term == self.term()).then_some(index)
    }

    /// Ends the doubt if the barrier is committed. Called after each input.
    ///
    /// The committed entry must be of the barrier's term, because a later leader may have put another entry in the barrier's place.
    pub(in crate::raft) fn end_doubt_at_barrier(&mut self) {
        let Some((term, index)) = self.doubt.as_ref().and_then(|doubt| doubt.barrier) else {
            return;
        };
        let commit = self.log.commit();
        if commit >= index && self.log.term(commit) == Some(term) && !self.is_stopped() {
            // The replica may have forgotten a promise to grant no vote, on which the leader's lease still rests.
            self.election.promise_elapsed = 0;
            let waiting_leader = (self.leader).filter(|&leader| {
                leader != self.node
                    && term == self.term()
                    && self.certainty() == Certainty::Newcomer
            });
            self.end_doubt();
            if let Some(leader) = waiting_leader {
                self.acknowledge_up_to(leader, index); // The leader may then rely on this voter alone.
            }
            if !self.log.needs_or_restores_snapshot() {
                self.continue_join(); // a learner or a new witness may now get its vote
            }
        }
    }

    pub(in crate::raft) fn end_doubt(&mut self) {
        assert!(self.doubt.take().is_some(), "only a doubt can end");
        assert!(!self.must_join(), "only a replica with a log is sure");
        self.history.needs_write = true;
    }
}

#[cfg(test)]
mod tests;
