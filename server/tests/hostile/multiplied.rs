//! A few bytes of a tenant that would cost the node many times as much.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multiraft_proto::authpb::permission::Type;
use multiraft_proto::authpb::{Permission, UserAddOptions};
use multiraft_proto::etcdserverpb::auth_client::AuthClient;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_create_request::FilterType;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Deaf, request, serves, start, stranger};
use crate::support::{PATIENCE, Process, overview, put, to_group};

const TENANT: u32 = 2;

#[tokio::test]
async fn puts_that_keep_large_values_stay_within_memory_and_quota() {
    const KEYS: usize = 8;
    let cluster = start(&["--group-quota=32MiB"]).await;
    let node = &cluster.nodes[0];
    let (channel, value) = (node.channel().await, "v".repeat(1 << 20));
    for key in 0..KEYS {
        let key = key.to_string();
        put(channel.clone(), TENANT, &key, &value).await.unwrap();
    }
    let keep = |key: usize| RequestOp {
        request: Some(Op::RequestPut(PutRequest {
            key: key.to_string().into(),
            ignore_value: true,
            ..PutRequest::default()
        })),
    };
    let txn = TxnRequest {
        success: (0..KEYS).map(keep).collect(),
        ..TxnRequest::default()
    };
    let send = |_| {
        let (mut client, txn) = (KvClient::new(channel.clone()), txn.clone());
        async move { client.txn(to_group(TENANT, txn)).await }
    };
    let answers = (0..200).map(send).collect::<JoinSet<_>>().join_all().await;
    let done = answers.iter().flatten().count();
    assert!((1..=12).contains(&done), "{done} times 8 MiB are written");
    serves(node).await;
}

#[tokio::test]
async fn a_large_role_is_not_multiplied_by_its_users() {
    let cluster = start(&[]).await;
    let node = &cluster.nodes[0];
    let (mut auth, role) = (AuthClient::new(node.channel().await), "role".to_owned());
    let added = AuthRoleAddRequest { name: role.clone() };
    auth.role_add(to_group(TENANT, added)).await.unwrap();
    let granted = AuthRoleGrantPermissionRequest {
        name: role.clone(),
        perm: Some(Permission {
            perm_type: Type::Readwrite as i32,
            key: vec![b'k'; 1 << 20].into(),
            range_end: Bytes::new(),
        }),
    };
    let granted = auth.role_grant_permission(to_group(TENANT, granted));
    granted.await.unwrap();
    let give = |user: u32| {
        let (mut auth, user, role) = (auth.clone(), user.to_string(), role.clone());
        async move {
            let added = AuthUserAddRequest {
                name: user.clone(),
                options: Some(UserAddOptions { no_password: true }),
                ..AuthUserAddRequest::default()
            };
            auth.user_add(to_group(TENANT, added)).await.unwrap();
            let granted = AuthUserGrantRoleRequest { user, role };
            auth.user_grant_role(to_group(TENANT, granted)).await
        }
    };
    let answers = (0..400).map(give).collect::<JoinSet<_>>().join_all().await;
    serves(node).await;
    let refusal = answers.into_iter().find_map(Result::err).unwrap();
    assert!(refusal.message().contains("permissions"), "{refusal}");
}

async fn is_throttled(node: &Process) -> bool {
    let busiest = overview(node).await.activity.unwrap().busiest;
    busiest.iter().any(|load| load.is_throttled)
}

/// Each put wakes them, and their filter drops it. The puts alone stay below the rate.
#[tokio::test]
async fn watchers_that_are_told_nothing_count_against_the_rate() {
    let cluster = start(&["--group-rate-of=2=100"]).await;
    let node = &cluster.nodes[0];
    let (channel, mut idle) = (node.channel().await, Vec::new());
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            filters: vec![FilterType::Noput.into()],
            ..WatchCreateRequest::default()
        })),
    };
    let pause = Duration::from_millis(20);
    for _ in 0..600 {
        let requests = to_group(TENANT, tokio_stream::iter([create.clone()]));
        let mut client = WatchClient::new(channel.clone());
        let mut answers = client.watch(requests).await.unwrap().into_inner();
        answers.message().await.unwrap().unwrap();
        idle.push(answers);
    }
    let begin = Instant::now();
    while is_throttled(node).await {
        assert!(begin.elapsed() < PATIENCE, "the group is never quiet");
        tokio::time::sleep(pause).await;
    }
    let begin = Instant::now();
    while !is_throttled(node).await {
        assert!(begin.elapsed() < PATIENCE, "the watchers cost nothing");
        put(channel.clone(), TENANT, "k", "v").await.unwrap();
        tokio::time::sleep(pause).await;
    }
}

#[tokio::test]
async fn requests_behind_unread_answers_are_counted() {
    const PROGRESS: &[u8] = b"\0\0\0\0\x02\x1a\0";
    let cluster = start(&["--request-memory=32MiB"]).await;
    let node = &cluster.nodes[0];
    let (before, mut held) = (node.peak_mib(), Vec::new());
    let requests = Bytes::from(PROGRESS.repeat(140_000));
    for _ in 0..200 {
        let mut deaf = Deaf::on(stranger(node.api_port).await).await;
        poll_fn(|cx| deaf.0.poll_ready(cx)).await.unwrap();
        let (answer, mut body) = deaf.0.send_request(request("Watch/Watch"), false).unwrap();
        let mut left = requests.clone();
        body.reserve_capacity(left.len());
        while !left.is_empty()
            && let Ok(Some(Ok(room))) = timeout(
                Duration::from_millis(20),
                poll_fn(|cx| body.poll_capacity(cx)),
            )
            .await
            && body
                .send_data(left.split_to(room.min(left.len())), false)
                .is_ok()
        {}
        held.push((deaf, answer, body));
    }
    serves(node).await;
    assert!(node.peak_mib() < before + 100, "{} MiB", node.peak_mib());
}

#[tokio::test]
async fn many_headers_count_against_the_budget_of_requests() {
    let cluster = start(&["--request-memory=16MiB"]).await;
    let node = &cluster.nodes[0];
    let (mut deaf, mut open) = (Deaf::connect(node).await, Vec::new());
    for _ in 0..1000 {
        let mut request = request("KV/Put");
        for _ in 0..400 {
            request.headers_mut().append("a", "b".parse().unwrap());
        }
        poll_fn(|cx| deaf.0.poll_ready(cx)).await.unwrap();
        open.push(deaf.0.send_request(request, false).unwrap());
    }
    let (last, _body) = open.pop().unwrap();
    let answer = timeout(PATIENCE, last).await.unwrap().unwrap();
    let refusal = Status::from_header_map(answer.headers()).unwrap();
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
    serves(node).await;
}
