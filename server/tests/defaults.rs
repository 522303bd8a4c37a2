//! With its default settings, a node gives a tenant's keys, name and secrets to nobody else.

mod former_owners;
mod sole_tenant;
mod users;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;

use crate::support::cli::{done, multiraft_within, refused};
use crate::support::pages::http;
use crate::support::process::program;
use crate::support::{Cluster, PATIENCE, Process, wait};

/// The body of a range or a put of the key `k`.
const KEY: &str = r#"{"key":"aw=="}"#;
const READER: &str = "a-token-of-the-reader-ann";
const OPERATOR: &str = "a-token-of-the-operator-ben";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// What a command line printed that must succeed.
fn run(node: &Process, line: &str) -> String {
    done(&[node], &words(line))
}

#[track_caller]
fn fails(node: &Process, line: &str, cause: &str) {
    let text = refused(&[node], &words(line));
    assert!(text.contains(cause), "{line}: {text}");
}

/// The response of the JSON gateway. Each header begins with a line break.
fn gateway(node: &Process, headers: &str, path: &str, body: &str) -> String {
    let head = format!("POST /v3/{path} HTTP/1.1\r\nHost: localhost{headers}");
    http(node, &head, body.as_bytes())
}

/// The response to a request for a page. `host` may be followed by further headers.
fn page(port: u16, host: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Whether a page has series of a group.
fn shows_group(page: &str) -> bool {
    page.contains("etcd_mvcc_db_total_size_in_bytes")
}

/// Checks that no page on a port tells a client whether the group `orders` exists, or shows its series.
fn hides_groups(port: u16, host: &str) {
    for path in ["/metrics", "/health", "/readyz", "/livez"] {
        let [known, unknown] = ["orders", "nobody"].map(|name| {
            let response = page(port, host, &format!("{path}?group={name}"));
            let lines = response.lines().filter(|line| !line.starts_with("date:"));
            lines.collect::<Vec<_>>().join("\n")
        });
        assert!(known == unknown && !shows_group(&known), "{path}: {known}");
    }
    assert!(!shows_group(&page(port, host, "/metrics")));
}

#[tokio::test]
async fn tokens_make_an_identity_necessary_for_keys_and_for_the_pages_of_groups() {
    let dir = tempfile::tempdir().unwrap();
    let tokens = dir.path().join("tokens");
    std::fs::write(&tokens, format!("ann {READER}\nben {OPERATOR}\n")).unwrap();
    let flags = format!(
        "--reader=ann --operator=ben --token-file={}",
        tokens.display()
    );
    let cluster = Cluster::start_with(1, &words(&flags));
    let node = &cluster.nodes[0];
    run(node, &format!("group create orders --token {OPERATOR}"));
    run(node, &format!("kv put k v --token {OPERATOR}"));
    fails(
        node,
        &format!("kv get k --token {READER}"),
        "PERMISSION_DENIED",
    );
    for line in [
        "kv get k",
        "kv put k w",
        "kv get k --token unknown",
        "kv watch k",
    ] {
        fails(node, &format!("{line} --group orders"), "UNAUTHENTICATED");
    }
    let response = gateway(node, "", "kv/range", KEY);
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");

    let reader = format!("localhost\r\nAuthorization: Bearer {READER}");
    for port in [node.api_port, node.metrics_port] {
        hides_groups(port, "localhost");
        assert!(shows_group(&page(port, &reader, "/metrics?group=orders")));
    }
    let own = page(node.metrics_port, "localhost", "/metrics");
    assert!(own.contains("multiraft_groups 1"), "{own}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_groups_are_not_shown_under_a_foreign_host_name() {
    let mut cluster = Cluster::start(1);
    run(&cluster.nodes[0], "group create orders");
    cluster.add_router().await;
    let (node, router) = (&cluster.nodes[0], cluster.router.as_mut().unwrap());
    router.restart_with(&["--api-advertise=router.test"]);
    for port in [node.api_port, node.metrics_port, router.api_port] {
        hides_groups(port, "rebound.example");
        for host in ["127.0.0.1", "localhost", "orders.localhost"] {
            wait::until_blocking(host, || {
                let response = page(port, host, "/metrics?group=orders");
                wait::require(shows_group(&response), response)
            });
        }
    }
    // The member does not judge the name of the node that forwards the request.
    let forwarded = page(router.api_port, "router.test", "/metrics?group=orders");
    assert!(shows_group(&forwarded), "{forwarded}");
    for port in [node.api_port, node.metrics_port] {
        let own = page(port, "rebound.example", "/metrics");
        assert!(own.contains("multiraft_groups "), "{own}");
    }
}

#[test]
fn a_url_with_a_user_is_refused_and_not_shown() {
    for url in [
        "http://ann:hunter2@localhost:1",
        "https://ann:1/hunter2@localhost:1",
    ] {
        let print = ["config", "print", "--node=1", "--otlp-endpoint", url];
        let output = program().args(print).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let printed = (output.status.success(), text);
        for (is_done, text) in [printed, multiraft_within("60s", url, &["node", "status"])] {
            assert!(!is_done && text.contains("has a user"), "{text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}

#[tokio::test]
async fn the_records_are_private_in_a_data_directory_that_existed() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    std::fs::create_dir(&node.data_dir).unwrap();
    let leftover = node.data_dir.join("cluster.new");
    std::fs::write(&leftover, "").unwrap();
    std::fs::set_permissions(&leftover, PermissionsExt::from_mode(0o644)).unwrap();
    node.start();
    node.channel().await;
    run(node, "cluster init");
    let file = std::fs::metadata(node.data_dir.join("cluster")).unwrap();
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    fails(
        node,
        "group import old --from http://ann:hunter2@localhost:1",
        "--from-user",
    );
}
