#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! Sessions at their edges; what watchers are told is judged by etcd's own clients.

use multiraft_kv::command;
use multiraft_proto::etcdserverpb::auth_server::Auth;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, PutRequest, PutResponse,
    WatchCreateRequest,
};
use prost::Message;
use tonic::Code;

use super::*;
use crate::api::etcd::auth::AuthService;
use crate::api::etcd::watch::WatchService;
use crate::api::etcd::watch::dispatcher::Dispatchers;
use crate::api::etcd::watch::watchers::Watcher;
use crate::api::testing::connect;
use crate::config::Config;
use crate::groups::testing::{GROUPS, GroupOfOne};

async fn put(gate: &Gate<GroupOfOne>) {
    put_bytes(gate, 0).await;
}

async fn put_bytes(gate: &Gate<GroupOfOne>, bytes: usize) {
    let request = PutRequest {
        key: "k".into(),
        value: vec![0; bytes].into(),
        ..PutRequest::default()
    };
    let request = command::Request::Put(request);
    let done: Result<PutResponse, Status> =
        gate.propose(GROUPS[0], &Credentials::None, request).await;
    done.unwrap();
}

fn session(
    gate: &Gate<GroupOfOne>,
    responses: mpsc::Sender<Result<EncodedResponse, Status>>,
) -> Session<GroupOfOne> {
    let (binding, from) = Binding::of(gate, &tonic::Request::new(())).unwrap();
    let dispatcher = Dispatchers::default().of(gate, GROUPS[0]);
    Session::new(gate.clone(), dispatcher, binding, from, false, responses)
}

/// Waits until the dispatcher has matched all changes.
async fn set_outcome(session: &mut Session<GroupOfOne>) {
    assert!(session.update_newest().await.is_ok());
    let mut position = session.dispatcher.position();
    position
        .wait_for(|position| *position >= session.newest)
        .await
        .unwrap();
}

fn watch_k(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: "k".into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

#[tokio::test]
async fn a_watcher_from_before_authentication_gets_no_later_event() {
    let gate = Gate::new(GroupOfOne::new());
    let (responses, mut told) = mpsc::channel(4);
    let mut session = session(&gate, responses);
    assert!(session.create(watch_k(0)).await.is_ok() && told.try_recv().unwrap().is_ok());

    let auth = AuthService::new(gate.clone());
    let user = AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..AuthUserAddRequest::default()
    };
    auth.user_add(tonic::Request::new(user)).await.unwrap();
    let grant = AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    auth.user_grant_role(tonic::Request::new(grant))
        .await
        .unwrap();
    auth.auth_enable(tonic::Request::new(AuthEnableRequest {}))
        .await
        .unwrap();
    let secret = command::Request::Put(PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    });
    let root = Credentials::CommonName("root".into());
    gate.propose::<PutResponse>(GROUPS[0], &root, secret)
        .await
        .unwrap();

    set_outcome(&mut session).await;
    assert!(session.send_events().await.is_err());
    assert!(matches!(told.try_recv(), Ok(Err(status)) if status.code() == Code::Unavailable));
}

#[tokio::test]
async fn a_client_that_asks_for_nothing_more_is_still_told() {
    let gate = Gate::new(GroupOfOne::new());
    let channel = connect(WatchService::new(gate.clone()), None).await;
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(watch_k(0))),
    };
    let told = WatchClient::new(channel)
        .watch(tokio_stream::once(request)) // and its side is closed
        .await;
    let mut told = told.unwrap().into_inner();
    assert!(told.message().await.unwrap().unwrap().created);
    for revision in 2..4 {
        put(&gate).await;
        let told = told.message().await.unwrap().expect("it goes on");
        assert_eq!(told.events[0].kv.as_ref().unwrap().mod_revision, revision);
    }
}

#[tokio::test]
async fn a_watcher_ahead_of_its_group_waits_for_news() {
    let gate = Gate::new(GroupOfOne::new());
    put(&gate).await; // revision 2
    let (responses, _told) = mpsc::channel(1);
    let mut session = session(&gate, responses);
    // The group's state was replaced by an older one.
    session.dispatcher.observe(10);
    session.watchers.insert(1, Watcher::new(&watch_k(9), 10));
    session.watchers.woken().await;
    let has_more = session.send_events().await;
    assert!(matches!(has_more, Ok(false)), "it would ask for ever");
}

#[tokio::test]
async fn nobody_is_told_of_progress_below_the_revision_that_he_waits_for() {
    let gate = Gate::new(GroupOfOne::new());
    put(&gate).await; // revision 2
    let (responses, mut told) = mpsc::channel(4);
    let mut session = session(&gate, responses);
    // The client has heard of revision 4 from a node that is ahead.
    let mut watcher = Watcher::new(&watch_k(5), 2);
    watcher.wants_progress = true;
    let interval = Config::default().progress_interval();
    watcher.last_response = watcher.last_response.checked_sub(interval).unwrap();
    session.watchers.insert(1, watcher);
    session.progress_request = Some(2);
    for revision in 2..4 {
        set_outcome(&mut session).await;
        assert!(session.send_events().await.is_ok() && session.send_progress().await.is_ok());
        assert!(told.try_recv().is_err(), "at {revision}");
        put(&gate).await;
    }
    set_outcome(&mut session).await;
    assert!(session.send_events().await.is_ok() && session.send_progress().await.is_ok());
    for id in [NO_WATCHER, 1] {
        let progress = told.try_recv().unwrap().unwrap().read();
        assert_eq!((progress.watch_id, progress.events), (id, vec![]));
        assert_eq!(progress.header.unwrap().revision, 4);
    }
}

#[tokio::test]
async fn no_answer_has_more_than_clients_take() {
    const VALUE_BYTES: usize = 1 << 20;
    let gate = Gate::new(GroupOfOne::new());
    for _ in 2..8 {
        put_bytes(&gate, VALUE_BYTES).await;
    }
    let (responses, mut told) = mpsc::channel(16);
    let mut session = session(&gate, responses);
    assert!(session.update_newest().await.is_ok());
    session.watchers.insert(1, Watcher::new(&watch_k(2), 7));
    session.watchers.woken().await;
    while matches!(session.send_events().await, Ok(true)) {}
    drop(session);
    let mut revisions = Vec::new();
    while let Some(answer) = told.recv().await {
        let answer = answer.unwrap().read();
        assert!(answer.encoded_len() < 4 * VALUE_BYTES && !answer.fragment);
        let kvs = answer.events.iter().flat_map(|event| &event.kv);
        revisions.extend(kvs.map(|kv| kv.mod_revision));
    }
    assert_eq!(revisions, [2, 3, 4, 5, 6, 7]);
}

#[tokio::test]
async fn a_write_wakes_only_the_watchers_of_its_key() {
    let gate = Gate::new(GroupOfOne::new());
    let (responses, _told) = mpsc::channel(1);
    let mut session = session(&gate, responses);
    set_outcome(&mut session).await;
    let ranges = [
        ("k", ""),
        ("a", "l"),
        ("k", "\0"),
        ("a", "k"),
        ("j", ""),
        ("k\0", "\0"),
        ("k\0", ""),
    ];
    for (id, (key, range_end)) in (0..).zip(ranges) {
        let request = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..WatchCreateRequest::default()
        };
        session.watchers.insert(id, Watcher::new(&request, 1));
    }
    session.watchers.wait_at_dispatcher();
    put(&gate).await;
    set_outcome(&mut session).await;
    assert_eq!(session.watchers.collect_woken(), 3);
    let active: Vec<_> = session.watchers.active(2, 2).map(|(id, _)| id).collect();
    assert_eq!(active, [0, 1, 2]);
}
