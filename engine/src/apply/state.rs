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
    /// The proposals that wait for their entries to be applied, in index order. Each has the index and term of its entry.
    pub(super) waiting: SmallQueue<(Index, Term, P)>,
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
        self.waiting.into_iter().map(|(_, _, waiter)| waiter)
    }

    /// Fails all waiting proposals with an unknown outcome, because this replica will not apply their entries.
    pub(super) fn abandon<O>(&mut self, completions: &mut Vec<Completion<P, O>>) {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        completions.extend(waiting.map(|(_, _, waiter)| (waiter, Err(ProposeError::Unknown))));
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
        while self
            .waiting
            .front()
            .is_some_and(|(index, ..)| *index <= snapshot_index)
        {
            // `w` is the proposal's index, term and waiter.
            let covered = self.waiting.pop_front().into_iter();
            completions.extend(covered.map(|w| (w.2, Err(ProposeError::Unknown))));
        }
        self.fail_older_terms(completions);
    }

    /// Registers a proposal that waits for the entry with this index and term.
    ///
    /// A proposal that can never get its output must fail now, because in an idle group it would wait forever. There are two cases:
    ///
    /// - Its index is already applied, so the outcome is unknown. This happens when a follower forwards a proposal, and applies the
    ///   entry before the leader's response tells it the index.
    /// - Its term is older than that of the last applied entry. It can never commit, and fails as `Replaced`.
    ///
    /// Otherwise the proposal waits. Any proposals that already wait at or above its index fail, because a new leader has overwritten
    /// their entries. Their outcome is `Unknown`, not `Replaced`: a later leader could still commit those entries from another replica.
    pub(super) fn add_waiter<O>(
        &mut self,
        (index, term, waiter): (Index, Term, P),
        completions: &mut Vec<Completion<P, O>>,
    ) {
        let (last, last_term) = self.applied;
        if index <= last {
            completions.push((waiter, Err(ProposeError::Unknown)));
        } else if term < last_term {
            completions.push((waiter, Err(ProposeError::Replaced)));
        } else {
            while self
                .waiting
                .back()
                .is_some_and(|(waiting_index, ..)| *waiting_index >= index)
            {
                completions.extend(
                    self.waiting
                        .pop_back()
                        .map(|(_, _, displaced)| (displaced, Err(ProposeError::Unknown))),
                );
            }
            self.waiting.push_back((index, term, waiter));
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
        while self
            .waiting
            .front()
            .is_some_and(|(index, ..)| *index <= entry.index)
        {
            let Some((index, term, waiter)) = self.waiting.pop_front() else {
                break;
            };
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
        let (_, last_term) = self.applied;
        if self.waiting.iter().any(|(_, term, _)| *term < last_term) {
            let (stale, current): (SmallQueue<_>, _) = std::mem::take(&mut self.waiting)
                .into_iter()
                .partition(|(_, term, _)| *term < last_term);
            self.waiting = current;
            let replaced = stale.into_iter();
            completions
                .extend(replaced.map(|(_, _, waiter)| (waiter, Err(ProposeError::Replaced))));
        }
    }
}
