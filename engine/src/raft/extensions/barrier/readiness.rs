//! A leader's check that a configuration change leaves enough replicas that can vote. `can_issue_barriers_for` is the entry point.
//!
//! A new replica has an empty log, but an earlier replica on its node may have acknowledged entries. The new replica therefore votes
//! only after the group has issued it a **barrier**: a log index that covers those entries. A candidate must have reached that index
//! to get the replica's vote. A voter is **ready** if it can vote without waiting for a barrier.
//!
//! A barrier is issued in one of two ways:
//!
//! - The leader confirms its commit index with a quorum of ready voters, as for a linearizable read.
//! - A voter that is part of every quorum, such as one of two voters, issues the barrier alone.
//!
//! If neither way were possible, the new voters would wait forever. A leader refuses a change that could lead to that state.
//!
//! A **witness** is a voter that stores no data. Unlike other voters, it gets its barrier before it is added.

use crate::raft::membership::Configuration;
use crate::raft::progress::Progress;
use crate::raft::{Group, Role};
use crate::types::NodeId;

impl Group {
    /// Whether this leader knows that `voter`, a voter of `configuration`, is ready. That holds for:
    ///
    /// - The leader itself.
    /// - A peer that has stored the configuration change that added it.
    /// - A witness whose latest join request reports a barrier, if `configuration` adds no other voter.
    ///
    /// The last case is limited to one new voter, because the request may come from an earlier replica on the witness's node. The
    /// present replica then still needs a barrier, and the existing voters must be enough to confirm it.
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
    /// A change that leaves the voters as they are is always allowed. Any other change must meet three conditions:
    ///
    /// 1. The present configuration has a quorum of ready voters. A voter that is part of every present quorum is not enough: it issues
    ///    a barrier alone only if it is also part of every quorum of the pending change (`issue_barrier_without_quorum`).
    /// 2. `next` has a ready voter that is not a witness. Otherwise the witnesses get no entries, because they get each entry only after
    ///    the voters with data. No read or barrier could then be confirmed.
    /// 3. `next` has a quorum of ready voters, or a voter from condition 2 is part of every quorum of `next`.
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
        // The halves are the two voter sets of a joint configuration.
        let has_same_voters = next.halves() == self.configuration.halves();
        has_same_voters || (has_ready_quorum(&self.configuration) && has_barriers_afterwards)
    }
}
