//! What clients ask and are told, and whether the answers can be true.
//!
//! Acknowledged, failed and unknown are kept apart. Two judges: each acknowledged write must be found
//! in the committed log where the answer said; and each key's history must be linearizable.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::types::{GroupId, Index, NodeId};

use super::machine::{Command, Key, Output, Value};
use crate::linearize::{self, Call, Operation, Verdict};

/// The number of an operation, unique in a run.
pub type OpId = u64;

/// What was asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ask {
    /// Change something.
    Write(Command),
    /// Read a key.
    Read(Key),
}

/// An operation under way.
#[derive(Debug, Clone, Copy)]
pub struct Open {
    /// At which node.
    pub node: NodeId,
    /// Of which group.
    pub group: GroupId,
    /// What.
    pub ask: Ask,
    start: u64,
}

/// How many histories were judged: one for each key of each group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Judged {
    /// All.
    pub histories: u64,
    /// Those for which the search for an order was given up: they prove nothing.
    pub undecided: u64,
}

impl Judged {
    /// One undecided history in this many is too much: a run that proves so little is rejected.
    const DECIDED_SHARE: u64 = 100;

    /// Adds another run's.
    pub fn add(&mut self, other: Self) {
        self.histories += other.histories;
        self.undecided += other.undecided;
    }

    /// Whether almost all were decided.
    pub fn proves_enough(self) -> bool {
        self.undecided * Self::DECIDED_SHARE <= self.histories
    }
}

/// All operations of a run.
#[derive(Default)]
pub struct Clients {
    next: OpId,
    /// Rises with each question and answer: the order in which things happened.
    moment: u64,
    open: BTreeMap<OpId, Open>,
    calls: BTreeMap<(GroupId, Key), Vec<Call>>,
    /// Acknowledged writes: where, and what.
    pub writes: Vec<(GroupId, Index, Command)>,
    /// How many operations were acknowledged.
    pub acknowledged: u64,
    /// The newest operation of each group that was answered.
    answered: BTreeMap<GroupId, OpId>,
    /// How many were refused in each group.
    pub refused: BTreeMap<GroupId, u64>,
    /// Where and why, the last time.
    pub last_refusal: Option<(Open, String)>,
}

impl Clients {
    /// A serial number for the next write's value.
    pub fn next_value(&self) -> Value {
        self.next + 1
    }

    /// A group begins with these values.
    pub fn begin_with(&mut self, group: GroupId, keys: &BTreeMap<Key, Value>) {
        for (&key, &value) in keys {
            let write = Call {
                operation: Operation::Put(None, value),
                start: 0,
                end: Some(0),
            };
            self.calls.entry((group, key)).or_default().push(write);
        }
    }

    /// An operation begins.
    pub fn begin(&mut self, node: NodeId, group: GroupId, ask: Ask) -> OpId {
        self.next += 1;
        self.moment += 1;
        let open = Open {
            node,
            group,
            ask,
            start: self.moment,
        };
        self.open.insert(self.next, open);
        self.next
    }

    /// Operations of a group under way.
    pub fn open_in(&self, group: GroupId) -> usize {
        self.open
            .values()
            .filter(|open| open.group == group)
            .count()
    }

    /// How many reads of a group wait at a node.
    pub fn reading(&self, node: NodeId, group: GroupId) -> usize {
        let is_read = |open: &&Open| matches!(open.ask, Ask::Read(_));
        let reads = self.open.values().filter(is_read);
        reads
            .filter(|open| open.node == node && open.group == group)
            .count()
    }

    /// The newest operation of a group that was answered.
    pub fn last_answered_in(&self, group: GroupId) -> OpId {
        self.answered.get(&group).copied().unwrap_or(0)
    }

    /// All operations under way.
    pub fn open(&self) -> Vec<Open> {
        self.open.values().copied().collect()
    }

    /// What an operation asked for.
    pub fn get(&self, id: OpId) -> Option<Open> {
        self.open.get(&id).copied()
    }

    /// A write was acknowledged.
    pub fn on_written(&mut self, id: OpId, output: Output) {
        let Some(open) = self.open.remove(&id) else {
            return;
        };
        let Ask::Write(command) = open.ask else {
            panic!("a read was answered as a write");
        };
        self.acknowledged += 1;
        self.writes.push((open.group, output.index, command));
        let operation = operation(command, Some(output.old));
        self.end(id, open, operation);
    }

    /// A read was served.
    pub fn on_read(&mut self, id: OpId, value: Value) {
        let Some(open) = self.open.remove(&id) else {
            return;
        };
        let Ask::Read(key) = open.ask else {
            panic!("a write was answered as a read");
        };
        self.acknowledged += 1;
        self.end(id, open, (key, Operation::Get(value)));
    }

    fn end(&mut self, id: OpId, open: Open, (key, operation): (Key, Operation)) {
        self.moment += 1;
        let newest = self.answered.entry(open.group).or_default();
        *newest = id.max(*newest);
        let end = Some(self.moment);
        let start = open.start;
        let calls = self.calls.entry((open.group, key)).or_default();
        calls.push(Call {
            operation,
            start,
            end,
        });
    }

    /// It was refused: it never took effect and never will.
    pub fn on_failed(&mut self, id: OpId, why: String) {
        if let Some(open) = self.open.remove(&id) {
            *self.refused.entry(open.group).or_default() += 1;
            self.last_refusal = Some((open, why));
        }
    }

    /// Nobody knows.
    pub fn on_unknown(&mut self, id: OpId) {
        let Some(open) = self.open.remove(&id) else {
            return;
        };
        if let Ask::Write(command) = open.ask {
            let (key, operation) = operation(command, None);
            let calls = self.calls.entry((open.group, key)).or_default();
            calls.push(Call {
                operation,
                start: open.start,
                end: None,
            });
        }
    }

    /// A node's process ended: nobody will answer what it was asked.
    pub fn on_crash(&mut self, node: NodeId) {
        let at_node = self.open.iter().filter(|(_, open)| open.node == node);
        let lost: Vec<OpId> = at_node.map(|(&id, _)| id).collect();
        for id in lost {
            self.on_unknown(id);
        }
    }

    /// Judges all histories.
    pub fn check(&mut self) -> Judged {
        let open: Vec<OpId> = self.open.keys().copied().collect();
        for id in open {
            self.on_unknown(id);
        }
        let mut judged = Judged::default();
        for ((group, key), calls) in &self.calls {
            judged.histories += 1;
            match linearize::check(&relevant(calls)) {
                Verdict::Linearizable => {}
                Verdict::TooHard => judged.undecided += 1,
                Verdict::Violation => {
                    panic!("group {group}: the history of key {key} is not linearizable: {calls:?}")
                }
            }
        }
        judged
    }
}

fn operation(command: Command, old: Option<Value>) -> (Key, Operation) {
    match command {
        Command::Put(key, new) | Command::Delete(key, new) => (key, Operation::Put(old, new)),
        Command::Swap(key, expected, new) => (key, Operation::Swap(expected, new, old)),
    }
}

/// Without the unknown writes whose value nobody ever saw: whether they happened explains nothing,
/// and each would double the search. Values are unique.
fn relevant(calls: &[Call]) -> Vec<Call> {
    let found = |call: &Call| match call.operation {
        Operation::Get(found) => Some(found),
        Operation::Put(found, _) => found,
        // One that was not answered shows what it found by what it did.
        Operation::Swap(expected, _, found) => found.or(Some(expected)),
    };
    let seen: BTreeSet<Value> = calls.iter().filter_map(found).collect();
    let is_relevant = |call: &&Call| match call.operation {
        Operation::Put(_, new) | Operation::Swap(_, new, _) => {
            call.end.is_some() || seen.contains(&new)
        }
        Operation::Get(_) => true,
    };
    calls.iter().filter(is_relevant).copied().collect()
}
