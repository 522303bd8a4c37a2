//! Controls that only scenarios have over a replica. A node is built without them.

use super::effects::ProposalOutcome;
use super::quorum::joint_index;
use super::read_index::ReadMode;
use super::{Group, Role};
use crate::types::{HardState, Index, NodeId};

/// What a scenario makes a replica do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// The replica campaigns now, if it may.
    Campaign,
    /// The replica forgets its leader, so that it votes at once.
    ForgetLeader,
    /// The leader takes its appends to this peer for lost.
    Unreachable(NodeId),
}

impl Group {
    /// The counterpart of [`Group::step`].
    pub fn control(&mut self, control: Control) {
        self.wake(self.leader);
        match control {
            Control::Campaign => self.campaign(),
            Control::ForgetLeader => self.on_forget_leader(),
            Control::Unreachable(node) => self.on_unreachable(node),
        }
    }

    /// Whether [`Group::take_effects`] would ask for something, [`Group::send_appends`] having been
    /// called.
    pub fn has_effects(&self) -> bool {
        let state = HardState {
            commit: self.writes.hard_state.commit,
            ..self.hard_state
        };
        let is_own_vote_due = match &self.role {
            Role::PreCandidate(candidate) | Role::Candidate(candidate) => {
                !candidate.is_own_vote_queued
            }
            Role::Follower | Role::Leader(_) => false,
        };
        is_own_vote_due
            || (self.effects.as_ref()).is_some_and(|all| !all.is_empty())
            || state != self.writes.hard_state
            || self.log.has_unwritten()
            || self.log.has_committed(self.limits.apply_bytes)
    }

    /// What became of proposals in the last steps, ahead of the other effects.
    pub fn take_outcomes(&mut self) -> Vec<ProposalOutcome> {
        let effects = self.effects.as_mut();
        effects.map_or_else(Vec::new, |all| std::mem::take(&mut all.proposals))
    }

    /// Sets the election timeout in use, until it is drawn anew. For scenarios.
    pub fn set_election_timeout(&mut self, ticks: u32) {
        self.election.timeout = ticks;
    }

    /// New voters start as members with an empty membership, so they need no barrier. Only a scenario has such replicas.
    #[doc(hidden)]
    pub fn expect_blank_voters(&mut self) {
        self.has_blank_voters = true;
    }

    /// The ticks since the election timer was last restarted.
    #[doc(hidden)]
    pub fn election_timer(&self) -> u32 {
        self.election.elapsed
    }

    /// The term and vote that a shard keeps of a deleted replica.
    #[doc(hidden)]
    pub fn state_to_keep(&self) -> HardState {
        self.lasting_state()
    }

    /// The configuration by which a peer has told this replica that another incarnation is the member.
    #[doc(hidden)]
    pub fn told_uncounted(&self) -> Option<Index> {
        self.disowned_by().map(|told| told.index)
    }

    /// Whether the replica takes a peer for one of another history.
    #[doc(hidden)]
    pub fn has_rivals(&self) -> bool {
        !self.rivals().is_empty()
    }

    /// The random number by which the replica names the beginning of its history.
    #[doc(hidden)]
    pub fn founding(&self) -> Option<u32> {
        self.history.lineage.founding
    }

    /// The configuration by which the replica believes itself removed, and the number of members that it has believed.
    #[doc(hidden)]
    pub fn believed_removal(&self) -> Option<(Index, usize)> {
        let farewell = self.lifecycle.farewell().filter(|it| it.has_begun())?;
        Some((farewell.newest().index, farewell.told.len()))
    }

    /// Whether the shard has stopped the replica for its export. Its whole log then counts as committed.
    #[doc(hidden)]
    pub fn is_set_aside(&self) -> bool {
        self.is_stopped()
    }

    /// The mistake of the paper's Figure 8: a leader commits what a quorum holds, whatever the entry's term.
    #[doc(hidden)]
    pub fn commit_by_counting(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let own = |id| (id == self.node).then(|| self.log.durable());
        let matched = |id| leader.peers.get(&id).map(|peer| peer.matched).or(own(id));
        let held = joint_index(self.configuration.halves(), |id| {
            matched(id).unwrap_or_default()
        });
        if let Some(index) = held.filter(|&index| self.log.term(index) != Some(self.term())) {
            self.log.commit_to(index);
        }
    }

    /// Makes this replica vote again, and propose to nobody, until it hears of a leader. Not with
    /// leases, which count on its patience.
    fn on_forget_leader(&mut self) {
        let keeps = matches!(self.role, Role::Leader(_)) || self.limits.reads != ReadMode::Index;
        if self.leader.is_some() && !keeps {
            self.set_leader(None);
        }
    }

    fn on_unreachable(&mut self, node: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&node)
        {
            peer.on_unreachable();
            leader.want_entries(&self.configuration.witnesses);
        }
    }
}
