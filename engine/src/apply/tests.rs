//! Tests of the outcomes that the applier gives to waiting proposals.

use std::convert::Infallible;

use bytes::Bytes;

use super::*;
use crate::block::{Block, EntryKind};
use crate::raft::membership::Membership;
use crate::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use crate::state_machine::RestoreError;
use crate::types::Term;

/// A state machine whose output is the index of each entry.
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

/// Registers the proposal `name`, which the leader has logged with this index and term.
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
fn each_waiting_proposal_gets_the_outcome_of_its_entry() {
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

/// A member with data becomes a witness by a snapshot, while its earlier entries still wait.
#[test]
fn a_witness_reports_its_index_after_the_entries_before_it() {
    let tasks = vec![apply(1, 1), ApplyTask::Pass(GROUP, Index(7))];
    let round = Applier::new(Arc::new(Indexes)).run(tasks).unwrap();
    assert_eq!(round.marks, [(GROUP, Index(1)), (GROUP, Index(7))]);
}
