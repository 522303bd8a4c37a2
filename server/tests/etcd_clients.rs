//! etcd's own clients cannot tell a group from an etcd: its library, what is built on it, and its command line.
//!
//! The judge is `tests/etcd/clients`, a program in Go with an etcd in it.

use std::io::Write;
use std::process::{Command, Stdio};

use multiraft_tests_harness::{Running, Signal};

use crate::support::Cluster;
use crate::support::judge::{build_go, end, endpoints, holds, start};
use crate::support::lines::Lines;

const DEFAULT_GROUP: u32 = 1;
const GROUP: u32 = 7;
const MOVED: u32 = 9;
/// Groups that are the etcds of as many small Kubernetes clusters.
const TENANTS: std::ops::Range<u32> = 101..121;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Go"]
async fn etcds_clients_find_an_etcd_also_when_a_leader_dies() {
    find_an_etcd(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Go"]
async fn etcds_clients_find_an_etcd_through_a_node_without_the_group() {
    find_an_etcd(true).await;
}

async fn find_an_etcd(is_routed: bool) {
    let program = build_go("etcd/clients").unwrap();
    let mut cluster = Cluster::start_with(3, &[&format!("--default-group={DEFAULT_GROUP}")]);
    cluster.bootstrap(DEFAULT_GROUP).await;
    cluster.bootstrap(GROUP).await;
    if is_routed {
        cluster.add_router().await;
    }
    let endpoints = endpoints(&cluster);
    for part in ["same", "users", "recipes", "lasting"] {
        let mut judge = Command::new(&program);
        if is_routed {
            judge.args(["-seeds", "5"]); // a router does not decode what it forwards
        }
        judge.args(["-group", &GROUP.to_string(), part, &endpoints]);
        holds(&mut judge, &mut cluster, GROUP).await;
    }
    // `etcdctl move-leader` looks for the leader among its endpoints.
    if !is_routed {
        let mut judge = Command::new(&program);
        judge.args(["commands", &endpoints]);
        holds(&mut judge, &mut cluster, DEFAULT_GROUP).await;
    }

    for tenant in TENANTS {
        cluster.bootstrap(tenant).await;
    }
    let (first, count) = (TENANTS.start.to_string(), TENANTS.len().to_string());
    let mut judge = Command::new(&program);
    judge.args(["-group", &first, "-tenants", &count, "tenants", &endpoints]);
    holds(&mut judge, &mut cluster, TENANTS.start).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Go"]
async fn a_group_follows_an_etcd_and_an_etcd_begins_with_a_group() {
    let program = build_go("etcd/clients").unwrap();
    let cluster = Cluster::start(3);
    let endpoints = endpoints(&cluster);

    let mut judge = Command::new(program);
    judge.args(["-group", &MOVED.to_string(), "moving", &endpoints]);
    let (mut moving, mut words) = start(&mut judge);
    let etcd = words.next().unwrap();
    let mut import = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    import.args(["group", "import", &MOVED.to_string(), "--follow"]);
    import.args(["--from", &etcd, "--endpoint", &endpoints]);
    let mut import = Running::spawn(import.stdout(Stdio::piped()));
    let mut told = Lines::of(import.0.stdout.take().unwrap());
    let joined = told.find(|line| line.contains("node 3 is in group"));
    joined.expect("it ended early");
    let mut go_on = || writeln!(moving.0.stdin.as_mut().unwrap()).unwrap();
    go_on();
    assert_eq!(words.next().unwrap(), "all is written");
    import.signal(Signal::INT);
    let last = told.last().unwrap();
    assert!(last.contains("agree at revision"), "{last}");
    assert!(import.ended().unwrap().success());
    go_on();
    end(moving, &words.collect::<Vec<_>>());
}
