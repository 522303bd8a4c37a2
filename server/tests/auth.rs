//! A token of one node is good on all of them, as long as the group lives.

use crate::support::{Cluster, Process, to_group};
use multiraft_proto::etcdserverpb::auth_client::AuthClient;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use tonic::{Code, Request, Status};

const GROUP: u32 = 7;

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = to_group(GROUP, message);
    let token = token.parse().unwrap();
    request.metadata_mut().insert("token", token);
    request
}

/// Root, and users are asked for.
async fn enable(node: &Process) {
    let mut auth = AuthClient::new(node.channel().await);
    let root = AuthUserAddRequest {
        name: "root".to_owned(),
        password: "secret".to_owned(),
        ..AuthUserAddRequest::default()
    };
    auth.user_add(to_group(GROUP, root)).await.unwrap();
    let role = AuthUserGrantRoleRequest {
        user: "root".to_owned(),
        role: "root".to_owned(),
    };
    auth.user_grant_role(to_group(GROUP, role)).await.unwrap();
    let enable = to_group(GROUP, AuthEnableRequest {});
    auth.auth_enable(enable).await.unwrap();
}

async fn log_in(node: &Process) -> String {
    let root = AuthenticateRequest {
        name: "root".to_owned(),
        password: "secret".to_owned(),
    };
    let mut auth = AuthClient::new(node.channel().await);
    let given = auth.authenticate(to_group(GROUP, root)).await.unwrap();
    given.into_inner().token
}

/// Writes and reads there.
async fn use_at(node: &Process, token: &str) -> Result<(), Status> {
    let mut keys = KvClient::new(node.channel().await);
    let put = PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    };
    keys.put(with(token, put)).await?;
    let range = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    let found = keys.range(with(token, range)).await?.into_inner();
    assert_eq!(found.count, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_good_on_each_node_and_after_restarts() {
    let mut cluster = Cluster::start(3);
    cluster.bootstrap(GROUP).await;
    use_at(&cluster.nodes[0], "whatever").await.unwrap(); // nobody looks at it yet
    enable(&cluster.nodes[0]).await;
    let token = log_in(&cluster.nodes[0]).await;
    for node in &cluster.nodes {
        use_at(node, &token).await.unwrap();
        let forged = use_at(node, "whatever").await.unwrap_err();
        assert_eq!(forged.code(), Code::Unauthenticated, "{forged}");
    }

    cluster.nodes[0].kill(); // whether it leads or not
    for node in &cluster.nodes[1..] {
        use_at(node, &token).await.unwrap();
    }
    for node in &mut cluster.nodes[1..] {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.launch();
    }
    for node in &cluster.nodes {
        use_at(node, &token).await.unwrap();
    }

    let password = AuthUserChangePasswordRequest {
        name: "root".to_owned(),
        password: "other".to_owned(),
        ..AuthUserChangePasswordRequest::default()
    };
    let mut auth = AuthClient::new(cluster.nodes[0].channel().await);
    let changed = auth.user_change_password(with(&token, password)).await;
    changed.unwrap();
    for node in &cluster.nodes {
        let old = use_at(node, &token).await.unwrap_err();
        assert_eq!(old.code(), Code::Unauthenticated, "{old}");
    }
}

/// A password of this length is refused by the hash itself, so the answer tells whether it was hashed.
#[tokio::test]
async fn a_password_is_hashed_only_for_root_of_a_group_that_is_here() {
    let cluster = Cluster::start(1);
    cluster.bootstrap(GROUP).await;
    let node = &cluster.nodes[0];
    enable(node).await;
    let user = AuthUserAddRequest {
        name: "ann".to_owned(),
        password: "p".repeat(100),
        ..AuthUserAddRequest::default()
    };
    let mut auth = AuthClient::new(node.channel().await);
    let hashed = auth.user_add(with(&log_in(node).await, user.clone()));
    let hashed = hashed.await.unwrap_err();
    for group in [GROUP, GROUP + 1] {
        let refused = auth.user_add(to_group(group, user.clone())).await;
        assert_ne!(refused.unwrap_err().message(), hashed.message());
    }
}

#[tokio::test]
async fn a_group_does_not_pay_for_work_that_its_client_may_not_ask_for() {
    const KEYS: &[u8] = b"abcdefghijklmnopq";
    let cluster = Cluster::start(1);
    cluster.bootstrap(GROUP).await;
    let node = &cluster.nodes[0];
    let (channel, value) = (node.channel().await, "v".repeat(1 << 20));
    for &key in KEYS {
        let key = char::from(key).to_string();
        crate::support::put(channel.clone(), GROUP, &key, &value)
            .await
            .unwrap();
    }
    enable(node).await;
    let keep = |key: &u8| RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest {
            key: vec![*key].into(),
            ignore_value: true,
            ..PutRequest::default()
        })),
    };
    let txn = TxnRequest {
        success: KEYS.iter().map(keep).collect(),
        ..TxnRequest::default()
    };
    let mut keys = KvClient::new(channel);
    let refused = keys.txn(with(&log_in(node).await, txn.clone())).await;
    assert_eq!(
        refused.unwrap_err().message(),
        "etcdserver: request is too large"
    );
    let refused = keys.txn(to_group(GROUP, txn)).await;
    assert_eq!(
        refused.unwrap_err().message(),
        "etcdserver: user name is empty"
    );
}
