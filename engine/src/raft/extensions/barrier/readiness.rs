//! The check that each voter that a configuration change adds can get its barrier.
//!
//! A **barrier** is a log index that a candidate must have reached to get the vote of a joining replica.
//!
//! If no voter is part of every quorum, barriers need a quorum of replicas that can already vote. A leader refuses a configuration
//! change that would leave no such quorum.

use crate::raft::membership::Configuration;
use crate::raft::progress::Progress;
use crate::raft::{Group, Role};
use crate::types::NodeId;

impl Group {
    /// Whether this leader knows that `voter`, a voter of `configuration`, is *ready*: it can vote without a further barrier.
    ///
    /// These voters are ready:
    ///
    /// - The leader itself.
    /// - A peer that has replicated the change that added it.
    /// - A witness whose latest join request says that it has a barrier, if it is the only voter that `configuration` adds.
    ///
    /// The witness's request may be a stale one, from an earlier replica on the same node. The present replica then still needs a
    /// barrier. The witness must be the only new voter, so that the existing voters remain able to confirm that barrier.
    fn is_known_ready_to_vote(&self, voter: NodeId, configuration: &Configuration) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        // Test scenarios can add voters that skip the joining protocol.
        #[cfg(feature = "scenarios")]
        if self.has_blank_voters {
            return true;
        }
        let added_voters = configuration.voters.difference(&self.configuration.voters);
        let is_only_added_voter = added_voters.eq([&voter]);
        let is_witness = configuration.witnesses.contains(&voter);
        let progress = leader.peers.get(&voter);
        let join_round = leader.join_rounds.get(&voter); // the leader's record of the node's join request
        let has_reported_barrier = join_round.is_some_and(|round| !round.lacks_barrier);
        voter == self.node
            || progress.is_some_and(Progress::holds_own_addition)
            || (is_witness && is_only_added_voter && has_reported_barrier)
    }

    /// Whether each new voter can get its barrier, both while the change to `next` is pending and afterwards.
    ///
    /// A change that leaves the voters as they are is always allowed. Any other change must meet three conditions
    /// (`is_known_ready_to_vote` defines *ready*):
    ///
    /// 1. The present configuration has a quorum of ready voters. A voter that is part of every quorum is not enough here, because the
    ///    pending change may keep it from issuing barriers on its own (`issue_barrier_without_quorum`).
    /// 2. `next` has a ready voter with data, which means one that is not a witness. Without such a voter, a leader sends no entries
    ///    to the witnesses, and cannot confirm a read or a barrier.
    /// 3. `next` has a quorum of ready voters, or one ready voter with data is part of every quorum of `next`.
    pub(in crate::raft) fn can_issue_barriers_for(&self, next: &Configuration) -> bool {
        let has_ready_quorum = |configuration: &Configuration| {
            configuration.has_quorum_of(|id| self.is_known_ready_to_vote(id, configuration))
        };
        // `may_lead` is true for each voter that is not a witness.
        let mut ready_data_voters = next.all();
        ready_data_voters.retain(|&id| next.may_lead(id) && self.is_known_ready_to_vote(id, next));
        // Conditions 2 and 3: `any` is false if no voter with data is ready.
        let has_barriers_afterwards = ready_data_voters
            .iter()
            .any(|&id| has_ready_quorum(next) || next.is_in_every_quorum(id));
        let has_same_voters = next.halves() == self.configuration.halves();
        has_same_voters || (has_ready_quorum(&self.configuration) && has_barriers_afterwards)
    }
}
