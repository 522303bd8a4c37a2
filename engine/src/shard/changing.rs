//! The part of a replica that exists only while its membership, its state or its shard changes.

use std::collections::BTreeMap;

use super::membership::PlacedChange;
use super::refill::Failures;
use super::replica::Replica;
use super::{ApplyTask, JoinReply, LeaveReply, MembershipReply};
use crate::raft::conf_change::ConfChange;
use crate::raft::membership::Member;
use crate::raft::message::JoinRefusal;
use crate::types::{Index, Term};

/// See the module's documentation.
pub(super) struct Changing<P> {
    /// Configuration changes that the apply stage has come to, for the next turn.
    pub due: Vec<(Index, ConfChange)>,
    /// What is to be applied once the membership before it is durable.
    pub held: Option<Vec<ApplyTask<P>>>,
    /// Memberships on their way to the disk.
    pub meta_writes: u32,
    /// Callers that wait for a change that the core or another node has, by number.
    pub changes: BTreeMap<u64, (u64, MembershipReply)>,
    /// The same once its place in the log is known.
    pub placed_changes: BTreeMap<Index, PlacedChange>,
    /// Callers that wait for this node to have a place in the group.
    pub joiners: Vec<(Member, JoinReply)>,
    /// Callers that wait for this node to be out of it.
    pub leavers: Vec<LeaveReply>,
    /// The leader's last refusal of a rejoining replica's request ([`super::rejoining`]).
    pub refusal: Option<JoinRefusal>,
    pub failures: Failures,
    /// Clients that wait for an entry while no apply stage has the group ([`super::moving`]).
    pub detached: Option<Vec<(Index, Term, P)>>,
}

impl<P> Default for Changing<P> {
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

impl<P> Changing<P> {
    /// Whether a caller waits.
    pub fn is_awaited(&self) -> bool {
        !(self.changes.is_empty()
            && self.placed_changes.is_empty()
            && self.joiners.is_empty()
            && self.leavers.is_empty())
    }

    /// Whether a configuration change is on its way into the core or to the disk.
    pub fn is_reconfiguring(&self) -> bool {
        !self.due.is_empty() || self.meta_writes > 0
    }

    /// Whether nothing is left in it.
    pub fn is_over(&self) -> bool {
        !self.is_awaited()
            && !self.is_reconfiguring()
            && self.held.is_none()
            && self.detached.is_none()
            && self.failures.is_empty()
    }
}

impl<P, R> Replica<P, R> {
    /// The changing part, made if there is none. The end of the turn drops an empty one.
    pub(super) fn changing(&mut self) -> &mut Changing<P> {
        self.changing.get_or_insert_default()
    }

    /// Whether there is a changing part of which this is true.
    pub(super) fn is_changing(&self, holds: impl FnOnce(&Changing<P>) -> bool) -> bool {
        self.changing.as_deref().is_some_and(holds)
    }
}
