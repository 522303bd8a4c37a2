//! The progress of one group in applying its committed entries to the state machine.
//!
//! A node runs its groups on several event loops, called shards. Each shard has an *applier*, which calls the state machine and keeps
//! one [`ApplyState`] for each group. This state moves with its group to another shard.
//!
//! The state also matches applied entries with the proposals that wait for them, and so decides the outcome of each proposal.

use super::Completion;
use crate::block::Entry;
use crate::error::ProposeError;
use crate::small_queue::SmallQueue;
use crate::types::{Index, Term};

/// The apply state of one group. `P` is the handle through which a proposal's caller gets the result.
#[derive(Debug)]
pub struct ApplyState<P> {
    /// The last entry that the state machine has applied since the node started.
    pub(super) applied: (Index, Term),
    /// The proposals that wait for their entries to be applied, in index order.
    pub(super) waiting: SmallQueue<WaitingProposal<P>>,
}

/// A proposal that waits for the entry with this index and term.
#[derive(Debug)]
pub(super) struct WaitingProposal<P> {
    pub index: Index,
    pub term: Term,
    pub waiter: P,
}

impl<P> WaitingProposal<P> {
    fn fail<O>(self, error: ProposeError) -> Completion<P, O> {
        (self.waiter, Err(error))
    }
}

impl<P> Default for ApplyState<P> {
    fn default() -> Self {
        Self {
            applied: <(Index, Term)>::default(),
            waiting: SmallQueue::default(),
        }
    }
}

impl<P> ApplyState<P> {
    /// Returns the waiting proposals.
    pub(crate) fn into_waiters(self) -> impl Iterator<Item = P> {
        self.waiting.into_iter().map(|proposal| proposal.waiter)
    }

    /// Fails all waiting proposals with an unknown outcome, because this replica will not apply their entries.
    pub(super) fn abandon<O>(&mut self, completions: &mut Vec<Completion<P, O>>) {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        completions.extend(waiting.map(|proposal| proposal.fail(ProposeError::Unknown)));
    }

    /// Advances to the last entry of an installed snapshot. The proposals that the snapshot covers fail with an unknown
    /// outcome, because their entries are never applied here.
    pub(super) fn skip_to<O>(
        &mut self,
        end: (Index, Term),
        completions: &mut Vec<Completion<P, O>>,
    ) {
        self.applied = end;
        let (snapshot_index, _) = end;
        while let Some(covered) = self.pop_waiting_up_to(snapshot_index) {
            completions.push(covered.fail(ProposeError::Unknown));
        }
        self.fail_older_terms(completions);
    }

    /// Takes the first waiting proposal, if its index is at most `last_index`.
    fn pop_waiting_up_to(&mut self, last_index: Index) -> Option<WaitingProposal<P>> {
        if self.waiting.front()?.index <= last_index {
            self.waiting.pop_front()
        } else {
            None
        }
    }

    /// Registers a proposal that waits for its entry.
    ///
    /// A proposal that can never get its output must fail now, because in an idle group it would wait forever. There are two cases:
    ///
    /// - Its index is already applied, so the outcome is unknown. This happens when a follower forwards a proposal, and applies the
    ///   entry before the leader's response tells it the index.
    /// - Its term is older than that of the last applied entry. It can never commit, and fails as `Replaced`.
    ///
    /// Otherwise the proposal waits. If other proposals already wait at or above its index, a new leader has overwritten their entries,
    /// so they fail. Their outcome is `Unknown`, not `Replaced`: a later leader could still commit those entries from another replica.
    pub(super) fn add_waiter<O>(
        &mut self,
        proposal: WaitingProposal<P>,
        completions: &mut Vec<Completion<P, O>>,
    ) {
        let (applied_index, applied_term) = self.applied;
        if proposal.index <= applied_index {
            completions.push(proposal.fail(ProposeError::Unknown));
        } else if proposal.term < applied_term {
            completions.push(proposal.fail(ProposeError::Replaced));
        } else {
            while self
                .waiting
                .back()
                .is_some_and(|last| last.index >= proposal.index)
                && let Some(displaced) = self.waiting.pop_back()
            {
                completions.push(displaced.fail(ProposeError::Unknown));
            }
            self.waiting.push_back(proposal);
        }
    }

    /// Records an applied entry, and completes the proposals up to its index. The proposal with the entry's index and term gets
    /// `output`, and the others fail.
    pub(super) fn complete<O>(
        &mut self,
        entry: &Entry,
        output: O,
        completions: &mut Vec<Completion<P, O>>,
    ) {
        let (_, previous_term) = std::mem::replace(&mut self.applied, (entry.index, entry.term));
        // At most one proposal waits at each index, so the output is taken at most once.
        let mut output = Some(output);
        while let Some(WaitingProposal {
            index,
            term,
            waiter,
        }) = self.pop_waiting_up_to(entry.index)
        {
            let result = if index < entry.index {
                Err(ProposeError::Unknown) // its entry was truncated, and the entry at its index was skipped
            } else if term == entry.term {
                output.take().ok_or(ProposeError::Unknown)
            } else {
                Err(ProposeError::Replaced)
            };
            completions.push((waiter, result));
        }
        if previous_term < entry.term {
            // A scan is needed only when the applied term rises. From then on, `add_waiter` refuses proposals of older terms.
            self.fail_older_terms(completions);
        }
    }

    /// Fails the waiting proposals whose term is older than that of the last applied entry. They can never commit, because
    /// the terms in a log never decrease (Raft §5.4.3). In an idle group, no later entry would resolve them.
    fn fail_older_terms<O>(&mut self, completions: &mut Vec<Completion<P, O>>) {
        let (_, applied_term) = self.applied;
        let is_stale = |proposal: &WaitingProposal<P>| proposal.term < applied_term;
        if self.waiting.iter().any(is_stale) {
            let waiting = std::mem::take(&mut self.waiting).into_iter();
            let (stale, current): (SmallQueue<_>, _) = waiting.partition(is_stale);
            self.waiting = current;
            let stale = stale.into_iter();
            completions.extend(stale.map(|proposal| proposal.fail(ProposeError::Replaced)));
        }
    }
}
