//! Proposals and reads of clients, by the numbers under which the core knows them.

use bytes::Bytes;

use super::membership::PlacedChange;
use super::replica::Replica;
use super::run_queue::Step;
use super::turn::Turn;
use super::{Answer, ApplyTask, Shard};
use crate::error::{ChangeMembershipError, ProposeError, ReadError};
use crate::raft::RoleName;
use crate::raft::effects::{Input, ProposalOutcome, Refusal};
use crate::raft::message::{Envelope, Message};
use crate::traits::Room;
use crate::types::{GroupId, Index, Moment, NodeId};

/// Ticks after which a question to the leader that has no answer is asked again, as etcd does after half a
/// second: it or its answer may have been lost with a connection.
const ASK_AGAIN_TICKS: u64 = 5;

/// A client's read, and the tick in which it came.
pub(super) type Reader<R> = (u64, R);

/// A client's proposal that has no place in the log yet.
pub(super) struct Proposal<P> {
    request: u64,
    /// The tick in which it came.
    pub asked: u64,
    waiter: P,
}

/// What the leader was asked for some reads.
pub(super) struct Question<R> {
    request: u64,
    /// In which tick.
    pub asked: u64,
    began: Moment,
    pub readers: Vec<Reader<R>>,
}

impl<P, R> Replica<P, R> {
    /// Whether another node has not answered a question for so long that it or the answer may be lost. Not
    /// while no leader is known: the next one is asked at once.
    pub(super) fn has_old_question(&self, tick: u64) -> bool {
        let question = self.questions.front();
        question.is_some_and(|question| tick >= question.asked + ASK_AGAIN_TICKS)
            && self
                .raft
                .leader()
                .is_some_and(|leader| leader != self.raft.node())
    }

    /// The open questions are asked again, under one new number. A read may be asked for as often as one likes;
    /// an answer to an old number is not waited for any more.
    pub(super) fn ask_again(&mut self) {
        let questions = std::mem::take(&mut self.questions).into_iter();
        self.arrived
            .extend(questions.flat_map(|question| question.readers));
    }

    /// All reads that wait here for anything.
    pub(super) fn take_readers(&mut self) -> impl Iterator<Item = R> + use<P, R> {
        self.ask_again();
        let unserved = std::mem::take(&mut self.unserved).into_iter();
        let unserved = unserved.map(|(_, reader)| reader);
        let readers = std::mem::take(&mut self.arrived)
            .into_iter()
            .chain(unserved);
        readers.map(|(_, reader)| reader)
    }

    /// The reads that came until this tick, and wait still.
    fn take_readers_until(&mut self, tick: u64) -> Vec<R> {
        let is_old = |reader: &mut Reader<R>| reader.0 <= tick;
        let questions = self.questions.iter_mut();
        let mut old: Vec<Reader<R>> = questions
            .flat_map(|question| question.readers.extract_if(.., is_old))
            .collect();
        while self
            .questions
            .front()
            .is_some_and(|it| it.readers.is_empty())
        {
            self.questions.pop_front();
        }
        let unserved = self.unserved.extract_if(.., |(_, reader)| is_old(reader));
        old.extend(unserved.map(|(_, reader)| reader));
        old.extend(self.arrived.extract_if(.., is_old));
        old.into_iter().map(|(_, reader)| reader).collect()
    }

    /// Proposals that came until this tick may take effect or not: no answer will tell.
    pub(super) fn give_up_proposals(&mut self, turn: &mut Turn<P, R>, tick: u64) {
        let count = self.proposals.partition_point(|p| p.asked <= tick);
        let old = std::iter::from_fn(|| self.proposals.pop_front()).take(count);
        turn.out
            .refused
            .extend(old.map(|p| (p.waiter, ProposeError::Unknown)));
    }

    fn take_proposal(&mut self, request: u64) -> Option<P> {
        let proposal = if self.proposals.front()?.request == request {
            self.proposals.pop_front() // outcomes come in order, unless one is lost
        } else {
            let at = self.proposals.partition_point(|p| p.request < request);
            self.proposals.get(at).filter(|p| p.request == request)?;
            self.proposals.remove(at)
        };
        proposal.map(|proposal| proposal.waiter)
    }

    fn expire_requests(&mut self, turn: &mut Turn<P, R>, limit: u64) {
        self.give_up_proposals(turn, limit);
        while let Some(changing) = &mut self.changing
            && let Some(entry) = (changing.changes.first_entry()).filter(|e| e.get().0 <= limit)
        {
            let unknown = Err(ChangeMembershipError::Unknown);
            turn.answer(Answer::Membership(entry.remove().1, unknown));
        }
        let placed = self.take_changes(Index(u64::MAX), |placed| placed.asked <= limit);
        let unknown = placed.into_iter().map(PlacedChange::answer);
        turn.out.answers.extend(unknown);
        let lost = self.take_readers_until(limit).into_iter();
        let lost = lost.map(|reader| (reader, Err(ReadError::Lost)));
        turn.out.reads.extend(lost);
    }

    /// A leader is known, or another one: reads that wait for the one before are asked again.
    pub(super) fn ask_new_leader(&mut self, turn: &mut Turn<P, R>) {
        if !self.questions.is_empty() {
            self.ask_again();
            self.touch(turn);
            turn.out.wants_turn = true;
        }
    }

    /// The connection to a node has ended, and with it the answers that were on their way. Proposals that
    /// were forwarded to it as the leader may take effect or not; nobody will tell.
    pub(super) fn give_up_forwarded(&mut self, turn: &mut Turn<P, R>, node: NodeId) {
        if self.raft.leader() == Some(node) {
            self.give_up_proposals(turn, u64::MAX);
        }
    }

    pub(super) fn on_propose(&mut self, turn: &mut Turn<P, R>, payload: Bytes, waiter: P) {
        if let Some(error) = self.why_not_propose(turn) {
            turn.out.refused.push((waiter, error));
            return;
        }
        let request = turn.number_request();
        self.proposals.push_back(Proposal {
            request,
            asked: turn.ticks,
            waiter,
        });
        let bytes = payload.len();
        self.pace(turn, Input::Propose { request, payload }, bytes);
    }

    fn why_not_propose(&self, turn: &Turn<P, R>) -> Option<ProposeError> {
        if let Some(members) = self.data_elsewhere() {
            return Some(ProposeError::Witness(members));
        }
        if self.raft.role() == RoleName::Leader && turn.is_overfull {
            return Some(ProposeError::Refused(Refusal::Busy));
        }
        let is_stateless = self.refuses_clients();
        is_stateless.then_some(ProposeError::Stateless(self.group))
    }

    /// Whether the state has failed, or is missing and no other member can send it.
    fn refuses_clients(&self) -> bool {
        let is_missing = self.raft.log().is_state_missing() && !self.raft.is_joining();
        self.failure().is_some() || (is_missing && !self.has_heirs())
    }

    /// Peers' clients propose. A leader whose log has no room, or whose node leads more than it can hold,
    /// refuses that as it does for its own clients.
    pub(super) fn refuses_forwarded(&mut self, turn: &mut Turn<P, R>, envelope: &Envelope) -> bool {
        let Message::Propose {
            first_request,
            payloads,
        } = &envelope.message
        else {
            return false;
        };
        let reason = match turn.room_of(self.group) {
            Room::Free | Room::Busy => turn.is_overfull.then_some(Refusal::Busy),
            Room::Full => Some(Refusal::DiskFull),
        };
        let is_leader = self.raft.role() == RoleName::Leader;
        let Some(reason) = reason.filter(|_| is_leader) else {
            return false;
        };
        let (from, count) = (envelope.from, payloads.len());
        (self.raft).refuse_forwarded(from, *first_request, count, reason);
        self.touch(turn);
        true
    }

    pub(super) fn on_read(&mut self, turn: &mut Turn<P, R>, waiter: R) {
        let error = match self.data_elsewhere() {
            Some(members) => ReadError::Witness(members),
            None if self.refuses_clients() => ReadError::Stateless(self.group),
            None => {
                self.arrived.push((turn.ticks, waiter));
                self.touch(turn);
                return;
            }
        };
        turn.out.reads.push((waiter, Err(error)));
    }

    /// A replica that has become a witness has no state for the reads that wait in it.
    pub(super) fn refuse_reads_as_witness(&mut self, turn: &mut Turn<P, R>) {
        if let Some(members) = self.data_elsewhere() {
            let refusal = |reader| (reader, Err(ReadError::Witness(members.clone())));
            turn.out.reads.extend(self.take_readers().map(refusal));
        }
    }

    /// All reads that have arrived are one question to the leader. On a fast link they wait for the open question first.
    pub(super) fn start_reads(&mut self, turn: &mut Turn<P, R>) {
        if self.arrived.is_empty() || !self.overlap.admits(self.questions.len()) {
            return;
        }
        let request = turn.number_request();
        let readers = std::mem::take(&mut self.arrived);
        let asked = turn.ticks;
        self.questions.push_back(Question {
            request,
            asked,
            began: turn.now,
            readers,
        });
        self.tell(turn, Input::Read { request });
    }

    pub(super) fn serve_reads(&mut self, turn: &mut Turn<P, R>, applied: Index) {
        if self.awaits_state() {
            return;
        }
        let served = (self.unserved).extract_if(.., |(index, _)| *index <= applied);
        let served = served.map(|(index, (_, waiter))| (waiter, Ok(index)));
        turn.out.reads.extend(served);
    }

    pub(super) fn on_outcome(&mut self, turn: &mut Turn<P, R>, outcome: ProposalOutcome) {
        match outcome {
            ProposalOutcome::Appended {
                request,
                index,
                term,
            } => {
                if let Some(waiter) = self.take_proposal(request) {
                    if let Some(changing) = &mut self.changing
                        && let Some(waiters) = &mut changing.detached
                    {
                        waiters.push((index, term, waiter));
                        return;
                    }
                    let task = ApplyTask::Await(self.group, index, term, waiter);
                    turn.out.apply.push(task);
                } else if let Some((asked, reply)) = self.changing().changes.remove(&request) {
                    let placed = PlacedChange::new(reply, asked, term);
                    let told = self.place_change(index, placed);
                    turn.out.answers.extend(told.map(PlacedChange::answer));
                }
            }
            ProposalOutcome::Refused { request, reason } => {
                if let Some(waiter) = self.take_proposal(request) {
                    turn.out.refused.push((waiter, ProposeError::from(reason)));
                } else if let Some((_, reply)) = self.changing().changes.remove(&request) {
                    let refused = Err(ChangeMembershipError::NotAccepted(reason));
                    turn.answer(Answer::Membership(reply, refused));
                }
            }
        }
    }

    pub(super) fn on_read_outcome(
        &mut self,
        turn: &mut Turn<P, R>,
        request: u64,
        index: &Result<Index, ReadError>,
    ) {
        let at = self.questions.iter().position(|it| it.request == request);
        let Some(Question { readers, began, .. }) = at.and_then(|at| self.questions.remove(at))
        else {
            return; // it was asked again meanwhile
        };
        if index.is_ok() {
            self.overlap.on_round_trip(began, turn.now);
        }
        if !self.arrived.is_empty() {
            self.touch(turn); // the next question
            turn.out.wants_turn = true;
        }
        let applied = self.raft.log().applied();
        let must_wait = |index: Index| index > applied || self.awaits_state();
        let must_wait = index.as_ref().is_ok_and(|&index| must_wait(index));
        for reader in readers {
            match index {
                Ok(index) if must_wait => self.unserved.push((*index, reader)),
                result => turn.out.reads.push((reader.1, result.clone())),
            }
        }
    }
}

impl<P, R> Shard<P, R> {
    /// A forwarded request whose answer is lost must not wait for ever, nor fill memory.
    pub(super) fn expire_requests(&mut self) {
        let Self { groups, turn, .. } = self;
        let limit = turn
            .ticks
            .saturating_sub(u64::from(turn.config.forward_ticks));
        for group in turn.clocks.due(turn.ticks) {
            if let Some(replica) = groups.get_mut(&group) {
                replica.expire_requests(turn, limit);
            }
        }
    }

    pub(super) fn on_propose(&mut self, group: GroupId, payload: Bytes, waiter: P) {
        match &self.turn.fenced {
            Some(error) => self
                .turn
                .out
                .refused
                .push((waiter, ProposeError::Fenced(error.clone()))),
            None => self.queue.push(group, Step::Propose(payload, waiter)),
        }
    }

    pub(super) fn on_read(&mut self, group: GroupId, waiter: R) {
        match &self.turn.fenced {
            Some(error) => self
                .turn
                .out
                .reads
                .push((waiter, Err(ReadError::Fenced(error.clone())))),
            None => self.queue.push(group, Step::Read(waiter)),
        }
    }
}
