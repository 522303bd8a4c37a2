//! The state that a replica needs only during a transition: a membership change, a join or leave, the repair of its state, or
//! a move to another shard.
//!
//! It is allocated on demand, which keeps the thousands of replicas without a transition small.

use std::collections::BTreeMap;

use super::membership::PlacedChange;
use super::refill::Failures;
use super::replica::Replica;
use super::{ApplyTask, JoinReply, LeaveReply, MembershipReply};
use crate::raft::conf_change::ConfChange;
use crate::raft::membership::Member;
use crate::raft::message::JoinRefusal;
use crate::types::{Index, Term};

/// The transitions in progress for one replica, and the callers that wait for them.
pub(super) struct Transitions<P> {
    /// Committed configuration changes that have not been passed to the Raft core yet ([`super::membership`]).
    pub due: Vec<(Index, ConfChange)>,
    /// Tasks for the state machine that are held back until the new membership is durable. `None` if tasks are not held back.
    pub held: Option<Vec<ApplyTask<P>>>,
    /// The number of writes of the replica's description (its metadata in the log) that are not durable yet.
    pub meta_writes: u32,
    /// Proposed changes whose log index is not known yet, by request number. Each has its arrival tick and its callback.
    pub changes: BTreeMap<u64, (u64, MembershipReply)>,
    /// Proposed changes whose log index is known, by that index.
    pub placed_changes: BTreeMap<Index, PlacedChange>,
    /// Callers that wait for this node to join, each with the role and address that it requested.
    pub joiners: Vec<(Member, JoinReply)>,
    /// Callers that wait for this node to leave.
    pub leavers: Vec<LeaveReply>,
    /// The leader's last reason for refusing this replica's rejoin ([`super::rejoining`]).
    pub refusal: Option<JoinRefusal>,
    /// The failures of the replica's state, and the progress of their repair.
    pub failures: Failures,
    /// Proposals that were appended during a move to another shard ([`super::moving`]). `None` if the group is not moving.
    pub detached: Option<Vec<(Index, Term, P)>>,
}

impl<P> Default for Transitions<P> {
    fn default() -> Self {
        Self {
            due: Vec::new(),
            held: None,
            meta_writes: 0,
            changes: BTreeMap::new(),
            placed_changes: BTreeMap::new(),
            joiners: Vec::new(),
            leavers: Vec::new(),
            refusal: None,
            failures: Failures::default(),
            detached: None,
        }
    }
}

impl<P> Transitions<P> {
    /// Whether a caller waits.
    pub fn is_awaited(&self) -> bool {
        !(self.changes.is_empty()
            && self.placed_changes.is_empty()
            && self.joiners.is_empty()
            && self.leavers.is_empty())
    }

    /// Whether a configuration change waits to be passed to the core, or to become durable.
    pub fn is_reconfiguring(&self) -> bool {
        !self.due.is_empty() || self.meta_writes > 0
    }

    /// Whether all transitions have ended, so that this state can be dropped.
    pub fn is_over(&self) -> bool {
        !self.is_awaited()
            && !self.is_reconfiguring()
            && self.held.is_none()
            && self.detached.is_none()
            && self.failures.is_empty()
    }
}

impl<P, R> Replica<P, R> {
    /// Returns the transition state, and allocates it if necessary. It is dropped again when all transitions have ended.
    pub(super) fn transitions(&mut self) -> &mut Transitions<P> {
        self.transitions.get_or_insert_default()
    }

    /// Whether the replica has transition state that satisfies `holds`.
    pub(super) fn has_transition(&self, holds: impl FnOnce(&Transitions<P>) -> bool) -> bool {
        self.transitions.as_deref().is_some_and(holds)
    }
}
