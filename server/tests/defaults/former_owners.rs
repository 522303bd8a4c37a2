//! A node that has missed a change does not write into the former owner of a name or a port.

use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::admin::{NameGroupRequest, SetGroupPortRequest};
use multiraft_tests_harness::free_ports;

use super::*;
use crate::support::cli::{add, bootstrap};
use crate::support::{all, retried};

/// Returns a node with the group 1 or `orders`, and the port that the group has at other nodes.
fn start() -> (Cluster, u16) {
    let mut ports = free_ports(2);
    ports.sort_unstable();
    let mut cluster = Cluster::start(1);
    let offset = format!("--group-port-offset={}", ports[1] - ports[0]);
    cluster.nodes[0].restart_with(&[&offset]);
    wait::until_blocking("the node is ready", || {
        crate::support::pages::readiness(&cluster.nodes[0])
    });
    bootstrap(&[&cluster.nodes[0]], "1");
    run(&cluster.nodes[0], "group rename 1 orders");
    run(
        &cluster.nodes[0],
        &format!("group set 1 --port {}", ports[0]),
    );
    (cluster, ports[0])
}

/// Sends puts and alarms to a frozen node, whose routes are stale when it resumes. Meanwhile group 1 loses its name and its port.
async fn check(leader: &Process, stale: &Process, port: u16) {
    let targets = [(stale.api_port, "orders.localhost"), (port, "localhost")];
    let mut streams = Vec::new();
    for (port, host) in targets {
        wait::until_blocking("the group is served", || {
            TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string())?;
            let health = page(port, host, "/health");
            wait::require(health.contains(" 200 "), health)
        });
        streams.extend((0..8).map(|_| (TcpStream::connect(("127.0.0.1", port)).unwrap(), host)));
    }
    stale.freeze();
    let mut admin = AdminClient::new(leader.channel().await);
    let rename = NameGroupRequest {
        group_id: 1,
        name: "former".to_owned(),
        replaces: "orders".to_owned(),
    };
    retried(async || admin.name_group(rename.clone()).await).await;
    let close = SetGroupPortRequest {
        group_id: 1,
        port: 0,
    };
    retried(async || admin.set_group_port(close).await).await;
    let alarm = r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#;
    let calls = [("kv/put", KEY), ("maintenance/alarm", alarm)];
    for ((stream, host), (path, body)) in streams.iter_mut().zip(calls.into_iter().cycle()) {
        let length = body.len();
        let request = format!(
            "POST /v3/{path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).unwrap();
    }
    stale.resume();
    for (mut stream, host) in streams {
        let mut response = String::new();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.read_to_string(&mut response).ok(); // the port may close first
        assert!(!response.contains(" 200 "), "{host}: {response}");
    }
    assert_eq!(all(leader.channel().await, 1).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_member_does_not_write_into_the_former_owner() {
    let (cluster, port) = start();
    let leader = &cluster.nodes[0];
    let learner = Process::spawn(2, leader.data_dir.with_file_name("learner"), Vec::new());
    learner.channel().await;
    add(&[leader], 1, &learner, "observer");
    check(leader, &learner, port).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_router_does_not_write_into_the_former_owner() {
    let (mut cluster, port) = start();
    cluster.add_router().await;
    check(&cluster.nodes[0], cluster.router.as_ref().unwrap(), port).await;
}
