//! Which life of a node's data is the member: a node that lost its disk must not vote with amnesia.
//!
//! 1. Of three, 2 and 3 acknowledge an entry of leader 2: it is committed.
//! 2. Node 3 loses its disk, and somebody bootstraps the group there again.
//! 3. Leader 2 is cut off, 1 asks for votes, and 3, which knows nothing, grants: the entry is lost.
//!
//! So a node's data directory draws an incarnation when it is made, and each connection names it. A
//! leader logs, as a change of the configuration, which incarnation of each member it has met. From
//! then on every replica counts answers of that one only, and votes only for that one. The wiped node
//! is told so, and joins the group again (`uncounted.rs`).
//!
//! A replica that lags behind may hold the old life for the member when the new one has long joined.
//! So it follows any life of a leader with its own history (`history.rs`).
//! And where a candidate has applied a newer
//! configuration than the voter, the candidate's counts: configurations are committed in one order,
//! and in a newer one it would know by itself that it is not the member, or who else is not.
//!
//! A hole is left, and stated: until a leader's change is applied, and for a replica that never heard
//! of it, a node that is wiped and comes back under its id is taken for the one that it was.
//! `docs/internals/membership.md` has the cases.
//!
//! A heartbeat's commit index can rest on what an earlier incarnation has acknowledged. Until a replica has applied the record
//! of its own incarnation, it therefore commits only as far as an append of the present term has matched its log
//! (`Group::trusted_end`).

use std::collections::BTreeMap;

use super::conf_change::{Change, ConfChange, Transition};
use super::formats::FIRST_FORMAT;
use super::message::{Envelope, Message, VoteRequest};
use super::{Group, Role};
use crate::types::{NodeId, Term};

/// A node, and which life of its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The node.
    pub node: NodeId,
    /// What its data directory drew; 0: nobody asks, and nothing of this module happens.
    pub incarnation: u64,
    /// The newest form of commands that it knows: see [`super::formats`].
    pub format: u32,
}

impl Identity {
    /// A node whose data has no lives to tell apart: for tests.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            incarnation: 0,
            format: FIRST_FORMAT,
        }
    }
}

impl Group {
    /// Whether a message may be taken from this life of its sender. A leader remembers whom it has met
    /// before the log says so.
    pub(super) fn is_admitted(&mut self, envelope: &Envelope) -> bool {
        let (from, incarnation) = (envelope.from, envelope.incarnation);
        let is_disowned = self.membership.disowns(from, incarnation);
        let is_trusted = match &envelope.message {
            // A joiner names the incarnation of its connection, and not 0 or that of its former life.
            Message::Join(request) if request.node == from => {
                if is_disowned {
                    self.tell_membership(from);
                }
                return incarnation == 0 || request.incarnation == incarnation;
            }
            // The question for a barrier confirms nothing. A quarantined replica believes no member without its response.
            Message::ReadIndex { .. } if envelope.term == Term::ZERO => {
                if is_disowned {
                    self.tell_membership(from);
                }
                return true;
            }
            // Another incarnation of a member can lead only in a later term than the one that recorded this one.
            Message::AppendEntries { .. }
            | Message::Heartbeat { .. }
            | Message::Rest { .. }
            | Message::InstallSnapshot { .. }
            | Message::TimeoutNow => {
                !is_disowned || Some(envelope.term) > self.log.term(self.membership.index)
            }
            Message::AmIMember
            | Message::Removed { .. }
            | Message::Join(_)
            | Message::JoinRefused(_) => true,
            Message::PreVote(request) | Message::RequestVote(request) => {
                request.configuration > self.membership.index
            }
            Message::PreVoteResponse { .. }
            | Message::RequestVoteResponse { .. }
            | Message::AppendEntriesResponse(_)
            | Message::HeartbeatResponse { .. }
            | Message::TransferLeadership { .. }
            | Message::WantLeadership
            | Message::ProposeConfChange { .. }
            | Message::Propose { .. }
            | Message::ProposeResponse { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. } => false,
        };
        let is_periodic = matches!(
            envelope.message,
            Message::AmIMember | Message::Heartbeat { .. } | Message::Rest { .. }
        );
        if is_disowned && (is_periodic || !is_trusted) {
            self.tell_membership(from);
        }
        if incarnation == 0 || is_trusted {
            return true;
        }
        let known = self.incarnation_of(from);
        // Only a response shows that the sender follows this history.
        if let Role::Leader(leader) = &mut self.role
            && known.is_none()
            && matches!(
                envelope.message,
                Message::AppendEntriesResponse(_) | Message::HeartbeatResponse { .. }
            )
        {
            leader.met.insert(from, incarnation);
        }
        known.is_none_or(|known| known == incarnation)
    }

    /// The incarnation of a member that the group has recorded, or that this leader has met.
    pub(super) fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        let met = || match &self.role {
            Role::Leader(leader) => leader.met.get(&node),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => None,
        };
        self.membership
            .incarnations
            .get(&node)
            .or_else(met)
            .copied()
    }

    /// Whether this replica has a vote to give to this candidate: not by a configuration in which
    /// another life of its data is the member, unless the candidate knows a newer one.
    pub(super) fn has_vote_for(&self, request: VoteRequest) -> bool {
        let known = self.disowned_by().unwrap_or(&self.membership);
        !self.is_amnesiac() || request.configuration > known.index
    }

    /// Whether the group knows that this life of our data is the member, as far as is applied here.
    pub(super) fn is_confirmed(&self) -> bool {
        let known = self.membership.incarnations.get(&self.node);
        self.incarnation == 0 || known == Some(&self.incarnation)
    }

    /// Whether the group knows another life of this node's data than this one, as far as is applied
    /// here or was told.
    pub(super) fn is_amnesiac(&self) -> bool {
        self.membership.disowns(self.node, self.incarnation) || self.disowned_by().is_some()
    }

    /// Whether the group knows the life of each member, or nobody asks for it.
    pub(super) fn has_met_all(&self) -> bool {
        let known = &self.membership.incarnations;
        let mut members = self.membership.members.keys();
        self.incarnation == 0 || members.all(|id| known.contains_key(id))
    }

    /// A change that adds a member also records its leader. Otherwise: 1. a sole founder's group grows within one tick;
    /// 2. the founder returns to an earlier volume; 3. no rival has counted it, so it leads alone again.
    pub(super) fn with_own_incarnation(&self, change: &ConfChange) -> ConfChange {
        let is_new = |it: &Change| !self.configuration.contains(it.node());
        let mut change = change.clone();
        if !self.is_confirmed() && change.changes.iter().any(is_new) {
            change.incarnations.insert(self.node, self.incarnation);
        }
        change
    }

    /// Logs which incarnations the leader has met that the configuration lacks: all at once when
    /// everybody was met, or after an election timeout those that were.
    pub(super) fn admit_members(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let is_open = self.incarnation != 0
            && leader.pending_conf_change <= self.log.applied()
            && leader.transferee.is_none()
            && !leader.is_leaving
            && !self.configuration.is_joint()
            && self.configuration.contains(self.node)
            && self.has_committed_in_term();
        if !is_open {
            return;
        }
        let known = &self.membership.incarnations;
        let unknown = self.membership.members.keys();
        let unknown: Vec<NodeId> = unknown
            .filter(|id| !known.contains_key(id))
            .copied()
            .collect();
        let own = (self.node, self.incarnation);
        let met = leader
            .met
            .iter()
            .map(|(&id, &incarnation)| (id, incarnation));
        let met: BTreeMap<NodeId, u64> = met
            .chain([own])
            .filter(|(id, _)| unknown.contains(id))
            .collect();
        let is_time = met.len() == unknown.len()
            || leader
                .ticks
                .is_multiple_of(u64::from(self.limits.election_ticks));
        if met.is_empty() || !is_time {
            return;
        }
        let change = ConfChange {
            incarnations: met.clone(),
            ..ConfChange::new(
                Transition::Auto,
                met.into_keys().map(Change::Update).collect(),
            )
        };
        if let Err(reason) = self.append_conf_change(&change) {
            tracing::debug!(group = %self.id, %reason, "members are admitted later");
        }
    }
}
