//! The console, in a browser and in a terminal, on a cluster with a killed node, a lagging member and a group without a leader.
//!
//! A release build has 10,000 groups, and also measures frames and the node's processor time.

mod conflicts;
mod directory;
mod tenant;

use std::io::{Read, Write};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use crate::support::cli::{done, multiraft, until};
use crate::support::judge::{output, source, succeeds};
use crate::support::{Cluster, Process, all, put, to_group};
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::{LeaseGrantRequest, PutRequest};
use multiraft_tests_harness::Running;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tonic::transport::Channel;

const IS_MEASURED: bool = !cfg!(debug_assertions);
const GROUPS: u32 = if IS_MEASURED { 10_000 } else { 600 };
/// Healthy, with keys to browse; with a lagging member; without a leader; with an observer.
const SHOP: u32 = 1;
const ORDERS: u32 = GROUPS / 3 + 40;
const BILLING: u32 = GROUPS * 2 / 3;
const SEARCH: u32 = 2;
const POD: &[u8] =
    b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x12\x0a\x10\x0a\x05web-0\x1a\x07default";

/// A verb that goes on.
fn background(node: &Process, line: &str) -> Running {
    let mut verb = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    verb.args(line.split(' '))
        .arg(format!("--endpoint=127.0.0.1:{}", node.api_port));
    Running::spawn(verb.stdout(std::process::Stdio::null()))
}

async fn fill_shop(node: &Process) {
    let channel = node.channel().await;
    let lease = LeaseGrantRequest {
        ttl: 3600,
        id: 0xbeef,
    };
    LeaseClient::new(channel.clone())
        .lease_grant(to_group(SHOP, lease))
        .await
        .unwrap();
    for (key, value, lease) in [
        ("/colour", &b"red"[..], 0),
        ("/colour", b"<img src=x onerror=alert(1)>blue", 0),
        ("/config", br#"{"id":12345678901234567890}"#, 0),
        ("/raw", b"\0\xff", 0xbeef),
        ("/registry/pods/default/web-0", POD, 0),
    ] {
        let request = PutRequest {
            key: key.into(),
            value: value.into(),
            lease,
            ..PutRequest::default()
        };
        KvClient::new(channel.clone())
            .put(to_group(SHOP, request))
            .await
            .unwrap();
    }
    for key in 10..70 {
        put(channel.clone(), SHOP, &format!("/users/{key}"), "")
            .await
            .unwrap();
    }
}

/// Puts random digits, so that the group's snapshot stays large when it is compressed.
async fn fill_with_noise(channel: Channel, group: u32, mebibytes: u32) {
    let mut rng = SmallRng::seed_from_u64(group.into());
    for key in 0..mebibytes {
        let value: String = (0..1 << 15)
            .map(|_| format!("{:032x}", rng.random::<u128>()))
            .collect::<Vec<_>>()
            .concat();
        put(channel.clone(), group, &key.to_string(), &value)
            .await
            .unwrap();
    }
}

/// The cluster while all is well. Node 2 asks for tokens.
async fn cluster() -> Cluster {
    let slow_snapshots = ["--snapshot-rate=280KiB", "--slow-request=20ms"];
    let mut cluster = Cluster::start(4);
    cluster.nodes[0].restart_with(&slow_snapshots);
    let with_node_4 = GROUPS - GROUPS / 12;
    cluster
        .bootstrap_on(
            &[1, 2, 3],
            (1..with_node_4).filter(|id| ![ORDERS, BILLING].contains(id)),
        )
        .await;
    cluster.bootstrap_on(&[1, 3, 4], with_node_4..=GROUPS).await;
    cluster.bootstrap_on(&[1], [ORDERS].into_iter()).await;
    cluster.bootstrap_on(&[3, 4], [BILLING].into_iter()).await;
    let tokens = cluster.nodes[1].data_dir.with_extension("tokens");
    std::fs::write(&tokens, "ann the-token-of-a-mere-reader").unwrap();
    cluster.nodes[1].restart_with(&["--reader=ann", "--token-file", tokens.to_str().unwrap()]);
    top_shows(
        &cluster.nodes[0],
        &["All is well", &format!("{GROUPS} well")],
    )
    .await;
    for (node, id, name) in [
        (0, SHOP, "shop"),
        (0, ORDERS, "orders"),
        (2, BILLING, "billing"),
        (0, SEARCH, "search"),
    ] {
        done(
            &[&cluster.nodes[node]],
            &["group", "rename", &id.to_string(), name],
        );
    }
    done(
        &[&cluster.nodes[0]],
        &["group", "demote", "search", "--node=3"],
    );
    fill_shop(&cluster.nodes[0]).await;
    cluster
}

async fn top_shows(node: &Process, texts: &[&str]) {
    until("top", || {
        let (_, screen) = multiraft(&[node], &["top"]);
        (texts.iter().all(|text| screen.contains(text)), screen)
    })
    .await;
}

/// Installs the driver once for all tests.
fn install_driver() -> Result<(), String> {
    static INSTALLED: OnceLock<Result<(), String>> = OnceLock::new();
    INSTALLED.get_or_init(install).clone()
}

fn install() -> Result<(), String> {
    succeeds(Command::new("chromium").arg("--version"))?;
    std::fs::create_dir_all(output("console")).unwrap();
    for file in ["package.json", "package-lock.json", "browse.mjs"] {
        std::fs::copy(
            source("operations/console").join(file),
            output("console").join(file),
        )
        .unwrap();
    }
    succeeds(Command::new("npm").current_dir(output("console")).args([
        "ci",
        "--prefer-offline",
        "--ignore-scripts",
        "--no-audit",
    ]))
}

fn browse(cluster: &Cluster, task: &str) {
    let mut driver = Command::new("node");
    driver.current_dir(output("console")).args([
        "browse.mjs",
        task,
        &cluster.nodes[0].pid().to_string(),
    ]);
    driver.args(
        cluster
            .nodes
            .iter()
            .map(|node| format!("127.0.0.1:{}", node.api_port)),
    );
    // Node.js makes an inherited pipe non-blocking, which would cut off the reports of other tests.
    let ended = driver.output().unwrap();
    print!("{}", String::from_utf8_lossy(&ended.stdout));
    assert!(
        ended.status.success(),
        "{}\nsee failure-{task}.png in {}",
        String::from_utf8_lossy(&ended.stderr),
        output("console").display()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and npm"]
async fn a_browser_finds_each_fault_with_its_cause_and_its_command() {
    install_driver().unwrap();
    let mut cluster = cluster().await;
    if IS_MEASURED {
        browse(&cluster, "measure");
    }
    let channel = cluster.nodes[0].channel().await;
    fill_with_noise(channel.clone(), ORDERS, 60).await;
    let mut clients = JoinSet::new();
    for group in 10..10 + GROUPS / 150 {
        let channel = channel.clone();
        clients.spawn(async move {
            loop {
                drop((
                    put(channel.clone(), group, "k", "v").await,
                    all(channel.clone(), group).await,
                ));
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    }
    cluster.nodes[3].kill();
    let (one, three) = (&cluster.nodes[0], &cluster.nodes[2]);
    done(&[one], &["group", "compact-log", "orders"]);
    let _joining = background(
        one,
        &format!(
            "group add orders --role=observer --timeout=10m --new=127.0.0.1:{}",
            three.api_port
        ),
    );
    let _watch = background(three, "kv watch --group=shop --prefix /users/ --rev=1");
    put(three.channel().await, BILLING, "k", "v")
        .await
        .unwrap_err();
    top_shows(
        one,
        &[
            "Group billing",
            "because node 4 is down",
            "systemctl restart",
            "has a lagging member",
            "X 1 no leader",
        ],
    )
    .await;
    browse(&cluster, "faults");

    // What the page has advised mends the group, and its backup is one.
    cluster.nodes[3].start();
    let four = &cluster.nodes[3];
    until("billing", || {
        multiraft(&[four], &["kv", "put", "--group=billing", "k", "v"])
    })
    .await;
    let other = Cluster::start(1);
    done(
        &[&other.nodes[0]],
        &[
            "group",
            "import",
            "1",
            output("console").join("shop.db").to_str().unwrap(),
        ],
    );
    assert_eq!(
        done(&[&other.nodes[0]], &["kv", "get", "/colour", "--rev=2"]),
        "red"
    );
}

#[tokio::test]
async fn a_foreign_page_cannot_use_the_console() {
    let cluster = Cluster::start(1);
    for (host, kind, code) in [
        ("localhost", "application/json", "200"),
        ("localhost", "text/plain", "403"),
        ("rebound.example", "application/json", "403"),
    ] {
        let mut stream =
            std::net::TcpStream::connect(("127.0.0.1", cluster.nodes[0].api_port)).unwrap();
        let path = "/console/multiraft.console.v1.Console/Overview";
        write!(stream, "POST {path} HTTP/1.1\r\nHost: {host}:1\r\nContent-Type: {kind}\r\nContent-Length: 2\r\n\r\n{{}}").unwrap();
        let mut head = [0; 12];
        stream.read_exact(&mut head).unwrap();
        assert!(head.ends_with(code.as_bytes()), "{host} {kind}");
    }
}
