//! Commands of any bytes, which no model knows: users, names, alarms, and requests that the gate would refuse.
//!
//! A replica that begins from a snapshot has to answer the rest of them as the replica that has applied them all.

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::snapshot::SnapshotStore;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::command::{Request, decode};
use multiraft_kv::{KvMachine, Refusal, Response};
use multiraft_logdb::SnapshotDir;
use multiraft_logdb::sim::SimDisk;

use super::nodes::{Node, Nodes};
use super::{TERM, snapshot_at};

/// The number of the last kind of `Command`.
const KINDS: u8 = 13;
const LENGTH_DELIMITED: u8 = 2;

pub fn run(nodes: &Nodes, group: GroupId, input: &mut Unstructured<'_>) {
    let [first, second] = nodes.all.each_ref().map(Node::machine);
    let mut payloads = vec![Bytes::new()];
    let mut snapshot = input.int_in_range(1..=64).unwrap_or(1);
    while !input.is_empty()
        && let Ok(payload) = payload(input)
    {
        payloads.extend(Some(payload).filter(|payload| !is_newer(payload)));
    }
    snapshot = snapshot.min(payloads.len() as u64);
    for (index, payload) in (1..).zip(payloads) {
        let entry = Entry {
            index: Index(index),
            term: TERM,
            kind: EntryKind::Normal,
            payload,
        };
        let answer = apply(first, group, &entry);
        if index == snapshot {
            hand_over(first, second, group, entry.index);
        } else if index > snapshot {
            assert_eq!(apply(second, group, &entry), answer, "{entry:?}");
        }
    }
    let hashes = [first, second].map(|machine| machine.hash(group, 0).unwrap());
    assert_eq!(hashes[0], hashes[1]);
    for machine in [first, second] {
        machine.remove_group(group).unwrap();
    }
}

/// A command's kind with any content, and now and then a caller.
fn payload(input: &mut Unstructured<'_>) -> Result<Bytes> {
    let (kind, length) = (input.int_in_range(1..=KINDS)?, input.int_in_range(0..=63)?);
    let mut payload = vec![kind << 3 | LENGTH_DELIMITED, length];
    payload.extend(input.bytes(length.into())?);
    let caller = input.int_in_range(0..=63_usize)?;
    payload.extend(input.bytes(if caller < 16 { caller } else { 0 })?);
    Ok(payload.into())
}

/// A command of a newer version stops its replica.
fn is_newer(payload: &Bytes) -> bool {
    match decode(payload.clone()) {
        Ok(None) => true,
        Ok(Some((_, Request::Auth(auth)))) => auth.change.is_none(),
        Ok(Some(_)) | Err(_) => false,
    }
}

fn apply(machine: &KvMachine, group: GroupId, entry: &Entry) -> Result<Response, Refusal> {
    if let Ok(Some((_, request))) = decode(entry.payload.clone())
        && let Some(reach) = machine.reach(group, &request)
    {
        drop(machine.work(group, &reach)); // it may refuse
    }
    let mut outcomes = machine.apply(&[(group, entry.clone())]).unwrap();
    outcomes.remove(0).unwrap().result
}

fn hand_over(from: &KvMachine, to: &KvMachine, group: GroupId, index: Index) {
    let store = SnapshotDir::open(SimDisk::new(), 1).unwrap();
    let mut view = StateMachine::snapshot(from, group).unwrap();
    store.save(group, &snapshot_at(index), &mut *view).unwrap();
    let mut file = store.load(group, index).unwrap();
    StateMachine::restore(to, group, index, TERM, &mut *file).unwrap();
}
