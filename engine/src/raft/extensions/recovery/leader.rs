//! The leader of a quorum recovery, in which an operator shrinks a group that has permanently lost its quorum.
//!
//! The members that remain are the **survivors**, and all others are **lost**. The leader proceeds as follows:
//!
//! 1. It takes office with the votes of all survivors (`lead_survivors`).
//! 2. It removes the lost members, with one configuration change each (`advance_recovery`).
//! 3. While the survivors are too few for a quorum, it commits an entry when all of them have it (`recovery_commit_limit`).
//! 4. The normal commit rule applies again as soon as the survivors are a quorum of the shrinking membership.

use std::collections::BTreeSet;

use super::SURVIVOR_TIMEOUTS;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::Configuration;
use crate::raft::progress::{Progress, Wanted};
use crate::raft::read_index::ReadMode;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

impl Group {
    /// Becomes the recovery's leader. All survivors have voted, and this replica's own vote is durable.
    pub(super) fn lead_survivors(&mut self, survivors: BTreeSet<NodeId>) {
        self.start_leading();
        if let Role::Leader(leader) = &mut self.role {
            leader.peers.retain(|id, _| survivors.contains(id));
            leader.survivors = Some(survivors);
        }
        // Each leader sends its peers a random number for its term, the *term mark*, by which replicas detect diverged logs
        // (`history.rs`). A lost member would mistake this mark for a divergence, so the lost members are dropped from `peers` first.
        self.create_term_mark();
    }

    /// Whether this recovery's leader waits for a former leader's read lease to end. Meanwhile it commits nothing, and does not
    /// transfer its leadership.
    ///
    /// A normal leader needs no such wait, because voters refuse to vote during a lease. In a recovery, they vote anyway.
    ///
    /// The lost members have no quorum to renew a lease, so any lease ends within one election timeout. The wait is one tick longer
    /// than that, because the leader's first tick may come immediately after its election.
    pub(in crate::raft) fn awaits_lease_end(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let is_within_first_timeout = leader.ticks <= u64::from(self.limits.election_ticks);
        leader.survivors.is_some()
            // Only `ReadMode::Index` uses no leases.
            && self.limits.reads != ReadMode::Index
            && is_within_first_timeout
    }

    /// Returns the last index that the leader may commit by the rule of step 3, or `None` if the survivors are a quorum already.
    ///
    /// That rule ends at the configuration change that makes the survivors a quorum. With two survivors of five voters, for example,
    /// that change is the second removal. From then on, the survivors can hold normal elections, so the normal commit rule must apply.
    ///
    /// | That change is | Limit |
    /// |---|---|
    /// | Not in the log yet | The end of the log |
    /// | In the log, but not applied | The index of the change, so that later entries need a normal quorum |
    /// | Applied | `None` |
    /// | Unknown, because the log has not been searched for changes since a restart | The commit index, so nothing new commits |
    pub(in crate::raft) fn recovery_commit_limit(
        &self,
        survivors: &BTreeSet<NodeId>,
    ) -> Option<Index> {
        let are_quorum = |configuration: &Configuration| {
            configuration.has_quorum_of(|id| survivors.contains(&id))
        };
        if are_quorum(&self.configuration) {
            return None;
        }
        if self.log.has_unscanned_entries() {
            return Some(self.log.commit()); // The index of that change is not known yet after a restart.
        }
        match self.pending_configuration() {
            Some((index, next)) if are_quorum(&next) => Some(index),
            Some(_) | None => Some(self.log.last()),
        }
    }

    /// Appends the recovery's next configuration change once the previous one is applied, or completes the recovery.
    pub(in crate::raft) fn advance_recovery(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let leads_recovery = leader.survivors.is_some();
        if !leads_recovery || !self.may_append_conf_change() {
            return;
        }
        if let Some(change) = self.next_recovery_change() {
            self.try_append_conf_change(&change);
            return;
        }
        tracing::warn!(group = %self.id, membership = ?self.membership, "the quorum recovery is complete");
        if let Role::Leader(leader) = &mut self.role {
            leader.survivors = None;
            leader.schedule_for_all(Wanted::Append);
        }
    }

    /// Returns the recovery's next change, or `None` if none remains or this replica leads no recovery.
    ///
    /// The leader first leaves a joint configuration, then makes itself a voter if necessary, and then removes each lost member.
    pub(in crate::raft) fn next_recovery_change(&self) -> Option<ConfChange> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let survivors = leader.survivors.as_ref()?;
        if self.configuration.is_joint() {
            return Some(ConfChange::default()); // An empty change leaves the joint configuration.
        }
        let change = if self.configuration.votes(self.node) {
            let mut members = self.membership.members.keys();
            let lost_member = members.find(|id| !survivors.contains(id))?;
            Change::Remove(*lost_member)
        } else {
            Change::Voter(self.node)
        };
        Some(ConfChange::new(Transition::Auto, vec![change]))
    }

    /// Whether a survivor has stopped responding to this recovery's leader.
    ///
    /// The leader must then step down. It would otherwise lead for ever, and prevent a recovery with fewer survivors.
    pub(in crate::raft) fn has_silent_survivor(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let timeout_ticks = u64::from(SURVIVOR_TIMEOUTS * self.limits.election_ticks);
        // `leader.ticks` counts from the election, so no peer is silent until the leader has led for the whole timeout.
        let cutoff_tick = leader.ticks.checked_sub(timeout_ticks);
        let is_silent = |peer: &Progress| cutoff_tick.is_some_and(|at| !peer.is_heard_since(at));
        let Some((node, _)) = self.progress().find(|(_, peer)| is_silent(peer)) else {
            return false;
        };
        tracing::error!(group = %self.id, %node, "the recovery ends, because a survivor has fallen silent");
        true
    }
}
