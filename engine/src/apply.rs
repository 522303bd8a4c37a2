//! The apply stage: committed entries into the state machine, outputs to those who wait.
//!
//! Slow rounds run off the shard's loop, so that the machine delays no tick and no other shard. A group whose state
//! fails is stopped here at once: nothing more of it reaches the machine before its state was replaced.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustc_hash::FxHashMap;

use crate::block::Entry;
use crate::error::ProposeError;
use crate::mailbox::IDLE_ITEMS;
use crate::prefetch;
use crate::raft::effects::Snapshot;
use crate::shard::ApplyTask;
use crate::small_queue::SmallQueue;
use crate::snapshot::SnapshotTask;
use crate::state_machine::{GroupError, Outputs, StateError, StateMachine};
use crate::types::{GroupId, Index, Term};

/// A proposal and its result.
pub type Completion<P, O> = (P, Result<O, ProposeError>);

/// A group that cannot go on with its state, and the entry at which it stopped.
pub type Halted = (GroupId, Index, GroupError);

/// What one round of the stage did.
pub struct Applied<P, O> {
    /// For the shard: applied up to.
    pub marks: Vec<(GroupId, Index)>,
    /// For the shard, after the marks: who stopped.
    pub halted: Vec<Halted>,
    /// How many entries.
    pub entries: usize,
    /// For the clients.
    pub completions: Vec<Completion<P, O>>,
    /// For whoever works on snapshots.
    pub snapshots: Vec<SnapshotTask>,
    /// For the shard, after the marks: what was known here of groups that go to another shard.
    pub detached: Vec<(GroupId, Place<P>)>,
}

impl<P, O> Default for Applied<P, O> {
    fn default() -> Self {
        Self {
            marks: Vec::new(),
            halted: Vec::new(),
            entries: 0,
            completions: Vec::new(),
            snapshots: Vec::new(),
            detached: Vec::new(),
        }
    }
}

/// What the apply stage knows of a group.
#[derive(Debug)]
pub struct Place<P> {
    /// The last entry that went into the machine since the start.
    applied: (Index, Term),
    /// By index, with the term in which the proposal was appended there.
    waiting: SmallQueue<(Index, Term, P)>,
}

impl<P> Default for Place<P> {
    fn default() -> Self {
        Self {
            applied: <(Index, Term)>::default(),
            waiting: SmallQueue::default(),
        }
    }
}

/// The state machine and the clients that wait for its outputs.
pub struct Applier<M, P> {
    machine: Arc<M>,
    places: FxHashMap<GroupId, Place<P>>,
    /// Groups whose state failed: nothing is applied to them before it is replaced.
    halted: BTreeSet<GroupId>,
    /// The entries that [`Self::try_run`] has left. The next round begins with them.
    deferred: Vec<(GroupId, Entry)>,
}

impl<M: StateMachine, P> Applier<M, P> {
    /// Nobody waits yet.
    pub fn new(machine: Arc<M>) -> Self {
        Self {
            machine,
            places: FxHashMap::default(),
            halted: BTreeSet::new(),
            deferred: Vec::new(),
        }
    }

    /// Does a round of tasks: all entries of all groups in one call of the machine, or in one for
    /// each stretch between snapshots.
    pub fn run(&mut self, tasks: Vec<ApplyTask<P>>) -> Result<Applied<P, M::Output>, M::Error> {
        let mut round = self.run_deferring_last_entries(tasks)?;
        let mut entries = std::mem::take(&mut self.deferred);
        self.apply(&mut entries, &mut round)?;
        Ok(round)
    }

    /// The same for entries and waiters alone, as far as the machine takes them without waiting.
    pub(crate) fn try_run(
        &mut self,
        tasks: Vec<ApplyTask<P>>,
    ) -> Result<Applied<P, M::Output>, M::Error> {
        let mut round = self.run_deferring_last_entries(tasks)?;
        let mut entries = std::mem::take(&mut self.deferred);
        entries.retain(|(group, _)| !self.halted.contains(group));
        if !entries.is_empty() {
            let outputs = self.machine.try_apply(&entries)?;
            let count = outputs.len();
            self.on_outputs(&entries[..count], outputs, &mut round);
            entries.drain(..count);
        }
        entries.shrink_to(IDLE_ITEMS);
        self.deferred = entries;
        Ok(round)
    }

    /// A task that applies what [`Self::try_run`] has left.
    pub(crate) fn remainder(&self) -> Option<ApplyTask<P>> {
        let (group, _) = self.deferred.first()?;
        Some(ApplyTask::Apply(*group, Vec::new()))
    }

    /// Leaves the last stretch of entries in `left`.
    fn run_deferring_last_entries(
        &mut self,
        tasks: Vec<ApplyTask<P>>,
    ) -> Result<Applied<P, M::Output>, M::Error> {
        let mut entries = std::mem::take(&mut self.deferred);
        entries.reserve(tasks.len().next_power_of_two());
        let mut round = Applied::default();
        let mut tasks = tasks.into_iter();
        while let Some(task) = tasks.next() {
            prefetch::blocks(|distance| match tasks.as_slice().get(distance)? {
                ApplyTask::Apply(_, blocks) => Some(blocks),
                _ => None,
            });
            match task {
                ApplyTask::Await(group, index, term, waiter) => {
                    if self.halted.contains(&group) {
                        let unknown = (waiter, Err(ProposeError::Unknown));
                        round.completions.push(unknown);
                        continue;
                    }
                    let place = self.places.entry(group).or_default();
                    place.add_waiter((index, term, waiter), &mut round.completions);
                }
                ApplyTask::Detach(group) => {
                    self.apply(&mut entries, &mut round)?;
                    let place = self.places.remove(&group).unwrap_or_default();
                    round.detached.push((group, place));
                }
                ApplyTask::Attach(group, place) => {
                    self.places.insert(group, place);
                }
                ApplyTask::GiveUp => {
                    for place in self.places.values_mut() {
                        place.abandon(&mut round.completions);
                    }
                }
                ApplyTask::Apply(group, blocks) => {
                    entries.extend(blocks.iter().flat_map(|b| b.entries().map(|e| (group, e))));
                }
                ApplyTask::Pass(group, index) => round.marks.push((group, index)),
                ApplyTask::Stop(group, error) => {
                    self.apply(&mut entries, &mut round)?;
                    let place = self.places.get(&group);
                    let applied = place.map_or(Index::ZERO, |place| place.applied.0);
                    self.halt(group, applied, error, &mut round);
                }
                ApplyTask::Resume(group) => {
                    self.apply(&mut entries, &mut round)?;
                    self.halted.remove(&group);
                }
                ApplyTask::Remove(group) => {
                    self.apply(&mut entries, &mut round)?;
                    self.halted.remove(&group);
                    if let Some(mut place) = self.places.remove(&group) {
                        place.abandon(&mut round.completions);
                    }
                    round.snapshots.push(SnapshotTask::Remove(group));
                }
                ApplyTask::Save(group, snapshot) => {
                    self.apply(&mut entries, &mut round)?;
                    let task = self.save(group, snapshot, &mut round)?;
                    round.snapshots.push(task);
                }
                ApplyTask::Keep(group, index, begin) => {
                    self.apply(&mut entries, &mut round)?;
                    let task = SnapshotTask::Keep(group, index, begin);
                    round.snapshots.push(task);
                }
                ApplyTask::Restore(group, snapshot) => {
                    self.apply(&mut entries, &mut round)?;
                    self.halted.remove(&group);
                    let place = self.places.entry(group).or_default();
                    place.skip_to((snapshot.index, snapshot.term), &mut round.completions);
                    let task = SnapshotTask::Restore(group, snapshot);
                    round.snapshots.push(task);
                }
            }
        }
        self.deferred = entries;
        Ok(round)
    }

    fn apply(
        &mut self,
        entries: &mut Vec<(GroupId, Entry)>,
        round: &mut Applied<P, M::Output>,
    ) -> Result<(), M::Error> {
        if !self.halted.is_empty() {
            entries.retain(|(group, _)| !self.halted.contains(group));
        }
        if entries.is_empty() {
            return Ok(());
        }
        let entries = std::mem::take(entries);
        let outputs = self.machine.apply(&entries)?;
        self.on_outputs(&entries, outputs, round);
        Ok(())
    }

    fn on_outputs(
        &mut self,
        entries: &[(GroupId, Entry)],
        outputs: Outputs<M::Output>,
        round: &mut Applied<P, M::Output>,
    ) {
        assert_eq!(outputs.len(), entries.len(), "one result for each entry");
        let mut outputs = outputs.into_iter();
        for run in entries.chunk_by(|one, next| one.0 == next.0) {
            let Some(&(group, _)) = run.first() else {
                continue;
            };
            let place = self.places.entry(group).or_default();
            let (before, mut failure) = (round.entries, None);
            for ((_, entry), output) in run.iter().zip(outputs.by_ref()) {
                match output {
                    Ok(output) if failure.is_none() && !self.halted.contains(&group) => {
                        place.complete(entry, output, &mut round.completions);
                        round.entries += 1;
                    }
                    Ok(_) => panic!("group {group}: an entry was applied behind one that failed"),
                    Err(error) => {
                        failure.get_or_insert((entry.index, error));
                    }
                }
            }
            if place.waiting.is_empty() {
                place.waiting.clear(); // an idle group keeps no room
            }
            let (applied, _) = place.applied;
            match round.marks.last_mut().filter(|mark| mark.0 == group) {
                _ if round.entries == before => {}
                Some(mark) => mark.1 = applied,
                None => round.marks.push((group, applied)),
            }
            if let Some((index, error)) = failure {
                self.halt(group, index, error, round);
            }
        }
    }

    /// The group's state fails at this entry: told once.
    fn halt<O>(
        &mut self,
        group: GroupId,
        index: Index,
        error: GroupError,
        round: &mut Applied<P, O>,
    ) {
        if self.halted.insert(group) {
            if let Some(place) = self.places.get_mut(&group) {
                place.abandon(&mut round.completions);
            }
            round.halted.push((group, index, error));
        }
    }

    /// A snapshot of the state as it is now, to be written; or word that there is none.
    fn save<O>(
        &mut self,
        group: GroupId,
        snapshot: Snapshot,
        round: &mut Applied<P, O>,
    ) -> Result<SnapshotTask, M::Error> {
        if self.halted.contains(&group) {
            return Ok(SnapshotTask::Skip(group));
        }
        match self.machine.snapshot(group) {
            // A machine may take entries that it applies only later, and fail with one of them.
            Ok(view) if self.has_applied(group, snapshot.index) => {
                Ok(SnapshotTask::Save(group, snapshot, view))
            }
            Ok(_) => Ok(SnapshotTask::Skip(group)),
            Err(StateError::Group(error)) => {
                self.halt(group, snapshot.index, error, round);
                Ok(SnapshotTask::Skip(group))
            }
            Err(StateError::Machine(error)) => Err(error),
        }
    }

    fn has_applied(&self, group: GroupId, index: Index) -> bool {
        let applied = self.machine.applied(group);
        applied.is_ok_and(|applied| applied == index)
    }
}

impl<P> Place<P> {
    /// Who waits here for the output of an entry.
    pub(crate) fn into_waiters(self) -> impl Iterator<Item = P> {
        self.waiting.into_iter().map(|(_, _, waiter)| waiter)
    }

    /// Nothing here will tell what becomes of the group's entries.
    fn abandon<O>(&mut self, completions: &mut Vec<Completion<P, O>>) {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        completions.extend(waiting.map(|w| (w.2, Err(ProposeError::Unknown))));
    }

    /// A snapshot takes the place of entries: those who wait for one that it covers are told that
    /// nobody here knows what became of it.
    fn skip_to<O>(&mut self, end: (Index, Term), completions: &mut Vec<Completion<P, O>>) {
        self.applied = end;
        while self.waiting.front().is_some_and(|w| w.0 <= end.0) {
            let covered = self.waiting.pop_front().into_iter();
            completions.extend(covered.map(|w| (w.2, Err(ProposeError::Unknown))));
        }
        self.fail_older_terms(completions);
    }

    /// Waiters come in index order, but a new leader may reuse an index. Those at or above it are
    /// given up as unknown: a third leader could still commit the older entries. So is one whose
    /// index is applied already, because the leader's word was slower than the entry; and one of an
    /// older term than what is applied waits in vain. In a quiet group nothing would ever come to
    /// complete them.
    fn add_waiter<O>(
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
            while self.waiting.back().is_some_and(|w| w.0 >= index) {
                completions.extend(
                    self.waiting
                        .pop_back()
                        .map(|w| (w.2, Err(ProposeError::Unknown))),
                );
            }
            self.waiting.push_back((index, term, waiter));
        }
    }

    /// An entry was applied.
    fn complete<O>(&mut self, entry: &Entry, output: O, completions: &mut Vec<Completion<P, O>>) {
        let (_, last_term) = std::mem::replace(&mut self.applied, (entry.index, entry.term));
        let mut output = Some(output);
        while self.waiting.front().is_some_and(|w| w.0 <= entry.index) {
            let Some((index, term, waiter)) = self.waiting.pop_front() else {
                break;
            };
            let result = if index < entry.index {
                Err(ProposeError::Unknown) // its entry was cut, and another one skipped
            } else if term == entry.term {
                output.take().ok_or(ProposeError::Unknown)
            } else {
                Err(ProposeError::Replaced)
            };
            completions.push((waiter, result));
        }
        if last_term < entry.term {
            self.fail_older_terms(completions); // else nobody older is let in
        }
    }

    /// Whoever waits behind a committed entry with an older term than its own waits in vain: terms in a
    /// log never fall (Raft §5.4.3). In a quiet group nothing else would tell.
    fn fail_older_terms<O>(&mut self, completions: &mut Vec<Completion<P, O>>) {
        let (_, term) = self.applied;
        if self.waiting.iter().any(|waiter| waiter.1 < term) {
            let (stale, current): (SmallQueue<_>, _) = std::mem::take(&mut self.waiting)
                .into_iter()
                .partition(|waiter| waiter.1 < term);
            self.waiting = current;
            let replaced = stale.into_iter();
            completions.extend(replaced.map(|w| (w.2, Err(ProposeError::Replaced))));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;

    use super::*;
    use crate::block::{Block, EntryKind};
    use crate::raft::membership::Membership;
    use crate::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
    use crate::state_machine::RestoreError;

    /// Tells each entry's index.
    struct Indexes;

    impl StateMachine for Indexes {
        type Output = Index;
        type Error = Infallible;

        fn applied(&self, _: GroupId) -> Result<Index, StateError<Infallible>> {
            Ok(Index::ZERO)
        }

        fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Index>, Infallible> {
            Ok(entries.iter().map(|(_, entry)| Ok(entry.index)).collect())
        }

        fn flush(&self) -> Result<(), Infallible> {
            Ok(())
        }

        fn snapshot(&self, _: GroupId) -> Result<Box<dyn SnapshotView>, StateError<Infallible>> {
            Ok(Box::new(Nothing))
        }

        fn restore(
            &self,
            _: GroupId,
            _: Index,
            _: Term,
            _: &mut dyn SnapshotIn,
        ) -> Result<(), RestoreError<Infallible>> {
            Ok(())
        }

        fn remove(&self, _: GroupId) -> Result<(), StateError<Infallible>> {
            Ok(())
        }
    }

    struct Nothing;

    impl SnapshotView for Nothing {
        fn write_to(&mut self, _: &mut dyn SnapshotOut) -> std::io::Result<()> {
            Ok(())
        }
    }

    const GROUP: GroupId = GroupId(1);

    fn wait(index: u64, term: u64, name: &'static str) -> ApplyTask<&'static str> {
        ApplyTask::Await(GROUP, Index(index), Term(term), name)
    }

    fn apply(index: u64, term: u64) -> ApplyTask<&'static str> {
        let entries = [(EntryKind::Normal, Bytes::from_static(b"x"))];
        let block = Block::encode(Index(index), Term(term), &entries);
        ApplyTask::Apply(GROUP, vec![block])
    }

    fn restore(index: u64, term: u64) -> ApplyTask<&'static str> {
        let snapshot = Snapshot {
            index: Index(index),
            term: Term(term),
            membership: Box::new(Membership::default()),
        };
        ApplyTask::Restore(GROUP, snapshot)
    }

    fn run(tasks: Vec<ApplyTask<&'static str>>) -> Vec<String> {
        let mut applier = Applier::new(Arc::new(Indexes));
        let mut outcomes = Vec::new();
        for task in tasks {
            let Ok(round) = applier.run(vec![task]);
            let completions = round.completions.into_iter();
            outcomes.extend(completions.map(|(name, result)| match result {
                Ok(index) => format!("{name} done {index}"),
                Err(ProposeError::Unknown) => format!("{name} unknown"),
                Err(ProposeError::Replaced) => format!("{name} replaced"),
                Err(other) => format!("{name} {other}"),
            }));
        }
        outcomes
    }

    #[test]
    fn every_waiter_is_told_what_became_of_its_entry() {
        for (case, tasks, outcomes) in [
            (
                "in order",
                vec![wait(1, 1, "a"), apply(1, 1)],
                vec!["a done 1"],
            ),
            (
                "the word of the leader is slower than the entry",
                vec![apply(1, 1), wait(1, 1, "a")],
                vec!["a unknown"],
            ),
            (
                "another leader's entry is there",
                vec![wait(1, 1, "a"), apply(1, 2)],
                vec!["a replaced"],
            ),
            (
                "another leader's entry is before it, and nothing follows",
                vec![wait(2, 1, "a"), apply(1, 2)],
                vec!["a replaced"],
            ),
            (
                "the leader's word comes when another leader's entry is applied before it",
                vec![apply(1, 2), wait(2, 1, "a")],
                vec!["a replaced"],
            ),
            (
                "an index is used again: an older leader's entry may still come",
                vec![wait(1, 1, "a"), wait(1, 2, "b"), apply(1, 2)],
                vec!["a unknown", "b done 1"],
            ),
            (
                "a snapshot covers the entry, but not the next one",
                vec![wait(1, 1, "a"), wait(3, 1, "b"), restore(2, 1), apply(3, 1)],
                vec!["a unknown", "b done 3"],
            ),
            (
                "the leader's word comes after a snapshot that covers the entry",
                vec![restore(2, 1), wait(1, 1, "a")],
                vec!["a unknown"],
            ),
        ] {
            assert_eq!(run(tasks), outcomes, "{case}");
        }
    }
}
