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
use multiraft_kv::{KvConfig, KvMachine, Refusal, Response};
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
        let entry = entry(index, payload);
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

/// Chance seldom finds a group with users. Each of these inputs makes one, with its snapshot at another entry.
pub fn kv_seeds() -> Vec<Vec<u8>> {
    const ROOT: &[u8] = b"\x72\x04root\x78\x7f";
    const USER: &[u8] = b"\x72\x01u\x78\x7f";
    let story: [(u8, &[u8], &[u8]); 17] = [
        (9, b"\x0a\x01g", b""),                             // the group's name
        (10, b"\x1a\x0a\x0a\x04root\x1a\x02\x08\x01", b""), // a user
        (10, b"\x42\x06\x0a\x04root", b""),                 // a role
        (10, b"\x32\x0c\x0a\x04root\x12\x04root", b""),     // its grant
        (10, b"\x1a\x07\x0a\x01u\x1a\x02\x08\x01", b""),    // another user
        (10, b"\x42\x03\x0a\x01r", b""),                    // another role
        (
            10,
            b"\x52\x0d\x0a\x01r\x12\x08\x08\x02\x12\x01a\x1a\x01c",
            b"",
        ), // a permission
        (10, b"\x32\x06\x0a\x01u\x12\x01r", b""),           // the role's grant
        (10, b"\x0a\x22\x0a\x20the key that signs tokens, 32 B.", b""), // users are asked for
        (5, b"\x08\x3c\x10\x01", USER),                     // a lease
        (1, b"\x0a\x01a\x12\x01v\x18\x01", USER),           // a put
        (3, b"\x12\x05\x12\x03\x0a\x01z", USER),            // a transaction beyond the permission
        (12, b"\x08\x01\x10\x01\x18\x02", ROOT),            // an alarm
        (11, b"\x10\x01\x18\x03\x20\x01\x28\x02", b""),     // a check of the history
        (10, b"\x5a\x09\x0a\x01r\x12\x01a\x1a\x01c", ROOT), // the permission's end
        (6, b"\x08\x01", USER),                             // the lease's end
        (4, b"\x08\x02", ROOT),                             // a compaction
    ];
    let length = |bytes: &[u8]| u8::try_from(bytes.len()).unwrap();
    let commands = story.map(|(kind, content, caller)| {
        [
            &[kind - 1, length(content)],
            content,
            &[length(caller)],
            caller,
        ]
        .concat()
    });
    let seed = |snapshot| [vec![0, snapshot], commands.concat()].concat();
    [4, 9, 14].map(seed).into()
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

fn entry(index: u64, payload: Bytes) -> Entry {
    Entry {
        index: Index(index),
        term: TERM,
        kind: EntryKind::Normal,
        payload,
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
    let (snapshot, member) = (snapshot_at(index), KvConfig::default().member);
    let saved = store.save(group, &snapshot, &mut *view);
    // A member with the alarm CORRUPT gives its peers no snapshot. Its state is compared all the same.
    if from.corrupt_members(group).unwrap().contains(&member) {
        saved.expect_err("a corrupt member withholds its snapshot");
        let mut view = from.snapshot_group(group).unwrap();
        store.save(group, &snapshot, &mut view).unwrap();
    } else {
        saved.unwrap();
    }
    let mut file = store.load(group, index).unwrap();
    StateMachine::restore(to, group, index, TERM, &mut *file).unwrap();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_reach_a_group_with_users() {
        Nodes::with(|nodes, group| {
            let seed = kv_seeds().remove(0);
            let (mut input, machine) = (Unstructured::new(&seed[2..]), nodes.all[0].machine());
            let mut is_refused = |index| {
                let entry = entry(index, payload(&mut input).unwrap());
                apply(machine, group, &entry).is_err()
            };
            let refused: Vec<u64> = (1..=17).filter(|&index| is_refused(index)).collect();
            assert_eq!(refused, [12, 16], "these lack a permission");
        });
    }
}
