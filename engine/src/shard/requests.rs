//! Tracks the proposals and reads of clients until they complete or time out.
//!
//! The **core**, a replica's Raft logic, knows a request only by its number. This module maps the numbers to the **waiters**, the
//! handles through which clients get their responses. The type `P` is the waiter of a proposal, and `R` that of a read.
//!
//! Reads that arrive together share one read index request (Raft thesis §6.4), and are served once that index is applied. A read
//! thus moves through three lists of its replica: `new_reads`, `read_requests` and `reads_awaiting_apply`.
//!
//! A proposal waits here only until the leader has assigned its log index. The worker that applies the entry then gets the waiter.
//!
//! A [`Shard`] is the event loop that runs the replicas, and a [`Turn`] is one iteration of it. `mark_dirty` makes the shard collect a
//! core's output at the end of the turn. The responses of a turn are collected in `turn.out`:
//!
//! - `refused` has the failed proposals, including those with an unknown outcome.
//! - `reads` has the results of reads.
//! - `answers` has the results of administrative requests, such as membership changes.
//!
//! A **witness** is a voter without data. It refuses all client requests, and its error names the members that have the data.

use bytes::Bytes;

use super::membership::{AppendedChange, ProposedChange};
use super::replica::Replica;
use super::run_queue::Step;
use super::turn::Turn;
use super::{AdminResponse, ApplyTask, Shard};
use crate::error::{ChangeMembershipError, ProposeError, ReadError};
use crate::raft::RoleName;
use crate::raft::effects::{Input, ProposalOutcome, Refusal};
use crate::raft::message::{Envelope, Message};
use crate::traits::Room;
use crate::types::{GroupId, Index, Moment, NodeId};

/// The ticks after which a read index request is retried. The request or its response may have been lost with a connection.
/// etcd also retries after half a second.
const READ_RETRY_TICKS: u64 = 5;

/// A client's read that has not been served yet.
pub(super) struct WaitingRead<R> {
    /// The tick in which the read arrived.
    pub requested_at: u64,
    waiter: R,
}

/// A client's proposal whose log index is not known yet.
pub(super) struct Proposal<P> {
    request: u64,
    /// The tick in which the proposal arrived.
    pub requested_at: u64,
    waiter: P,
}

/// An open read index request, and the reads that share it.
pub(super) struct ReadRequest<R> {
    request: u64,
    /// The tick in which the request was made.
    pub requested_at: u64,
    /// The clock reading at that time, to measure the round trip.
    started_at: Moment,
    pub reads: Vec<WaitingRead<R>>,
}

impl<P, R> Replica<P, R> {
    /// Whether a read index request to a remote leader is due for a retry. Returns false while no leader is known, because the
    /// requests are retried as soon as one is.
    pub(super) fn has_overdue_read(&self, tick: u64) -> bool {
        let oldest = self.read_requests.front();
        let is_overdue =
            oldest.is_some_and(|oldest| tick >= oldest.requested_at + READ_RETRY_TICKS);
        let is_remote = |leader| leader != self.raft.node();
        is_overdue && self.raft.leader().is_some_and(is_remote)
    }

    /// Requeues the reads of all open read index requests, so that they share one new request. Retrying a read is always safe.
    /// Responses to the old requests are ignored.
    pub(super) fn retry_reads(&mut self) {
        let read_requests = std::mem::take(&mut self.read_requests).into_iter();
        self.new_reads
            .extend(read_requests.flat_map(|read_request| read_request.reads));
    }

    /// Takes all waiting reads.
    pub(super) fn take_waiting_reads(&mut self) -> impl Iterator<Item = R> + use<P, R> {
        self.retry_reads(); // only moves the reads of the open requests to `new_reads`, which is taken below
        let reads_awaiting_apply = std::mem::take(&mut self.reads_awaiting_apply).into_iter();
        let reads_awaiting_apply = reads_awaiting_apply.map(|(_, read)| read);
        let reads = std::mem::take(&mut self.new_reads)
            .into_iter()
            .chain(reads_awaiting_apply);
        reads.map(|read| read.waiter)
    }

    /// Takes the waiting reads that arrived no later than `cutoff_tick`.
    fn take_reads_arrived_by(&mut self, cutoff_tick: u64) -> Vec<R> {
        let is_old = |read: &mut WaitingRead<R>| read.requested_at <= cutoff_tick;
        let read_requests = self.read_requests.iter_mut();
        let mut old: Vec<WaitingRead<R>> = read_requests
            .flat_map(|read_request| read_request.reads.extract_if(.., is_old))
            .collect();
        // The oldest requests may have no reads left now, and are dropped.
        while self
            .read_requests
            .front()
            .is_some_and(|read_request| read_request.reads.is_empty())
        {
            self.read_requests.pop_front();
        }
        let reads_awaiting_apply = self
            .reads_awaiting_apply
            .extract_if(.., |(_, read)| is_old(read));
        old.extend(reads_awaiting_apply.map(|(_, read)| read));
        old.extend(self.new_reads.extract_if(.., is_old));
        old.into_iter().map(|read| read.waiter).collect()
    }

    /// Fails the proposals that arrived no later than `cutoff_tick`, with an unknown outcome. They may still commit.
    pub(super) fn fail_proposals(&mut self, turn: &mut Turn<P, R>, cutoff_tick: u64) {
        let count = self
            .proposals
            .partition_point(|proposal| proposal.requested_at <= cutoff_tick);
        let old = std::iter::from_fn(|| self.proposals.pop_front()).take(count);
        turn.out
            .refused
            .extend(old.map(|proposal| (proposal.waiter, ProposeError::Unknown)));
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

    /// Fails the proposals, membership changes and reads that arrived no later than `cutoff_tick`.
    fn expire_requests(&mut self, turn: &mut Turn<P, R>, cutoff_tick: u64) {
        self.fail_proposals(turn, cutoff_tick);
        // A membership change waits in `transitions`: in `proposed_changes` until the leader has appended it, and then in a second list,
        // from which `take_changes` takes it.
        while let Some(transitions) = &mut self.transitions
            && let Some(entry) = (transitions.proposed_changes.first_entry())
                .filter(|entry| entry.get().requested_at <= cutoff_tick)
        {
            let unknown = Err(ChangeMembershipError::Unknown);
            turn.respond(AdminResponse::Membership(entry.remove().reply, unknown));
        }
        let no_index_limit = Index(u64::MAX);
        let appended = self.take_changes(no_index_limit, |appended| {
            appended.requested_at <= cutoff_tick
        });
        let unknown = appended.into_iter().map(AppendedChange::into_response);
        turn.out.answers.extend(unknown);
        let timed_out = self.take_reads_arrived_by(cutoff_tick).into_iter();
        let timed_out = timed_out.map(|reader| (reader, Err(ReadError::Lost)));
        turn.out.reads.extend(timed_out);
    }

    /// Retries the open read index requests after a change of leader.
    pub(super) fn retry_reads_at_new_leader(&mut self, turn: &mut Turn<P, R>) {
        if !self.read_requests.is_empty() {
            self.retry_reads();
            self.mark_dirty(turn);
            turn.out.wants_turn = true; // another turn must follow to start the new request
        }
    }

    /// Handles the end of the connection to `node`. If that is the leader, all waiting proposals were forwarded to it, and their
    /// responses are lost. They fail with an unknown outcome.
    pub(super) fn fail_forwarded(&mut self, turn: &mut Turn<P, R>, node: NodeId) {
        if self.raft.leader() == Some(node) {
            self.fail_proposals(turn, u64::MAX); // all of them, whenever they arrived
        }
    }

    pub(super) fn on_propose(&mut self, turn: &mut Turn<P, R>, payload: Bytes, waiter: P) {
        if let Some(error) = self.propose_error(turn) {
            turn.out.refused.push((waiter, error));
            return;
        }
        let request = turn.next_request_number();
        self.proposals.push_back(Proposal {
            request,
            requested_at: turn.ticks,
            waiter,
        });
        let bytes = payload.len();
        // The proposal goes to the core now, or is held back so that this group does not crowd out the others.
        self.propose_or_hold(turn, Input::Propose { request, payload }, bytes);
    }

    /// Returns the reason why this replica cannot accept a proposal now, if any.
    fn propose_error(&self, turn: &Turn<P, R>) -> Option<ProposeError> {
        if let Some(members) = self.data_members_if_witness() {
            return Some(ProposeError::Witness(members));
        }
        if self.raft.role() == RoleName::Leader && turn.is_over_uncommitted_budget {
            return Some(ProposeError::Refused(Refusal::Busy));
        }
        self.lacks_usable_state()
            .then_some(ProposeError::Stateless(self.group))
    }

    /// Whether the state machine has failed for this group, or has lost the group's data and no other member can send it.
    fn lacks_usable_state(&self) -> bool {
        // A joining replica needs a snapshot too, but it has lost nothing: it has not received the group's data yet.
        let needs_repair = self.raft.log().needs_snapshot() && !self.raft.is_joining();
        self.failure().is_some() || (needs_repair && !self.has_other_data_voter())
    }

    /// Refuses forwarded proposals if this leader's disk is full, or if its shard has too many uncommitted bytes. Local proposals
    /// have the same limits. Returns whether the message was refused.
    pub(super) fn maybe_refuse_forwarded(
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
        // The two `Busy` variants are unrelated. `Room::Busy` is a slow log, which is no reason to refuse. `Refusal::Busy` reports
        // too many uncommitted bytes.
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
        self.mark_dirty(turn);
        true
    }

    pub(super) fn on_read(&mut self, turn: &mut Turn<P, R>, waiter: R) {
        let error = match self.data_members_if_witness() {
            Some(members) => ReadError::Witness(members),
            None if self.lacks_usable_state() => ReadError::Stateless(self.group),
            None => {
                self.new_reads.push(WaitingRead {
                    requested_at: turn.ticks,
                    waiter,
                });
                self.mark_dirty(turn);
                return;
            }
        };
        turn.out.reads.push((waiter, Err(error)));
    }

    /// Fails the waiting reads if the replica has become a witness, which has no state to read.
    pub(super) fn refuse_reads_as_witness(&mut self, turn: &mut Turn<P, R>) {
        if let Some(members) = self.data_members_if_witness() {
            let refusal = |reader| (reader, Err(ReadError::Witness(members.clone())));
            turn.out
                .reads
                .extend(self.take_waiting_reads().map(refusal));
        }
    }

    /// Starts one read index request for all new reads. On a fast link, the reads first wait for an open request to
    /// complete, which saves messages. On a slow link, several requests may be open. `overlap` tells the two cases apart.
    pub(super) fn start_reads(&mut self, turn: &mut Turn<P, R>) {
        if self.new_reads.is_empty() || !self.overlap.admits(self.read_requests.len()) {
            return;
        }
        let request = turn.next_request_number();
        let reads = std::mem::take(&mut self.new_reads);
        let requested_at = turn.ticks;
        self.read_requests.push_back(ReadRequest {
            request,
            requested_at,
            started_at: turn.now,
            reads,
        });
        self.step_core(turn, Input::Read { request });
    }

    /// Completes the waiting reads whose index is at most `applied`. No read completes while the state machine waits for a snapshot.
    pub(super) fn serve_reads(&mut self, turn: &mut Turn<P, R>, applied: Index) {
        if self.awaits_state() {
            return;
        }
        let served = (self.reads_awaiting_apply).extract_if(.., |(index, _)| *index <= applied);
        let served = served.map(|(index, read)| (read.waiter, Ok(index)));
        turn.out.reads.extend(served);
    }

    /// Handles the leader's decision on a proposal or a membership change. Both take their request numbers from one sequence, so the
    /// number is looked up among the proposals first, and then among the changes.
    pub(super) fn on_proposal_outcome(&mut self, turn: &mut Turn<P, R>, outcome: ProposalOutcome) {
        match outcome {
            ProposalOutcome::Appended {
                request,
                index,
                term,
            } => {
                if let Some(waiter) = self.take_proposal(request) {
                    if let Some(transitions) = &mut self.transitions
                        && let Some(waiters) = &mut transitions.detached_proposals
                    {
                        // The group is moving to another shard, which takes over the waiter and submits its `Await` task.
                        waiters.push((index, term, waiter));
                        return;
                    }
                    // `Await` passes the waiter to the worker that applies the entry. That worker responds to the client.
                    let task = ApplyTask::Await(self.group, index, term, waiter);
                    turn.out.apply.push(task);
                } else if let Some(ProposedChange {
                    requested_at,
                    reply,
                }) = self.transitions().proposed_changes.remove(&request)
                {
                    let appended = AppendedChange::new(reply, requested_at, term);
                    // The change normally waits until its entry is applied, and `completed` is `None`. In two cases, `completed` is a
                    // change whose caller gets its response at once:
                    // - An earlier change was waiting at the same index, and `appended` replaces it.
                    // - The leader's decision arrives so late that the replica is past the entry. `completed` is then `appended` itself.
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

    /// Handles the result of a read index request. `index` is the read index or an error. An error fails the request's reads at once.
    /// Otherwise they complete as soon as the index is applied and the state machine waits for no snapshot.
    pub(super) fn on_read_outcome(
        &mut self,
        turn: &mut Turn<P, R>,
        request: u64,
        index: &Result<Index, ReadError>,
    ) {
        let position = self
            .read_requests
            .iter()
            .position(|read_request| read_request.request == request);
        let Some(ReadRequest {
            reads, started_at, ..
        }) = position.and_then(|position| self.read_requests.remove(position))
        else {
            return; // the request was retried under a new number
        };
        if index.is_ok() {
            self.overlap.on_round_trip(started_at, turn.now);
        }
        if !self.new_reads.is_empty() {
            self.mark_dirty(turn); // to start the next request
            turn.out.wants_turn = true;
        }
        let applied = self.raft.log().applied();
        let must_wait = |index: Index| index > applied || self.awaits_state();
        let must_wait = index.as_ref().is_ok_and(|&index| must_wait(index));
        for reader in reads {
            match index {
                Ok(index) if must_wait => self.reads_awaiting_apply.push((*index, reader)),
                result => turn.out.reads.push((reader.waiter, result.clone())),
            }
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Fails the requests that have timed out. A request whose response was lost would otherwise wait and use memory forever.
    pub(super) fn expire_requests(&mut self) {
        let Self { groups, turn, .. } = self;
        let timeout_ticks = u64::from(turn.config.forward_ticks);
        let cutoff_tick = turn.ticks.saturating_sub(timeout_ticks);
        // Idle replicas skip ticks, but a replica with a pending request never does. The groups of this tick thus cover all requests.
        for group in turn.tick_scheduler.groups_to_tick(turn.ticks) {
            if let Some(replica) = groups.get_mut(&group) {
                replica.expire_requests(turn, cutoff_tick);
            }
        }
    }

    /// Queues a proposal for its replica, or refuses it if the shard has stopped after a fatal error.
    pub(super) fn on_propose(&mut self, group: GroupId, payload: Bytes, waiter: P) {
        match &self.turn.fatal_error {
            Some(error) => self
                .turn
                .out
                .refused
                .push((waiter, ProposeError::Fenced(error.clone()))),
            None => self.queue.push(group, Step::Propose(payload, waiter)),
        }
    }

    /// Queues a read for its replica, or refuses it if the shard has stopped after a fatal error.
    pub(super) fn on_read(&mut self, group: GroupId, waiter: R) {
        match &self.turn.fatal_error {
            Some(error) => self
                .turn
                .out
                .reads
                .push((waiter, Err(ReadError::Fenced(error.clone())))),
            None => self.queue.push(group, Step::Read(waiter)),
        }
    }
}
