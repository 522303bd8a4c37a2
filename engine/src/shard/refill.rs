//! A replica whose state or log cannot be used: what is done about it, and what is told.
//!
//! ```text
//! the state failed at an entry ─▶ own snapshot, and the log again ─▶ fails there again ─▶ a peer's snapshot
//!     ─▶ none comes, or it fails there again ─▶ it waits, twice as long each time, and begins with its own snapshot again
//! an entry cannot be read ─ the state has it ─▶ a snapshot behind it: the log forgets it
//!                         └ the state lacks it ─▶ its own snapshot behind it, or a peer's
//! ```
//! Meanwhile the replica serves nothing and does not lead, and the other groups go on.

use super::ApplyTask;
use super::replica::Replica;
use super::turn::Turn;
use crate::error::ReadError;
use crate::events::GroupEvent;
use crate::raft::effects::{Input, Snapshot};
use crate::state_machine::{GroupError, Withdrawal};
use crate::types::{Index, Term};

/// The election timeouts before the second round of remedies. The wait doubles with each round.
const FIRST_WAIT_ELECTIONS: u32 = 8;
const MOST_DOUBLINGS: u32 = 6;

/// Where a failed state comes from again, in the order in which it is tried for an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remedy {
    /// This node's own snapshot and log.
    Own,
    /// A peer's snapshot.
    Peer,
    /// None for now: what fails each time may be no damage.
    Wait,
}

/// The reason for which a replica has stopped serving.
#[derive(Debug, Clone)]
pub(super) enum Failure {
    /// Its state or its log is unusable.
    State(GroupError),
    /// Its data is intact, but its phase forbids serving.
    Withdrawn(Withdrawal),
}

impl From<GroupError> for Failure {
    fn from(error: GroupError) -> Self {
        Self::State(error)
    }
}

impl From<Withdrawal> for Failure {
    fn from(reason: Withdrawal) -> Self {
        Self::Withdrawn(reason)
    }
}

impl Failure {
    /// The form that events and the status have.
    pub(super) fn to_error(&self) -> GroupError {
        match self {
            Self::State(error) => error.clone(),
            Self::Withdrawn(reason) => reason.error(),
        }
    }
}

/// What a replica remembers of failures.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// Why it serves nothing, until it has its state again.
    error: Option<Failure>,
    /// Where the state failed last, and what was tried then.
    last: Option<(Index, Remedy)>,
    /// The rounds of remedies that have failed at that entry.
    rounds: u32,
    /// The ticks until the next round. 0: none is due.
    pub wait_ticks: u32,
}

impl Failures {
    pub(super) fn is_empty(&self) -> bool {
        self.error.is_none() && self.last.is_none()
    }

    fn next_wait<P, R>(&self, turn: &Turn<P, R>) -> u32 {
        let elections = FIRST_WAIT_ELECTIONS << self.rounds.min(MOST_DOUBLINGS);
        turn.config.limits.election_ticks.saturating_mul(elections)
    }

    /// What to try now that the state has failed at this entry.
    fn next_remedy(&mut self, index: Index, error: &GroupError) -> Remedy {
        let remedy = match (error, self.last) {
            (GroupError::NewerVersion(_), _) => Remedy::Wait,
            (GroupError::Damaged(_), Some((last, tried))) if index <= last => match tried {
                Remedy::Own => Remedy::Peer,
                Remedy::Peer | Remedy::Wait => Remedy::Wait,
            },
            (GroupError::Damaged(_), _) => {
                self.rounds = 0;
                Remedy::Own
            }
        };
        self.last = Some((index, remedy));
        remedy
    }
}

impl<P, R> Replica<P, R> {
    /// Why this replica serves nothing, if it does not for a failure's sake.
    pub(super) fn failure(&self) -> Option<&Failure> {
        self.changing.as_ref()?.failures.error.as_ref()
    }

    /// The reason for which a replica with intact data has stopped serving.
    pub(super) fn withdrawal(&self) -> Option<Withdrawal> {
        match self.failure()? {
            Failure::Withdrawn(reason) => Some(*reason),
            Failure::State(_) => None,
        }
    }

    /// The newest state from which the log here can go on.
    fn own_state(&self) -> Option<Snapshot> {
        let begin = self.raft.log().first().prev();
        let newest = self.snapshots.newest().filter(|s| begin <= s.index);
        let empty = || Snapshot {
            index: Index::ZERO,
            term: Term::ZERO,
            membership: Box::new(self.raft.membership().clone()),
        };
        newest
            .cloned()
            .or_else(|| (begin == Index::ZERO).then(empty))
    }

    /// The apply stage has stopped this group. Where the state is being replaced already, what comes is not
    /// concerned: no entry is handed out before the new state is there.
    pub(super) fn on_halted(&mut self, turn: &mut Turn<P, R>, index: Index, error: GroupError) {
        if self.awaits_state() {
            if self.raft.log().is_state_missing() {
                // The core may miss it only for an unreadable entry, which a leader can still replace.
                self.step(turn, Input::StateLost(None));
            }
            turn.out.apply.push(ApplyTask::Resume(self.group));
        } else {
            self.on_state_failed(turn, index, error);
        }
    }

    /// The state machine cannot go on with this group: not with the entry at `index`, or not with what it has
    /// after it.
    pub(super) fn on_state_failed(
        &mut self,
        turn: &mut Turn<P, R>,
        index: Index,
        error: GroupError,
    ) {
        let failures = &mut self.changing().failures;
        let remedy = failures.next_remedy(index, &error);
        let may_pass = matches!(error, GroupError::Damaged(_));
        failures.wait_ticks = if may_pass {
            failures.next_wait(turn)
        } else {
            0
        };
        let input = match remedy {
            Remedy::Own => Input::StateLost(self.own_state()),
            Remedy::Peer => Input::StateLost(None),
            Remedy::Wait => Input::Halt,
        };
        let what = match remedy {
            Remedy::Own => "it begins again with its own snapshot, or a peer's",
            Remedy::Peer => "a peer sends its state",
            Remedy::Wait if may_pass => "it tries again later; other groups go on",
            Remedy::Wait => "it waits for another version of this node; other groups go on",
        };
        let group = self.group;
        tracing::error!(%group, %index, %error, "a replica cannot go on with its state: {what}");
        self.changing().held = None;
        self.changing().due.clear();
        self.step(turn, input);
        self.stop_serving(turn, error);
    }

    /// Counts a tick of the wait, and begins the next round of remedies at its end.
    pub(super) fn maybe_refill_again(&mut self, turn: &mut Turn<P, R>) {
        if !self.is_changing(|changing| changing.failures.wait_ticks > 0) {
            return;
        }
        if !(self.raft.log().is_halted() || self.raft.log().is_state_missing()) {
            return; // a snapshot is being taken over
        }
        let failures = &mut self.changing().failures;
        failures.wait_ticks -= 1;
        if failures.wait_ticks == 0 {
            failures.rounds += 1;
            failures.wait_ticks = failures.next_wait(turn);
            failures.last = failures.last.map(|(index, _)| (index, Remedy::Own));
            self.step(turn, Input::StateLost(self.own_state()));
        }
    }

    /// A witness was removed and is a member with data now, before its replica was gone. Its log has nothing of what clients
    /// wrote: a peer has to send the state. Else it would serve, and perhaps lead, with what came since.
    pub(super) fn begin_with_data(&mut self, turn: &mut Turn<P, R>) {
        self.changing().held = None;
        self.raft.evict_entries(); // in memory nobody looks whether there is data
        self.step(turn, Input::StateLost(None));
        let error = GroupError::Damaged("it was a witness, which has no data".to_owned());
        self.stop_serving(turn, error);
    }

    /// A member with data was removed and is a witness now, before its replica was gone. Its leader sends it no payloads.
    /// Otherwise: 1. it applies the entries before that change without their commands; 2. it serves a wrong state.
    pub(super) fn give_up_state(&mut self, turn: &mut Turn<P, R>) {
        self.changing().held = None;
        self.step(turn, Input::StateLost(None));
        let error = GroupError::Damaged("it is a witness now, which has no data".to_owned());
        self.stop_serving(turn, error);
        turn.out.wants_turn = true;
    }

    /// The log cannot give an entry back.
    pub(super) fn on_unreadable(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let group = self.group;
        if self.awaits_state() {
            tracing::error!(%group, %index, "an entry that is not applied cannot be read: its own snapshot or a peer's replaces the state");
            if self.raft.log().is_state_missing() && self.snapshots.index() >= index {
                self.step(turn, Input::StateLost(self.own_state()));
            }
            let error = GroupError::Damaged(format!("entry {index} cannot be read"));
            self.stop_serving(turn, error);
        } else {
            tracing::error!(%group, %index, "an old entry cannot be read: a snapshot takes its place");
            self.forget_unreadable(turn);
        }
    }

    /// Lets the log forget entries that it cannot read, once a snapshot has them: until then they keep their
    /// segment, and all after it, on the disk.
    pub(super) fn forget_unreadable(&mut self, turn: &mut Turn<P, R>) {
        let unreadable = self.raft.log().unreadable();
        let is_covered = self.is_witness || unreadable <= self.snapshots.covered();
        if unreadable > Index::ZERO && is_covered {
            self.compact(turn, unreadable);
        }
    }

    /// Clients are told to ask another node.
    pub(super) fn stop_serving(&mut self, turn: &mut Turn<P, R>, failure: impl Into<Failure>) {
        let (group, failure) = (self.group, failure.into());
        let readers = self.take_readers();
        let refused = readers.map(|reader| (reader, Err(ReadError::Stateless(group))));
        turn.out.reads.extend(refused);
        self.is_ready = false;
        let error = failure.to_error();
        self.changing().failures.error = Some(failure);
        turn.tell(GroupEvent::Halted { group, error });
    }

    /// A replica that stopped serving has its state again.
    pub(super) fn maybe_serve_again(&mut self, turn: &mut Turn<P, R>) {
        if self.failure().is_none() || !self.phase().rights().serves {
            return;
        }
        let failures = &mut self.changing().failures;
        (failures.error, failures.wait_ticks) = (None, 0);
        let group = self.group;
        tracing::info!(%group, "the replica has its state again");
        self.on_ready(turn);
    }
}
