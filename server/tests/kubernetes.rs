//! A Kubernetes API server cannot tell a group from an etcd, also when the group's leader dies again and again.
//!
//! The judge is `tests/kubernetes`, a program in Go with two API servers in it, which takes many minutes to build:
//!
//! ```sh
//! cargo test --workspace --test server kubernetes:: -- --ignored --nocapture
//! ```
//!
//! The judge checks conflicts, gapless watches, paged lists at any revision, and status 410 after a compaction.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use crate::support::Cluster;
use crate::support::judge::{build_go, endpoints, holds, output};

/// Not the default group: a host name leads to it.
const GROUP: u32 = 7;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Go, and ten minutes for its build"]
async fn a_kubernetes_api_server_finds_an_etcd_also_when_leaders_die() {
    let program = build_go("kubernetes").unwrap();
    for is_routed in [false, true] {
        judge(&program, is_routed).await;
    }
}

async fn judge(program: &Path, is_routed: bool) {
    let mut cluster = Cluster::start(3);
    cluster.bootstrap(GROUP).await;
    if is_routed {
        cluster.add_router().await;
    }
    let group = format!("g{GROUP}");
    let mut judge = Command::new(program);
    judge.args(["-deaths", "3", "-group", &group, &endpoints(&cluster)]);
    // The API servers' own messages: they repeat themselves while a node is away.
    judge.stderr(File::create(output("kubernetes.log")).unwrap());
    holds(&mut judge, &mut cluster, GROUP).await;
}
