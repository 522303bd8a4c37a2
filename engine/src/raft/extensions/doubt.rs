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
use crate::raft::message::Message;
use crate::types::{Index, Term};

/// The state of a replica in doubt.
#[derive(Debug)]
pub(in crate::raft) struct Doubt {
    /// The random number of this doubt. A response with another number was meant for an earlier doubt, or an earlier process.
    nonce: u64,
    /// Whether the only cause is that the replica was created blank.
    is_founding: bool,
    /// The newest barrier that a leader has named.
    barrier: Option<(Term, Index)>,
    inquiry: Inquiry,
}

impl Doubt {
    /// Returns the doubt of a replica with this certainty, if it has one.
    pub(in crate::raft) fn new(certainty: Certainty, nonce: u64) -> Option<Box<Self>> {
        let is_founding = match certainty {
            Certainty::Sure => return None,
            Certainty::Founding => true,
            Certainty::InDoubt => false,
        };
        Some(Box::new(Self {
            nonce,
            is_founding,
            barrier: None,
            inquiry: Inquiry::default(),
        }))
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
            nonce: self.nonce,
            response: Box::new(message),
        }
    }
}

impl Group {
    /// Returns whether the replica remembers all its promises.
    pub fn certainty(&self) -> Certainty {
        match &self.doubt {
            None => Certainty::Sure,
            Some(doubt) if doubt.is_founding => Certainty::Founding,
            Some(_) => Certainty::InDoubt,
        }
    }

    /// Puts the replica into doubt, because its node has found that it runs on an older copy of its data.
    pub(in crate::raft) fn on_rollback(&mut self) {
        if self.is_stopped() || self.certainty() == Certainty::InDoubt {
            return;
        }
        self.history.needs_write = true;
        if let Some(barrier) = self.lifecycle.barrier_mut() {
            barrier.position = None; // A joining replica counts for nothing until it has a new one.
            return;
        }
        self.become_follower(self.term(), None);
        self.doubt = Doubt::new(Certainty::InDoubt, self.rng.random());
        self.ask_voters();
    }

    /// Records the barrier that the leader of `term` has named.
    pub(in crate::raft) fn on_barrier_in_doubt(&mut self, nonce: u64, term: Term, index: Index) {
        if let Some(doubt) = self.doubt.as_mut().filter(|doubt| doubt.nonce == nonce)
            && doubt.barrier.is_none_or(|(known, _)| known < term)
        {
            doubt.barrier = Some((term, index));
        }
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
            self.end_doubt();
        }
    }

    fn end_doubt(&mut self) {
        assert!(self.doubt.take().is_some(), "only a doubt can end");
        self.history.needs_write = true;
    }
}

#[cfg(test)]
mod tests;
