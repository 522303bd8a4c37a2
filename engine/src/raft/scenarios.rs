//! Test controls for scenarios, the scripts in `tests/raft/scenarios` that drive replicas step by step.
//! Production builds do not include them.

use super::effects::ProposalOutcome;
use super::quorum::joint_index;
use super::read_index::ReadMode;
use super::{Group, Role};
use crate::types::{HardState, Index, NodeId};

/// An action that a scenario forces on a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// The replica campaigns now, if it may.
    Campaign,
    /// The replica forgets its leader, so that it votes at once.
    ForgetLeader,
    /// The leader treats its appends to this peer as lost.
    Unreachable(NodeId),
}

impl Group {
    /// Performs a control, as [`Group::step`] handles an input.
    pub fn control(&mut self, control: Control) {
        // An idle (quiesced) replica resumes its timers first, and wakes its leader too.
        self.wake(self.leader);
        match control {
            Control::Campaign => self.campaign(),
            Control::ForgetLeader => self.on_forget_leader(),
            Control::Unreachable(node) => self.on_unreachable(node),
        }
    }

    /// Whether [`Group::take_effects`] would return any work. [`Group::send_appends`] must be called first.
    pub fn has_effects(&self) -> bool {
        // A change of the commit index alone needs no write, so the comparison below ignores it.
        let state = HardState {
            commit: self.writes.hard_state.commit,
            ..self.hard_state
        };
        // A candidate's own vote is attached to the next write, so it is pending work until then.
        let is_own_vote_due = match &self.role {
            Role::PreCandidate(candidate) | Role::Candidate(candidate) => {
                !candidate.is_own_vote_queued
            }
            Role::Follower | Role::Leader(_) => false,
        };
        is_own_vote_due
            || (self.effects.as_ref()).is_some_and(|effects| !effects.is_empty())
            || state != self.writes.hard_state
            || self.log.has_unwritten()
            || self.log.has_committed(self.limits.apply_bytes)
    }

    /// Takes the pending results of proposals, and leaves the other effects.
    pub fn take_outcomes(&mut self) -> Vec<ProposalOutcome> {
        let effects = self.effects.as_mut();
        effects.map_or_else(Vec::new, |effects| std::mem::take(&mut effects.proposals))
    }

    /// Overrides the election timeout until the timer's next reset.
    pub fn set_election_timeout(&mut self, ticks: u32) {
        self.election.timeout = ticks;
    }

    /// Makes the replica assume that a newly added voter can vote at once with an empty log, as in the Raft paper. In production, such
    /// a voter must first learn the group's commit index.
    pub fn expect_blank_voters(&mut self) {
        self.has_blank_voters = true;
    }

    /// Returns the ticks since the election timer was last reset.
    pub fn election_timer(&self) -> u32 {
        self.election.elapsed
    }

    /// Whether the replica refuses to vote and to campaign, because a leader's lease may rely on it.
    pub fn keeps_lease_promise(&self) -> bool {
        self.has_lease_promise()
    }

    /// Returns the term and vote that the node keeps after it deletes the replica.
    pub fn state_to_keep(&self) -> HardState {
        self.retained_hard_state()
    }

    /// Returns the index of a configuration that lists this node with another data directory, if a peer has reported one. That happens
    /// after the node's disk was wiped. The replica is then *uncounted*: the group does not count it as a member.
    pub fn reported_uncounted_index(&self) -> Option<Index> {
        self.report_of_other_incarnation()
            .map(|reported| reported.index)
    }

    /// Whether the replica has found a peer whose log has diverged from its own, as after a second bootstrap of the group.
    pub fn has_rivals(&self) -> bool {
        !self.rivals().is_empty()
    }

    /// Returns the random number that the group's first leader drew. Two groups that were bootstrapped separately under the same id
    /// differ in this number.
    pub fn founding(&self) -> Option<u32> {
        self.history.lineage.founding
    }

    /// Returns the peers' reports that this replica was removed, as `(index of the newest reported configuration, number of peers)`.
    pub fn reported_removal(&self) -> Option<(Index, usize)> {
        let removal_notices = self
            .lifecycle
            .removal_notices()
            .filter(|notices| notices.has_senders())?;
        Some((
            removal_notices.newest().index,
            removal_notices.senders.len(),
        ))
    }

    /// Whether the replica has been stopped so that its data can be exported to a file. Its whole log then counts as committed.
    pub fn is_set_aside(&self) -> bool {
        self.is_stopped()
    }

    /// Injects the bug of Figure 8 in the Raft paper, so that a test can check that it is detected. The leader commits an entry of an
    /// earlier term only because a quorum holds it.
    pub fn commit_by_counting(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let own = |id| (id == self.node).then(|| self.log.durable());
        let matched = |id| leader.peers.get(&id).map(|peer| peer.matched).or(own(id));
        // `replicated` is the highest index that a quorum holds. A joint configuration needs a quorum in both of its halves.
        let replicated = joint_index(self.configuration.halves(), |id| {
            matched(id).unwrap_or_default()
        });
        if let Some(index) = replicated.filter(|&index| self.log.term(index) != Some(self.term())) {
            self.log.commit_to(index);
        }
    }

    /// Forgets the leader, so that the replica votes at once and forwards no proposals.
    ///
    /// The call has no effect on a leader. It also has no effect with lease reads, which rely on the follower's promise not to vote.
    fn on_forget_leader(&mut self) {
        let keeps_leader =
            matches!(self.role, Role::Leader(_)) || self.limits.reads != ReadMode::Index;
        if self.leader.is_some() && !keeps_leader {
            self.set_leader(None);
        }
    }

    fn on_unreachable(&mut self, node: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&node)
        {
            peer.on_unreachable();
            // Appends to witnesses (voters without data) wait for the reachable voters, so they may have been waiting for this peer.
            leader.schedule_entries(&self.configuration.witnesses);
        }
    }
}
