#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! The service over a real connection, on a backend that applies at once: a group of one.

use std::io::{self, Cursor, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use multiraft_engine::types::{Index, Term};
use multiraft_kv::StoreError;
use multiraft_kv::check::MAX_REQUEST_BYTES;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::kv_server::KvServer;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::response_op::Response as Answer;
use multiraft_proto::etcdserverpb::{RequestOp, ResponseHeader};
use tonic::Code;
use tonic::transport::Channel;

use super::*;
use crate::admission::Lane;
use crate::api::testing::connect;
use crate::error::BackendError;
use crate::groups::testing::{GROUPS, GroupOfOne, is_in_debt};

/// A state in memory.
#[derive(Default)]
struct Memory(Cursor<Vec<u8>>);

impl Write for Memory {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotOut for Memory {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        panic!("all is in one stream, and not in {name}");
    }
}

impl Read for Memory {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl SnapshotIn for Memory {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        Ok(None)
    }
}

/// Serves the backend, and connects: as `host`, or by address.
async fn client(backend: &Arc<GroupOfOne>, host: Option<&str>) -> KvClient<Channel> {
    let service = KvServer::new(KvService::new(Gate::new(Arc::clone(backend))));
    KvClient::new(connect(service, host).await)
}

fn put(key: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: "v".into(),
        ..PutRequest::default()
    }
}

fn range(key: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

fn to_group<T>(group: &'static str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let value = group.parse().unwrap();
    request.metadata_mut().insert("multiraft-group", value);
    request
}

/// A client reads at a revision of which another node has told it. Else etcd's transactions in memory fail where a node is a
/// moment behind.
#[tokio::test]
async fn a_reader_that_knows_more_than_this_node_waits_for_it() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    client.put(put("a")).await.unwrap(); // revision 2
    let at = |revision| RangeRequest {
        serializable: true,
        revision,
        ..range("a")
    };
    for (revision, is_txn) in [(3, false), (4, true)] {
        *backend.late.lock().unwrap() = Some(Vec::new());
        let mut writer = client.clone();
        let elsewhere = tokio::spawn(async move { writer.put(put("a")).await });
        while backend.late.lock().unwrap().iter().all(Vec::is_empty) {
            tokio::task::yield_now().await;
        }
        client.range(at(revision - 1)).await.unwrap();
        let newest = if is_txn {
            let txn = TxnRequest {
                success: vec![RequestOp {
                    request: Some(Op::RequestRange(at(revision))),
                }],
                ..TxnRequest::default()
            };
            client.txn(txn).await.unwrap().into_inner().header
        } else {
            client
                .range(at(revision))
                .await
                .unwrap()
                .into_inner()
                .header
        };
        assert_eq!(newest.unwrap().revision, revision);
        elsewhere.abort();
        *backend.late.lock().unwrap() = None;
    }
    let nowhere = client.range(at(9)).await.unwrap_err();
    assert_eq!(nowhere.code(), Code::OutOfRange);
    *backend.barrier.lock().unwrap() = Err(BackendError::Busy);
    let nobody_knows = client.range(at(9)).await.unwrap_err();
    assert_eq!(nobody_knows.code(), Code::OutOfRange, "as without a quorum");
}

#[tokio::test]
async fn puts_are_read_and_deleted() {
    let mut client = client(&GroupOfOne::new(), None).await;
    let want = |revision| {
        Some(ResponseHeader {
            cluster_id: 11,
            member_id: 12,
            revision,
            raft_term: 5,
        })
    };
    let response = client.put(put("k")).await.unwrap().into_inner();
    assert_eq!(response.header, want(2));
    let response = client.range(range("k")).await.unwrap().into_inner();
    assert_eq!((response.header, response.count), (want(2), 1));
    let request = DeleteRangeRequest {
        key: "k".into(),
        ..DeleteRangeRequest::default()
    };
    let response = client.delete_range(request).await.unwrap().into_inner();
    assert_eq!((response.header, response.deleted), (want(3), 1));
}

#[tokio::test]
async fn metadata_or_host_name_chooses_the_group() {
    let backend = GroupOfOne::new();
    let mut plain = client(&backend, None).await;
    let mut host = client(&backend, Some("g7.localhost")).await;
    plain.put(to_group("7", put("by-metadata"))).await.unwrap();
    host.put(put("by-host")).await.unwrap();
    host.put(to_group("1", put("metadata-first")))
        .await
        .unwrap();
    for (group, key, want) in [
        ("7", "by-metadata", 1),
        ("7", "by-host", 1),
        ("1", "metadata-first", 1),
        ("1", "by-host", 0),
    ] {
        let response = plain.range(to_group(group, range(key))).await.unwrap();
        assert_eq!(response.into_inner().count, want, "{group} {key}");
    }
}

#[tokio::test]
async fn groups_that_are_none_or_elsewhere() {
    let mut client = client(&GroupOfOne::new(), None).await;
    let status = client.put(to_group("x", put("k"))).await.unwrap_err();
    assert_eq!(status.code(), Code::NotFound);
    let serializable = RangeRequest {
        serializable: true,
        ..range("k")
    };
    for status in [
        client.put(to_group("9", put("k"))).await.unwrap_err(),
        client.range(to_group("9", range("k"))).await.unwrap_err(),
        client.range(to_group("9", serializable)).await.unwrap_err(),
    ] {
        assert_eq!(status.code(), Code::NotFound);
        let message = status.message();
        assert!(
            message.contains("group 9") && message.contains("multiraft group create"),
            "{message}"
        );
    }
}

#[tokio::test]
async fn serializable_reads_skip_the_barrier() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    client.put(put("k")).await.unwrap();
    *backend.barrier.lock().unwrap() = Err(BackendError::NoLeader);
    let status = client.range(range("k")).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    let serializable = RangeRequest {
        serializable: true,
        ..range("k")
    };
    let response = client.range(serializable).await.unwrap();
    assert_eq!(response.into_inner().count, 1);
}

#[tokio::test]
async fn a_transaction_that_only_reads_is_no_entry_of_the_log() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    client.put(put("k")).await.unwrap();
    *backend.propose.lock().unwrap() = Err(BackendError::DiskFull);
    let txn = |op| TxnRequest {
        success: vec![RequestOp { request: Some(op) }],
        ..TxnRequest::default()
    };
    let reading = |serializable| {
        txn(Op::RequestRange(RangeRequest {
            serializable,
            ..range("k")
        }))
    };
    for serializable in [false, true] {
        let response = client.txn(reading(serializable)).await.unwrap();
        let response = response.into_inner();
        assert_eq!(response.header.unwrap().member_id, 12);
        let Some(Answer::ResponseRange(found)) = &response.responses[0].response else {
            panic!("{:?}", response.responses);
        };
        assert_eq!(found.kvs[0].value, "v");
    }
    let writing = client.txn(txn(Op::RequestPut(put("k")))).await.unwrap_err();
    assert_eq!(writing.code(), Code::ResourceExhausted);

    *backend.barrier.lock().unwrap() = Err(BackendError::NoLeader);
    client.txn(reading(true)).await.unwrap();
    let newest = client.txn(reading(false)).await.unwrap_err();
    assert_eq!(newest.code(), Code::Unavailable);
}

#[tokio::test]
async fn refusals_have_the_codes_and_texts_of_etcd() {
    let mut client = client(&GroupOfOne::new(), None).await;
    let large = PutRequest {
        value: vec![0; MAX_REQUEST_BYTES].into(),
        ..put("k")
    };
    let leased = PutRequest {
        lease: 1,
        ..put("k")
    };
    let attach_guard = PutRequest {
        ignore_value: true,
        value: Bytes::new(),
        ..put("k")
    };
    let future = RangeRequest {
        revision: 9,
        ..range("k")
    };
    for (status, code, text) in [
        (
            client.put(put("")).await.unwrap_err(),
            Code::InvalidArgument,
            "etcdserver: key is not provided",
        ),
        (
            client.put(large).await.unwrap_err(),
            Code::InvalidArgument,
            "etcdserver: request is too large",
        ),
        (
            client.put(leased).await.unwrap_err(),
            Code::NotFound,
            "etcdserver: requested lease not found",
        ),
        (
            client.put(attach_guard).await.unwrap_err(),
            Code::InvalidArgument,
            "etcdserver: key not found",
        ),
        (
            client.range(future).await.unwrap_err(),
            Code::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
    ] {
        assert_eq!((status.code(), status.message()), (code, text));
    }
}

#[tokio::test]
async fn a_group_at_its_quota_takes_nothing_new_until_there_is_room() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    client.put(put("k")).await.unwrap();
    *backend.quota.lock().unwrap() = 1;
    let status = client.put(put("k")).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.message().contains("database space exceeded"));
    let delete = DeleteRangeRequest {
        key: "k".into(),
        ..DeleteRangeRequest::default()
    };
    client.delete_range(delete).await.unwrap();
    // A little beyond it there is room for those who write down how far they forget history.
    let large = PutRequest {
        value: vec![7; 100_000].into(),
        ..put("k")
    };
    *backend.quota.lock().unwrap() = 1 << 20;
    client.put(large.clone()).await.unwrap();
    *backend.quota.lock().unwrap() = backend.machine.bytes_now(GROUPS[0]) - 1;
    let status = client.put(large).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    client.put(put("k")).await.unwrap();
    *backend.quota.lock().unwrap() = 90_000;
    client.put(put("k")).await.unwrap_err();
}

#[tokio::test]
async fn on_a_disk_that_is_nearly_full_room_can_still_be_made() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    client.put(put("k")).await.unwrap();
    *backend.lacks_room.lock().unwrap() = true;
    let status = client.put(put("k")).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    let delete = DeleteRangeRequest {
        key: "k".into(),
        ..DeleteRangeRequest::default()
    };
    client.delete_range(delete).await.unwrap();
    let compact = CompactionRequest {
        revision: 3,
        physical: false,
    };
    client.compact(compact).await.unwrap();
}

#[tokio::test]
async fn a_token_is_not_looked_up_in_a_group_that_is_not_here() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    let mut request = to_group("9", put("k"));
    request.metadata_mut().insert("token", "t".parse().unwrap());
    let status = client.put(request).await.unwrap_err();
    assert_eq!(status.code(), Code::NotFound);
    assert!(!backend.machine.is_loaded(GroupId(9)));
}

#[tokio::test]
async fn troubles_of_the_node_have_their_codes() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    for (error, code, text) in [
        (BackendError::Busy, Code::ResourceExhausted, "too many"),
        (BackendError::DiskFull, Code::ResourceExhausted, "space"),
        (BackendError::NoLeader, Code::Unavailable, "no leader"),
        (
            BackendError::Elsewhere(GROUPS[0]),
            Code::Unavailable,
            "group 1 is not on this node any more",
        ),
        (
            BackendError::Unavailable("moving".into()),
            Code::Unavailable,
            "moving",
        ),
        (
            BackendError::Timeout,
            Code::Unavailable,
            "etcdserver: request timed out", // else etcd's clients repeat the write
        ),
        (BackendError::Stopped, Code::Unavailable, "stopped"),
        (BackendError::Fenced, Code::Unavailable, "store failed"),
    ] {
        *backend.propose.lock().unwrap() = Err(error);
        let status = client.put(put("k")).await.unwrap_err();
        assert_eq!(status.code(), code);
        assert!(status.message().contains(text), "{status}");
    }
}

#[tokio::test]
async fn a_group_that_waits_for_a_snapshot_is_not_read_as_empty() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    client.put(put("k")).await.unwrap();
    let machine = &backend.machine;
    let mut state = Memory::default();
    let mut view = machine.snapshot_group(GROUPS[0]).unwrap();
    view.write_to(&mut state).unwrap();
    let state = state.0.into_inner();
    let restore = |bytes: &[u8]| {
        let mut source = Memory(Cursor::new(bytes.to_vec()));
        machine.restore_group(GROUPS[0], Index(1), Term(5), &mut source)
    };
    restore(&state[..state.len() - 1]).unwrap_err();
    for serializable in [false, true] {
        let request = RangeRequest {
            serializable,
            ..range("k")
        };
        let status = client.range(request).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("being restored"), "{status}");
    }
    restore(&state).unwrap();
    assert_eq!(
        client.range(range("k")).await.unwrap().into_inner().count,
        1
    );
}

#[tokio::test]
async fn a_group_that_is_left_during_a_read_is_not_read_as_empty() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    client.put(put("k")).await.unwrap();
    *backend.leaves.lock().unwrap() = true;
    for serializable in [false, true] {
        let request = RangeRequest {
            serializable,
            ..range("k")
        };
        let status = client.range(request).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("ask another node"), "{status}");
    }
}

#[tokio::test]
async fn a_read_that_meets_damage_reports_it_and_sends_the_client_elsewhere() {
    let backend = GroupOfOne::new();
    let gate = Gate::new(Arc::clone(&backend));
    let damaged = StoreError::Damaged {
        group: GROUPS[0],
        keyspace: "revisions",
    };
    let read = gate.ask(GROUPS[0], |_| Err::<(), _>(damaged.into()));
    let status = read.await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("ask another node"), "{status}");
    let reported = backend.damage.lock().unwrap().clone();
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert_eq!(reported[0].0, GROUPS[0]);
}

#[tokio::test]
async fn a_transaction_that_would_hold_up_the_others_is_not_proposed() {
    let backend = GroupOfOne::new();
    let mut client = client(&backend, None).await;
    let keys = 3_000;
    let group = GROUPS[0];
    for first in (0..keys).step_by(100) {
        let put = |key: i32| PutRequest {
            key: key.to_string().into(),
            ..PutRequest::default()
        };
        let puts = (first..first + 100).map(|key| RequestOp {
            request: Some(Op::RequestPut(put(key))),
        });
        let request = TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        };
        client.txn(request).await.unwrap();
    }
    let count = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let nested = |ranges| {
        let count = RequestOp {
            request: Some(Op::RequestRange(count.clone())),
        };
        let inner = TxnRequest {
            success: vec![count; ranges],
            ..TxnRequest::default()
        };
        let inner = RequestOp {
            request: Some(Op::RequestTxn(inner)),
        };
        TxnRequest {
            success: vec![inner; 64],
            ..TxnRequest::default()
        }
    };
    client.txn(nested(1)).await.unwrap();
    let applied = backend.machine.applied(group).unwrap();
    let status = client.txn(nested(63)).await.unwrap_err(); // 12 million keys
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    assert_eq!(backend.machine.applied(group).unwrap(), applied);
}

#[tokio::test]
async fn a_list_is_charged_to_no_other_lane() {
    let backend = GroupOfOne::new();
    *backend.rate.lock().unwrap() = 1;
    // In a group that the state machine has never seen, each sender is charged as a stranger.
    let _news = backend.machine.subscribe_to_revisions(GROUPS[0]);
    let (gate, from) = (Gate::new(backend), Credentials::CommonName("root".into()));
    let tenant = gate.tenant(GROUPS[0]);
    let permit = gate.ticket(GROUPS[0], &from, Kind::Scan, 0).await.unwrap();
    assert_eq!(permit.lane, Lane::Scans);
    let slow = gate.read_in_lane(permit.lane, GROUPS[0], &from, |_, _, _| {
        std::thread::sleep(Duration::from_millis(5));
        Ok(())
    });
    slow.await.unwrap();
    assert!(is_in_debt(&tenant, Lane::Scans));
    for lane in [Lane::Calls, Lane::Watches, Lane::Background] {
        assert!(!is_in_debt(&tenant, lane), "{lane:?}");
    }
}
