//! Membership changes (Raft thesis ch. 4): when a leader may append one, and what a replica does when it applies one.
//!
//! A leader checks a change (`change_refusal`), and appends it. The change is *pending* until it is applied. Each replica then adopts
//! the new membership (`set_membership`). [`super::conf_change`] defines the changes, and explains why it is safe that they take
//! effect when they are applied, and not when they are appended.
//!
//! A [`Membership`] lists the members with their roles and addresses. A [`Configuration`] is derived from it, and has only the sets
//! of node ids that Raft needs. A [`ConfChange`] whose list `changes` is empty ends a joint configuration.
//!
//! Two features add rules that the thesis does not have:
//!
//! - A **quorum recovery** shrinks a group that has lost its quorum to the members that an operator has named, its **survivors**. The
//!   field `leader.survivors` is set only during a recovery.
//! - A new replica is a [newcomer](super::extensions::doubt#newcomers) until its barrier. A leader refuses a change after which newcomers
//!   could never count.

use std::sync::Arc;

use bytes::Bytes;

use super::conf_change::{Change, ConfChange};
use super::effects::Refusal;
use super::membership::{Configuration, Member, MemberRole, Membership};
use super::progress::{Progress, Wanted};
use super::quorum::{VoteResult, joint_vote};
use super::{Group, OnRemoval, Role};
use crate::block::EntryKind;
use crate::types::{Index, NodeId};

/// The maximum lag of a learner at its promotion, in entries. The margin allows for commits during the promotion itself.
pub(super) const PROMOTION_LAG: u64 = 1000;

impl Group {
    /// Whether the replica is a witness (a voter that stores no data), or was one when it was removed.
    pub(crate) fn is_witness(&self) -> bool {
        self.is_witness
    }

    /// Whether this replica leads, and may append a configuration change now.
    pub(super) fn may_append_conf_change(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        leader.pending_conf_change <= self.log.applied()
            && leader.transferee.is_none()
            && !leader.is_leaving
            && self.has_committed_in_term()
    }

    /// Appends a change on the leader's own initiative. A refusal is only logged, because the caller tries again later.
    pub(super) fn try_append_conf_change(&mut self, change: &ConfChange) {
        if let Err(reason) = self.append_conf_change(change) {
            tracing::debug!(group = %self.id, %reason, "postponed a configuration change");
        }
    }

    /// Appends a configuration change, and returns its index. An error means that nothing was appended.
    ///
    /// If the change is not allowed now, a no-op is appended in its place. The proposer, which may be a follower, thus learns
    /// the outcome when the returned index is applied: any other entry than the change means that it was refused.
    pub(super) fn append_conf_change(&mut self, change: &ConfChange) -> Result<Index, Refusal> {
        if let Some(reason) = self.change_refusal(change) {
            tracing::debug!(group = %self.id, ?change, reason, "configuration change refused");
            return self.append_proposal(EntryKind::Noop, Bytes::new());
        }
        // The membership records each member's *incarnation*, the random id of its data directory, which reveals a wiped disk. If the
        // leader's own is still missing, the change records it too.
        let payload = self.with_own_incarnation(change).encode();
        let index = self.append_proposal(EntryKind::ConfChange, payload)?;
        let next = self.membership.changed(change, index);
        let loses_vote = next.is_ok_and(|next| !next.configuration().votes(self.node));
        if let Role::Leader(leader) = &mut self.role {
            leader.pending_conf_change = index;
            // A leader that is about to step down appends nothing after this change.
            leader.is_leaving = loses_vote && self.limits.on_removal == OnRemoval::StepDown;
        }
        Ok(index)
    }

    /// Returns the reason why the leader must not append this change now, if there is one.
    ///
    /// Only one change may be pending at a time (thesis §4.1). The change must also be valid for the current membership, and keep a
    /// quorum available.
    fn change_refusal(&self, change: &ConfChange) -> Option<&'static str> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        #[cfg(feature = "scenarios")]
        if self.limits.unchecked_conf_changes {
            return None;
        }
        if leader.pending_conf_change > self.log.applied() {
            return Some("an earlier change may not be applied yet");
        }
        // A quorum recovery allows only its own changes.
        if leader.survivors.is_some() && self.next_recovery_change().as_ref() != Some(change) {
            return Some("the group is being shrunk to its survivors");
        }
        let ends_joint = change.changes.is_empty();
        match (self.configuration.is_joint(), ends_joint) {
            (true, false) => return Some("the joint configuration must be left first"),
            (false, true) => return Some("there is no joint configuration to leave"),
            (true, true) | (false, false) => {} // a joint configuration allows only its end, and a simple one any other change
        }
        if let [Change::Voter(id)] = change.changes[..]
            && self.is_lagging_learner(id)
        {
            return Some(
                "the learner is away or lacks too much: its vote would only make quorums slower",
            );
        }
        let Ok(next) = self.membership.changed(change, self.log.last().next()) else {
            return Some("it does not apply to this membership");
        };
        // A change must not switch a member from or to a witness by removing and adding it. Otherwise:
        // 1. The witness applies the change before the leader does, and becomes a member with data.
        // 2. The leader still treats it as a witness, and sends it entries without their payloads.
        // 3. The former witness takes those entries for complete ones.
        let current_witnesses = &self.configuration.witnesses;
        let switches_witness_role = |(id, member): (&NodeId, &Member)| {
            let is_witness = member.role == MemberRole::Witness;
            self.configuration.contains(*id) && current_witnesses.contains(id) != is_witness
        };
        if next.members.iter().any(switches_witness_role) {
            return Some(
                "a witness has to be out of the group before it comes back with data, and the other way round",
            );
        }
        let removes_non_member = |change: &Change| match change {
            Change::Remove(id) => !self.membership.members.contains_key(id),
            _ => false,
        };
        if !ends_joint && change.changes.iter().all(removes_non_member) {
            return Some("who is to be removed is no member");
        }
        // A recovery exists because the quorum is lost, so the checks for an available quorum below do not apply to it.
        if leader.survivors.is_some() {
            return None;
        }
        let next = next.configuration();
        if !self.can_admit_newcomers_of(&next) {
            return Some("the voters that may lack the log would be a quorum");
        }
        if self.limits.check_quorum && !ends_joint && !self.has_available_quorum(&next) {
            return Some("too few of those who would vote then are reachable and up to date");
        }
        None
    }

    /// Whether a learner is unreachable, or too far behind to be promoted (thesis §4.2.1). Without this check:
    ///
    /// 1. A dead learner becomes the fourth voter.
    /// 2. Another voter fails.
    /// 3. The group loses its quorum, which it would have kept with three voters.
    fn is_lagging_learner(&self, id: NodeId) -> bool {
        let is_learner =
            self.membership.members.get(&id).map(|member| member.role) == Some(MemberRole::Learner);
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let one_timeout_ago = (leader.ticks).saturating_sub(u64::from(self.limits.election_ticks));
        let learner = leader.peers.get(&id).filter(|_| is_learner);
        learner.is_some_and(|peer| {
            !peer.is_within_lag(self.log.commit(), PROMOTION_LAG)
                || !is_responsive(peer, one_timeout_ago)
                || self.is_in_doubt(id)
        })
    }

    /// Whether a quorum of `next` is reachable and up to date. A change that keeps the same voters always passes. Without this check:
    ///
    /// 1. One of three voters is dead, and a live one is removed.
    /// 2. The quorum now needs the dead voter, so not even a change that undoes the removal can commit.
    fn has_available_quorum(&self, next: &Configuration) -> bool {
        let Role::Leader(leader) = &self.role else {
            return true;
        };
        let one_timeout_ago = (leader.ticks).saturating_sub(u64::from(self.limits.election_ticks));
        // `peers` has the progress of the other members. `join_rounds` has the nodes that have asked to become voters.
        let is_available = |id: NodeId| match (leader.peers.get(&id), leader.join_rounds.get(&id)) {
            _ if id == self.node => true,
            (Some(peer), _) => {
                // The limit on the lag applies only to a member that would gain its vote.
                let is_voter = self.configuration.votes(id);
                let is_lag_ok = is_voter || peer.is_within_lag(self.log.commit(), PROMOTION_LAG);
                is_responsive(peer, one_timeout_ago) && is_lag_ok
            }
            (None, Some(join)) => join.tick >= one_timeout_ago, // the node is no member yet, but has recently asked to join
            (None, None) => false,
        };
        // The quorum is tested as an election in which each available node votes yes. `halves` are the two voter sets of a joint
        // configuration.
        let vote = |id| Some(is_available(id) && !self.is_in_doubt(id));
        next.halves() == self.configuration.halves()
            || joint_vote(next.halves(), vote) == VoteResult::Won
    }

    /// Returns the index of the first unapplied change in the log, and the configuration after it.
    /// A leader appends only one change at a time ([`super::conf_change`]).
    pub(super) fn pending_configuration(&self) -> Option<(Index, Configuration)> {
        self.logged_configurations().next()
    }

    /// Returns the index of each unapplied change in the log, and the configuration after it.
    pub(super) fn logged_configurations(&self) -> impl Iterator<Item = (Index, Configuration)> {
        let mut newest: Option<Membership> = None;
        let changes = self.log.unapplied_conf_changes();
        // After a restart, the stored membership may already include some of these changes.
        let changes = changes.filter(|(index, _)| *index > self.membership.index);
        changes.filter_map(move |(index, change)| {
            let previous = newest.as_ref().unwrap_or(&self.membership);
            let next = previous.changed(change, *index).ok()?;
            Some((*index, newest.insert(next).configuration()))
        })
    }

    /// Puts a configuration change into effect, when its entry is applied.
    pub(super) fn on_conf_change(&mut self, index: Index, change: &ConfChange) {
        if index <= self.membership.index {
            return; // a replay after a restart: the stored membership includes this change
        }
        self.applied_conf_index = index;
        match self.membership.changed(change, index) {
            Ok(membership) => self.set_membership(membership),
            Err(reason) => {
                tracing::warn!(group = %self.id, %index, %reason, "configuration change without effect");
            }
        }
        // A node's *format* is the version of the state machine's commands that it supports, and the membership records it. A joining
        // node waits for the change that records its format.
        if change.formats.contains_key(&self.node) {
            self.continue_join();
        }
    }

    /// Adopts a new membership. A leader also updates its peers, and by default steps down if it has lost its vote (thesis §4.2.2).
    pub(super) fn set_membership(&mut self, mut membership: Membership) {
        // A membership also records the group's initial members (`founders`). A new membership without that record inherits it.
        membership.keep_founders_of(&self.membership);
        self.configuration = Arc::new(membership.configuration());
        if self.configuration.contains(self.node) {
            self.is_witness = self.configuration.witnesses.contains(&self.node);
        }
        // `applied_conf_index` is the index of the last processed change. It can decrease here, because a replica that was removed and
        // added again may get a snapshot from before its removal. That replica then applies the later changes from the log.
        self.applied_conf_index = membership.index;
        let previous = std::mem::replace(&mut self.membership, Arc::new(membership));
        self.format.retry_ticks = 0; // if the membership still lacks this node's format, the node may announce it again at once
        self.wake_removed_peers(); // the peers of an idle group pause their timers, and a removed peer gets no later message
        let last = self.log.last();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        // The leader forgets the removed nodes, and starts to track the added ones. In a quorum recovery, it adds only survivors.
        let members = self.configuration.all();
        // A member whose incarnation is replaced counts as added.
        let is_replaced = |id: &NodeId| {
            let recorded = self.membership.incarnations.get(id);
            recorded.is_some_and(|&incarnation| previous.has_other_incarnation(*id, incarnation))
        };
        leader
            .peers
            .retain(|id, _| members.contains(id) && !is_replaced(id));
        leader
            .unrecorded_incarnations
            .retain(|id, _| members.contains(id));
        leader.join_rounds.retain(|id, _| members.contains(id));
        leader.doubts.retain(|id, _| members.contains(id));
        let is_excluded = |id: &NodeId| {
            (leader.survivors.as_ref()).is_some_and(|survivors| !survivors.contains(id))
        };
        let peers = members.iter().filter(|&&id| id != self.node);
        for id in peers.copied().filter(|id| !is_excluded(id)) {
            let joined = || Progress::joined(last).with_added_by(self.membership.index);
            leader.peers.entry(id).or_insert_with(joined);
        }
        if !self.configuration.votes(self.node) {
            match self.limits.on_removal {
                OnRemoval::StepDown => return self.become_follower(self.hard_state.term, None),
                OnRemoval::LeadOn => {} // the leader continues without a vote
            }
        }
        leader.schedule_for_all(Wanted::Entries);
        // A leadership transfer in progress is cancelled in two cases:
        // - Its target has lost its vote.
        // - Its target has requested the transfer itself, and the new membership prefers another leader. Each group prefers one voter
        //   (`first_candidate`), so that leaders spread evenly over the nodes.
        let preferred = self.membership.first_candidate(self.id.0);
        let is_requested_by_target = leader.requesting_transferee.is_some();
        (leader.transferee).take_if(|to| {
            let has_lost_vote = !self.configuration.votes(*to);
            has_lost_vote || (is_requested_by_target && preferred != Some(*to))
        });
        self.maybe_commit();
        self.advance_reads(); // the responses to a pending read index request may already be a quorum of the new voters
    }

    /// Appends the change that ends an applied joint configuration, if that is to happen automatically (Raft §6).
    pub(super) fn maybe_leave_joint(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        // `ConfChange::default()` is the empty change, which ends the joint configuration.
        //
        // A refused change would cost a no-op in the log (`append_conf_change`). Two checks of `change_refusal` therefore run
        // here in advance:
        // - No other change is pending.
        // - The new voters can be admitted. A quorum recovery skips this check.
        let can_admit_newcomers = || {
            let next = self
                .membership
                .changed(&ConfChange::default(), self.log.last());
            next.is_ok_and(|next| self.can_admit_newcomers_of(&next.configuration()))
        };
        if self.configuration.auto_leave
            && self.log.applied() >= leader.pending_conf_change
            && (leader.survivors.is_some() || can_admit_newcomers())
            && let Err(reason) = self.append_conf_change(&ConfChange::default())
        {
            // This leader or its successor retries at the next tick.
            tracing::debug!(group = %self.id, %reason, "postponed the end of the joint configuration");
        }
    }
}

/// Whether a peer has responded since the leader's tick `since`, and is still reachable.
fn is_responsive(peer: &Progress, since: u64) -> bool {
    peer.is_heard_since(since) && !peer.is_cut_off()
}
