#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! What locks and elections answer where there is no answer; the rest is judged by etcd's own clients.

use multiraft_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutResponse,
};
use multiraft_proto::v3electionpb::ResignRequest;
use multiraft_proto::v3electionpb::election_server::Election;
use tonic::Code;

use super::*;
use crate::api::etcd::election::ElectionService;
use crate::config::ClientLimits;
use crate::groups::testing::{GROUPS, GroupOfOne};

const LEASE: i64 = 7;

async fn with_lease() -> Gate<GroupOfOne> {
    let gate = Gate::new(GroupOfOne::new());
    let grant = command::Request::LeaseGrant(LeaseGrantRequest { id: LEASE, ttl: 60 });
    let _: LeaseGrantResponse = gate
        .propose(GROUPS[0], &Credentials::None, grant)
        .await
        .unwrap();
    gate
}

fn queue(gate: &Gate<GroupOfOne>) -> WaitQueue<GroupOfOne> {
    WaitQueue::new(gate.clone(), GROUPS[0], Credentials::None, b"lock")
}

async fn join(gate: &Gate<GroupOfOne>) -> Waiter<GroupOfOne> {
    queue(gate).join(LEASE, None).await.unwrap()
}

/// The revision, and whether the lock is held, when all tasks have ended.
async fn outcome(gate: &Gate<GroupOfOne>) -> (i64, bool) {
    while tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks()
        > 0
    {
        tokio::task::yield_now().await;
    }
    let (header, first) = queue(gate).first().await.unwrap();
    (header.revision, first.is_some())
}

#[tokio::test]
async fn a_call_that_is_cancelled_while_it_joins_leaves_the_line() {
    let gate = with_lease().await;
    let _holder = queue(&gate).join(0, None).await.unwrap();
    tokio::select! {
        biased;
        _ = join(&gate) => panic!("the proposal is not under way"),
        () = async {} => {}
    }
    assert_eq!(outcome(&gate).await, (4, true), "it has joined and left");
}

#[tokio::test]
async fn a_cancelled_call_frees_no_lock_that_another_call_of_its_lease_has_got() {
    let gate = with_lease().await;
    let earlier = join(&gate).await;
    join(&gate).await.wait().await.unwrap();
    drop(earlier);
    assert_eq!(outcome(&gate).await, (2, true));
    drop(join(&gate).await);
    assert_eq!(outcome(&gate).await, (2, true));
}

#[tokio::test]
async fn errors_without_a_code_of_etcd_have_its_texts() {
    let gate = with_lease().await;
    let (group, nobody, waiter) = (GROUPS[0], Credentials::None, join(&gate).await);
    let revoke = command::Request::LeaseRevoke(LeaseRevokeRequest { id: LEASE });
    let revoked: Result<LeaseRevokeResponse, _> = gate.propose(group, &nobody, revoke).await;
    revoked.unwrap();
    let ended = waiter.wait().await.unwrap_err();

    let nameless = tonic::Request::new(ResignRequest { leader: None });
    let nameless = ElectionService::new(gate).resign(nameless).await;
    for (status, text) in [
        (ended, "mutex: session is expired"),
        (nameless.unwrap_err(), "\"leader\" field must be provided"),
    ] {
        assert_eq!((status.code(), status.message()), (Code::Unknown, text));
    }
}

#[tokio::test]
async fn two_calls_of_one_lease_wait_behind_a_holder() {
    let gate = with_lease().await;
    let holder = queue(&gate).join(0, None).await.unwrap();
    let (held, _) = holder.wait().await.unwrap();
    drop([join(&gate).await, join(&gate).await]);
    assert_eq!(outcome(&gate).await.0, 4, "their place is deleted");

    let (first, second) = (join(&gate).await, join(&gate).await);
    queue(&gate).resign(&held).await.unwrap();
    first.wait().await.unwrap();
    drop(second);
    assert_eq!(outcome(&gate).await, (6, true));
}

#[tokio::test]
async fn a_call_that_is_repeated_at_once_keeps_its_place() {
    let gate = with_lease().await;
    let holder = queue(&gate).join(0, None).await.unwrap();
    let (held, _) = holder.wait().await.unwrap();
    drop(join(&gate).await);
    let repeated = join(&gate).await;
    outcome(&gate).await;
    queue(&gate).resign(&held).await.unwrap();
    repeated.wait().await.unwrap();
}

async fn put(gate: &Gate<GroupOfOne>, name: &str) -> QueueEntry {
    let key = Bytes::from(format!("lock/{name}"));
    let put = command::Request::Put(PutRequest {
        key: key.clone(),
        ..PutRequest::default()
    });
    let done: PutResponse = gate
        .propose(GROUPS[0], &Credentials::None, put)
        .await
        .unwrap();
    let revision = done.header.unwrap().revision;
    QueueEntry { key, revision }
}

#[tokio::test]
async fn waiters_behind_a_long_key_count_against_the_memory_of_their_group() {
    let limits = ClientLimits {
        request_bytes: 8 << 20,
        ..ClientLimits::default()
    };
    let gate = Gate::with_limits(GroupOfOne::new(), &limits);
    put(&gate, &"k".repeat(1 << 20)).await;
    let (entry, mut kept) = (put(&gate, "own").await, Vec::new());
    for _ in 0..8 {
        kept.push(queue(&gate).predecessor(&entry).await);
    }
    assert_eq!(
        kept.pop().unwrap().unwrap_err().code(),
        Code::ResourceExhausted
    );
    kept.clear();
    queue(&gate).predecessor(&entry).await.unwrap();
}

#[tokio::test]
async fn an_observer_waits_for_a_leader_also_after_many_have_resigned() {
    let gate = with_lease().await;
    let queue = queue(&gate);
    for number in 0..1100 {
        queue
            .resign(&put(&gate, &number.to_string()).await)
            .await
            .unwrap();
    }
    let mut changes = gate.backend().machine().subscribe_to_revisions(GROUPS[0]);
    let mut next = std::pin::pin!(queue.wait_for_change(&mut changes, None));
    tokio::select! {
        biased;
        _ = &mut next => panic!("nothing has changed"),
        _ = put(&gate, "leader") => {}
    }
    next.await.unwrap();
}
