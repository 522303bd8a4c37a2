//! The test oracle: compares each replica with a reference state machine, which applies the same entries one by one without faults.
//!
//! Each simulated node has one state machine (a *machine*) for all its groups, and a [`Recorder`] logs the calls to it. The oracle
//! sees only those calls, so it regards an entry as committed as soon as any replica has applied it.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};

use multiraft_engine::block::Entry;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index, NodeId};

use super::recorder::{Call, Recorder};
use super::simulation::{Rule, Violation};

/// A replica of a group on a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Replica {
    pub node: NodeId,
    pub group: GroupId,
}

impl Replica {
    /// Returns a violation of `rule` by this replica.
    pub fn violation(self, rule: Rule, what: impl Display) -> Violation {
        let Self { node, group } = self;
        (rule, format!("node {node}, group {group}: {what}"))
    }
}

/// The progress of a replica, according to the recorded calls to its machine.
#[derive(Default)]
struct Position {
    applied: Index,
    /// The applied index at the last flush or restore.
    flushed: Index,
}

/// The reference machine with its results, and the progress of each replica.
pub(super) struct Oracle<'a, M: StateMachine, V> {
    reference: M,
    /// Returns a group's state as a value that can be compared.
    inspect: &'a dyn Fn(&M, GroupId) -> V,
    /// The index of each group's last committed entry.
    last_committed: BTreeMap<GroupId, Index>,
    /// Each committed entry, with the reference's output.
    entries: BTreeMap<(GroupId, Index), (Entry, M::Output)>,
    /// The reference's state after each entry.
    states: BTreeMap<(GroupId, Index), V>,
    positions: BTreeMap<Replica, Position>,
}

impl<'a, M: StateMachine<Output: PartialEq + Debug>, V: PartialEq + Debug> Oracle<'a, M, V> {
    pub fn new(reference: M, inspect: &'a dyn Fn(&M, GroupId) -> V, groups: &[GroupId]) -> Self {
        let starts = groups.iter().map(|&group| (group, Index::ZERO));
        Self {
            last_committed: starts.clone().collect(),
            states: starts
                .map(|(group, index)| ((group, index), inspect(&reference, group)))
                .collect(),
            entries: BTreeMap::new(),
            positions: BTreeMap::new(),
            reference,
            inspect,
        }
    }

    /// Returns the index of each group's last committed entry.
    pub fn committed(&self) -> BTreeMap<GroupId, Index> {
        self.last_committed.clone()
    }

    /// Checks that each replica has applied all committed entries, and that its group has made progress since `committed_before`,
    /// an earlier result of [`Self::committed`].
    pub fn check_progress(
        &self,
        committed_before: &BTreeMap<GroupId, Index>,
    ) -> Result<(), Violation> {
        for (replica, Position { applied, .. }) in &self.positions {
            let group = replica.group;
            let min_applied = self.last_committed[&group].max(committed_before[&group].next());
            if *applied < min_applied {
                let what = format!("the replica stays at entry {applied} of {min_applied}");
                return Err(replica.violation(Rule::Replication, what));
            }
        }
        Ok(())
    }

    /// Checks a machine that was just opened at a node's start. Its applied index must not be higher than before the restart. If its
    /// state is persistent (`keeps_state`), that index must also cover all flushed entries.
    pub fn check_opened(&mut self, node: NodeId, machine: &M) -> Result<(), Violation> {
        for group in self.committed().into_keys() {
            let replica = Replica { node, group };
            let surviving_index = query_applied(replica, machine)?;
            let Position { applied, flushed } = self.positions.entry(replica).or_default();
            if surviving_index > *applied {
                let what =
                    format!("`applied` is {surviving_index} at a start, but was only {applied}");
                return Err(replica.violation(Rule::Applied, what));
            }
            if machine.keeps_state() && surviving_index < *flushed {
                let what =
                    format!("`applied` is {surviving_index} at a start, but {flushed} was durable");
                return Err(replica.violation(Rule::Durability, what));
            }
            *applied = surviving_index;
            self.check_state(replica, machine, Rule::Applied, "a start")?;
        }
        Ok(())
    }

    /// Checks the calls that were recorded since the last check, and the resulting states.
    pub fn check_calls(&mut self, node: NodeId, recorder: &Recorder<M>) -> Result<(), Violation> {
        // For each changed replica: the rule that a wrong state would violate, and the name of the call that changed it last.
        let mut changed = BTreeMap::new();
        for call in recorder.take_calls() {
            match call {
                Call::Apply(group, entry, output) => {
                    let replica = Replica { node, group };
                    let output = output.map_err(|error| apply_failure(replica, &entry, error))?;
                    self.check_entry(replica, &entry, &output)?;
                    changed.insert(replica, (Rule::Determinism, "`apply`"));
                }
                Call::Restore(group, index, result) => {
                    let replica = Replica { node, group };
                    result.map_err(|error| {
                        replica.violation(Rule::Snapshot, format!("`restore` at {index}: {error}"))
                    })?;
                    let position = self.positions.entry(replica).or_default();
                    (position.applied, position.flushed) = (index, index);
                    changed.insert(replica, (Rule::Snapshot, "`restore`"));
                }
                Call::Flush => {
                    for (replica, position) in &mut self.positions {
                        if replica.node == node {
                            position.flushed = position.applied;
                        }
                    }
                }
            }
        }
        for (replica, (rule, cause)) in changed {
            self.check_state(replica, &recorder.machine, rule, cause)?;
        }
        Ok(())
    }

    /// Checks that a replica has applied the next committed entry, with the same output as the reference.
    fn check_entry(
        &mut self,
        replica: Replica,
        entry: &Entry,
        output: &M::Output,
    ) -> Result<(), Violation> {
        let (group, index) = (replica.group, entry.index);
        let position = self.positions.entry(replica).or_default();
        let previous = std::mem::replace(&mut position.applied, index);
        if index != previous.next() {
            let what = format!("entry {index} is applied after entry {previous}");
            return Err(replica.violation(Rule::Replication, what));
        }
        if index > self.last_committed[&group] {
            self.commit(replica, entry)?;
        }
        let (committed, expected) = &self.entries[&(group, index)];
        if entry != committed {
            let what = format!("{entry:?} is applied in the place of {committed:?}");
            return Err(replica.violation(Rule::Replication, what));
        }
        if output != expected {
            let what = format!(
                "the output of entry {index}, {:?}, differs{}",
                entry.payload,
                format_difference(output, expected)
            );
            return Err(replica.violation(Rule::Determinism, what));
        }
        Ok(())
    }

    /// Records an entry as committed, and applies it to the reference machine. `replica` was the first to apply it.
    fn commit(&mut self, replica: Replica, entry: &Entry) -> Result<(), Violation> {
        let (group, index) = (replica.group, entry.index);
        let outputs = self.reference.apply(&[(group, entry.clone())]);
        let mut outputs = outputs.map_err(|error| apply_failure(replica, entry, error))?;
        let output = outputs.pop().expect("one output for each entry");
        let output = output.map_err(|error| apply_failure(replica, entry, error))?;
        self.entries.insert((group, index), (entry.clone(), output));
        let state = (self.inspect)(&self.reference, group);
        self.states.insert((group, index), state);
        self.last_committed.insert(group, index);
        Ok(())
    }

    /// Checks that a replica's state and applied index match the reference. A wrong state violates `rule`. `cause` names the call or
    /// the node start that produced the state.
    fn check_state(
        &self,
        replica: Replica,
        machine: &M,
        rule: Rule,
        cause: &str,
    ) -> Result<(), Violation> {
        let index = self.positions[&replica].applied;
        let state = (self.inspect)(machine, replica.group);
        let reported_index = query_applied(replica, machine)?;
        if reported_index != index {
            let what = format!("`applied` is {reported_index} after {cause} up to entry {index}");
            return Err(replica.violation(Rule::Applied, what));
        }
        let expected = &self.states[&(replica.group, index)];
        if state != *expected {
            let difference = format_difference(&state, expected);
            let what = format!("the state at entry {index} differs after {cause}{difference}");
            return Err(replica.violation(rule, what));
        }
        Ok(())
    }
}

/// Asks the machine for the replica's applied index.
fn query_applied(replica: Replica, machine: &impl StateMachine) -> Result<Index, Violation> {
    let applied = machine.applied(replica.group);
    applied.map_err(|error| replica.violation(Rule::NoFailure, format!("`applied`: {error}")))
}

/// Returns the violation for an entry that a machine has failed to apply.
fn apply_failure(replica: Replica, entry: &Entry, error: impl Display) -> Violation {
    let what = format!("entry {}, {:?}: {error}", entry.index, entry.payload);
    replica.violation(Rule::NoFailure, what)
}

fn format_difference<T: Debug>(found: &T, expected: &T) -> String {
    format!("\n    replica: {found:?}\n  reference: {expected:?}")
}
