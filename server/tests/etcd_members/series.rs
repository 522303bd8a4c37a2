//! The series of etcd that count promotions, and the failures of a group without a quorum.

use std::time::Duration;

use multiraft_proto::etcdserverpb::DeleteRangeRequest;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use tokio::time::timeout;

use super::{GROUP, add, url};
use crate::support::cli::{bootstrap, done, until};
use crate::support::pages::page;
use crate::support::{Cluster, Process, all, put, to_group};

fn series(node: &Process, name: &str) -> u64 {
    let (page, name) = (
        page(node, &format!("/metrics?group={GROUP}")),
        format!("etcd_server_{name} "),
    );
    page.lines()
        .find_map(|line| line.strip_prefix(&name)?.parse().ok())
        .expect(&name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotions_and_calls_whose_clients_give_up_are_counted() {
    let mut cluster = Cluster::start(2);
    let [one, two] = &mut cluster.nodes[..] else {
        panic!("two nodes");
    };
    bootstrap(&[one], &GROUP.to_string());
    put(one.channel().await, GROUP, "k", "v").await.unwrap();
    add(one, url(two.api_port), true).await.unwrap();
    for _ in 0..2 {
        done(
            &[one],
            &["group", "promote", &GROUP.to_string(), "--node", "2"],
        );
        assert_eq!(series(one, "learner_promote_successes"), 1);
    }

    done(
        &[one],
        &["group", "transfer", &GROUP.to_string(), "--to", "1"],
    );
    let wanted = [
        ("proposals_failed_total", 2),
        ("slow_read_indexes_total", 1),
        ("heartbeat_send_failures_total", 1),
    ]
    .map(|(name, more)| (name, series(one, name) + more));
    let channel = one.channel().await;
    let mut keys = KvClient::new(channel.clone());
    let range = DeleteRangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        prev_kv: false,
    };
    two.kill();
    let calls = async {
        tokio::join!(
            put(channel.clone(), GROUP, "k", "v"),
            keys.delete_range(to_group(GROUP, range)),
            all(channel.clone(), GROUP)
        )
    };
    drop(timeout(Duration::from_secs(2), calls).await);
    for (name, least) in wanted {
        until(name, || {
            let count = series(one, name);
            (count >= least, count.to_string())
        })
        .await;
    }
}
