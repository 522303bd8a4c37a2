//! The state that a replica needs only during a transition: a membership change, a join or leave, the rebuilding of a damaged state
//! machine, or a move to another shard (one of the node's event loops).
//!
//! It is allocated on demand, which keeps the thousands of replicas without a transition small.

use std::collections::BTreeMap;

use super::membership::{AppendedChange, ProposedChange};
use super::refill::Failures;
use super::replica::Replica;
use super::{ApplyTask, BootstrapReply, JoinReply, LeaveReply};
use crate::raft::conf_change::ConfChange;
use crate::raft::membership::Member;
use crate::raft::message::JoinRefusal;
use crate::types::{Index, Term};

/// The transitions in progress for one replica, and the callers that wait for them. `P` is the client of a proposal.
pub(super) struct Transitions<P> {
    /// Committed configuration changes that have not been passed to the Raft core yet ([`super::membership`]).
    pub committed_changes: Vec<(Index, ConfChange)>,
    /// Tasks for the state machine that are held back until the new membership is durable. `None` if tasks are not held back.
    pub held_apply_tasks: Option<Vec<ApplyTask<P>>>,
    /// The number of writes of the replica's *description* that are not durable yet. The description is the metadata that the log
    /// stores for the replica, and includes the membership.
    pub pending_description_writes: u32,
    /// Proposed configuration changes whose log index is not known yet, by request number.
    pub proposed_changes: BTreeMap<u64, ProposedChange>,
    /// Proposed configuration changes whose log index is known, by that index.
    pub appended_changes: BTreeMap<Index, AppendedChange>,
    /// Callers that have bootstrapped the replica, and wait to learn whether its group exists already. Each has the tick
    /// at which its wait ends.
    pub bootstrap_callers: Vec<(u64, BootstrapReply)>,
    /// Callers that wait for this node to join, each with the role and address that it requested.
    pub join_callers: Vec<(Member, JoinReply)>,
    /// Callers that wait for this node to leave.
    pub leave_callers: Vec<LeaveReply>,
    /// The leader's last reason for refusing to let this replica join again after a loss of data ([`super::rejoining`]).
    pub last_rejoin_refusal: Option<JoinRefusal>,
    /// The failures of this group's state machine, and the progress of its rebuilding ([`super::refill`]).
    pub failures: Failures,
    /// Proposals that were appended during a move to another shard ([`super::moving`]), each with its entry's index and term and
    /// its client. `None` if the group is not moving.
    pub detached_proposals: Option<Vec<(Index, Term, P)>>,
}

impl<P> Default for Transitions<P> {
    fn default() -> Self {
        Self {
            committed_changes: Vec::new(),
            held_apply_tasks: None,
            pending_description_writes: 0,
            proposed_changes: BTreeMap::new(),
            appended_changes: BTreeMap::new(),
            bootstrap_callers: Vec::new(),
            join_callers: Vec::new(),
            leave_callers: Vec::new(),
            last_rejoin_refusal: None,
            failures: Failures::default(),
            detached_proposals: None,
        }
    }
}

impl<P> Transitions<P> {
    /// Whether any caller waits for the result of a membership change, a bootstrap, a join or a leave.
    pub fn has_waiting_callers(&self) -> bool {
        !self.proposed_changes.is_empty()
            || !self.appended_changes.is_empty()
            || !self.bootstrap_callers.is_empty()
            || !self.join_callers.is_empty()
            || !self.leave_callers.is_empty()
    }

    /// Whether a configuration change waits to be passed to the core, or to become durable.
    pub fn is_reconfiguring(&self) -> bool {
        !self.committed_changes.is_empty() || self.pending_description_writes > 0
    }

    /// Whether all transitions have ended, so that this state can be dropped.
    pub fn is_finished(&self) -> bool {
        !self.has_waiting_callers()
            && !self.is_reconfiguring()
            && self.held_apply_tasks.is_none()
            && self.detached_proposals.is_none()
            && self.failures.is_empty()
    }
}

impl<P, R> Replica<P, R> {
    /// Returns the transition state, and allocates it if necessary. It is dropped again when all transitions have ended.
    pub(super) fn transitions(&mut self) -> &mut Transitions<P> {
        self.transitions.get_or_insert_default()
    }

    /// Whether the replica has transition state that satisfies `predicate`.
    pub(super) fn has_transition(&self, predicate: impl FnOnce(&Transitions<P>) -> bool) -> bool {
        self.transitions.as_deref().is_some_and(predicate)
    }
}
