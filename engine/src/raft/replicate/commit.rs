//! The leader's commit index, and its announcement to the peers (Raft §5.3, §5.4).
//!
//! Two rules go beyond the paper:
//!
//! - A *pending* configuration change, which is appended but not applied yet, limits the commit index (`pending_change_commit_limit`).
//! - After a loss of quorum, an operator can force a *quorum recovery*, and names the members that are left (the *survivors*). The leader
//!   then removes the lost members. Until the survivors are a quorum of the configuration, an entry commits when all of them have it.

use crate::raft::membership::Configuration;
use crate::raft::progress::Wanted;
use crate::raft::quorum::joint_index;
use crate::raft::{CommitNotice, Group, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// Advances the commit index to the highest entry that is durable on a quorum. Returns whether it has advanced.
    ///
    /// That entry must be of the current term. An entry of an earlier term can still be overwritten even if a majority stores it
    /// (Raft §5.4.2, Figure 8). The leader counts its own log only up to the durable index (thesis §10.2.1).
    pub(in crate::raft) fn maybe_commit(&mut self) -> bool {
        // After a quorum recovery, commits wait until the former leader's read lease has ended. Its reads would otherwise be stale.
        if self.awaits_lease_end() {
            return false;
        }
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let (node, durable) = (self.node, self.log.durable());
        let matched = |id| {
            if id == node {
                durable
            } else {
                let peer = leader.peers.get(&id);
                peer.map_or(Index::ZERO, |peer| peer.matched)
            }
        };
        // `recovery_limit` is the last index that the survivors may commit while they are not a quorum. It is `None` at all other times.
        let survivors = leader.survivors.as_ref();
        let recovery_limit = survivors.and_then(|survivors| self.recovery_commit_limit(survivors));
        // `replicated` is the highest index that enough replicas hold. `commit_limit` may keep the commit index below it.
        let (replicated, commit_limit) = if let Some(limit) = recovery_limit {
            let peers = leader.peers.values().map(|peer| peer.matched);
            (peers.fold(limit.min(durable), Index::min), limit) // a quorum recovery needs all survivors
        } else if let Some(index) = joint_index(self.configuration.halves(), matched) {
            (index, self.pending_change_commit_limit(&matched))
        } else {
            return false;
        };
        // A recovery's survivors all hold the entry. In any other quorum, the members in doubt may not count.
        let has_doubts = recovery_limit.is_none() && self.leads_in_doubt();
        let commit_limit = if has_doubts {
            commit_limit.min(self.commit_limit_of_doubts(&matched))
        } else {
            commit_limit
        };
        // The term is checked at `replicated`, even if `commit_limit` is lower. Once a quorum holds an entry of this term, no earlier
        // entry can be overwritten.
        let is_current_term = self.log.term(replicated) == Some(self.hard_state.term);
        // In a quorum recovery, the term does not matter once all survivors hold the log up to `recovery_limit`.
        let has_reached_recovery_limit = recovery_limit == Some(replicated);
        let may_commit = is_current_term || has_reached_recovery_limit;
        if !may_commit || !self.log.commit_to(replicated.min(commit_limit)) {
            return false;
        }
        let urgent = self.urgent_commit();
        if let Role::Leader(leader) = &mut self.role {
            for (_, peer) in &mut leader.peers {
                if peer.needs_commit_at_once(urgent) {
                    peer.schedule(Wanted::Append);
                }
            }
        }
        self.advance_reads(); // reads wait for the first commit of the term
        if has_doubts {
            self.maybe_commit(); // the commit of a barrier makes its holder count for the later entries
        }
        true
    }

    /// Returns the index up to which commits are *urgent*: all peers are told of them at once, in an extra append if necessary.
    ///
    /// - With `CommitNotice::AtOnce`, all commits are urgent.
    /// - With [`CommitNotice::OnDemand`], the commits up to the last configuration change are urgent. A peer learns of a later commit
    ///   with the next append or heartbeat, unless one of its clients waits for that commit.
    pub(super) fn urgent_commit(&self) -> Index {
        match (&self.role, self.limits.commit_notice) {
            (Role::Leader(leader), CommitNotice::OnDemand) => leader.pending_conf_change,
            _ => Index(u64::MAX),
        }
    }

    /// Records that a client of peer `node` waits for `index`, so that the peer learns of its commit without delay.
    pub(in crate::raft) fn record_waiting_client(&mut self, node: NodeId, index: Index) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&node)
        {
            peer.record_waiting_client(index);
            if self.limits.commit_notice == CommitNotice::OnDemand
                && peer.can_bump_commit(index.min(self.log.commit()))
            {
                peer.schedule(Wanted::Append);
            }
        }
    }

    /// Returns the upper bound for the commit index while a configuration change is pending.
    ///
    /// Three rules set the bound:
    ///
    /// - After a restart, any unapplied entry may be a change. Nothing commits until those entries have been scanned for changes.
    /// - The change itself commits only when a voter that may lead afterwards holds it (`has_electable_voter_after`).
    /// - The entries after a change also need a quorum of the resulting voters. A minority of those might hold them otherwise, and all
    ///   voters together would lose them if that minority [forgot](crate::raft::extensions::doubt).
    fn pending_change_commit_limit(&self, matched: &impl Fn(NodeId) -> Index) -> Index {
        let end = self.log.last();
        if self.log.has_unscanned_entries() {
            return self.log.commit();
        }
        let Some((index, next)) = self.pending_configuration() else {
            return end; // no change is pending, so there is no bound
        };
        if !self.has_electable_voter_after(index, &next, matched) {
            return index.prev();
        }
        joint_index(next.halves(), matched).map_or(end, |held| held.max(index))
    }

    /// Whether the change at `index` has reached a voter that may lead in the resulting configuration, `next`. The result is also true
    /// if the change is already committed, or the group has no witness.
    ///
    /// A *witness* is a voter that stores no data, only entry headers, and cannot lead. In a group with a witness, the change must not
    /// commit until this function returns true. Otherwise:
    ///
    /// 1. A group has voters A and B with data, and a witness. A and the witness hold the change that removes A.
    /// 2. The change is committed and applied.
    /// 3. B lacks the change, so the witness refuses to vote for it. The group never elects a leader.
    fn has_electable_voter_after(
        &self,
        index: Index,
        next: &Configuration,
        matched: &impl Fn(NodeId) -> Index,
    ) -> bool {
        let all = next.all();
        let mut data_voters = all.iter().filter(|&&id| next.may_lead(id));
        index <= self.log.commit() // a committed change cannot be held back
            || self.configuration.witnesses.is_empty() // every quorum has data then
            || data_voters.any(|&id| matched(id) >= index)
    }

    /// Whether an entry of the current term is committed. The commit index then covers all commits of earlier leaders (Raft §8).
    pub(in crate::raft) fn has_committed_in_term(&self) -> bool {
        self.log.term(self.log.commit()) == Some(self.hard_state.term)
    }
}
