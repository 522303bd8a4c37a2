//! Proposals: appended by the leader, forwarded by everybody else.

use bytes::Bytes;

use super::conf_change::{Change, ConfChange};
use super::effects::{ProposalOutcome, Refusal};
use super::membership::{Configuration, Member, MemberRole};
use super::message::Message;
use super::progress::{Progress, Wanted};
use super::quorum::{VoteResult, joint_vote};
use super::{Group, OnRemoval, Role};
use crate::block::EntryKind;
use crate::traits::Room;
use crate::types::{Index, NodeId, Term};

/// The most proposals one answer speaks for: far more than a turn forwards, and few enough that a
/// hostile count costs nothing.
const MAX_FORWARDED: u32 = 1 << 16;
/// What a forwarded proposal counts for besides its payload, so that many small ones make more than
/// one message too.
const FORWARDED_BYTES: usize = 16;
/// Entries that a learner may lack and still get a vote: what a leader commits while the change is on
/// its way.
pub(super) const PROMOTION_LAG: u64 = 1000;

impl Group {
    /// A client here proposes: append, or forward to the leader.
    pub(super) fn on_propose(&mut self, request: u64, payload: Bytes) {
        if matches!(self.role, Role::Leader(_)) {
            let appended = self.append_proposal(EntryKind::Normal, payload);
            self.tell_outcome(request, appended);
            return;
        }
        let Some(leader) = self.leader.filter(|_| !self.leader_lost) else {
            self.refuse_proposal(request, Refusal::NoLeader);
            return;
        };
        let bytes = payload.len() + FORWARDED_BYTES;
        let most = self.limits.append_bytes;
        let effects = self.effects.as_mut();
        if let Some(last) = effects.and_then(|all| all.send.last_mut())
            && let Message::Propose {
                first_request,
                payloads,
            } = &mut last.message
            && last.to == leader
            && *first_request + payloads.len() as u64 == request
            && self.forwarding + bytes <= most
        {
            payloads.push(payload);
            self.forwarding += bytes;
            return;
        }
        self.forwarding = bytes;
        let payloads = vec![payload];
        let first_request = request;
        self.send(
            leader,
            Message::Propose {
                first_request,
                payloads,
            },
        );
    }

    /// Somebody here wants another membership.
    pub(super) fn on_propose_conf_change(&mut self, request: u64, change: ConfChange) {
        if matches!(self.role, Role::Leader(_)) {
            let appended = self.append_conf_change(&change);
            self.tell_outcome(request, appended);
        } else if let Some(leader) = self.leader.filter(|_| !self.leader_lost) {
            self.forward_conf_change(leader, request, change);
        } else {
            self.refuse_proposal(request, Refusal::NoLeader);
        }
    }

    /// Asks another node, a leader perhaps, for a change.
    pub(super) fn forward_conf_change(&mut self, to: NodeId, request: u64, change: ConfChange) {
        let change = Box::new(change);
        self.send(to, Message::ProposeConfChange { request, change });
    }

    fn tell_outcome(&mut self, request: u64, appended: Result<Index, Refusal>) {
        let term = self.hard_state.term;
        match appended {
            Ok(index) => self.effects().proposals.push(ProposalOutcome::Appended {
                request,
                index,
                term,
            }),
            Err(reason) => self.refuse_proposal(request, reason),
        }
    }

    /// A peer's clients propose here.
    pub(super) fn on_forwarded_proposals(
        &mut self,
        from: NodeId,
        first_request: u64,
        payloads: Vec<Bytes>,
    ) {
        let append = |payload| self.append_proposal(EntryKind::Normal, payload);
        let outcomes: Vec<_> = payloads.into_iter().map(append).collect();
        self.answer_forwarded(from, first_request, &outcomes);
    }

    /// A peer's clients propose what this leader's node cannot take now.
    pub fn refuse_forwarded(
        &mut self,
        from: NodeId,
        first_request: u64,
        count: usize,
        reason: Refusal,
    ) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.answer_proposals(from, first_request, count, Err(reason));
    }

    /// Bytes of proposals in this leader's log that are not applied yet.
    pub fn uncommitted_bytes(&self) -> usize {
        match &self.role {
            Role::Leader(leader) => leader.room_bytes(),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => 0,
        }
    }

    /// One answer for each run of entries that follow each other, or of equal refusals.
    fn answer_forwarded(
        &mut self,
        from: NodeId,
        first_request: u64,
        outcomes: &[Result<Index, Refusal>],
    ) {
        let goes_on = |one: &Result<Index, Refusal>, next: &Result<Index, Refusal>| match one {
            Ok(index) => *next == Ok(index.next()),
            Err(_) => one == next,
        };
        let mut first_request = Some(first_request);
        for run in outcomes.chunk_by(goes_on) {
            let (Some(first), Ok(count)) = (first_request, u32::try_from(run.len())) else {
                return; // no honest peer counts so far
            };
            self.answer_proposals(from, first, count, run[0]);
            first_request = first.checked_add(u64::from(count));
        }
    }

    /// A peer wants another membership. Its own removal it wants of each one up to the entry that it names: it may know how
    /// far the group is, but not where the last change was (see [`super::lost`]).
    pub(super) fn on_forwarded_conf_change(
        &mut self,
        from: NodeId,
        request: u64,
        mut change: ConfChange,
    ) {
        if change.changes == [Change::Remove(from)]
            && let Some(expected) = &mut change.expected
        {
            *expected = self.membership.index.min(*expected);
        }
        let outcome = self.append_conf_change(&change);
        self.answer_proposals(from, request, 1, outcome);
    }

    fn answer_proposals(
        &mut self,
        to: NodeId,
        first_request: u64,
        count: u32,
        outcome: Result<Index, Refusal>,
    ) {
        if let Ok(first) = outcome {
            self.await_commit(to, Index(first.0 + u64::from(count)).prev());
        }
        self.send(
            to,
            Message::ProposeResponse {
                first_request,
                count,
                outcome,
            },
        );
    }

    /// The leader's word on proposals that we forwarded.
    pub(super) fn on_propose_response(
        &mut self,
        first_request: u64,
        count: u32,
        outcome: Result<Index, Refusal>,
        term: Term,
    ) {
        if count > MAX_FORWARDED {
            tracing::warn!(group = %self.id, count, "an answer to more proposals than are ever sent");
            return;
        }
        if let Ok(index) = outcome {
            self.life.on_told(index); // the next request counts up to there
        }
        for i in 0..u64::from(count) {
            let Some(request) = first_request.checked_add(i) else {
                return;
            };
            let outcome = match outcome {
                Ok(first) => ProposalOutcome::Appended {
                    request,
                    index: Index(first.0.saturating_add(i)),
                    term,
                },
                Err(reason) => ProposalOutcome::Refused { request, reason },
            };
            self.effects().proposals.push(outcome);
        }
    }

    pub(super) fn refuse_proposal(&mut self, request: u64, reason: Refusal) {
        let refused = ProposalOutcome::Refused { request, reason };
        self.effects().proposals.push(refused);
    }

    fn append_proposal(&mut self, kind: EntryKind, payload: Bytes) -> Result<Index, Refusal> {
        if payload.len() > self.limits.proposal_bytes {
            return Err(Refusal::TooLarge);
        }
        let is_member = self.configuration.contains(self.node);
        let Role::Leader(leader) = &mut self.role else {
            return Err(Refusal::NoLeader);
        };
        if !is_member {
            return Err(Refusal::NoLeader); // removed while leading: nothing new from us
        }
        if kind == EntryKind::Normal && leader.survivors.is_some() {
            return Err(Refusal::NoLeader); // not before a quorum of the survivors counts
        }
        if leader.transferee.is_some() || leader.is_leaving {
            return Err(Refusal::Transferring); // the new leader must not lack it (thesis §3.10)
        }
        if self.room != Room::Free && kind == EntryKind::Normal && !payload.is_empty() {
            return Err(Refusal::Busy); // changes of the configuration are small, and may help
        }
        if self.log.has_unknown_kinds() {
            return Err(Refusal::NoLeader); // not before it knows whether it is leaving
        }
        leader.take_room(
            self.log.applied(),
            payload.len(),
            self.limits.uncommitted_bytes,
        )?;
        let index = self.log.stage(self.hard_state.term, kind, payload);
        leader.note_room(index);
        leader.want_all(Wanted::Append);
        Ok(index)
    }

    /// One that may not be logged now is replaced by an empty command, so that its index tells the
    /// proposer what became of it, wherever it is.
    pub(super) fn append_conf_change(&mut self, change: &ConfChange) -> Result<Index, Refusal> {
        if let Some(reason) = self.why_not(change) {
            tracing::debug!(group = %self.id, ?change, reason, "configuration change refused");
            return self.append_proposal(EntryKind::Normal, Bytes::new());
        }
        let payload = self.with_own_incarnation(change).encode();
        let index = self.append_proposal(EntryKind::ConfChange, payload)?;
        let next = self.membership.changed(change, index);
        let loses_vote = next.is_ok_and(|m| !m.configuration().votes(self.node));
        if let Role::Leader(leader) = &mut self.role {
            leader.pending_conf_change = index;
            leader.is_leaving = loses_vote && self.limits.on_removal == OnRemoval::StepDown;
        }
        Ok(index)
    }

    /// One at a time (thesis §4.1), into joint and out again, and none that cannot apply.
    fn why_not(&self, change: &ConfChange) -> Option<&'static str> {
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
        if leader.survivors.is_some() && self.next_shrinking().as_ref() != Some(change) {
            return Some("the group is being shrunk to its survivors");
        }
        match (self.configuration.is_joint(), change.changes.is_empty()) {
            (true, false) => return Some("the joint configuration must be left first"),
            (false, true) => return Some("there is no joint configuration to leave"),
            (true, true) | (false, false) => {}
        }
        if let [Change::Voter(id)] = change.changes[..]
            && self.lags_too_much(id)
        {
            return Some(
                "the learner is away or lacks too much: its vote would only make quorums slower",
            );
        }
        let Ok(next) = self.membership.changed(change, self.log.last().next()) else {
            return Some("it does not apply to this membership");
        };
        // By leaving and coming back in one change. Else: 1. the witness applies it before we do; 2. it gets more entries
        // without what clients wrote, and takes them for data.
        let was_witness = &self.configuration.witnesses;
        let turns = |(id, member): (&NodeId, &Member)| {
            let is_witness = member.role == MemberRole::Witness;
            self.configuration.contains(*id) && was_witness.contains(id) != is_witness
        };
        if next.members.iter().any(turns) {
            return Some(
                "a witness has to be out of the group before it comes back with data, and the other way round",
            );
        }
        let is_stranger = |change: &Change| match change {
            Change::Remove(id) => !self.membership.members.contains_key(id),
            _ => false,
        };
        if !change.changes.is_empty() && change.changes.iter().all(is_stranger) {
            return Some("who is to be removed is no member");
        }
        if leader.survivors.is_some() {
            return None;
        }
        let next = next.configuration();
        if !self.keeps_barriers_in_reach(&next) {
            return Some("a quorum would need voters that may lack both the log and a barrier");
        }
        (self.limits.check_quorum && !change.changes.is_empty() && !self.can_go_on_with(&next))
            .then_some("too few of those who would vote then are reachable and up to date")
    }

    /// Whether a learner should not be given a vote yet (thesis §4.2.1). Else: 1. a dead learner becomes the fourth voter;
    /// 2. one more voter fails; 3. the group has no quorum, which it would have kept with three.
    fn lags_too_much(&self, id: NodeId) -> bool {
        let is_learner =
            self.membership.members.get(&id).map(|m| m.role) == Some(MemberRole::Learner);
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let since = (leader.ticks).saturating_sub(u64::from(self.limits.election_ticks));
        let peer = leader.peers.get(&id).filter(|_| is_learner);
        peer.is_some_and(|peer| {
            !peer.is_near(self.log.commit(), PROMOTION_LAG) || !is_present(peer, since)
        })
    }

    /// Whether a quorum of these voters is there now, if they are others than before. Else: 1. of three members one
    /// is dead, and another one is removed; 2. the two that are left need each other: nothing is committed any
    /// more, not even the way back.
    fn can_go_on_with(&self, next: &Configuration) -> bool {
        let Role::Leader(leader) = &self.role else {
            return true;
        };
        let since = (leader.ticks).saturating_sub(u64::from(self.limits.election_ticks));
        let is_there = |id: NodeId| match (leader.peers.get(&id), leader.rounds.get(&id)) {
            _ if id == self.node => true,
            (Some(peer), _) => {
                let holds_log =
                    self.configuration.votes(id) || peer.is_near(self.log.commit(), PROMOTION_LAG);
                is_present(peer, since) && holds_log
            }
            (None, Some(round)) => round.tick >= since, // it asks to join
            (None, None) => false,
        };
        let is_there = |id| Some(is_there(id));
        next.halves() == self.configuration.halves()
            || joint_vote(next.halves(), is_there) == VoteResult::Won
    }
}

/// Whether a peer has responded since this tick, and is still reached.
fn is_present(peer: &Progress, since: u64) -> bool {
    peer.is_heard_since(since) && !peer.is_cut_off()
}
