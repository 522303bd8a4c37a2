//! A group takes over another one, which stands in for an etcd, from outside the processes. The judge with a real etcd is in
//! `etcd_clients.rs`.

use std::process::{Command, Stdio};

use multiraft_tests_harness::{Running, Signal, free_ports};

use crate::support::cli::{done, refused};
use crate::support::load::put_soon;
use crate::support::{Cluster, all, wait};

/// The group that a node means if none is named: an etcd for whoever knows no groups.
const ETCD: u32 = 1;
const MOVED: u32 = 9;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_follows_also_without_a_reader_and_without_all_its_nodes() {
    let cluster = Cluster::start(2);
    let [old, new] = [0, 1].map(|at| &cluster.nodes[at]);
    crate::support::cli::bootstrap(&[old], &ETCD.to_string());
    put_soon(old, ETCD, "before", "value").await;
    let [nobody] = free_ports(1)[..] else {
        panic!("one port")
    };
    let mut import = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    import.args(["group", "import", &MOVED.to_string(), "--follow", "--from"]);
    import.arg(format!("http://127.0.0.1:{}", old.api_port));
    import.arg("--endpoint");
    import.arg(format!("127.0.0.1:{},127.0.0.1:{nobody}", new.api_port));
    import.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut import = Running::spawn(&mut import);
    drop(import.0.stdout.take());
    let stderr = import.0.stderr.take().unwrap();

    // The second key is not in the snapshot.
    for key in ["before", "after"] {
        put_soon(old, ETCD, key, "value").await;
        let wanted = all(old.channel().await, ETCD).await.unwrap();
        wait::until("the group follows", async || {
            let found = all(new.channel().await, MOVED).await.ok();
            wait::require(found.as_ref() == Some(&wanted), found)
        })
        .await;
    }
    import.signal(Signal::INT);
    assert_eq!(import.ended().unwrap().code(), Some(1), "nobody was told");
    let told = std::io::read_to_string(stderr).unwrap();
    let missing = format!("connect to 127.0.0.1:{nobody}");
    assert!(
        told.contains(&missing) && told.contains("standard output"),
        "{told}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_could_take_no_put_is_not_imported() {
    let mut cluster = Cluster::start(1);
    cluster.bootstrap(ETCD).await;
    put_soon(&cluster.nodes[0], ETCD, "key", &"v".repeat(4096)).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("group.db");
    let file = file.to_str().unwrap();
    done(&[&cluster.nodes[0]], &["group", "export", "1", file]);

    let node = &mut cluster.nodes[0];
    node.kill();
    node.arguments
        .extend(["--group-quota".to_owned(), "4KiB".to_owned()]);
    node.start();
    cluster.ready().await;
    let node = &cluster.nodes[0];
    let text = refused(&[node], &["group", "import", "9", file]);
    assert!(text.contains("--group-quota"), "{text}");
    let text = refused(&[node], &["group", "status", "9"]);
    assert!(text.contains("group 9 is not on this node"), "{text}");
}
