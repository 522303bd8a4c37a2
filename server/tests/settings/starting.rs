//! What a node needs in order to start, and when it reports ready.

use std::time::Instant;

use multiraft_proto::cluster::InitRequest;
use multiraft_proto::cluster::directory_client::DirectoryClient;

use crate::support::cli::make_leader;
use crate::support::pages::{page, readiness, until_page};
use crate::support::{Cluster, PATIENCE, Process, group_status, put};

#[tokio::test]
async fn a_restarted_node_is_ready_when_its_groups_have_caught_up() {
    let mut cluster = Cluster::start(3);
    cluster.bootstrap(1).await;
    cluster.bootstrap_on(&[3], [2].into_iter()).await;
    make_leader(&cluster.nodes[0], 1);
    cluster.nodes[2].kill();
    let channel = cluster.nodes[0].channel().await;
    for key in 0..20 {
        put(channel.clone(), 1, &key.to_string(), "v")
            .await
            .unwrap();
    }
    let commit = group_status(&cluster.nodes[0], 1)
        .await
        .unwrap()
        .commit_index;
    cluster.nodes[..2].iter().for_each(Process::freeze);
    cluster.nodes[2].start();
    let three = &cluster.nodes[2];
    put(three.channel().await, 2, "its own group", "serves")
        .await
        .unwrap();
    let response = page(three, "/readyz");
    assert!(
        response.contains(" 503 ") && response.ends_with("CATCHING_UP"),
        "{response}"
    );

    cluster.nodes[..2].iter().for_each(Process::resume);
    until_page(three, "/readyz", " 200 ").await;
    assert!(group_status(three, 1).await.unwrap().applied_index >= commit);
}

#[tokio::test]
async fn a_node_is_ready_only_when_it_serves_its_peers() {
    let mut cluster = Cluster::start(2);
    let mut directory = DirectoryClient::new(cluster.nodes[0].channel().await);
    let starting = &mut cluster.nodes[1];
    let request = InitRequest {
        raft_addresses: vec![format!("127.0.0.1:{}", starting.raft_port)],
        host: "127.0.0.1".to_owned(),
        is_dry_run: true,
        ..InitRequest::default()
    };
    starting.launch();
    // The probes have no pause, because the last steps of a start take only milliseconds.
    let deadline = Instant::now() + PATIENCE;
    while let Err(response) = readiness(starting) {
        assert!(Instant::now() < deadline, "{response}");
    }
    let adoption = directory.init(request).await.unwrap().into_inner();
    assert_eq!(adoption.nodes.len(), 2);
}

#[tokio::test]
async fn a_node_without_certificate_authorities_serves_without_traces() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.kill();
    let authorities = node.data_dir.with_extension("none");
    std::fs::create_dir(&authorities).unwrap();
    std::fs::write(authorities.join("empty"), "").unwrap();
    let mut serve = node.command();
    serve.arg(format!(
        "--otlp-endpoint=https://127.0.0.1:{}",
        node.metrics_port
    ));
    serve
        .env("SSL_CERT_DIR", &authorities)
        .env("SSL_CERT_FILE", authorities.join("empty"));
    node.launch_with(&mut serve);
    until_page(node, "/readyz", " 200 ").await;
    node.until_logged("ca-certificates");
}
