//! Proposals: client commands and configuration changes on their way into the log (Raft §5.3).
//!
//! A leader appends a proposal, and a follower forwards it to the leader (thesis §6.2). The proposer learns the entry's index and
//! term as soon as it is appended. A later leader may still replace that entry, so the proposal has succeeded only when an entry of
//! that term is applied at that index.
//!
//! Each proposal has a *request number* (`request`), which its proposer chooses, and which the outcome repeats.

use bytes::Bytes;

use super::conf_change::{Change, ConfChange};
use super::effects::{ProposalOutcome, Refusal};
use super::message::Message;
use super::progress::Wanted;
use super::{Group, Role};
use crate::block::EntryKind;
use crate::traits::Room;
use crate::types::{Index, NodeId, Term};

/// The request number of a change that the replica proposes by itself. No client waits for its outcome.
pub(super) const NO_REQUEST: u64 = 0;
/// The maximum number of proposals in one response. It limits the work that a faulty peer can cause with a huge count.
const MAX_PROPOSALS_PER_RESPONSE: u32 = 1 << 16;
/// The overhead that is counted for each forwarded proposal, so that the size limit also splits a batch of tiny ones.
const FORWARDED_OVERHEAD_BYTES: usize = 16;

impl Group {
    /// Appends a local client's command, or forwards it to the leader. Consecutive forwarded commands share a message.
    pub(super) fn on_propose(&mut self, request: u64, payload: Bytes) {
        if matches!(self.role, Role::Leader(_)) {
            let appended = self.append_proposal(EntryKind::Normal, payload);
            self.report_outcome(request, appended);
            return;
        }
        let Some(leader) = self.leader.filter(|_| !self.election.is_leader_down) else {
            self.refuse_proposal(request, Refusal::NoLeader);
            return;
        };
        let bytes = payload.len() + FORWARDED_OVERHEAD_BYTES;
        let max_bytes = self.limits.append_bytes;
        let effects = self.effects.as_mut();
        // The command is added to the last queued message, if that forwards the preceding request to the same leader and has room.
        if let Some(last) = effects.and_then(|effects| effects.send.last_mut())
            && let Message::Propose {
                first_request,
                payloads,
            } = &mut last.message
            && last.to == leader
            && *first_request + payloads.len() as u64 == request
            && self.forwarded_bytes + bytes <= max_bytes
        {
            payloads.push(payload);
            self.forwarded_bytes += bytes;
            return;
        }
        self.forwarded_bytes = bytes;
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

    /// Appends a locally proposed configuration change, or forwards it to the leader.
    pub(super) fn on_propose_conf_change(&mut self, request: u64, change: ConfChange) {
        if matches!(self.role, Role::Leader(_)) {
            let appended = self.append_conf_change(&change);
            self.report_outcome(request, appended);
        } else if let Some(leader) = self.leader.filter(|_| !self.election.is_leader_down) {
            self.forward_conf_change(leader, request, change);
        } else {
            self.refuse_proposal(request, Refusal::NoLeader);
        }
    }

    /// Sends a configuration change to a node that may be the leader.
    pub(super) fn forward_conf_change(&mut self, to: NodeId, request: u64, change: ConfChange) {
        let change = Box::new(change);
        self.send(to, Message::ProposeConfChange { request, change });
    }

    fn report_outcome(&mut self, request: u64, appended: Result<Index, Refusal>) {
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

    /// Appends the commands that a follower has forwarded, and responds with their outcomes.
    pub(super) fn on_forwarded_proposals(
        &mut self,
        from: NodeId,
        first_request: u64,
        payloads: Vec<Bytes>,
    ) {
        let append = |payload| self.append_proposal(EntryKind::Normal, payload);
        let outcomes: Vec<_> = payloads.into_iter().map(append).collect();
        self.respond_to_forwarded(from, first_request, &outcomes);
    }

    /// Refuses `count` forwarded proposals, for example because this node is overloaded.
    pub fn refuse_forwarded(
        &mut self,
        from: NodeId,
        first_request: u64,
        count: usize,
        reason: Refusal,
    ) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.send_propose_response(from, first_request, count, Err(reason));
    }

    /// Returns the total size of the proposals that a leader has appended and not applied yet, whether or not they are committed.
    /// `Limits::uncommitted_bytes` limits this size. Returns 0 on any other replica.
    pub fn uncommitted_bytes(&self) -> usize {
        match &self.role {
            Role::Leader(leader) => leader.reserved_bytes(),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => 0,
        }
    }

    /// Sends one response for each run of outcomes. A run has either consecutive indexes, or refusals for the same reason.
    fn respond_to_forwarded(
        &mut self,
        from: NodeId,
        first_request: u64,
        outcomes: &[Result<Index, Refusal>],
    ) {
        let continues_run =
            |previous: &Result<Index, Refusal>, next: &Result<Index, Refusal>| match previous {
                Ok(index) => *next == Ok(index.next()),
                Err(_) => previous == next,
            };
        let mut next_request = Some(first_request); // `None` after an overflow
        for run in outcomes.chunk_by(continues_run) {
            let (Some(first), Ok(count)) = (next_request, u32::try_from(run.len())) else {
                return; // only a faulty peer overflows the request number
            };
            self.send_propose_response(from, first, count, run[0]);
            next_request = first.checked_add(u64::from(count));
        }
    }

    /// Appends a configuration change that a peer has forwarded.
    ///
    /// A change with an `expected` index is conditional. The leader compares `expected` with `membership.index`, the index of the last
    /// applied change:
    ///
    /// - A peer's request for its own removal needs `membership.index <= expected`: the membership has not changed after `expected`.
    /// - Any other change needs `membership.index == expected`.
    ///
    /// The first rule serves a peer without a usable log, which is either still joining the group or
    /// quarantined. Such a peer does not know the index of the last change, so it sends a recent log index
    /// that it has learned from the group. `append_conf_change` tests only for equality, so this function lowers a higher `expected`
    /// to `membership.index`. For example, `expected` 90 passes if the last change is at index 70, and fails if it is at index 95.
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
        self.send_propose_response(from, request, 1, outcome);
    }

    fn send_propose_response(
        &mut self,
        to: NodeId,
        first_request: u64,
        count: u32,
        outcome: Result<Index, Refusal>,
    ) {
        if let Ok(first) = outcome {
            // A client of that peer waits for these entries, so the leader sends it the commit index as soon as they commit.
            let last = Index(first.0 + u64::from(count)).prev();
            self.record_waiting_client(to, last);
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

    /// Reports the leader's response to forwarded proposals as one outcome for each.
    pub(super) fn on_propose_response(
        &mut self,
        first_request: u64,
        count: u32,
        outcome: Result<Index, Refusal>,
        term: Term,
    ) {
        if count > MAX_PROPOSALS_PER_RESPONSE {
            tracing::warn!(group = %self.id, count, "ignored a response that covers too many proposals");
            return;
        }
        if let Ok(index) = outcome {
            // A replica that is still joining the group has no log, so it remembers the highest index that a leader has reported. If it
            // later asks for its own removal, that index is the request's condition (`expected` in `on_forwarded_conf_change`).
            self.lifecycle.record_leader_index_if_joining(index);
        }
        for offset in 0..u64::from(count) {
            let Some(request) = first_request.checked_add(offset) else {
                return;
            };
            let outcome = match outcome {
                Ok(first) => ProposalOutcome::Appended {
                    request,
                    index: Index(first.0.saturating_add(offset)),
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

    /// Appends a proposal to a leader's log, and schedules its replication. Returns its index, or the reason for its refusal.
    /// The refusal `NoLeader` tells the client to retry, so a leader also uses it while it cannot accept proposals.
    ///
    /// A leader accepts no commands while it leads a *quorum recovery*, in which an operator shrinks a group that has lost its quorum
    /// to the remaining members. `leader.survivors` is set during such a recovery.
    pub(super) fn append_proposal(
        &mut self,
        kind: EntryKind,
        payload: Bytes,
    ) -> Result<Index, Refusal> {
        if payload.len() > self.limits.proposal_bytes {
            return Err(Refusal::TooLarge);
        }
        let is_member = self.configuration.contains(self.node);
        let Role::Leader(leader) = &mut self.role else {
            return Err(Refusal::NoLeader);
        };
        if !is_member {
            return Err(Refusal::NoLeader); // a removed leader accepts no new entries
        }
        if kind != EntryKind::ConfChange && leader.survivors.is_some() {
            return Err(Refusal::NoLeader); // a quorum recovery must finish first
        }
        if leader.transferee.is_some() || leader.is_leaving {
            return Err(Refusal::Transferring); // the next leader must have the whole log (thesis §3.10)
        }
        // A full or overloaded log refuses commands. Empty entries and configuration changes still pass: they are small, and a
        // change may relieve the node.
        if self.driver.log_space != Room::Free && kind == EntryKind::Normal && !payload.is_empty() {
            return Err(Refusal::Busy);
        }
        if self.log.has_unscanned_entries() {
            // After a restart, the log is first scanned for configuration changes, because one of them may remove this leader.
            return Err(Refusal::NoLeader);
        }
        // The total size of the unapplied proposals is limited. This call adds the proposal's size to the total, or refuses the proposal.
        leader.reserve_bytes(
            self.log.applied(),
            payload.len(),
            self.limits.uncommitted_bytes,
        )?;
        // `stage` appends the entry in memory. The log later encodes consecutive staged entries as one *block*, the unit in which
        // entries are written, sent and applied.
        let starts_block = !self.log.has_staged_command();
        let index = self.log.stage(self.hard_state.term, kind, payload);
        // The leader records the entry's index, so that it can subtract the size from the total when that index is applied.
        leader.assign_reservation(index, starts_block);
        leader.schedule_for_all(Wanted::Append);
        Ok(index)
    }
}
