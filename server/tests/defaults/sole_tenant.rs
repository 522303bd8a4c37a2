//! A call that selects no group is served only while the node knows exactly one tenant.

use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tonic::{Code, Streaming};

use super::*;
use crate::support::cli::{bootstrap, multiraft, until};

const SEVERAL: &str = "knows several tenants";

async fn watch(node: &Process) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = tokio_stream::once(WatchRequest { request_union });
    let watch = WatchClient::new(node.channel().await).watch(requests).await;
    let mut watch = watch.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    watch
}

async fn has_ended(mut watch: Streaming<WatchResponse>) {
    let last = tokio::time::timeout(PATIENCE, watch.message()).await;
    let last = last.unwrap().unwrap().unwrap();
    assert!(
        last.canceled && last.cancel_reason.contains(SEVERAL),
        "{last:?}"
    );
    assert_eq!(watch.message().await.unwrap_err().code(), Code::Unavailable);
}

async fn until_refused(node: &Process) {
    until("the node knows several tenants", || {
        let (is_done, text) = multiraft(&[node], &["kv", "get", "k"]);
        (!is_done && text.contains(SEVERAL), text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_tenant_ends_the_calls_without_a_group_until_a_default_is_named() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    fails(node, "kv put k v", "knows none");
    run(node, "group create 1");
    run(node, "kv put k of-1");
    // An import that has failed is no tenant.
    let damaged = node.data_dir.with_extension("db");
    std::fs::write(&damaged, "damaged").unwrap();
    fails(
        node,
        &format!("group import 2 {}", damaged.display()),
        "snapshot",
    );
    node.restart_with(&[]);
    node.channel().await;
    assert_eq!(run(node, "kv get k"), "of-1");

    let open = watch(node).await;
    run(node, "group create orders");
    has_ended(open).await;
    for line in [
        "kv get k",
        "kv put k v",
        "kv del k",
        "kv watch k",
        "kv compact",
    ] {
        fails(node, line, "orders.localhost");
    }
    for path in [
        "kv/range",
        "lease/leases",
        "cluster/member/list",
        "maintenance/snapshot",
    ] {
        let body = if path == "kv/range" { KEY } else { "{}" };
        let response = gateway(node, "", path, body);
        assert!(response.contains(SEVERAL), "{path}: {response}");
    }
    let console = "POST /console/etcdserverpb.KV/Range HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
    let response = http(node, console, KEY.as_bytes());
    assert!(response.contains(SEVERAL), "{response}");
    // A load balancer's check describes the node.
    let health = page(node.api_port, "localhost", "/health");
    assert!(health.starts_with("HTTP/1.1 200"), "{health}");
    assert_eq!(run(node, "kv get k --group 1"), "of-1");

    // The clients of a deleted tenant must not reach the one that remains.
    run(node, "group delete 1 --confirm 1");
    fails(node, "kv put k v", SEVERAL);
    node.restart_with(&[]);
    node.channel().await;
    fails(node, "kv put k v", SEVERAL);
    node.restart_with(&["--default-group=orders"]);
    node.channel().await;
    // The node learns the group's name when the replica has applied its log again.
    until("the default group takes a put", || {
        multiraft(&[node], &["kv", "put", "k", "of-orders"])
    })
    .await;
    assert_eq!(run(node, "kv get k --group orders"), "of-orders");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_directory_learns_of_the_tenants_of_its_peers() {
    let mut cluster = Cluster::start(2);
    let [one, two] = &mut cluster.nodes[..] else {
        unreachable!()
    };
    bootstrap(&[one, two], "7");
    run(one, "kv put k v");
    bootstrap(&[two], "8");
    until_refused(one).await;
    let file = one.data_dir.join("client-addresses");
    wait::until_blocking("both groups are saved", || {
        let bytes = std::fs::read(&file).unwrap_or_default();
        wait::require(bytes.windows(3).any(|field| field == [2, 7, 8]), ())
    });
    two.kill();
    one.restart_with(&[]);
    one.channel().await;
    fails(one, "kv get k", SEVERAL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_enrolled_node_counts_tenants_and_not_its_replicas() {
    let (mut cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let file = dir.path().join("db").display().to_string();
    run(&cluster.nodes[0], "group create orders");
    cluster.add_router().await;
    let (node, router) = (&cluster.nodes[0], cluster.router.as_ref().unwrap());
    run(node, "cluster pause"); // a move of the tenant would end its watch
    run(router, "kv put k v");

    // Neither a failed replacement nor a successful one is a second tenant.
    run(node, &format!("group export orders {file}"));
    fails(
        node,
        &format!("group import orders {file}.missing --replace --confirm orders"),
        "is unchanged",
    );
    run(
        node,
        &format!("group import orders {file} --replace --confirm orders"),
    );
    let mut open = Vec::new();
    for node in [node, router] {
        until("the tenant is served", || {
            multiraft(&[node], &["kv", "get", "k"])
        })
        .await;
        open.push(watch(node).await);
    }
    run(router, "group create bills --nodes 2");
    for watch in open {
        has_ended(watch).await;
    }
    for node in [node, router] {
        until_refused(node).await;
    }
}
