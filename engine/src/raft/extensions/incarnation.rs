//! Incarnations, which keep a node that has lost its disk from voting under its old id.
//!
//! Raft assumes that a member keeps its votes and acknowledged entries. A wiped node breaks that assumption:
//!
//! 1. In a group of three, leader 2 and node 3 commit an entry.
//! 2. Node 3 loses its disk, and the group is bootstrapped there again.
//! 3. Leader 2 is partitioned away. Node 1 campaigns, and the empty node 3 votes for it. The entry is lost.
//!
//! Each data directory therefore gets a random id when it is created: its **incarnation**. Each connection carries that id. A
//! leader records the incarnation of each member with a configuration change. From then on, each replica counts only that
//! incarnation's responses, and votes only for that incarnation. Incarnation 0 means that a node has none, and disables the checks.
//!
//! A replica is **uncounted** if its group has recorded another incarnation of its node. Its votes and acknowledgements do not count.
//!
//! A replica that has not applied the record yet still accepts a wiped node as the original member. `docs/internals/membership.md`
//! lists the cases of this known gap.
//!
//! # Outdated records
//!
//! Suppose that the wiped node 3 has joined again with its new incarnation, while the lagging node 1 still has the old one on record.
//! Node 1 accepts the new incarnation in two cases:
//!
//! - Node 3 is a leader, and its term is later than the term of node 1's last applied configuration change. The two logs must not
//!   have diverged ([`super::history`]).
//! - Node 3 is a candidate that has applied a newer configuration than node 1, and thus has the more recent record.
//!
//! The leader's match index for node 3 may be outdated too, because it includes entries that only the old incarnation had. The commit
//! index in a heartbeat relies on that match index. Until its new incarnation is recorded, node 3 therefore commits only up to the end
//! of the last append that it has accepted from this leader (`Group::heartbeat_commit_limit`).
//!
//! # How a wiped node returns
//!
//! An uncounted replica recovers without an operator:
//!
//! 1. The replica sends a member a message, such as a vote request or a response to a heartbeat.
//! 2. The member responds with a `RemovalNotice`, which *reports* the group's membership as that member has applied it. The reported
//!    membership lists the replica's node id with the old incarnation, so the replica learns that it is uncounted.
//! 3. The replica checks that the notice is current ([`super::removal`]), and that the two logs have not diverged. It then stops
//!    voting and campaigning. A replica of an earlier release ignores the notice, because its node id is still listed there.
//! 4. The node deletes the replica and joins again (`shard/rejoining.rs`). A replica with data first waits for a quorum's notices.
//! 5. The leader removes the old incarnation, and adds the new one. The old incarnation may still be running, so the leader
//!    first waits for two things: an election timeout without a message from it, and a repeated join request ([`super::joining`]).

use std::collections::BTreeMap;

use super::formats::FIRST_FORMAT;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::{Member, MemberRole, Membership};
use crate::raft::message::VoteRequest;
use crate::raft::rpc::{Rpc, Sender};
use crate::raft::{Group, Joins, Role};
use crate::types::{Index, NodeId};

/// A replica that has a leader, but no recorded incarnation, periodically asks its peers for their membership. This is the period,
/// in election timeouts.
const UNRECORDED_TIMEOUTS: u32 = 2;

/// The identity of a node and of its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The node's id.
    pub node: NodeId,
    /// The random id of the node's data directory, by which a group detects a wiped node. The value 0 disables that check.
    pub incarnation: u64,
    /// The newest version of the state machine's command format that the node supports.
    /// See [`Formats`](crate::raft::formats::Formats).
    pub format: u32,
}

impl Identity {
    /// Returns an identity without an incarnation and with the first command format, for tests.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            incarnation: 0,
            format: FIRST_FORMAT,
        }
    }
}

impl Group {
    /// Returns whether this message is accepted from the sender's incarnation. The function has two side effects:
    ///
    /// - It may send a removal notice to an uncounted sender.
    /// - A leader remembers the incarnation of a responding peer, and accepts only that one even before the group has recorded it.
    ///
    /// A peer's *known* incarnation is the recorded one, or else the remembered one. A message is accepted if it is exempt from the check,
    /// if it comes from the known incarnation, or if none is known yet. A sender with incarnation 0 is always accepted.
    pub(in crate::raft) fn accepts_sender_incarnation(
        &mut self,
        sender: Sender,
        rpc: &Rpc,
    ) -> bool {
        let (from, incarnation) = (sender.node, sender.incarnation);
        let is_sender_uncounted = self.membership.has_other_incarnation(from, incarnation);
        // The first two arms decide at once, and return from the function.
        let is_exempt = match rpc {
            // A node's own join request must name the same incarnation as the connection on which it arrives.
            Rpc::Join { request, .. } if request.node == from => {
                if is_sender_uncounted {
                    self.send_report(from, Rpc::RemovalNotice);
                }
                return incarnation == 0 || request.incarnation == incarnation;
            }
            // This request only asks for a confirmed commit index, and counts towards no quorum. It must be accepted, because a
            // replica that may have lost data needs that index before it accepts a removal notice (`quarantine.rs`).
            Rpc::BarrierRequest { .. } => {
                if is_sender_uncounted {
                    self.send_report(from, Rpc::RemovalNotice);
                }
                return true;
            }
            // A leader's messages are exempt in two cases:
            // - The leader is not uncounted.
            // - This replica's record may be outdated, because the leader's term is later than the term of the last applied configuration
            //   change (at `membership.index`). If the log no longer has that entry, its term is `None`, and any term counts as later.
            Rpc::AppendEntries { .. }
            | Rpc::Heartbeat { .. }
            | Rpc::Quiesce { .. }
            | Rpc::InstallSnapshot { .. }
            | Rpc::TimeoutNow => {
                !is_sender_uncounted || Some(sender.term) > self.log.term(self.membership.index)
            }
            // These messages count towards no quorum, so any incarnation may send them. `Join` here is a forwarded request.
            Rpc::MembershipRequest
            | Rpc::WakeUp
            | Rpc::RemovalNotice(_)
            | Rpc::CommitNotice(_)
            | Rpc::HistoryRequest { .. }
            | Rpc::HistoryResponse(_)
            | Rpc::HistoryUnsupported
            | Rpc::BarrierResponse { .. }
            | Rpc::Join { .. }
            | Rpc::JoinRefused(_) => true,
            // A candidate with a newer configuration has the more recent record of the incarnations.
            Rpc::PreVote(request) | Rpc::RequestVote(request) => {
                request.configuration > self.membership.index
            }
            // Only the known incarnation may send these.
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
        // An uncounted sender gets a removal notice for each refused message, and for each periodic one. It thus learns that it is
        // uncounted even if all its messages are accepted.
        if is_sender_uncounted && (is_periodic || !is_exempt) {
            self.send_report(from, Rpc::RemovalNotice);
        }
        if incarnation == 0 || is_exempt {
            return true;
        }
        let known = self.incarnation_of(from);
        // Only a response shows that the sender follows this leader, so the incarnation is remembered only from a response.
        if let Role::Leader(leader) = &mut self.role
            && known.is_none()
            && matches!(
                rpc,
                Rpc::AppendEntriesResponse(_) | Rpc::HeartbeatResponse { .. }
            )
        {
            leader.unrecorded_incarnations.insert(from, incarnation);
        }
        known.is_none_or(|known| known == incarnation)
    }

    /// Returns a member's known incarnation: the one that the group has recorded, or else the one that has responded to this leader.
    pub(in crate::raft) fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        let unrecorded = || match &self.role {
            Role::Leader(leader) => leader.unrecorded_incarnations.get(&node),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => None,
        };
        self.membership
            .incarnations
            .get(&node)
            .or_else(unrecorded)
            .copied()
    }

    /// Whether this replica's incarnation may vote. An uncounted replica may do so only if the candidate has applied a newer
    /// configuration than the one that excludes the replica.
    pub(in crate::raft) fn own_incarnation_may_vote(&self, request: VoteRequest) -> bool {
        // For an uncounted replica, `known` is the membership that excludes it: the one in a removal notice, or else the applied one.
        // Both `known.index` and `request.configuration` are the log index of a last applied configuration change.
        let known = self
            .report_of_other_incarnation()
            .unwrap_or(&self.membership);
        !self.group_has_other_incarnation() || request.configuration > known.index
    }

    /// Whether the applied membership has recorded this node's current incarnation. It is always true if this node has none (0).
    pub(in crate::raft) fn is_own_incarnation_recorded(&self) -> bool {
        let recorded = self.membership.incarnations.get(&self.node);
        self.incarnation == 0 || recorded == Some(&self.incarnation)
    }

    /// Whether this replica is uncounted: the applied membership, or a peer's newer one, has another incarnation of this node.
    pub(in crate::raft) fn group_has_other_incarnation(&self) -> bool {
        self.membership
            .has_other_incarnation(self.node, self.incarnation)
            || self.report_of_other_incarnation().is_some()
    }

    /// Whether the group has recorded the incarnation of each member. It is always true if this node has none (0).
    pub(in crate::raft) fn has_all_incarnations(&self) -> bool {
        let recorded = &self.membership.incarnations;
        let mut members = self.membership.members.keys();
        self.incarnation == 0 || members.all(|id| recorded.contains_key(id))
    }

    /// Returns a copy of the change. If the change adds a member, the copy also records this leader's incarnation, unless that one
    /// is already recorded. Without this rule:
    ///
    /// 1. A group with one initial member adds others in its first tick, before it has recorded any incarnation.
    /// 2. The initial member is restored from an earlier copy of its disk, in which it is the only member.
    /// 3. The restored member would step down for peers that have its incarnation on record, because that record proves that its
    ///    group has grown (`conflict.rs`). The other members have no such record, so the restored member leads alone again.
    pub(in crate::raft) fn with_own_incarnation(&self, change: &ConfChange) -> ConfChange {
        let adds_member = |item: &Change| !self.configuration.contains(item.node());
        let mut change = change.clone();
        if !self.is_own_incarnation_recorded() && change.changes.iter().any(adds_member) {
            change.incarnations.insert(self.node, self.incarnation);
        }
        change
    }

    /// Appends a change that records the missing incarnations.
    ///
    /// The leader does so as soon as it knows all of them. Until then, it records the known ones once in each election timeout.
    pub(in crate::raft) fn record_incarnations(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let may_append_change = self.incarnation != 0
            && self.may_append_conf_change()
            && !self.configuration.is_joint()
            && self.configuration.contains(self.node);
        if !may_append_change {
            return;
        }
        let recorded = &self.membership.incarnations;
        let members = self.membership.members.keys().copied();
        let unrecorded_members: Vec<NodeId> =
            members.filter(|id| !recorded.contains_key(id)).collect();
        let remembered_from_responses = leader.unrecorded_incarnations.iter();
        let incarnations: BTreeMap<NodeId, u64> = remembered_from_responses
            .map(|(&id, &incarnation)| (id, incarnation))
            .chain([(self.node, self.incarnation)])
            .filter(|(id, _)| unrecorded_members.contains(id))
            .collect();
        let knows_all = incarnations.len() == unrecorded_members.len();
        let election_ticks = u64::from(self.limits.election_ticks);
        let is_due = knows_all || leader.ticks.is_multiple_of(election_ticks);
        if incarnations.is_empty() || !is_due {
            return;
        }
        // `Change::Update` leaves the member's role unchanged.
        let updates = incarnations.keys().copied().map(Change::Update).collect();
        let change = ConfChange {
            incarnations,
            ..ConfChange::new(Transition::Auto, updates)
        };
        if let Err(reason) = self.append_conf_change(&change) {
            tracing::debug!(group = %self.id, %reason, "cannot record the members' incarnations yet");
        }
    }
}

impl Membership {
    /// Whether this incarnation of `node` is a member: the node is listed, and no other incarnation of it is recorded.
    pub(in crate::raft) fn lists_incarnation(&self, node: NodeId, incarnation: u64) -> bool {
        self.addresses().any(|(id, _)| id == node) && !self.has_other_incarnation(node, incarnation)
    }

    /// Whether the recorded incarnation of `node` differs from this one. It is false if none is recorded, or this one is 0 (none).
    pub(in crate::raft) fn has_other_incarnation(&self, node: NodeId, incarnation: u64) -> bool {
        let recorded = self.incarnations.get(&node);
        incarnation != 0 && recorded.is_some_and(|&recorded| recorded != incarnation)
    }
}

// How a wiped node returns.
impl Group {
    /// Returns the newest membership from a removal notice, if it has another incarnation of this node and is not older than the
    /// applied membership.
    pub(crate) fn report_of_other_incarnation(&self) -> Option<&Membership> {
        let reported = self.lifecycle.removal_notices()?.newest();
        let is_current = reported.index >= self.membership.index;
        (is_current && reported.has_other_incarnation(self.node, self.incarnation))
            .then_some(reported)
    }

    /// Returns the role and address with which an uncounted replica rejoins. A rejoin deletes the replica, so the result is `None`
    /// until that is safe.
    ///
    /// A replica that may have data waits for the notices of a quorum. One notice is not enough, because its sender may lack that data.
    ///
    /// A replica may have data if its log has entries, or if it is *quarantined*. A quarantined replica may have lost log entries to a
    /// corrupt or rolled-back disk, but its state machine's data remains.
    pub(crate) fn rejoin_member(&self) -> Option<Member> {
        let reported = self.report_of_other_incarnation()?;
        let may_have_data = self.log.last() > Index::ZERO || self.is_quarantined();
        if may_have_data && !self.lifecycle.removal_notices()?.has_quorum() {
            return None;
        }
        // A replica that is already joining keeps the role and address that it has requested.
        if let Some(requested) = self.requested_member().filter(|_| self.is_joining()) {
            return Some(requested);
        }
        let mut member = reported.members.get(&self.node)?.clone();
        let Some(local_member) = self.membership.members.get(&self.node) else {
            return Some(member);
        };
        // `member` is this node as the group has reported it, and `local_member` is this node in the replica's own membership.
        //
        // The node normally rejoins at the reported address. After a second bootstrap, `local_member` has the address from the member
        // list of that bootstrap. The choice then depends on whether that list equals the group's initial members (its *founders*):
        // - A different list was updated for the second bootstrap, so the local address is used.
        // - An equal list is a copy of the first one. The node may have moved since, so the reported address stays.
        let is_from_bootstrap = self.membership.index == Index::ZERO;
        if is_from_bootstrap && reported.founders_differ_from(&self.membership) {
            member.address = local_member.address.clone();
        }
        // The node normally keeps the reported role too. The exception is a voter that lost its disk in the middle of a join, while it
        // was still a learner. A joining node announces the command format that it supports (`formats.rs`), so a missing announcement
        // reveals an unfinished join.
        let lacks_announcement = reported.formats.of(self.node) < self.format.supported;
        let missed_promotion = member.role == MemberRole::Learner && lacks_announcement;
        if missed_promotion && local_member.role == MemberRole::Voter {
            member.role = MemberRole::Voter;
        }
        Some(member)
    }

    /// Whether `reported` shows that this empty replica is a wiped initial member: the group has the same initial members, and has
    /// recorded another incarnation of this node.
    ///
    /// Such a report is accepted even from an unknown node, because all other initial members may have been replaced since. A group that
    /// admits only invited nodes (`Joins::Invited`) makes no such exception.
    pub(in crate::raft) fn is_wiped_founder_of(&self, reported: &Membership) -> bool {
        self.log.last() == Index::ZERO
            && self.limits.joins == Joins::Open
            && reported.shares_founders_with(&self.membership)
            && reported.has_other_incarnation(self.node, self.incarnation)
    }

    /// Ends a campaign or a leadership that began before the replica learned that it is uncounted.
    pub(in crate::raft) fn end_campaign_or_leadership(&mut self) {
        if !matches!(self.role, Role::Follower) {
            self.become_follower(self.hard_state.term, None);
        }
    }

    /// Advances the request timer by one tick, and returns whether the replica must ask its peers for their membership now. It
    /// asks periodically after a notice has shown that it is uncounted, or while it has a leader but no recorded incarnation.
    ///
    /// The replica has to ask, because a leader of an earlier release sends no removal notice by itself.
    pub(in crate::raft) fn tick_incarnation_check(&mut self) -> bool {
        let election_ticks = self.limits.election_ticks;
        let period = if self.report_of_other_incarnation().is_some() {
            (election_ticks / 3).max(1) // An uncounted replica asks often, because it may need a quorum's removal notices to rejoin.
        } else if self.leader.is_some() && !self.is_own_incarnation_recorded() {
            UNRECORDED_TIMEOUTS * election_ticks
        } else {
            return false;
        };
        self.membership_request_elapsed = (self.membership_request_elapsed + 1) % period;
        self.membership_request_elapsed == 0
    }
}

#[cfg(test)]
mod tests;
