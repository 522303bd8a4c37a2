//! Inputs that would have no effect now. The shard may deliver them with the replica's next input, which saves a visit.
//!
//! No safety rule depends on these responses: a late input is a slow disk or a slow clock to the core.

use super::{Group, Role};

impl Group {
    /// Whether the completion of its writes would commit, apply or send anything.
    pub(crate) fn awaits_disk(&self) -> bool {
        let (durable, configuration) = (self.log.durable(), &self.configuration);
        durable < self.log.commit()
            || match &self.role {
                Role::Follower => false,
                Role::Leader(leader) => {
                    configuration.voters.len() < 2
                        || !configuration.witnesses.is_empty()
                        || leader.survivors.is_some()
                        || leader.peers.values().any(|peer| peer.matched > durable)
                }
                Role::PreCandidate(_) | Role::Candidate(_) => true,
            }
    }

    /// Whether this is a follower that has just heard its leader, and does nothing but count for so many ticks.
    pub(crate) fn only_counts(&self, ticks: u32) -> bool {
        matches!(self.role, Role::Follower)
            && self.leader.is_some()
            && self.rest == 0
            && self.rested_under.is_none()
            && self.silence < ticks
            && self.election_elapsed.saturating_add(ticks) < self.election_timeout
            && self.life.is_settled()
            && self.is_confirmed()
            && !self.has_news_of_format()
    }
}
