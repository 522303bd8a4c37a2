//! Groups that wait for an absent voter, because a replica is in doubt.

use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{BootstrapRequest, GroupConfig};

use crate::support::cli::{done, multiraft, until};
use crate::support::load::{put_soon, read};
use crate::support::pages::until_page;
use crate::support::{Cluster, group_status, retried};

const GROUP: u32 = 1;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_founding_names_its_absent_voter_and_continues_on_an_order() {
    let mut cluster = Cluster::start(3);
    let request = BootstrapRequest {
        group: Some(GroupConfig {
            group_id: GROUP,
            members: cluster.members(),
        }),
    };
    let [first, second, absent] = &mut cluster.nodes[..] else {
        unreachable!("there are three nodes");
    };
    absent.kill();
    for node in [&*first, &*second] {
        let mut client = NodeClient::new(node.channel().await);
        retried(async || client.bootstrap(request.clone()).await).await;
    }

    first.until_logged("this group waits for that node");
    until_page(first, "/readyz", "group 1 waits for node 3").await;
    until("top names the node", || {
        let (_, shown) = multiraft(&[first], &["top"]);
        (shown.contains("for node 3"), shown)
    })
    .await;
    let other = done(&[first], &["node", "continue-without", "4"]);
    assert!(other.contains("continued 0 groups"), "{other}");
    assert_eq!(group_status(first, GROUP).await.unwrap().leader_id, 0);

    until("the order continues the group", || {
        let shown = done(&[first, second], &["node", "continue-without", "3"]);
        (shown.contains("continued 1 group without node 3"), shown)
    })
    .await;
    put_soon(first, GROUP, "key", "v").await;

    absent.start();
    let mut client = NodeClient::new(absent.channel().await);
    retried(async || client.bootstrap(request.clone()).await).await;
    assert!(read(absent, GROUP).await.contains_key("key"));
}
