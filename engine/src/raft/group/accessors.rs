//! The setters and getters of [`Group`], which is one replica's Raft logic. The **driver** is the code that calls it and does its I/O.

use std::sync::Arc;

use crate::raft::log::RaftLog;
use crate::raft::membership::{Configuration, Membership};
use crate::raft::progress::Progress;
use crate::raft::{Group, Role, RoleName};
use crate::traits::Room;
use crate::types::{HardState, Index, Moment, NodeId, Term};

impl Group {
    /// Sets the clock, as [`Input::Time`](crate::raft::effects::Input::Time) does.
    pub(crate) fn set_time(&mut self, now: Moment) {
        self.driver.now = now.max(self.driver.now);
    }

    /// Sets whether the node's log has free space for new entries.
    pub fn set_log_space(&mut self, log_space: Room) {
        self.driver.log_space = log_space;
    }

    /// Sets whether the state machine's queue accepts more entries of this group.
    pub fn set_may_apply(&mut self, may_apply: bool) {
        self.driver.apply_bytes = if may_apply {
            self.limits.apply_bytes
        } else {
            0
        };
    }

    /// Returns the bytes queued for the state machine, and whether more committed entries are ready and fit into
    /// `limits.apply_bytes`.
    pub(crate) fn apply_backlog(&self) -> (usize, bool) {
        let has_more = self.log.has_committed(self.limits.apply_bytes);
        (self.log.applying_bytes(), has_more)
    }

    /// Returns the current term, vote and commit index, which may not be durable yet.
    pub fn hard_state(&self) -> HardState {
        HardState {
            commit: self.log.commit(),
            ..self.hard_state
        }
    }

    /// Returns the term and vote that the node keeps after it deletes the replica.
    pub(crate) fn retained_hard_state(&self) -> HardState {
        HardState {
            commit: Index::ZERO,
            ..self.hard_state
        }
    }

    /// Returns the current term, which is the latest that this replica has seen.
    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    /// Returns the candidate that this replica has voted for in the current term.
    pub fn vote(&self) -> Option<NodeId> {
        self.hard_state.vote
    }

    /// Returns the leader of the current term, if it is known.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Returns the replica's role.
    pub fn role(&self) -> RoleName {
        match self.role {
            Role::Follower => RoleName::Follower,
            Role::PreCandidate(_) => RoleName::PreCandidate,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// Returns the replica's log.
    pub fn log(&self) -> &RaftLog {
        &self.log
    }

    /// Returns the sets of voters and learners, as of the last applied configuration change.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Returns the id of this replica's node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the group's members, as of the last applied configuration change.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns [`Self::membership`] as a shared pointer, which avoids a copy.
    pub fn shared_membership(&self) -> Arc<Membership> {
        Arc::clone(&self.membership)
    }

    /// Returns the replication progress of each peer, by ascending id. The iterator is empty unless this replica leads.
    pub fn progress(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        let peers = match &self.role {
            Role::Leader(leader) => Some(&leader.peers),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => None,
        };
        peers.into_iter().flatten().map(|(&id, peer)| (id, peer))
    }
}
