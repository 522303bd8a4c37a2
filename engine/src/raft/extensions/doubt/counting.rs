//! The rule of quorums: a majority of sure voters, or all voters.
//!
//! "All voters" include those of each configuration change that is in the log, and not applied yet. Otherwise:
//!
//! 1. A and B commit the addition of C. A has not applied it.
//! 2. B and C commit further entries, and B forgets them.
//! 3. A and B are all voters of A's configuration. They elect A, and overwrite the entries that C still has.

use std::collections::BTreeSet;

use crate::raft::membership::Configuration;
use crate::raft::quorum::{VoteResult, joint_index};
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// Returns the voters of the applied configuration, and of each later one in the log.
    pub(in crate::raft) fn all_voters(&self) -> BTreeSet<NodeId> {
        let mut voters = self.applied_voters().collect::<BTreeSet<_>>();
        for (_, next) in self.logged_configurations() {
            voters.extend(next.voters);
        }
        voters
    }

    fn applied_voters(&self) -> impl Iterator<Item = NodeId> {
        self.configuration.halves().into_iter().flatten().copied()
    }

    /// Whether the word of all voters is a quorum, in view of the [newcomers](super#newcomers) among them.
    fn do_all_voters_count(&self) -> bool {
        // An operator has chosen the survivors of a quorum recovery.
        if self.survivors().is_some()
            || !self.all_voters().into_iter().any(|id| self.is_newcomer(id))
        {
            return true;
        }
        let lacks_sure_voter = |it: &Configuration| it.has_quorum_of(|id| self.is_in_doubt(id));
        !lacks_sure_voter(&self.configuration)
            && !(self.logged_configurations()).any(|(_, next)| lacks_sure_voter(&next))
    }

    /// Whether a leader may change the voters to `next`. The voters that have the log must be able to admit the others:
    ///
    /// - Each quorum has one of them. Newcomers would otherwise never count.
    /// - One of them has data, because a witness gets each entry after such a voter.
    ///
    /// A voter counts as a newcomer until it has acknowledged its own addition, because its node may replace the replica until then.
    /// It must also have stored the end of its doubt, because a restart would otherwise leave the new voters without a sure one.
    pub(in crate::raft) fn can_admit_newcomers_of(&self, next: &Configuration) -> bool {
        #[cfg(feature = "scenarios")]
        if self.has_blank_voters {
            return true;
        }
        let is_established = |id| {
            let mut peers = self.progress();
            !self.is_newcomer(id)
                && !self.may_restart_as_newcomer(id)
                && (id == self.node
                    || peers.any(|(at, peer)| at == id && peer.holds_own_addition()))
        };
        let has_established_data =
            (next.all().into_iter()).any(|id| next.may_lead(id) && is_established(id));
        next.halves() == self.configuration.halves()
            || (has_established_data && !next.has_quorum_of(|id| !is_established(id)))
    }

    /// Whether this replica knows of a doubt that an election must allow for: its own, or that of a voter in its campaign.
    pub(in crate::raft) fn campaigns_in_doubt(&self) -> bool {
        let has_unsure_vote = match &self.role {
            Role::PreCandidate(candidate) | Role::Candidate(candidate) => {
                !candidate.doubts.is_empty()
            }
            Role::Follower | Role::Leader(_) => false,
        };
        self.doubt.is_some() || has_unsure_vote
    }

    /// Whether a doubt may make this replica's campaign depend on the node, which need not be a member yet.
    pub(in crate::raft) fn needs_vote_of(&self, node: NodeId) -> bool {
        self.campaigns_in_doubt() && self.all_voters().contains(&node)
    }

    /// Turns the result of a count that has included the votes in doubt into the true one.
    pub(in crate::raft) fn discount_votes_in_doubt(&mut self, result: VoteResult) -> VoteResult {
        let (Role::PreCandidate(candidate) | Role::Candidate(candidate)) = &self.role else {
            return result;
        };
        if result != VoteResult::Won || !self.campaigns_in_doubt() {
            return result;
        }
        let has_granted = |id| candidate.votes.get(&id) == Some(&true);
        let has_sure_majority = self
            .configuration
            .has_quorum_of(|id| has_granted(id) && !self.is_in_doubt(id));
        let voters = self.all_voters();
        let has_all = !self.log.has_unscanned_entries() && voters.iter().all(|&id| has_granted(id));
        if has_sure_majority || (has_all && self.do_all_voters_count()) {
            return VoteResult::Won;
        }
        // A campaign begins with the applied voters. The future ones are asked once only their votes are missing.
        if self.applied_voters().all(has_granted) {
            let unasked = voters.into_iter();
            let unasked =
                unasked.filter(|id| *id != self.node && !candidate.votes.contains_key(id));
            for voter in unasked.collect::<Vec<_>>() {
                self.request_vote(voter, /* transfer */ false);
            }
        }
        VoteResult::Pending
    }

    /// Returns the highest index that a leader may commit, in view of the doubts. `matched` returns a member's match index.
    ///
    /// As for any commit, the quorum must hold an entry of the leader's term (Raft §5.4.2).
    pub(in crate::raft) fn commit_limit_of_doubts(
        &self,
        matched: &impl Fn(NodeId) -> Index,
    ) -> Index {
        let in_own_term = |index: &Index| self.log.term(*index) == Some(self.term());
        let if_sure = |id| {
            if self.is_in_doubt(id) {
                Index::ZERO
            } else {
                matched(id)
            }
        };
        let on_sure_majority = joint_index(self.configuration.halves(), if_sure);
        let on_all = self.lowest_of(self.applied_voters(), matched);
        // A pending change needs only the applied voters. Until it is committed, no leader of the next configuration exists.
        let limit_of_change = self.pending_configuration().map_or(on_all, |(index, _)| {
            index.max(self.lowest_of(self.all_voters(), matched))
        });
        let on_all = Some(on_all).filter(|index| in_own_term(index) && self.do_all_voters_count());
        let on_all = on_all.map(|index| index.min(limit_of_change));
        on_sure_majority
            .filter(in_own_term)
            .max(on_all)
            .unwrap_or_default()
    }

    /// Whether a leader has a quorum among the members for which `is_included` holds.
    pub(in crate::raft) fn has_quorum_despite_doubts(
        &self,
        is_included: impl Fn(NodeId) -> bool,
    ) -> bool {
        let is_sure = |id| is_included(id) && !self.is_in_doubt(id);
        let mut voters = self.applied_voters();
        self.configuration.has_quorum_of(is_sure)
            || (self.configuration.has_quorum_of(&is_included)
                && voters.all(|id| is_included(id) || self.own_recovery_excludes(id))
                && self.do_all_voters_count())
    }

    /// Returns the lowest match index of these voters. A quorum recovery has given up its lost members, so they do not count.
    fn lowest_of(
        &self,
        voters: impl IntoIterator<Item = NodeId>,
        matched: &impl Fn(NodeId) -> Index,
    ) -> Index {
        let voters = voters.into_iter();
        let remaining = voters.filter(|&id| !self.own_recovery_excludes(id));
        remaining.map(matched).min().unwrap_or_default()
    }
}
