//! Which group and which endpoint a command uses.

use std::convert::Infallible;
use std::future::{Ready, ready};

use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use multiraft_server_service::error::BackendError;
use multiraft_tests_harness::free_ports;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status, TimeoutExpired};
use tonic_prost::ProstCodec;

use crate::support::cli::{bootstrap, done, multiraft, multiraft_within, refused, until};
use crate::support::load::put_soon;
use crate::support::{Cluster, Process, all};

fn address(node: &Process) -> String {
    format!("127.0.0.1:{}", node.api_port)
}

fn run(endpoints: &str, line: &str) -> (bool, String) {
    multiraft_within("60s", endpoints, &line.split(' ').collect::<Vec<_>>())
}

fn output(endpoints: &str, line: &str) -> String {
    let (is_done, text) = run(endpoints, line);
    assert!(is_done, "{line} at {endpoints}: {text}");
    text
}

fn error(endpoints: &str, line: &str) -> String {
    let (is_done, text) = run(endpoints, line);
    assert!(!is_done, "{line} at {endpoints}: {text}");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kv_commands_select_the_group_as_other_clients_do() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].restart_with(&[
        "--default-group=5",
        "--group-domain=groups.localhost,localhost",
    ]);
    let node = &cluster.nodes[0];
    for group in [1, 5] {
        cluster.bootstrap(group).await;
        put_soon(node, group, "key", &group.to_string()).await;
    }
    done(&[node], &["group", "create", "orders"]);
    let host = |name: &str| format!("{name}.localhost:{}", node.api_port);
    let (orders, plain) = (host("orders"), address(node));

    output(&orders, "kv put key orders");
    assert_eq!(output(&plain, "kv get key --group orders"), "orders");
    assert_eq!(output(&plain, "kv get key"), "5");
    assert_eq!(output(&host("g1"), "kv get key"), "1");
    assert_eq!(output(&orders, "kv get key --group 1"), "1");
    assert_eq!(output(&orders, "kv del --prefix k"), "deleted 1\n");
    assert!(error(&orders, "kv get key").contains("no key key in the group"));

    let unknown = host("nosuch");
    for line in ["put k v", "get k", "del k", "txn", "watch k", "compact"] {
        let text = error(&format!("{unknown},{unknown}"), &format!("kv {line}"));
        assert!(text.contains("there is no group nosuch"), "{text}");
        assert_eq!(text.matches("multiraft group list").count(), 1, "{text}");
    }
    // Failover to an address would reach the default group.
    let text = error(&format!("{unknown},{plain}"), "kv del key");
    assert!(text.contains("select different groups"), "{text}");
    let text = error(&format!("{},{plain}", host("nosuch.groups")), "kv del key");
    assert!(text.contains("there is no group nosuch"), "{text}");
    let down = format!("orders.groups.localhost:{}", free_ports(1)[0]);
    let mixed = format!("{down},{plain}");
    for line in ["del key", "put k v", "txn", "compact"] {
        let text = error(&mixed, &format!("kv {line}"));
        assert!(text.contains("may select another group"), "{text}");
    }
    output(&mixed, "kv put key again --group orders");
    let named = format!("{down},{}", host("orders.groups"));
    assert_eq!(output(&named, "kv del key"), "deleted 1\n");
    assert!(error(&plain, "kv del key --group=").contains("invalid value"));
    for group in [1, 5] {
        assert_eq!(all(node.channel().await, group).await.unwrap().len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_go_on_to_the_endpoint_that_has_the_group() {
    let cluster = Cluster::start(3);
    let [without, with, new] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    done(&[with], &["group", "create", "orders"]);
    let down = free_ports(1)[0];
    let endpoints = format!("127.0.0.1:{down},{},{}", address(without), address(with));
    let kv = |line: &str| output(&endpoints, &format!("kv {line} --group orders"));
    assert_eq!(kv("put a 1"), "OK, revision 2\n");
    assert_eq!(kv("get a"), "1");
    assert_eq!(kv("del a"), "deleted 1\n");
    assert_eq!(kv("txn"), "then, revision 3\n");
    assert_eq!(kv("compact"), "the history begins with revision 3\n");
    let text = error(&endpoints, "kv watch a --rev 2 --group orders");
    assert!(text.contains("before revision 3 is gone"), "{text}");

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("orders.db");
    let export = format!("group export orders {}", file.display());
    assert!(output(&endpoints, &export).contains("revision 3"));
    output(&endpoints, "group rename orders bills");
    let add = format!("group add bills --role witness --new {}", address(new));
    assert_eq!(output(&endpoints, &add), "node 3 is in group bills\n");

    // A witness has a replica, but no data to export.
    let status = done(&[new], &["node", "status", "--json"]);
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let id = status["groups"][0]["groupId"].to_string();
    let export = ["group", "export", &id, file.to_str().unwrap(), "--force"];
    assert!(done(&[new, with], &export).contains("revision 3"));

    // A frozen node accepts the connection and never responds.
    without.freeze();
    let put = ["kv", "put", "b", "2", "--group", "bills"];
    let outcome = multiraft_within("5s", &endpoints, &put);
    assert_eq!(outcome, (true, "OK, revision 4\n".to_owned()));
}

/// A server that fails every put with this error. It denies reads, as a node does for a user without read permission.
async fn failing_puts(error: BackendError) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let status = match request.uri().path() {
            "/etcdserverpb.KV/Put" => error.clone().into(),
            _ => Status::permission_denied("etcdserver: permission denied"),
        };
        async { Ok::<_, Infallible>(status.into_http::<Body>()) }
    });
    tokio::spawn(async move {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let connection = Builder::new(TokioExecutor::new()).serve_connection(stream, service);
        connection.await.ok();
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_with_an_unknown_outcome_is_not_sent_again() {
    let cluster = Cluster::start(1);
    cluster.bootstrap(1).await;
    let node = &cluster.nodes[0];
    put_soon(node, 1, "key", "old").await;
    for unknown in [BackendError::Timeout, BackendError::Stopped] {
        let endpoints = format!("{},{}", failing_puts(unknown.clone()).await, address(node));
        let text = error(&endpoints, "kv put key new");
        assert!(text.contains(&unknown.to_string()), "{text}");
        assert_eq!(done(&[node], &["kv", "get", "key"]), "old");
    }
    for (refusal, revision) in [(BackendError::NoLeader, 3), (BackendError::DiskFull, 4)] {
        let endpoints = format!("{},{}", failing_puts(refusal).await, address(node));
        let text = output(&endpoints, "kv put key new");
        assert_eq!(text, format!("OK, revision {revision}\n"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn https_at_a_port_without_tls_is_named() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.channel().await;
    let text = error(&format!("https://{}", address(node)), "kv get key");
    assert!(text.contains("does not use TLS"), "{text}");
}

/// The endpoint, node 1, shares a group with node 2 only. Node 2 shares another one with nodes 3 and 4.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommission_asks_the_peers_and_fails_if_one_is_down() {
    let mut cluster = Cluster::start(4);
    let [a, b, c, d] = [0, 1, 2, 3].map(|at| &cluster.nodes[at]);
    bootstrap(&[a, b], "1");
    bootstrap(&[b, c, d], "2");
    for node in [a, b] {
        until("the node knows its peers' API addresses", || {
            let (_, text) = multiraft(&[node], &["node", "status", "--json"]);
            let count = |field| text.matches(field).count();
            (
                count("apiAddress") == count("raftAddress") + count("\"address\""),
                text,
            )
        })
        .await;
    }
    let text = done(&[a], &["node", "decommission", "4"]);
    assert!(text.contains("the members of group 2 are 2 3\n"), "{text}");

    cluster.nodes[2].kill();
    let a = &cluster.nodes[0];
    let text = refused(&[a], &["node", "decommission", "4"]);
    assert!(text.contains("no answer from node 3:"), "{text}");
}

/// Responds to any call with an empty message.
struct EmptyResponse;

impl UnaryService<()> for EmptyResponse {
    type Response = ();
    type Future = Ready<Result<Response<()>, Status>>;

    fn call(&mut self, _: Request<()>) -> Self::Future {
        ready(Ok(Response::new(())))
    }
}

/// A server whose overview shows no problem, and which fails every survey with this error.
async fn failing_surveys(error: Status) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let error = error.clone();
        async move {
            if request.uri().path().ends_with("/Survey") {
                return Ok::<_, Infallible>(error.into_http::<Body>());
            }
            let mut grpc = Grpc::new(ProstCodec::<(), ()>::default());
            Ok(grpc.unary(EmptyResponse, request).await)
        }
    });
    tokio::spawn(async move {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let connection = Builder::new(TokioExecutor::new()).serve_connection(stream, service);
        connection.await.ok();
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_fails_if_no_endpoint_reports_on_the_directory() {
    let check = "cluster status --check";
    let timeout = Status::cancelled(TimeoutExpired(()).to_string());
    let text = error(&failing_surveys(timeout.clone()).await, check);
    assert!(text.contains("raise --timeout"), "{text}");
    let text = error(&failing_surveys(Status::internal("broken")).await, check);
    assert!(text.contains("broken"), "{text}");

    // A release without the Directory service has no directory to check.
    output(&failing_surveys(Status::unimplemented("")).await, check);
    let cluster = Cluster::start(1);
    let (silent, node) = (failing_surveys(timeout).await, address(&cluster.nodes[0]));
    output(&format!("{silent},{node}"), check);
}
