//! Which life of a node's data is the member: a node that lost its disk must not vote with amnesia.
//!
//! 1. Of three, 2 and 3 acknowledge an entry of leader 2: it is committed.
//! 2. Node 3 loses its disk, and somebody bootstraps the group there again.
//! 3. Leader 2 is cut off, 1 asks for votes, and 3, which knows nothing, grants: the entry is lost.
//!
//! So a node's data directory draws an incarnation when it is made, and each connection names it. A
//! leader logs, as a change of the configuration, which incarnation of each member it has met. From
//! then on every replica counts answers of that one only, and votes only for that one. The wiped node
//! is told so, and joins the group again (`incarnation.rs`).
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
//!
//! # Uncounted replicas
//!
//! A replica that its group does not count, because the group has recorded another [incarnation](super::incarnation) of its node.
//!
//! ```text
//! replica ─ a vote request, a response, a heartbeat, Join or AmIMember ─▶ any member that knows
//! replica ◀─ Removed, with a membership that has the other incarnation ─ it stops voting and campaigning
//! its log is empty, or a quorum has told it ─▶ the shard deletes it, and joins again (shard/rejoining.rs)
//! ```
//! Only a member of the same history is believed (`history.rs`).
//! The message passes the checks of a removal (`removal.rs`), so a member that has missed the replica's return is not believed.
//! Earlier releases ignore a `Removed` whose membership contains them.
//!
//! The replica's `Join` makes the leader remove the recorded incarnation, which may still be running. The leader therefore acts
//! only on a repeated `Join`, and only if it has not heard that incarnation for an election timeout (`joining.rs`).

use crate::raft::Joins;
use crate::raft::membership::{Member, MemberRole, Membership};
use crate::raft::rpc::{Rpc, Sender};
use crate::types::Index;
use std::collections::BTreeMap;

use super::formats::FIRST_FORMAT;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::message::VoteRequest;
use crate::raft::{Group, Role};
use crate::types::NodeId;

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
    pub(in crate::raft) fn is_admitted(&mut self, sender: Sender, rpc: &Rpc) -> bool {
        let (from, incarnation) = (sender.node, sender.incarnation);
        let is_disowned = self.membership.disowns(from, incarnation);
        let is_trusted = match rpc {
            // A joiner names the incarnation of its connection, and not 0 or that of its former life.
            Rpc::Join(request) if request.node == from => {
                if is_disowned {
                    self.send_report(from, Rpc::RemovalNotice);
                }
                return incarnation == 0 || request.incarnation == incarnation;
            }
            // The question for a barrier confirms nothing. A quarantined replica believes no member without its response.
            Rpc::BarrierRequest { .. } => {
                if is_disowned {
                    self.send_report(from, Rpc::RemovalNotice);
                }
                return true;
            }
            // Another incarnation of a member can lead only in a later term than the one that recorded this one.
            Rpc::AppendEntries { .. }
            | Rpc::Heartbeat { .. }
            | Rpc::Quiesce { .. }
            | Rpc::InstallSnapshot { .. }
            | Rpc::TimeoutNow => {
                !is_disowned || Some(sender.term) > self.log.term(self.membership.index)
            }
            Rpc::MembershipRequest
            | Rpc::WakeUp
            | Rpc::RemovalNotice(_)
            | Rpc::CommitNotice(_)
            | Rpc::HistoryRequest { .. }
            | Rpc::HistoryResponse(_)
            | Rpc::HistoryUnsupported
            | Rpc::BarrierResponse { .. }
            | Rpc::Join(_)
            | Rpc::JoinRefused(_) => true,
            Rpc::PreVote(request) | Rpc::RequestVote(request) => {
                request.configuration > self.membership.index
            }
            Rpc::PreVoteResponse { .. }
            | Rpc::RequestVoteResponse { .. }
            | Rpc::AppendEntriesResponse(_)
            | Rpc::HeartbeatResponse { .. }
            | Rpc::TransferLeadership { .. }
            | Rpc::StaleTerm
            | Rpc::LeadershipRequest
            | Rpc::LeadershipOffer
            | Rpc::ProposeConfChange { .. }
            | Rpc::Propose { .. }
            | Rpc::ProposeResponse { .. }
            | Rpc::ReadIndex { .. }
            | Rpc::ReadIndexResponse { .. } => false,
        };
        let is_periodic = matches!(
            rpc,
            Rpc::MembershipRequest | Rpc::WakeUp | Rpc::Heartbeat { .. } | Rpc::Quiesce { .. }
        );
        if is_disowned && (is_periodic || !is_trusted) {
            self.send_report(from, Rpc::RemovalNotice);
        }
        if incarnation == 0 || is_trusted {
            return true;
        }
        let known = self.incarnation_of(from);
        // Only a response shows that the sender follows this history.
        if let Role::Leader(leader) = &mut self.role
            && known.is_none()
            && matches!(
                rpc,
                Rpc::AppendEntriesResponse(_) | Rpc::HeartbeatResponse { .. }
            )
        {
            leader.met.insert(from, incarnation);
        }
        known.is_none_or(|known| known == incarnation)
    }

    /// The incarnation of a member that the group has recorded, or that this leader has met.
    pub(in crate::raft) fn incarnation_of(&self, node: NodeId) -> Option<u64> {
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
    pub(in crate::raft) fn has_vote_for(&self, request: VoteRequest) -> bool {
        let known = self.disowned_by().unwrap_or(&self.membership);
        !self.is_amnesiac() || request.configuration > known.index
    }

    /// Whether the group knows that this life of our data is the member, as far as is applied here.
    pub(in crate::raft) fn is_confirmed(&self) -> bool {
        let known = self.membership.incarnations.get(&self.node);
        self.incarnation == 0 || known == Some(&self.incarnation)
    }

    /// Whether the group knows another life of this node's data than this one, as far as is applied
    /// here or was told.
    pub(in crate::raft) fn is_amnesiac(&self) -> bool {
        self.membership.disowns(self.node, self.incarnation) || self.disowned_by().is_some()
    }

    /// Whether the group knows the life of each member, or nobody asks for it.
    pub(in crate::raft) fn has_met_all(&self) -> bool {
        let known = &self.membership.incarnations;
        let mut members = self.membership.members.keys();
        self.incarnation == 0 || members.all(|id| known.contains_key(id))
    }

    /// A change that adds a member also records its leader. Otherwise: 1. a sole founder's group grows within one tick;
    /// 2. the founder returns to an earlier volume; 3. no rival has counted it, so it leads alone again.
    pub(in crate::raft) fn with_own_incarnation(&self, change: &ConfChange) -> ConfChange {
        let is_new = |it: &Change| !self.configuration.contains(it.node());
        let mut change = change.clone();
        if !self.is_confirmed() && change.changes.iter().any(is_new) {
            change.incarnations.insert(self.node, self.incarnation);
        }
        change
    }

    /// Logs which incarnations the leader has met that the configuration lacks: all at once when
    /// everybody was met, or after an election timeout those that were.
    pub(in crate::raft) fn admit_members(&mut self) {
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

/// Election timeouts between the questions of a replica that has a leader, but no recorded incarnation.
const UNRECORDED_TIMEOUTS: u32 = 2;

impl Membership {
    /// Whether this incarnation of `node` is a member.
    pub(in crate::raft) fn counts(&self, node: NodeId, incarnation: u64) -> bool {
        self.addresses().any(|(id, _)| id == node) && !self.disowns(node, incarnation)
    }

    /// Whether the recorded incarnation of `node` is another one.
    pub(in crate::raft) fn disowns(&self, node: NodeId, incarnation: u64) -> bool {
        let recorded = self.incarnations.get(&node);
        incarnation != 0 && recorded.is_some_and(|&recorded| recorded != incarnation)
    }
}

impl Group {
    /// The newest membership that this replica was told, if that one does not count it.
    pub(crate) fn disowned_by(&self) -> Option<&Membership> {
        let told = self.lifecycle.farewell()?.newest();
        let is_current = told.index >= self.membership.index;
        (is_current && told.disowns(self.node, self.incarnation)).then_some(told)
    }

    /// The role and address with which an uncounted replica rejoins, once it may be deleted. A replica with data waits for
    /// a quorum, because one member may lack them.
    pub(crate) fn place_to_rejoin(&self) -> Option<Member> {
        let told = self.disowned_by()?;
        let has_data = self.log.last() > Index::ZERO || self.is_lost();
        if has_data && !self.lifecycle.farewell()?.has_quorum() {
            return None;
        }
        if let Some(wished) = self.wished_place().filter(|_| self.is_joining()) {
            return Some(wished);
        }
        let mut place = told.members.get(&self.node)?.clone();
        let Some(named) = self.membership.members.get(&self.node) else {
            return Some(place);
        };
        // The founding call may name an old address. Any other call names the present one.
        if self.membership.index == Index::ZERO && told.was_founded_without(&self.membership) {
            place.address = named.address.clone();
        }
        // A learner without a format lost its disk on the way to its vote.
        let is_unfinished =
            place.role == MemberRole::Learner && told.formats.of(self.node) < self.format.supported;
        if is_unfinished && named.role == MemberRole::Voter {
            place.role = MemberRole::Voter;
        }
        Some(place)
    }

    /// Whether a stranger's membership shows that an earlier incarnation got this replica's founding call.
    ///
    /// The other founders may all have been replaced since.
    pub(in crate::raft) fn was_founded_before(&self, told: &Membership) -> bool {
        self.log.last() == Index::ZERO
            && self.limits.joins == Joins::Open
            && told.shares_founders_with(&self.membership)
            && told.disowns(self.node, self.incarnation)
    }

    /// Ends a campaign or a leadership that began before the replica knew.
    pub(in crate::raft) fn on_disowned(&mut self) {
        if !matches!(self.role, Role::Follower) {
            self.become_follower(self.hard_state.term, None);
        }
    }

    /// Counts a tick, and returns whether the replica asks all members now. A leader of an earlier release tells nothing.
    pub(in crate::raft) fn tick_doubt(&mut self) -> bool {
        let election = self.limits.election_ticks;
        let period = if self.disowned_by().is_some() {
            (election / 3).max(1)
        } else if self.leader.is_some() && !self.is_confirmed() {
            UNRECORDED_TIMEOUTS * election
        } else {
            return false;
        };
        self.membership_request_elapsed = (self.membership_request_elapsed + 1) % period;
        self.membership_request_elapsed == 0
    }
}

#[cfg(test)]
mod tests;
