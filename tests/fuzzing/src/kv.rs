//! The key-value machine, and its snapshots, against a model.

mod commands;
mod nodes;
mod requests;

use std::io::{self, ErrorKind, Read};
use std::sync::Arc;

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::snapshot::{SnapshotIn, SnapshotStore, SnapshotView};
use multiraft_engine::state_machine::{RestoreError, StateMachine};
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_kv::command::{Request, encode_command};
use multiraft_kv::model::Model;
use multiraft_kv::{KvError, KvMachine, Refusal, Response};
use multiraft_logdb::SnapshotDir;
use multiraft_logdb::sim::SimDisk;
use multiraft_proto::etcdserverpb::{RangeRequest, RangeResponse};
use multiraft_proto::mvccpb::KeyValue;

pub use self::commands::kv_seeds;
use self::nodes::{Node, Nodes};

const TERM: Term = Term(1);
/// Revisions that are compared at most when two states must be equal.
const COMPARED: usize = 24;
/// Stores that one input may open again. Each takes as long as a thousand requests.
const REOPENINGS: u32 = 2;

/// Writes, reads and restarts of one group, held against the model; snapshots of it, written while
/// it goes on, and taken over by another node, which then has what the model had, and goes on too.
pub fn kv_ops(data: &[u8]) {
    let mut input = Unstructured::new(data);
    Nodes::with(|nodes, group| {
        if input.ratio(1, 3).unwrap_or(false) {
            return commands::run(nodes, group, &mut input);
        }
        let mut bench = Bench {
            nodes,
            here: 0,
            group,
            model: Model::new(TERM.0),
            log: Vec::new(),
            view: None,
            store: SnapshotDir::open(SimDisk::new(), 1).unwrap(),
            saved: None,
            reopenings: REOPENINGS,
        };
        bench.apply(&requests::first());
        while !input.is_empty() && bench.step(&mut input).is_ok() {}
        bench.end();
    });
}

/// An entry of the log.
struct Applied {
    payload: Bytes,
    /// The newest revision after it.
    revision: i64,
    /// The oldest revision that can be read after it.
    compacted: i64,
}

struct Bench<'a> {
    nodes: &'a mut Nodes,
    /// The node whose state is the newest.
    here: usize,
    group: GroupId,
    model: Model,
    /// All entries, from index 1 on.
    log: Vec<Applied>,
    /// A snapshot that is not written yet.
    view: Option<(Index, Box<dyn SnapshotView>)>,
    store: Arc<SnapshotDir>,
    /// The newest snapshot that is written.
    saved: Option<Index>,
    /// How many are left.
    reopenings: u32,
}

impl Bench<'_> {
    fn step(&mut self, input: &mut Unstructured<'_>) -> Result<()> {
        match input.int_in_range(0..=37)? {
            0..10 => self.apply(&Request::Put(requests::put(input)?)),
            10..14 => self.apply(&Request::DeleteRange(requests::delete(input)?)),
            14..18 => self.apply(&Request::Txn(requests::txn(input)?)),
            18..24 => self.range(&requests::range(input, self.model.revision())?),
            24 | 25 => self.look(),
            26 | 27 => self.save(),
            28 | 29 => self.move_on(),
            30 => self.break_off(input)?,
            31 => self.restart(),
            32 => self.apply(&requests::compact(input, self.model.revision())?),
            _ => self.apply(&requests::lease(input, &self.model)?),
        }
        Ok(())
    }

    fn may_reopen(&mut self) -> bool {
        let left = self.reopenings.checked_sub(1);
        self.reopenings = left.unwrap_or(0);
        left.is_some()
    }

    fn last(&self) -> Index {
        Index(self.log.len() as u64)
    }

    fn machine(&self) -> &KvMachine {
        self.nodes.all[self.here].machine()
    }

    fn there(&mut self) -> &mut Node {
        &mut self.nodes.all[1 - self.here]
    }

    fn entry(&self, index: Index) -> (GroupId, Entry) {
        let at = usize::try_from(index.0 - 1).unwrap();
        let entry = Entry {
            index,
            term: TERM,
            kind: EntryKind::Normal,
            payload: self.log[at].payload.clone(),
        };
        (self.group, entry)
    }

    fn apply(&mut self, request: &Request) {
        let payload = encode_command(request.clone()).unwrap();
        let want = self.model.apply(self.last().next().0, request);
        self.log.push(Applied {
            payload,
            revision: self.model.revision(),
            compacted: self.model.compacted(),
        });
        let entry = self.entry(self.last());
        let outcome = self.machine().apply(&[entry]).unwrap().remove(0);
        assert_eq!(outcome.unwrap().result, want, "{request:?}");
    }

    fn range(&self, request: &RangeRequest) {
        let got = match self.machine().range(self.group, request) {
            Ok(range) => Ok(range),
            Err(KvError::Refused(refusal)) => Err(refusal),
            Err(error) => panic!("{error}: {request:?}"),
        };
        assert_eq!(got, self.model.range(request), "{request:?}");
    }

    /// Takes a view, to be written later.
    fn look(&mut self) {
        let view = StateMachine::snapshot(self.machine(), self.group).unwrap();
        self.view = Some((self.last(), view));
    }

    /// Writes what was seen then, whatever was applied since.
    fn save(&mut self) {
        let Some((index, mut view)) = self.view.take() else {
            return;
        };
        let snapshot = snapshot_at(index);
        self.store.save(self.group, &snapshot, &mut *view).unwrap();
        self.store.remove_others(self.group, Some(index)).unwrap();
        self.saved = Some(index);
    }

    /// The other node takes the snapshot over, in place of whatever it has, then applies what comes
    /// after it in the log; from then on it is the one that counts.
    fn move_on(&mut self) {
        let Some(index) = self.saved else {
            return;
        };
        let mut from = self.store.load(self.group, index).unwrap();
        let (group, machine) = (self.group, self.there().machine());
        StateMachine::restore(machine, group, index, TERM, &mut *from).unwrap();
        self.here = 1 - self.here;
        self.view = None;
        self.check_state(index);
        let rest: Vec<_> = (index.0 + 1..=self.last().0).map(Index).collect();
        let rest: Vec<_> = rest.into_iter().map(|index| self.entry(index)).collect();
        let outcomes = self.machine().apply(&rest).unwrap();
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        self.check_state(self.last());
    }

    /// The state is that of the model after this entry, at each revision.
    fn check_state(&self, index: Index) {
        assert_eq!(self.machine().applied(self.group).unwrap(), index);
        let (oldest, newest) = match usize::try_from(index.0).unwrap().checked_sub(1) {
            Some(at) => (self.log[at].compacted.max(1), self.log[at].revision),
            None => (1, 1),
        };
        let stride = usize::try_from(newest).unwrap().div_ceil(COMPARED);
        for revision in (oldest..=newest).rev().step_by(stride) {
            let got = self.machine().range(self.group, &all_at(revision)).unwrap();
            assert_eq!(got.header.as_ref().unwrap().revision, newest);
            let want: Vec<_> = self.model.keys(revision).values().cloned().collect();
            let count = i64::try_from(want.len()).unwrap();
            assert_eq!(keys(got), (want, false, count), "at {revision}");
        }
        if oldest > 1 {
            let gone = self.machine().range(self.group, &all_at(oldest - 1));
            assert!(matches!(gone, Err(KvError::Refused(Refusal::Compacted))));
        }
        let future = self.machine().range(self.group, &all_at(newest + 1));
        let is_future = |error| matches!(error, KvError::Refused(Refusal::FutureRevision));
        assert!(future.is_err_and(is_future), "more than the snapshot had");
    }

    /// The other node begins to take the snapshot over, and does not come to its end: the file cannot
    /// be read on, or the process is killed. It has its old state then, or none.
    fn break_off(&mut self, input: &mut Unstructured<'_>) -> Result<()> {
        let Some(index) = self.saved else {
            return Ok(());
        };
        let (group, store) = (self.group, Arc::clone(&self.store));
        let bytes = store.open(group, index).unwrap().bytes();
        let at = input.int_in_range(0..=bytes)?;
        let is_killed = input.arbitrary()? && self.may_reopen();
        let node = self.there();
        let before = node.machine().range(group, &all_at(0)).ok();
        let before = before.map(|read| (node.machine().applied(group).unwrap(), read));
        let mut killed = None;
        let mut from = Cut {
            inner: store.load(group, index).unwrap(),
            left: usize::try_from(at).unwrap(),
            at_end: || {
                if is_killed {
                    killed = Some(node.copy());
                }
            },
        };
        match StateMachine::restore(node.machine(), group, index, TERM, &mut from) {
            Ok(()) => return Ok(()), // what is beyond is of the file alone
            Err(RestoreError::Snapshot(error)) => assert_eq!(error.kind(), ErrorKind::Other),
            Err(RestoreError::Group(error)) => panic!("{error}"),
            Err(RestoreError::Machine(error)) => panic!("{error}"),
        }
        if let Some(killed) = killed {
            node.become_copy(killed);
        }
        let after = node.machine().applied(group).unwrap();
        match node.machine().range(group, &all_at(0)) {
            Ok(read) => assert_eq!(Some((after, read)), before, "half of a state"),
            Err(KvError::BeingRestored(_)) => assert_eq!(after, Index::ZERO),
            Err(error) => panic!("{error}"),
        }
        Ok(())
    }

    /// The node's process is killed and started again. What its store lacks comes once more, and one entry that it has.
    fn restart(&mut self) {
        if !self.may_reopen() {
            return;
        }
        self.view = None; // it keeps the files open
        self.nodes.all[self.here].restart();
        let applied = self.machine().applied(self.group).unwrap();
        assert!(applied <= self.last());
        let again = applied.0.max(1)..=self.last().0;
        let again: Vec<_> = again.map(|index| self.entry(Index(index))).collect();
        for (outcome, (_, entry)) in self.machine().apply(&again).unwrap().iter().zip(&again) {
            let result = &outcome.as_ref().unwrap().result;
            let is_skipped = *result == Ok(Response::Skipped);
            assert_eq!(is_skipped, entry.index <= applied, "{result:?}");
        }
    }

    fn end(self) {
        self.check_state(self.last());
        let (machine, group) = (self.machine(), self.group);
        let keys_of = |id| {
            machine
                .lease(group, Index::ZERO, id)
                .unwrap()
                .1
                .unwrap()
                .keys
        };
        let ids = machine.leases(group, Index::ZERO).unwrap().1.into_iter();
        let leases: Vec<_> = ids.map(|id| (id, keys_of(id))).collect();
        assert_eq!(leases, self.model.leases());
        for node in &self.nodes.all {
            node.machine().remove_group(self.group).unwrap();
        }
    }
}

fn snapshot_at(index: Index) -> Snapshot {
    Snapshot {
        index,
        term: TERM,
        membership: Box::new(Membership::default()),
    }
}

/// What an answer says of keys, and not of the moment.
fn keys(range: RangeResponse) -> (Vec<KeyValue>, bool, i64) {
    (range.kvs, range.more, range.count)
}

/// All keys at a revision.
fn all_at(revision: i64) -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        revision,
        ..RangeRequest::default()
    }
}

/// A snapshot whose file cannot be read beyond some place.
struct Cut<F> {
    inner: Box<dyn SnapshotIn>,
    left: usize,
    /// Called there.
    at_end: F,
}

impl<F: FnMut()> Read for Cut<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 {
            (self.at_end)();
            return Err(io::Error::other("the disk fails"));
        }
        let most = buffer.len().min(self.left);
        let read = self.inner.read(&mut buffer[..most])?;
        self.left -= read;
        Ok(read)
    }
}

impl<F: FnMut()> SnapshotIn for Cut<F> {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        self.inner.next_file()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random_input;

    #[test]
    fn random_histories_of_a_group_hold() {
        for seed in 0..50 {
            println!("seed {seed}"); // the last one shown is the one that fails
            kv_ops(&random_input(seed, 1_000));
        }
    }
}
