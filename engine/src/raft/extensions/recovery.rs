//! Quorum recovery: an operator shrinks a group that has permanently lost its quorum to the remaining members, the **survivors**.
//! All other members are the **lost** members, even if their nodes still run.
//!
//! This is outside Raft's guarantees. Entries that only the lost members had are gone, even if they were committed. Lost members
//! that return with their old data may form a second group. A recovery therefore runs only at an operator's request, on the
//! survivor with the most complete log:
//!
//! 1. The replica campaigns in a term that no lost member can have reached ([`TERM_LEAP`]). It needs the votes of all survivors.
//!    These votes prove that no survivor has a more complete log. A pre-vote comes first, so that a hopeless recovery changes no term.
//! 2. The replica leads without a quorum, and commits an entry when all survivors have it. It sends only to survivors, accepts no
//!    proposals, and can confirm no reads.
//! 3. It removes the lost members one at a time, with ordinary configuration changes. Each survivor thus reaches the same
//!    membership through the log, and a lagging one catches up as usual.
//! 4. The normal rules apply again as soon as the survivors are a quorum of the shrinking membership. That quorum commits the
//!    remaining removals. For example, two survivors of five voters are a quorum after two removals, and the third is a normal one.
//!
//! The recovery keeps every entry that a survivor knows to be committed, because a survivor refuses a candidate that lacks one.
//!
//! The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `recovery/preconditions.rs` | The reasons to refuse a recovery |
//! | `recovery/election.rs` | The campaign among the survivors (step 1) |
//! | `recovery/survivor.rs` | A survivor's refusal of a candidate that lacks committed entries |
//! | `recovery/leader.rs` | The commits and the removals (steps 2 to 4) |

mod election;
mod leader;
mod preconditions;
mod survivor;

use std::collections::BTreeSet;

pub use self::preconditions::{RecoveryRefusal, Seen};

use crate::raft::{Group, Role};
use crate::types::{NodeId, Term};

/// The number of terms by which a quorum recovery advances the term.
///
/// Lost members that still run can advance by one term in each election timeout. They need more than a day to cover this distance.
pub const TERM_LEAP: u64 = 1 << 20;

/// Election timeouts for which a recovery waits for a survivor's response.
const SURVIVOR_TIMEOUTS: u32 = 10;

/// Returns the number of quorum recoveries before a term. Each one advances the term by [`TERM_LEAP`].
pub(in crate::raft) fn recovery_count(term: Term) -> u64 {
    term.0 / TERM_LEAP
}

impl Group {
    /// Returns the survivors, while this replica is recovering the group.
    pub(in crate::raft) fn survivors(&self) -> Option<&BTreeSet<NodeId>> {
        match &self.role {
            Role::PreCandidate(candidate) | Role::Candidate(candidate) => {
                candidate.survivors.as_ref()
            }
            Role::Leader(leader) => leader.survivors.as_ref(),
            Role::Follower => None,
        }
    }

    /// Whether this replica's recovery excludes that node. The replica ignores such a node's messages, to prevent this sequence:
    ///
    /// 1. The replica rejects a lost member's message, and so reveals the new term to the lost members.
    /// 2. These members elect a leader in a higher term.
    /// 3. That leader deposes the survivors' leader.
    pub(in crate::raft) fn own_recovery_excludes(&self, node: NodeId) -> bool {
        let survivors = self.survivors();
        survivors.is_some_and(|survivors| !survivors.contains(&node))
    }

    /// Whether this replica ignores a peer in `term`, because that term predates a recovery.
    ///
    /// A follower can still list the lost members: it may be joining, or may not have applied their removal. Its response would tell
    /// them the new term, with the result that [`Self::own_recovery_excludes`] describes.
    ///
    /// A replica that has only voted in the recovery ignores members too, until it has [withdrawn](Self::withdraw_recovery_vote) that vote.
    pub(in crate::raft) fn hides_term_from(&self, peer: NodeId, term: Term) -> bool {
        // The candidate of a recovery hears only its survivors.
        let may_back_recovery =
            || self.survivors().is_none() && (self.vote().is_some() || !self.is_term_durable());
        recovery_count(term) < recovery_count(self.term())
            && (self.excludes_for_good(peer, term) || may_back_recovery())
    }

    /// Whether a recovery may have succeeded without this peer, whose term predates it.
    fn excludes_for_good(&self, peer: NodeId, term: Term) -> bool {
        let has_heard_leader =
            self.leader.is_some() || recovery_count(term) < recovery_count(self.log.last_term());
        !self.configuration.contains(peer) || self.must_join() || has_heard_leader
    }

    /// Enters the next term, if a member from before a recovery has sent a message, and the recovery's candidate has gone silent.
    ///
    /// The recovery may have failed, and its lost members may then need this replica's vote. A recovery commits only what each survivor
    /// holds, so it can no longer succeed once this replica has left its term. The replica may then tell its term to any member.
    pub(in crate::raft) fn withdraw_recovery_vote(&mut self, peer: NodeId, term: Term) {
        // The candidate repeats its request at each tick, and each grant resets the election timer.
        let is_candidate_silent = self.election.elapsed >= self.limits.election_ticks / 2;
        if self.vote().is_some()
            && is_candidate_silent
            && self.survivors().is_none()
            && !self.excludes_for_good(peer, term)
        {
            self.become_follower(self.term().next(), None);
        }
    }

    fn is_term_durable(&self) -> bool {
        self.writes.hard_state.term == self.term() && self.writes.pending.is_empty()
    }
}
