//! Tracks the proposals of clients until the leader has assigned their log indexes. The worker that applies entries then takes over.
//!
//! The **core**, a replica's Raft logic, knows a proposal only by its request number. This module maps that number to the **waiter**
//! (`P`), the handle through which the client gets its response.
//!
//! A **shard** is the event loop that runs many replicas, and `turn.out` collects their output. A failed proposal goes to
//! `turn.out.refused`, even if its outcome is unknown. A replica's `transitions` hold its other unfinished operations, such
//! as membership changes.

use bytes::Bytes;

use crate::error::{ChangeMembershipError, ProposeError};
use crate::raft::RoleName;
use crate::raft::effects::{Input, ProposalOutcome, Refusal};
use crate::raft::message::{Envelope, Message};
use crate::shard::membership::{AppendedChange, ProposedChange};
use crate::shard::replica::Replica;
use crate::shard::run_queue::Step;
use crate::shard::turn::Turn;
use crate::shard::{AdminResponse, ApplyTask, Shard};
use crate::small_queue::SmallQueue;
use crate::traits::Room;
use crate::types::{GroupId, Index, NodeId, Term};

/// A client's proposal whose log index is not known yet.
pub(in crate::shard) struct Proposal<P> {
    request: u64,
    /// The tick in which the proposal arrived.
    pub requested_at: u64,
    /// The leader that the replica knew at that time, or else its own node.
    sent_to: NodeId,
    waiter: P,
}

impl<P, R> Replica<P, R> {
    pub(in crate::shard) fn on_propose(
        &mut self,
        turn: &mut Turn<P, R>,
        payload: Bytes,
        waiter: P,
    ) {
        if let Some(error) = self.propose_error(turn) {
            turn.out.refused.push((waiter, error));
            return;
        }
        let request = turn.next_request_number();
        self.proposals.push_back(Proposal {
            request,
            requested_at: turn.ticks,
            sent_to: self.raft.leader().unwrap_or(self.raft.node()),
            waiter,
        });
        let bytes = payload.len();
        // The proposal goes to the core now, or is held back so that this group does not crowd out the others.
        self.propose_or_hold(turn, Input::Propose { request, payload }, bytes);
    }

    /// Returns the reason why this replica cannot accept a proposal now, if any.
    fn propose_error(&self, turn: &Turn<P, R>) -> Option<ProposeError> {
        // A witness is a voter without data. It refuses all proposals, and its error names the members that have the data.
        if let Some(members) = self.data_members_if_witness() {
            return Some(ProposeError::Witness(members));
        }
        if self.raft.role() == RoleName::Leader && turn.is_over_uncommitted_budget {
            return Some(ProposeError::Refused(Refusal::Busy));
        }
        self.lacks_usable_state()
            .then_some(ProposeError::Stateless(self.group))
    }

    /// Refuses forwarded proposals if this leader's disk is full, or if its shard has too many uncommitted bytes. Local proposals
    /// have the same limits. Returns whether the message was refused.
    pub(in crate::shard) fn maybe_refuse_forwarded(
        &mut self,
        turn: &mut Turn<P, R>,
        envelope: &Envelope,
    ) -> bool {
        let Message::Propose {
            first_request,
            payloads,
        } = &envelope.message
        else {
            return false;
        };
        // `Room::Busy` means that the log is slow. That case needs no check here, because the core then refuses each non-empty command
        // itself, with `Refusal::Busy` (`Group::append_proposal`).
        let reason = match turn.log_space_for(self.group) {
            Room::Free | Room::Busy => turn.is_over_uncommitted_budget.then_some(Refusal::Busy),
            Room::Full => Some(Refusal::DiskFull),
        };
        let is_leader = self.raft.role() == RoleName::Leader;
        let Some(reason) = reason.filter(|_| is_leader) else {
            return false;
        };
        let (from, count) = (envelope.from, payloads.len());
        (self.raft).refuse_forwarded(from, *first_request, count, reason);
        self.mark_dirty(turn); // makes the shard collect the refusal from the core, and send it
        true
    }

    /// Handles the leader's decision on a proposal or a membership change. Both take their request numbers from one sequence, so the
    /// number is looked up among the proposals first, and then among the changes.
    pub(in crate::shard) fn on_proposal_outcome(
        &mut self,
        turn: &mut Turn<P, R>,
        outcome: ProposalOutcome,
    ) {
        match outcome {
            ProposalOutcome::Appended {
                request,
                index,
                term,
            } => {
                if let Some(waiter) = self.take_proposal(request) {
                    self.await_entry(turn, index, term, waiter);
                } else if let Some(ProposedChange {
                    requested_at,
                    reply,
                    ..
                }) = self.transitions().proposed_changes.remove(&request)
                {
                    let appended = AppendedChange::new(reply, requested_at, term);
                    // The change's caller normally waits until the entry is applied. `completed` is a change whose caller must get its
                    // response at once instead. It is one of these:
                    // - An earlier change that was waiting at the same index, and that `appended` has replaced.
                    // - `appended` itself, if the replica has already begun to apply the entry.
                    let completed = self.record_appended_change(index, appended);
                    turn.out
                        .answers
                        .extend(completed.map(AppendedChange::into_response));
                }
            }
            ProposalOutcome::Refused { request, reason } => {
                if let Some(waiter) = self.take_proposal(request) {
                    turn.out.refused.push((waiter, ProposeError::from(reason)));
                } else if let Some(ProposedChange { reply, .. }) =
                    self.transitions().proposed_changes.remove(&request)
                {
                    let refused = Err(ChangeMembershipError::NotAccepted(reason));
                    turn.respond(AdminResponse::Membership(reply, refused));
                }
            }
        }
    }

    /// Passes a proposal's waiter to the worker that applies its entry. That worker responds to the client.
    fn await_entry(&mut self, turn: &mut Turn<P, R>, index: Index, term: Term, waiter: P) {
        if let Some(transitions) = &mut self.transitions
            && let Some(waiters) = &mut transitions.detached_proposals
        {
            // The group is moving to another shard, which takes over the waiter and submits its `Await` task.
            waiters.push((index, term, waiter));
        } else {
            let task = ApplyTask::Await(self.group, index, term, waiter);
            turn.out.apply.push(task);
        }
    }

    /// Removes the proposal with this request number, and returns its waiter.
    fn take_proposal(&mut self, request: u64) -> Option<P> {
        let proposal = if self.proposals.front()?.request == request {
            self.proposals.pop_front() // outcomes come in order, unless one is lost
        } else {
            // The queue is sorted by request number. The proposal may be missing from it, for example after its timeout.
            let position = self
                .proposals
                .partition_point(|proposal| proposal.request < request);
            self.proposals
                .get(position)
                .filter(|proposal| proposal.request == request)?;
            self.proposals.remove(position)
        };
        proposal.map(|proposal| proposal.waiter)
    }

    /// Fails the proposals that arrived no later than `cutoff_tick`, with an unknown outcome. They may still commit.
    pub(in crate::shard) fn fail_proposals(&mut self, turn: &mut Turn<P, R>, cutoff_tick: u64) {
        let count = self
            .proposals
            .partition_point(|proposal| proposal.requested_at <= cutoff_tick);
        let old = std::iter::from_fn(|| self.proposals.pop_front()).take(count);
        turn.out
            .refused
            .extend(old.map(|proposal| (proposal.waiter, ProposeError::Unknown)));
    }

    /// Handles the end of the connection to `node`. The responses to all requests that were forwarded to it are lost.
    pub(in crate::shard) fn fail_forwarded(&mut self, turn: &mut Turn<P, R>, node: NodeId) {
        // A proposal that this replica has held back while it led has this node as its `sent_to`, but is later forwarded to the current
        // leader. Such a proposal therefore fails too if `node` is that leader.
        let (own, is_leader) = (self.raft.node(), self.raft.leader() == Some(node));
        self.fail_requests_sent_to(turn, |to| to == node || (is_leader && to == own));
    }

    /// Fails the requests that were forwarded to a former leader whose node is silent. Their callers could otherwise wait until the
    /// connection ends, although the group has a new leader.
    ///
    /// A change of leader alone fails no request. After a leadership transfer, the former leader still responds with a refusal, so the
    /// caller knows that a retry is safe.
    pub(in crate::shard) fn fail_forwarded_to_silent(&mut self, turn: &mut Turn<P, R>) {
        if let Some(leader) = self.raft.leader()
            && !turn.silence.silent.is_empty()
        {
            let silent = std::mem::take(&mut turn.silence.silent);
            self.fail_requests_sent_to(turn, |to| to != leader && silent.contains(&to));
            turn.silence.silent = silent;
        }
    }

    /// Fails the proposals and membership changes that wait for a response from a node that `is_lost` selects. Their outcome is unknown.
    fn fail_requests_sent_to(&mut self, turn: &mut Turn<P, R>, is_lost: impl Fn(NodeId) -> bool) {
        let is_unanswered = |proposal: &Proposal<P>| is_lost(proposal.sent_to);
        if self.proposals.iter().any(is_unanswered) {
            let proposals = std::mem::take(&mut self.proposals).into_iter();
            let (lost, others): (SmallQueue<_>, _) = proposals.partition(is_unanswered);
            self.proposals = others;
            let waiters = lost.into_iter().map(|proposal| proposal.waiter);
            (turn.out.refused).extend(waiters.map(|waiter| (waiter, ProposeError::Unknown)));
        }
        if let Some(transitions) = &mut self.transitions {
            let changes = std::mem::take(&mut transitions.proposed_changes);
            for (request, change) in changes {
                if change.sent_to.is_some_and(&is_lost) {
                    turn.respond(change.into_response());
                } else {
                    transitions.proposed_changes.insert(request, change);
                }
            }
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Queues a proposal for its replica, or refuses it if the shard has stopped after a fatal error.
    pub(in crate::shard) fn on_propose(&mut self, group: GroupId, payload: Bytes, waiter: P) {
        match &self.turn.fatal_error {
            Some(error) => self
                .turn
                .out
                .refused
                .push((waiter, ProposeError::Fenced(error.clone()))),
            None => self.queue.push(group, Step::Propose(payload, waiter)),
        }
    }
}
