//! A tenant with long and odd keys, which a restore has replaced.

use multiraft_proto::etcdserverpb::PutRequest;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_server_backup::keys;

use super::directory::{ORDERS, insist, run};
use super::{browse, install_driver};
use crate::support::{Cluster, to_group};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and npm"]
async fn a_browser_shows_restore_points_and_odd_keys() {
    install_driver().unwrap();
    let dir = tempfile::tempdir().unwrap();
    keys::generate(&dir.path().join("key")).unwrap();
    let path = dir.path().display();
    let url = format!("--backup-url=file://{path}/bucket");
    let key_file = format!("--backup-key-file={path}/key");
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].restart_with(&[&url, &key_file]);
    let node = &cluster.nodes[0];
    insist(node, "cluster init --voters=1").await;
    insist(node, "group create orders a b c d e f g h").await;
    let mut client = KvClient::new(node.channel().await);
    let long = "k".repeat(3000) + "end";
    for key in ["a\u{202e}b ".as_bytes(), b"\xff\0", long.as_bytes()] {
        let put = PutRequest {
            key: key.to_vec().into(),
            ..PutRequest::default()
        };
        client.put(to_group(ORDERS, put)).await.unwrap();
    }
    run(node, "backup now");
    run(
        node,
        &format!("group restore orders --replace --confirm=orders {url} {key_file}"),
    );
    run(node, "backup now");
    browse(&cluster, "tenant");
}
