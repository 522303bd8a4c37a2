//! Proposals and reads.

use bytes::Bytes;
use multiraft_engine::block::Entry;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::effects::ProposalOutcome;
use multiraft_engine::types::{Index, Term};

use super::leadership::place;
use super::{End, Judge, Node, Nodes, Rule, Situation, Verdict};

/// A client's request. A proposal's payload is its number.
#[derive(Debug, Clone, Copy)]
pub(super) enum Request {
    Proposed,
    Logged(End),
    Refused,
    /// A shard's question for a read index, which serves all reads that wait in it.
    Read(Read),
    /// The commit index when a client's read began.
    ClientRead(Index),
    /// A change of the membership, with its place if its core has told that.
    Change(Option<End>),
}

/// The state of the group when a read began.
#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    step: u64,
    commit: Index,
    newest_leader: Term,
    /// A leader has given it an index.
    is_confirmed: bool,
    /// It got that index before a recovery, which may have lost the entry.
    spans_recovery: bool,
}

fn number_in(payload: &[u8]) -> Option<u64> {
    payload.try_into().ok().map(u64::from_le_bytes)
}

impl Judge {
    /// The number of the newest request.
    pub fn last_request(&self) -> u64 {
        self.requests.len() as u64
    }

    /// The request that a core knows by this number.
    fn request(&mut self, number: u64) -> Option<&mut Request> {
        let &(_, own) = self.numbers.iter().rfind(|it| it.0 == number)?;
        self.own_request(own)
    }

    /// The request with this number of the judge.
    fn own_request(&mut self, number: u64) -> Option<&mut Request> {
        self.requests.get_mut(place(number.checked_sub(1)?))
    }

    pub(super) fn client_request(&self, client: u64) -> Request {
        self.requests[place(client - 1)]
    }

    /// Returns the number and the payload of a new proposal.
    pub fn on_proposal(&mut self) -> (u64, Bytes) {
        self.requests.push(Request::Proposed);
        let number = self.last_request();
        (number, Bytes::copy_from_slice(&number.to_le_bytes()))
    }

    /// A shard gives its core a client's proposal.
    pub fn on_proposal_numbered(&mut self, number: u64, payload: &[u8]) {
        self.numbers
            .extend(number_in(payload).map(|own| (number, own)));
    }

    /// A shard gives its core a client's change.
    pub fn on_change_numbered(&mut self, number: u64, client: u64) {
        self.numbers.push((number, client));
    }

    /// A shard asks its core for a read index in this step.
    pub fn on_read_numbered(&mut self, number: u64, step: u64) {
        self.requests.push(self.read_from(step));
        self.numbers.push((number, self.last_request()));
    }

    fn read_from(&self, step: u64) -> Request {
        Request::Read(Read {
            step,
            commit: self.commit(),
            newest_leader: self.leaderships.newest(),
            is_confirmed: false,
            spans_recovery: false,
        })
    }

    /// A recovery may lose committed entries, and the open reads need not cover them.
    pub(super) fn forgive_reads(&mut self) {
        for request in &mut self.requests {
            if let Request::Read(read) = request {
                (read.commit, read.newest_leader) = Default::default();
                read.spans_recovery = read.is_confirmed;
            } else if let Request::ClientRead(commit) = request {
                *commit = Index::ZERO;
            }
        }
    }

    /// A leader logs a command. An empty one stands for a refused change.
    pub(super) fn check_logged(&mut self, node: Node, entry: &Entry) -> Verdict {
        if !entry.payload.is_empty() && self.decides_alone(entry.term, self.commit()) {
            return Rule::Recovery.broken(format!(
                "n{node} takes a proposal before the survivors are a quorum"
            ));
        }
        match number_in(&entry.payload).and_then(|number| self.own_request(number)) {
            Some(request @ Request::Proposed) => {
                *request = Request::Logged((entry.term, entry.index));
            }
            None if entry.payload.is_empty() => {}
            other => {
                return Rule::Proposal.broken(format!(
                    "n{node} logs a proposal as entry {}, whose state is {other:?}",
                    entry.index
                ));
            }
        }
        Ok(())
    }

    pub(super) fn on_command_committed(&mut self, payload: &[u8]) {
        self.last_committed = self.last_committed.max(number_in(payload).unwrap_or(0));
    }

    pub(super) fn check_outcome(&mut self, node: Node, outcome: ProposalOutcome) -> Verdict {
        let holds = match outcome {
            ProposalOutcome::Appended {
                request,
                index,
                term,
            } => {
                let is_late = index <= self.records[node].memory.commit;
                self.tally.count_if(is_late, Situation::LateOutcome);
                // A leader that is deposed in the same turn may never write the entry.
                let is_unwritten = self.leaderships.content((term, index)).is_none();
                match self.request(request) {
                    Some(Request::Logged(place)) => *place == (term, index),
                    Some(Request::Proposed) => is_unwritten,
                    Some(Request::Refused) => false,
                    Some(Request::Change(place)) => {
                        *place.get_or_insert((term, index)) == (term, index)
                    }
                    Some(Request::Read(_) | Request::ClientRead(_)) | None => true,
                }
            }
            ProposalOutcome::Refused { request, .. } => match self.request(request) {
                Some(state @ (Request::Proposed | Request::Refused)) => {
                    *state = Request::Refused;
                    true
                }
                Some(Request::Logged(_)) => false,
                Some(Request::Read(_) | Request::ClientRead(_) | Request::Change(_)) | None => true,
            },
        };
        if holds {
            return Ok(());
        }
        Rule::Proposal.broken(format!(
            "n{node} gives its client the wrong outcome {outcome:?}"
        ))
    }

    /// A replica gives its own client a read index.
    pub(super) fn check_read_served(
        &mut self,
        node: Node,
        number: u64,
        index: Index,
        is_batched: bool,
        now: u64,
    ) -> Verdict {
        let Some(&mut Request::Read(read)) = self.request(number) else {
            return Ok(());
        };
        if read.is_confirmed {
            self.tally.count(Situation::FollowerRead);
            return self.check_coverage(node, read, index);
        }
        self.check_read_index(node, number, index, is_batched, now)
    }

    /// A replica chooses a read index, for its own client or for a peer's.
    pub(super) fn check_read_index(
        &mut self,
        node: Node,
        number: u64,
        index: Index,
        is_batched: bool,
        now: u64,
    ) -> Verdict {
        let Some(Request::Read(read)) = self.request(number) else {
            return Ok(());
        };
        read.is_confirmed = true;
        let read = *read;
        self.tally.count(Situation::Read);
        self.check_coverage(node, read, index)?;
        if is_batched {
            return Ok(()); // its term, configuration and lease may have changed since it chose
        }
        self.check_confirmation(node, read, now)
    }

    fn check_coverage(&self, node: Node, read: Read, index: Index) -> Verdict {
        if read.spans_recovery || (read.commit..=self.commit()).contains(&index) {
            return Ok(());
        }
        let commit = read.commit;
        Rule::Read.broken(format!(
            "n{node} gives the index {index} to a read that began at commit index {commit}"
        ))
    }

    /// A quorum was in the leader's term after the read began, or is bound by a lease.
    fn check_confirmation(&mut self, node: Node, read: Read, now: u64) -> Verdict {
        let view = self.records[node].memory;
        let leadership = self.leaderships.get(view.term);
        let is_current = view.role == RoleName::Leader && view.term >= read.newest_leader;
        let Some(leadership) = leadership.filter(|_| is_current) else {
            let term = read.newest_leader;
            return Rule::Read.broken(format!(
                "n{node} answers a read in term {}, which began under the leader of term {term}",
                view.term
            ));
        };
        let nodes = 1..=self.setup.nodes;
        let heard = nodes
            .clone()
            .filter(|&it| it == node || leadership.heard[it] >= Some(read.step));
        let bound = nodes.filter(|&it| leadership.leases[it] > now && !leadership.has_handed_over);
        let (heard, bound): (Nodes, Nodes) = (heard.collect(), bound.collect());
        let configuration = self.configuration_at(view.membership);
        if !configuration.is_quorum(heard | bound) {
            let nodes = heard | bound;
            return Rule::Read.broken(format!("n{node} answers a read of {configuration}, but only {nodes} have confirmed its term for that read"));
        }
        self.tally
            .count_if(!configuration.is_quorum(heard), Situation::LeaseRead);
        Ok(())
    }
}
