//! The machine without free file descriptors. This is a program of its own, because the limit is the process's.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

use std::fs::File;
use std::thread;
use std::time::{Duration, Instant};

use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::snapshot::{SnapshotStore, restore};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, Index, NodeId, Term};
use multiraft_kv::command::{Request, encode_command};
use multiraft_kv::{KvConfig, KvError, KvMachine, Response};
use multiraft_logdb::SnapshotDir;
use multiraft_proto::etcdserverpb::{PutRequest, RangeRequest};
use rustix::process::{Resource, getrlimit, setrlimit};

const GROUP: GroupId = GroupId(1);

fn take_all_descriptors() -> Vec<File> {
    std::iter::from_fn(|| File::open("/dev/null").ok()).collect()
}

/// Runs `work` while the descriptors come back one by one.
fn starved<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let mut taken = take_all_descriptors();
    thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            thread::sleep(Duration::from_millis(150));
            taken.pop();
        }
        work.join().unwrap()
    })
}

/// Applies a put that reads the previous value.
fn put(machine: &KvMachine, index: u8) -> Response {
    let request = PutRequest {
        key: "k".into(),
        value: vec![index; 2000].into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    let entry = Entry {
        index: Index(index.into()),
        term: Term(1),
        kind: EntryKind::Normal,
        payload: encode_command(Request::Put(request)).unwrap(),
    };
    machine
        .apply(&[(GROUP, entry)])
        .unwrap()
        .remove(0)
        .unwrap()
        .result
        .unwrap()
}

fn get(machine: &KvMachine) -> Result<u8, KvError> {
    let request = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    Ok(machine.range(GROUP, &request)?.kvs[0].value[0])
}

fn snapshot_at(index: u64) -> Snapshot {
    let address = PeerAddress {
        host: "n1".to_owned(),
        port: 1,
    };
    let member = Member {
        role: MemberRole::Voter,
        address,
    };
    Snapshot {
        index: Index(index),
        term: Term(1),
        membership: Membership::new([(NodeId::new(1).unwrap(), member)].into()).into(),
    }
}

#[test]
fn no_call_of_the_engine_fails_for_lack_of_descriptors() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(128);
    setrlimit(Resource::Nofile, limit).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let open = || KvMachine::open(&dir.path().join("kv"), KvConfig::default()).unwrap();
    let machine = open();
    put(&machine, 1);
    starved(|| machine.flush()).unwrap();
    drop(machine);

    let machine = open();
    let taken = take_all_descriptors();
    assert!(matches!(get(&machine), Err(KvError::Store(error)) if error.is_retryable()));
    assert_eq!(
        put(&machine, 2),
        Response::Skipped,
        "other groups do not wait"
    );
    assert!(machine.snapshot(GROUP).is_ok());
    drop(taken);
    assert_eq!(get(&machine).unwrap(), 2);
    let mut taken = take_all_descriptors();
    while !StateMachine::flush_group(&*machine, GROUP).unwrap() {
        taken.pop().unwrap();
    }
    drop((taken, machine));

    let machine = open();
    machine.load(GROUP).unwrap();
    let response = starved(|| put(&machine, 3));
    assert!(matches!(response, Response::Put(put) if put.prev_kv.as_ref().unwrap().value[0] == 2));

    let snapshots = SnapshotDir::open_dir(&dir.path().join("snapshots"), 1).unwrap();
    snapshots
        .save(
            GROUP,
            &snapshot_at(3),
            &mut *machine.snapshot(GROUP).unwrap(),
        )
        .unwrap();
    put(&machine, 4);
    assert!(starved(|| restore(&*machine, &*snapshots, GROUP, &snapshot_at(3))).unwrap());
    assert_eq!(get(&machine).unwrap(), 3);
    let last_view = machine.snapshot(GROUP).unwrap();
    starved(|| machine.remove(GROUP)).unwrap();
    let taken = take_all_descriptors();
    drop(last_view);
    drop(taken);
    let began = Instant::now();
    while dir.path().join("kv/groups").read_dir().unwrap().count() > 0 {
        assert!(began.elapsed().as_secs() < 120, "deleted files stay");
        thread::sleep(Duration::from_millis(10));
    }
    drop(machine);
    assert_eq!(open().groups().unwrap(), []);
}
