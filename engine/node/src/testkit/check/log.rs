//! The Raft log entries that the checks use, and the functions that apply them.

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index, NodeId, Term};

pub(super) const TERM: Term = Term(1);

/// Returns a log with each kind of entry, in this order: a new leader's no-op, the first command, a configuration change, an empty
/// command, and the remaining commands.
pub(super) fn entries<C: AsRef<[u8]>>(commands: &[C]) -> Vec<Entry> {
    let mut commands = commands.iter().map(|command| {
        let payload = Bytes::copy_from_slice(command.as_ref());
        (EntryKind::Normal, payload)
    });
    let steps = Vec::from_iter(NodeId::new(2).map(Change::Learner));
    let change = ConfChange::new(Transition::Auto, steps).encode();
    let mut all = vec![(EntryKind::Noop, Bytes::new())];
    all.extend(commands.next());
    all.push((EntryKind::ConfChange, change));
    all.push((EntryKind::Normal, Bytes::new()));
    all.extend(commands);
    let entry = |(index, (kind, payload))| Entry {
        index: Index(index),
        term: TERM,
        kind,
        payload,
    };
    (1..).zip(all).map(entry).collect()
}

/// Returns the group's applied index.
pub(super) fn applied<M: StateMachine>(machine: &M, group: GroupId) -> Index {
    let applied = machine.applied(group);
    applied.expect("`applied` succeeds")
}

/// Applies the entries after the group's applied index, as the engine does after a restart.
pub(super) fn catch_up<M: StateMachine>(machine: &M, group: GroupId, entries: &[Entry]) {
    let surviving_index = applied(machine, group);
    let lost_entries = entries.iter().filter(|entry| entry.index > surviving_index);
    let lost_entries: Vec<Entry> = lost_entries.cloned().collect();
    apply_in_batches_of(2, machine, group, &lost_entries);
}

/// Applies one batch, and returns its outputs.
pub(super) fn apply<M: StateMachine>(machine: &M, batch: &[(GroupId, Entry)]) -> Vec<M::Output> {
    let results = machine.apply(batch);
    let results = results.unwrap_or_else(|error| panic!("`apply` fails for {batch:?}: {error}"));
    assert_eq!(results.len(), batch.len(), "one output for each entry");
    let outputs = results.into_iter().zip(batch).map(|(result, entry)| {
        result.unwrap_or_else(|error| panic!("`apply` fails for {entry:?}: {error}"))
    });
    outputs.collect()
}

/// Applies entries in batches, checks the applied index after each batch, and returns the outputs.
pub(super) fn apply_in_batches_of<M: StateMachine>(
    batch_size: usize,
    machine: &M,
    group: GroupId,
    entries: &[Entry],
) -> Vec<M::Output> {
    let mut outputs = Vec::new();
    for batch in entries.chunks(batch_size.max(1)) {
        let batch: Vec<_> = batch.iter().map(|entry| (group, entry.clone())).collect();
        outputs.extend(apply(machine, &batch));
        let (_, last_entry) = batch.last().expect("a batch is not empty");
        assert_eq!(
            applied(machine, group),
            last_entry.index,
            "what is applied after a batch"
        );
    }
    outputs
}
