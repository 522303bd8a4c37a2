//! The rule that a witness receives an entry after the voters with data.
//!
//! A *witness* is a voter that stores only entry headers and cannot lead. A *voter with data* is any other voter
//! (`Configuration::may_lead`).

use crate::raft::membership::Configuration;
use crate::raft::{Group, Role};
use crate::types::Index;

impl Group {
    /// Returns the last index that may be sent to witnesses.
    ///
    /// A witness must not get ahead of the followers with data. Otherwise:
    ///
    /// 1. A group has two voters with data and a witness. The leader sends an entry to both peers, and fails.
    /// 2. Only the witness has received the entry.
    /// 3. The witness cannot lead, and refuses to vote for the shorter log. The group must wait for the failed leader.
    ///
    /// Witnesses therefore get an entry only when it is durable on the leader, and has reached certain other voters:
    ///
    /// - Usually, these are all *timely* voters with data. A voter is timely if it is reachable, and has the log as it was a few ticks
    ///   ago. Witnesses do not wait for a voter that is not timely, because its failure would then stop the group.
    /// - A leader that is being removed or demoted has no vote in the pending or the current configuration, and cannot be elected again.
    ///   Witnesses then wait for one possible *successor*, however long that takes: a voter with data in that configuration.
    pub(super) fn last_index_for_witnesses(&self) -> Index {
        let Role::Leader(leader) = &self.role else {
            return Index::ZERO;
        };
        if self.configuration.witnesses.is_empty() {
            return Index::ZERO; // the caller does not use the result
        }
        if self.is_recovering() {
            return self.log.durable(); // each commit waits for all survivors
        }
        if self.log.has_unscanned_entries() {
            return self.log.commit(); // an entry that was not scanned since the restart may be a configuration change
        }
        let best_data_voter_match = |configuration: &Configuration| {
            let peers = leader.peers.iter();
            let data_voters = peers.filter(|(id, _)| configuration.may_lead(**id));
            let best = data_voters.map(|(_, peer)| peer.matched).max();
            best.unwrap_or_default()
        };
        let next = self.pending_configuration();
        let pending = next.iter().map(|(_, next)| next);
        let pending_and_current = pending.chain([&*self.configuration]);
        let without_own_vote = pending_and_current.filter(|voters| !voters.votes(self.node));
        // The highest index that a possible successor holds. If both configurations lack the leader, the lower of their results counts.
        // The value is `None` in the usual case, in which the leader is a voter in both.
        let on_a_successor = without_own_vote.map(best_data_voter_match).min();
        let on_timely_data_voters = || {
            let [older_last_index, _] = leader.recent_last_indexes; // the end of the log a few ticks ago
            let timely_data_voters = leader.peers.iter().filter(|(id, peer)| {
                self.configuration.may_lead(**id) && peer.is_reachable_and_holds(older_last_index)
            });
            let lowest = timely_data_voters.map(|(_, peer)| peer.matched).min();
            lowest.unwrap_or(self.log.last()) // without a timely voter, witnesses wait only for the leader's disk
        };
        let end = on_a_successor.unwrap_or_else(on_timely_data_voters);
        end.min(self.log.durable())
    }
}
