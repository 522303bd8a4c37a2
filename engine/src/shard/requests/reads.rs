//! Tracks linearizable reads until they can be served. The **waiter** of a read (`R`) is the handle through which its client gets the
//! result.
//!
//! Reads that arrive together share one read index request (Raft thesis §6.4), and are served once that index is applied. A read
//! thus moves through three lists of its replica: `new_reads`, `read_requests` and `reads_awaiting_apply`.
//!
//! A **shard** is the event loop that runs the replica, and a **turn** is one iteration of that loop. Results leave through `turn.out`.
//! `mark_dirty` makes the shard process the replica at the end of the turn.
//!
//! A **witness** is a voter without data. It refuses all reads, and its error names the members that have the data.

use crate::error::ReadError;
use crate::raft::effects::Input;
use crate::shard::Shard;
use crate::shard::replica::Replica;
use crate::shard::run_queue::Step;
use crate::shard::turn::Turn;
use crate::types::{GroupId, Index, Moment};

/// The ticks after which a read index request is retried. The request or its response may have been lost with a connection.
/// etcd also retries after half a second.
const READ_RETRY_TICKS: u64 = 5;

/// A client's read that has not been served yet.
pub(in crate::shard) struct WaitingRead<R> {
    /// The tick in which the read arrived.
    pub requested_at: u64,
    waiter: R,
}

/// An open read index request, and the reads that share it.
pub(in crate::shard) struct ReadRequest<R> {
    request: u64,
    /// The tick in which the request was made.
    pub requested_at: u64,
    /// The clock reading at that time, to measure the round trip.
    started_at: Moment,
    pub reads: Vec<WaitingRead<R>>,
}

impl<P, R> Replica<P, R> {
    /// Adds a read to `new_reads`, or refuses it if the replica has no state to read.
    pub(in crate::shard) fn on_read(&mut self, turn: &mut Turn<P, R>, waiter: R) {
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
    pub(in crate::shard) fn refuse_reads_as_witness(&mut self, turn: &mut Turn<P, R>) {
        if let Some(members) = self.data_members_if_witness() {
            let refusal = |reader| (reader, Err(ReadError::Witness(members.clone())));
            turn.out
                .reads
                .extend(self.take_waiting_reads().map(refusal));
        }
    }

    /// Starts one read index request for all new reads. On a fast link, the reads first wait for an open request to
    /// complete, which saves messages. On a slow link, several requests may be open. `overlap` tells the two cases apart.
    pub(in crate::shard) fn start_reads(&mut self, turn: &mut Turn<P, R>) {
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

    /// Handles the result of a read index request. `outcome` is the read index or an error. An error fails the request's reads at once.
    /// Otherwise they complete as soon as the index is applied and the state machine waits for no snapshot.
    pub(in crate::shard) fn on_read_outcome(
        &mut self,
        turn: &mut Turn<P, R>,
        request: u64,
        outcome: &Result<Index, ReadError>,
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
        if outcome.is_ok() {
            self.overlap.on_round_trip(started_at, turn.now);
        }
        if !self.new_reads.is_empty() {
            self.mark_dirty(turn); // to start the next request
            turn.out.wants_turn = true;
        }
        match outcome {
            Ok(index) if !self.can_read_at(*index) => {
                for read in reads {
                    self.reads_awaiting_apply.push((*index, read));
                }
            }
            _ => {
                for read in reads {
                    turn.out.reads.push((read.waiter, outcome.clone()));
                }
            }
        }
    }

    /// Whether the state machine has the state up to `index`.
    fn can_read_at(&self, index: Index) -> bool {
        let is_applied = index <= self.raft.log().applied();
        let has_state = !self.awaits_state();
        is_applied && has_state
    }

    /// Completes the waiting reads whose index is at most `applied`. No read completes while the state machine waits for a snapshot.
    pub(in crate::shard) fn serve_reads(&mut self, turn: &mut Turn<P, R>, applied: Index) {
        if self.awaits_state() {
            return;
        }
        let served = (self.reads_awaiting_apply).extract_if(.., |(index, _)| *index <= applied);
        let served = served.map(|(index, read)| (read.waiter, Ok(index)));
        turn.out.reads.extend(served);
    }

    /// Whether a read index request to a remote leader is due for a retry. Returns false while no leader is known, because the
    /// requests are retried as soon as one is.
    pub(in crate::shard) fn has_overdue_read(&self, tick: u64) -> bool {
        let oldest = self.read_requests.front();
        let is_overdue =
            oldest.is_some_and(|oldest| tick >= oldest.requested_at + READ_RETRY_TICKS);
        let is_remote = |leader| leader != self.raft.node();
        is_overdue && self.raft.leader().is_some_and(is_remote)
    }

    /// Requeues the reads of all open read index requests, so that they share one new request. Retrying a read is always safe.
    /// Responses to the old requests are ignored.
    pub(in crate::shard) fn retry_reads(&mut self) {
        let read_requests = std::mem::take(&mut self.read_requests).into_iter();
        self.new_reads
            .extend(read_requests.flat_map(|read_request| read_request.reads));
    }

    /// Retries the open read index requests after a change of leader.
    pub(in crate::shard) fn retry_reads_at_new_leader(&mut self, turn: &mut Turn<P, R>) {
        if !self.read_requests.is_empty() {
            self.retry_reads();
            self.mark_dirty(turn);
            turn.out.wants_turn = true; // another turn must follow to start the new request
        }
    }

    /// Takes all waiting reads.
    pub(in crate::shard) fn take_waiting_reads(&mut self) -> impl Iterator<Item = R> + use<P, R> {
        self.retry_reads(); // only moves the reads of the open requests to `new_reads`, which is taken below
        let reads_awaiting_apply = std::mem::take(&mut self.reads_awaiting_apply).into_iter();
        let reads_awaiting_apply = reads_awaiting_apply.map(|(_, read)| read);
        let reads = std::mem::take(&mut self.new_reads)
            .into_iter()
            .chain(reads_awaiting_apply);
        reads.map(|read| read.waiter)
    }

    /// Takes the waiting reads that arrived no later than `cutoff_tick`.
    pub(super) fn take_reads_arrived_by(&mut self, cutoff_tick: u64) -> Vec<R> {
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
}

impl<P, R> Shard<P, R> {
    /// Queues a read for its replica, or refuses it if the shard has stopped after a fatal error.
    pub(in crate::shard) fn on_read(&mut self, group: GroupId, waiter: R) {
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
