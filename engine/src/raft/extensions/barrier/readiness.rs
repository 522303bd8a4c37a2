//! A leader's check that a configuration change leaves enough replicas that can vote. `can_issue_barriers_for` is the entry point.
//!
//! A new replica has an empty log, but an earlier replica on its node may have acknowledged entries. The new replica therefore votes
//! only after it has received a **barrier**: a log index by which it recognises candidates that may lack those entries (see the parent
//! module). A voter is **ready** if it can vote without waiting for a barrier.
//!
//! The group issues a barrier in one of two ways:
//!
//! - The leader confirms its commit index with a quorum of ready voters, as for a linearizable read.
//! - A voter that is part of every quorum, such as one of two voters, issues the barrier alone.
//!
//! If neither way were possible, the new voters would wait forever, so a leader refuses a change that could lead to that state. For
//! example, A leads the voters {A, B}, and B is not ready. A then refuses to add a third voter C that is not ready either: the only
//! ready voter, A, would be no quorum, and B and C would be a quorum without A.
//!
//! A **witness** is a voter that stores no data. Unlike other voters, it gets its barrier before it asks to join.

use crate::raft::membership::Configuration;
use crate::raft::progress::Progress;
use crate::raft::{Group, Role};
use crate::types::NodeId;

impl Group {
    /// Whether this leader knows that `voter`, a voter of `configuration`, is ready. That holds for:
    ///
    /// - The leader itself.
    /// - A peer that has stored the configuration change that made it a member.
    /// - A witness that has asked to join, if `configuration` adds no other voter and no present voter is joining. A witness asks only
    ///   once it has stored its barrier.
    ///
    /// That join request may be stale: the witness's node may have replaced its replica since, and the new replica has no barrier. The
    /// present voters must then be enough to issue one, which explains the two conditions. Otherwise:
    ///
    /// 1. The leader of {A, B, C} adds the witness W while C is joining.
    /// 2. W's replica is replaced. C restarts, and forgets its barrier.
    /// 3. A and B are no quorum of the four, so neither C nor W gets a barrier.
    fn is_known_ready_to_vote(&self, voter: NodeId, configuration: &Configuration) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        if self.is_in_doubt(voter) {
            return false; // It confirms no read, and so no barrier.
        }
        // Test scenarios can add voters that skip the joining protocol.
        #[cfg(feature = "scenarios")]
        if self.has_blank_voters {
            return true;
        }
        let added_voters = configuration.voters.difference(&self.configuration.voters);
        let is_only_added_voter = added_voters.eq([&voter]);
        let is_witness = configuration.witnesses.contains(&voter);
        let progress = leader.peers.get(&voter);
        let has_asked_to_join = leader.join_rounds.contains_key(&voter);
        let is_joining =
            |peer: &Progress| peer.state_missing.is_some() && !peer.holds_own_addition();
        let has_joining_voter = || {
            leader
                .peers
                .iter()
                .any(|(&id, peer)| self.configuration.votes(id) && is_joining(peer))
        };
        voter == self.node
            || progress.is_some_and(Progress::holds_own_addition)
            || (is_witness && is_only_added_voter && has_asked_to_join && !has_joining_voter())
    }

    /// Whether each new voter can get its barrier, both while the change to `next` is pending and afterwards.
    ///
    /// A change that leaves the voters as they are is always allowed. Any other change must meet three conditions:
    ///
    /// 1. The present configuration has a quorum of ready voters. That quorum confirms barriers while the change is pending. The second
    ///    way to issue a barrier may fail then, because it needs a voter that is part of every quorum of both configurations.
    /// 2. `next` has a ready voter with data. The leader sends each entry to such voters before it sends it to the witnesses. Without
    ///    such a voter, the witnesses would get no entries, and no read or barrier could be confirmed.
    /// 3. `next` allows one of the two ways: it has a quorum of ready voters, or a ready voter with data is part of every quorum.
    pub(in crate::raft) fn can_issue_barriers_for(&self, next: &Configuration) -> bool {
        let has_ready_quorum = |configuration: &Configuration| {
            configuration.has_quorum_of(|id| self.is_known_ready_to_vote(id, configuration))
        };
        // `may_lead` is true for each voter that is not a witness.
        let mut ready_data_voters = next.all();
        ready_data_voters.retain(|&id| next.may_lead(id) && self.is_known_ready_to_vote(id, next));
        // A voter issues a barrier alone only if the group has recorded the id of its data directory (its incarnation). The change
        // itself records that of this leader.
        let is_recorded = |id| {
            self.incarnation == 0
                || id == self.node
                || self.membership.incarnations.contains_key(&id)
        };
        let issues_alone = |id| next.is_in_every_quorum(id) && is_recorded(id);
        // Conditions 2 and 3: `any` is false if no voter with data is ready.
        let has_barriers_afterwards = ready_data_voters
            .iter()
            .any(|&id| has_ready_quorum(next) || issues_alone(id));
        // The halves are the two voter sets of a joint configuration.
        let has_same_voters = next.halves() == self.configuration.halves();
        has_same_voters || (has_ready_quorum(&self.configuration) && has_barriers_afterwards)
    }
}
