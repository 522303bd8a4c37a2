//! Passes committed entries to the state machine, and matches its outputs with the waiting proposals.
//!
//! Each shard (an event loop that runs many groups) has one [`Applier`], and sends it tasks. The processing of one batch of tasks
//! is a *round*. A round runs in one of two ways:
//!
//! - `Applier::run` may block. It runs outside the shard's loop, so that the state machine delays no Raft tick and no other shard.
//! - `Applier::try_run` runs a short round inside that loop. It leaves the entries that would block to the next round.
//!
//! For each group, the applier keeps an `ApplyState`: the index and term of the last applied entry, and the proposals that wait
//! for their entries. A *waiter* is the value that identifies the client of such a proposal. The module `state` decides the outcome
//! of each proposal.
//!
//! The state machine may fail for a single group. That group is then *halted*: none of its entries is applied until its state has
//! been replaced.

mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use rustc_hash::FxHashMap;

pub use self::state::ApplyState;
use self::state::WaitingProposal;
use crate::block::{Entry, lists};
use crate::error::ProposeError;
use crate::mailbox::IDLE_ITEMS;
use crate::prefetch;
use crate::raft::effects::Snapshot;
use crate::shard::ApplyTask;
use crate::snapshot::SnapshotTask;
use crate::state_machine::{GroupError, Outputs, StateError, StateMachine};
use crate::types::{GroupId, Index};

/// A proposal's waiter, and the proposal's result.
pub type Completion<P, O> = (P, Result<O, ProposeError>);

/// A halted group, the index at which its state failed, and the error.
pub type Halted = (GroupId, Index, GroupError);

/// The results of one round.
pub struct Applied<P, O> {
    /// The new applied index of each group, to be reported to the shard.
    pub marks: Vec<(GroupId, Index)>,
    /// The groups that halted in this round. The shard must receive them after the applied indexes in `marks`.
    pub halted: Vec<Halted>,
    /// The number of entries that this round has applied.
    pub entries: usize,
    /// The finished proposals, whose results go to their clients.
    pub completions: Vec<Completion<P, O>>,
    /// The tasks for the threads that write, restore and delete snapshots.
    pub snapshots: Vec<SnapshotTask>,
    /// The apply state of the groups that are moving to another shard. The shard must receive it after `marks`.
    pub detached: Vec<(GroupId, ApplyState<P>)>,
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

/// The state machine, and the clients that wait for its outputs. `P` is the type of a waiter.
pub struct Applier<M, P> {
    machine: Arc<M>,
    apply_states: FxHashMap<GroupId, ApplyState<P>>,
    /// The groups whose state has failed. Their entries are dropped until that state is replaced.
    halted: BTreeSet<GroupId>,
    /// The entries that were taken from tasks, but are not applied yet. Between rounds, these are the entries that
    /// [`Self::try_run`] could not apply without blocking. The next round applies them first.
    unapplied: Vec<(GroupId, Entry)>,
    /// The new applied indexes of witnesses (voters without data). They are reported only after the collected entries are applied.
    /// A replica that has just become a witness may still have such entries, and its applied indexes must be reported in order.
    passed: Vec<(GroupId, Index)>,
}

impl<M: StateMachine, P> Applier<M, P> {
    /// Creates an applier without waiting proposals.
    pub fn new(machine: Arc<M>) -> Self {
        Self {
            machine,
            apply_states: FxHashMap::default(),
            halted: BTreeSet::new(),
            unapplied: Vec::new(),
            passed: Vec::new(),
        }
    }

    /// Runs one round. The entries of all groups go to the state machine in one call, unless a task between them, such as a
    /// snapshot, needs the earlier entries to be applied first.
    pub fn run(&mut self, tasks: Vec<ApplyTask<P>>) -> Result<Applied<P, M::Output>, M::Error> {
        let mut round = self.process_tasks(tasks)?;
        let mut entries = std::mem::take(&mut self.unapplied);
        self.apply_entries(&mut entries, &mut round)?;
        Ok(round)
    }

    /// Like [`Self::run`], but stops at the first entry for which the state machine would block. That entry and all later
    /// ones stay in `unapplied`. `tasks` must contain only `Apply` and `Await` tasks, because the others may block.
    pub(crate) fn try_run(
        &mut self,
        tasks: Vec<ApplyTask<P>>,
    ) -> Result<Applied<P, M::Output>, M::Error> {
        let mut round = self.process_tasks(tasks)?;
        let mut entries = std::mem::take(&mut self.unapplied);
        entries.retain(|(group, _)| !self.halted.contains(group));
        if !entries.is_empty() {
            let outputs = self.machine.try_apply(&entries)?;
            let count = outputs.len();
            self.on_outputs(&entries[..count], outputs, &mut round);
            entries.drain(..count);
        }
        entries.shrink_to(IDLE_ITEMS); // frees the memory of a large round, and keeps a small capacity
        self.unapplied = entries;
        Ok(round)
    }

    /// Returns an empty `Apply` task if [`Self::try_run`] has left entries unapplied. The caller queues that task to trigger
    /// another round, which applies those entries. The task has no entries of its own, so its group does not matter.
    pub(crate) fn follow_up_task(&self) -> Option<ApplyTask<P>> {
        let (group, _) = self.unapplied.first()?;
        Some(ApplyTask::Apply(*group, Vec::new()))
    }

    /// Processes the tasks in order. An `Apply` task only collects its entries, so that many entries go to the state machine in one
    /// call. A task that depends on the collected entries, such as a snapshot, applies them first. The entries that remain after the
    /// last task are left in `unapplied`, for the caller to apply.
    fn process_tasks(
        &mut self,
        tasks: Vec<ApplyTask<P>>,
    ) -> Result<Applied<P, M::Output>, M::Error> {
        let mut entries = std::mem::take(&mut self.unapplied);
        entries.reserve(tasks.len().next_power_of_two());
        let mut round = Applied::default();
        let mut tasks = tasks.into_iter();
        while let Some(task) = tasks.next() {
            // Prefetch the entries of upcoming tasks into the CPU cache.
            prefetch::blocks(|distance| match tasks.as_slice().get(distance)? {
                ApplyTask::Apply(_, blocks) => Some(blocks),
                _ => None,
            });
            match task {
                // A proposal waits for the output of the entry with this index and term.
                ApplyTask::Await(group, index, term, waiter) => {
                    if self.halted.contains(&group) {
                        // This replica will have no output for the entry, but the entry may still take effect.
                        let unknown = (waiter, Err(ProposeError::Unknown));
                        round.completions.push(unknown);
                        continue;
                    }
                    let apply_state = self.apply_states.entry(group).or_default();
                    let proposal = WaitingProposal {
                        index,
                        term,
                        waiter,
                    };
                    apply_state.add_waiter(proposal, &mut round.completions);
                }
                // `Detach` and `Attach` carry a group's apply state from one shard to another.
                ApplyTask::Detach(group) => {
                    self.apply_entries(&mut entries, &mut round)?;
                    let apply_state = self.apply_states.remove(&group).unwrap_or_default();
                    round.detached.push((group, apply_state));
                }
                ApplyTask::Attach(group, mut apply_state) => {
                    self.apply_entries(&mut entries, &mut round)?;
                    if let Some(mut replaced) = self.apply_states.remove(&group) {
                        replaced.abandon(&mut round.completions);
                        apply_state.applied = apply_state.applied.max(replaced.applied);
                    }
                    self.apply_states.insert(group, apply_state);
                }
                // The shard has stopped, so no waiting proposal will get an output.
                ApplyTask::GiveUp => {
                    for apply_state in self.apply_states.values_mut() {
                        apply_state.abandon(&mut round.completions);
                    }
                }
                ApplyTask::Apply(group, blocks) => {
                    for block in &blocks {
                        entries.extend(block.entries().map(|entry| (group, entry)));
                    }
                    lists::recycle(blocks);
                }
                // A witness is a voter without a state. Its applied index advances without a call of the state machine.
                ApplyTask::Pass(group, index) => self.passed.push((group, index)),
                // A read or a failed snapshot has found damage in the group's state, so the group halts.
                ApplyTask::Stop(group, error) => {
                    self.apply_entries(&mut entries, &mut round)?;
                    let last_applied = self.apply_states.get(&group).map(|state| state.applied);
                    // The index is 0 if the group has applied nothing since the node started.
                    let (applied_index, _) = last_applied.unwrap_or_default();
                    self.halt(group, applied_index, error, &mut round);
                }
                // The halt ends, because the replacement of the damaged state has begun. The entries collected so far belong to the
                // old state. `apply_entries` drops them only while the group is halted, so it must run first.
                ApplyTask::Resume(group) => {
                    self.apply_entries(&mut entries, &mut round)?;
                    self.halted.remove(&group);
                }
                ApplyTask::Remove(group) => {
                    self.apply_entries(&mut entries, &mut round)?;
                    self.halted.remove(&group);
                    if let Some(mut apply_state) = self.apply_states.remove(&group) {
                        apply_state.abandon(&mut round.completions);
                    }
                    round.snapshots.push(SnapshotTask::Remove(group));
                }
                ApplyTask::Save(group, snapshot) => {
                    self.apply_entries(&mut entries, &mut round)?;
                    let task = self.take_snapshot_view(group, snapshot, &mut round)?;
                    round.snapshots.push(task);
                }
                // `Keep` replaces `Save` for a state machine that stores its own state, and so needs no snapshot file. A snapshot thread
                // flushes that state up to `index`, and deletes the group's snapshots before `keep_snapshots_from`.
                ApplyTask::Keep(group, index, keep_snapshots_from) => {
                    self.apply_entries(&mut entries, &mut round)?;
                    let task = SnapshotTask::Keep(group, index, keep_snapshots_from);
                    round.snapshots.push(task);
                }
                // A snapshot replaces the group's state, which also ends a halt. The new applied index is not added to `marks`,
                // because a snapshot thread has yet to restore that state.
                ApplyTask::Restore(group, snapshot) => {
                    self.apply_entries(&mut entries, &mut round)?;
                    self.halted.remove(&group);
                    let apply_state = self.apply_states.entry(group).or_default();
                    apply_state.skip_to((snapshot.index, snapshot.term), &mut round.completions);
                    let task = SnapshotTask::Restore(group, snapshot);
                    round.snapshots.push(task);
                }
            }
        }
        self.unapplied = entries;
        Ok(round)
    }

    /// Applies `entries`, and leaves the vector empty. The entries of halted groups are dropped.
    fn apply_entries(
        &mut self,
        entries: &mut Vec<(GroupId, Entry)>,
        round: &mut Applied<P, M::Output>,
    ) -> Result<(), M::Error> {
        if !self.halted.is_empty() {
            entries.retain(|(group, _)| !self.halted.contains(group));
        }
        if !entries.is_empty() {
            let entries = std::mem::take(entries);
            let outputs = self.machine.apply(&entries)?;
            self.on_outputs(&entries, outputs, round);
        }
        round.marks.append(&mut self.passed);
        Ok(())
    }

    /// Completes the proposals of applied entries, records the new applied indexes, and halts the groups whose entries failed.
    ///
    /// Panics if an entry has succeeded after a failed entry of its group. The state machine must fail all such entries too.
    fn on_outputs(
        &mut self,
        entries: &[(GroupId, Entry)],
        outputs: Outputs<M::Output>,
        round: &mut Applied<P, M::Output>,
    ) {
        assert_eq!(outputs.len(), entries.len(), "one result for each entry");
        let mut outputs = outputs.into_iter();
        for group_entries in entries.chunk_by(|(group, _), (next_group, _)| group == next_group) {
            let Some(&(group, _)) = group_entries.first() else {
                continue;
            };
            let apply_state = self.apply_states.entry(group).or_default();
            let entry_count_before = round.entries;
            let mut first_failure = None;
            for ((_, entry), output) in group_entries.iter().zip(outputs.by_ref()) {
                // A success must not follow a failure: neither one in this chunk (`first_failure`), nor one that has halted the group.
                match output {
                    Ok(output) if first_failure.is_none() && !self.halted.contains(&group) => {
                        apply_state.complete(entry, output, &mut round.completions);
                        round.entries += 1;
                    }
                    Ok(_) => panic!("group {group}: an entry was applied behind one that failed"),
                    Err(error) => {
                        first_failure.get_or_insert((entry.index, error));
                    }
                }
            }
            if apply_state.waiting.is_empty() {
                apply_state.waiting.clear(); // an empty queue still holds its allocation, which this frees
            }
            let (applied, _) = apply_state.applied;
            let has_advanced = round.entries > entry_count_before;
            if has_advanced {
                // Report the new applied index. If the last element of `marks` is for the same group, update that element.
                match round.marks.last_mut() {
                    Some((last_group, index)) if *last_group == group => *index = applied,
                    _ => round.marks.push((group, applied)),
                }
            }
            if let Some((index, error)) = first_failure {
                self.halt(group, index, error, round);
            }
        }
    }

    /// Halts a group whose state failed at `index`. Only the first failure is reported.
    fn halt<O>(
        &mut self,
        group: GroupId,
        index: Index,
        error: GroupError,
        round: &mut Applied<P, O>,
    ) {
        if self.halted.insert(group) {
            if let Some(apply_state) = self.apply_states.get_mut(&group) {
                apply_state.abandon(&mut round.completions);
            }
            round.halted.push((group, index, error));
        }
    }

    /// Takes a *view* (a point-in-time copy) of the group's state, and returns the task that writes it as a snapshot. Returns a `Skip`
    /// task if no snapshot can be taken.
    fn take_snapshot_view<O>(
        &mut self,
        group: GroupId,
        snapshot: Snapshot,
        round: &mut Applied<P, O>,
    ) -> Result<SnapshotTask, M::Error> {
        if self.halted.contains(&group) {
            return Ok(SnapshotTask::Skip(group));
        }
        match self.machine.snapshot(group) {
            // The view may be behind the snapshot's index: a state machine may return from `apply` before it has applied the entries,
            // and may later fail on one of them. Such a view is not saved.
            Ok(view) if self.is_applied_index(group, snapshot.index) => {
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

    /// Whether the state machine's applied index for the group is exactly `index`.
    fn is_applied_index(&self, group: GroupId, index: Index) -> bool {
        let applied = self.machine.applied(group);
        applied.is_ok_and(|applied| applied == index)
    }
}
