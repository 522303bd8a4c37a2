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
    /// Witnesses therefore get an entry only when it is durable on the leader. They also wait for other voters, in one of two ways:
    ///
    /// - Usually, the entry must have reached all *timely* voters with data. A voter is timely if it is reachable, and has all entries
    ///   that the leader had a few ticks ago. A wait for slower voters would let one failed voter stop the group.
    /// - If the leader is being removed or demoted, it cannot be elected again. The entry must then have reached at least one possible
    ///   *successor*, however long that takes. A successor is a voter with data in the configuration in which the leader has no vote.
    pub(super) fn last_index_for_witnesses(&self) -> Index {
        let Role::Leader(leader) = &self.role else {
            return Index::ZERO;
        };
        if self.configuration.witnesses.is_empty() {
            return Index::ZERO; // the caller does not use the result
        }
        if self.is_recovering() {
            return self.log.durable(); // a recovery from a lost quorum commits an entry only when all remaining members have it
        }
        if self.log.has_unscanned_entries() {
            // After a restart, the leader does not know yet whether its log holds a configuration change that takes its vote away.
            return self.log.commit();
        }
        let best_data_voter_match = |configuration: &Configuration| {
            let peers = leader.peers.iter();
            let data_voters = peers.filter(|(id, _)| configuration.may_lead(**id));
            let best = data_voters.map(|(_, peer)| peer.matched).max();
            best.unwrap_or_default()
        };
        let next = self.pending_configuration(); // the index and the result of a configuration change that is not applied yet
        let pending = next.iter().map(|(_, next)| next);
        let pending_and_current = pending.chain([&*self.configuration]);
        let without_own_vote = pending_and_current.filter(|voters| !voters.votes(self.node));
        // `without_own_vote` yields those of the two configurations, pending and current, in which the leader has no vote. Each of them
        // needs a successor with the entry, so the lower index counts. In the usual case it yields none, and the result is `None`.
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
