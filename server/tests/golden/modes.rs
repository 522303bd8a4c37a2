//! The stored data of a cluster with a directory, of `multiraft etcd`, and of a bucket. All nodes start at new addresses.

use serde_json::{Value, json};
use tonic::Code;

use super::client::{Client, encode};
use super::{assert_nothing_set_aside, empty_node, printed, recorded, sets_with, unpack};
use crate::support::process::program;
use crate::support::{Process, cli};

const TENANTS: [&str; 4] = ["adopted", "managed", "pinned", "renamed"];

fn everything(revision: i64) -> Value {
    json!({"key": encode("\0"), "range_end": encode("\0"), "revision": revision})
}

fn contents(client: &Client, revision: i64) -> Value {
    let found = client.call("kv/range", &everything(revision));
    json!([
        found["header"]["cluster_id"],
        found["header"]["revision"],
        found["kvs"]
    ])
}

fn write(client: &Client) {
    client.call(
        "kv/put",
        &json!({"key": encode("who"), "value": encode("a later version")}),
    );
}

#[tokio::test]
async fn a_released_cluster_opens() {
    for set in sets_with("cluster.tar.xz") {
        let (dir, expected) = (
            tempfile::tempdir().unwrap(),
            recorded(&set.join("cluster.json")),
        );
        unpack(&set.join("cluster.tar.xz"), dir.path());
        let mut nodes: Vec<Process> = Vec::new();
        for (id, zone) in (1..).zip(["b", "c", "a", "b"]) {
            let flags =
                ["--segment-size=64KiB", "--cluster-id=51012", "--zone", zone].map(str::to_owned);
            let mut node = Process::new(id, dir.path().join(format!("node-{id}")), flags.into());
            node.arguments.extend(
                nodes
                    .first()
                    .map(|first| format!("--join=127.0.0.1:{}", first.raft_port)),
            );
            node.start();
            node.channel().await;
            nodes.push(node);
        }
        for node in &nodes {
            for name in TENANTS {
                assert_eq!(contents(&Client::new(node, Some(name)), 0), expected[name]);
            }
            for gone in ["former", "deleted"] {
                Client::new(node, Some(gone)).expect(Code::NotFound, "kv/range", &everything(0));
            }
        }
        let first = &nodes[0];
        let list: Value =
            serde_json::from_str(&cli::done(&[first], &["group", "list", "--json"])).unwrap();
        let records = list["groups"].as_array().unwrap().iter().map(|record| {
            let fields = ["groupId", "tenantId", "isPinned", "policy"].map(|field| &record[field]);
            (record["name"].as_str().unwrap(), json!(fields))
        });
        assert_eq!(records.collect::<Value>(), expected["records"]);
        for name in TENANTS {
            write(&Client::new(first, Some(name)));
        }
        cli::done(&[first], &["group", "create", "deleted"]);
        assert_eq!(
            contents(&Client::new(first, Some("deleted")), 0)[2],
            Value::Null
        );
        assert_eq!(nodes[0].stop(), Some(0));
        assert_nothing_set_aside(dir.path());
    }
}

#[tokio::test]
async fn a_released_etcd_member_opens() {
    for set in sets_with("etcd.tar.xz") {
        let dir = tempfile::tempdir().unwrap();
        unpack(&set.join("etcd.tar.xz"), dir.path());
        let mut node = Process::new(1, dir.path().join("one.etcd"), Vec::new());
        node.launch_with(
            program()
                .current_dir(dir.path())
                .args(["etcd", "--name=one"])
                .arg(format!(
                    "--listen-client-urls=http://127.0.0.1:{}",
                    node.api_port
                ))
                .arg(format!(
                    "--listen-peer-urls=http://127.0.0.1:{}",
                    node.raft_port
                )),
        );
        node.channel().await;
        let anybody = Client::new(&node, None);
        let root = anybody.login("root", "secret");
        let refusal = anybody.expect(Code::InvalidArgument, "kv/range", &everything(0));
        assert!(
            refusal.to_string().contains("user name is empty"),
            "{refusal}"
        );
        let lease = root.call("lease/timetolive", &json!({"ID": 7, "keys": true}));
        let members = root.call("cluster/member/list", &json!({}));
        let members = members["members"].as_array().unwrap().iter();
        let found = json!({
            "keys": contents(&root, 0),
            "history": contents(&root, 2),
            "lease": [lease["grantedTTL"], lease["keys"]],
            "members": members.map(|member| json!([member["ID"], member["name"]])).collect::<Value>(),
        });
        assert_eq!(found, recorded(&set.join("etcd.json")));
        write(&root);
        assert_nothing_set_aside(dir.path());
    }
}

#[test]
fn a_released_bucket_gives_each_revision_and_its_cluster() {
    for set in sets_with("bucket.tar.xz") {
        let (dir, mut node) = empty_node();
        unpack(&set.join("bucket.tar.xz"), dir.path());
        let (config, root) = (dir.path().join("backup.toml"), dir.path().display());
        let settings =
            format!("backup-url = 'file://{root}/bucket'\nbackup-key-file = '{root}/backup.key'");
        std::fs::write(&config, settings).unwrap();
        printed(&["backup", "verify", "--all", "--config"], &config);
        node.start();
        for (revision, expected) in recorded(&set.join("bucket.json")).as_object().unwrap() {
            let (name, file) = (format!("at-{revision}"), format!("{root}/{revision}.db"));
            printed(
                &[
                    "backup",
                    "export",
                    "orders",
                    &file,
                    "--revision",
                    revision,
                    "--config",
                ],
                &config,
            );
            cli::done(&[&node], &["group", "import", &name, &file]);
            assert_eq!(&contents(&Client::new(&node, Some(&name)), 0)[2], expected);
        }
        cli::done(&[&node], &["cluster", "init"]);
        let config = config.to_str().unwrap();
        cli::done(&[&node], &["cluster", "restore", "--config", config]);
        let newest = &recorded(&set.join("bucket.json"))["6"];
        assert_eq!(&contents(&Client::new(&node, Some("orders")), 0)[2], newest);
    }
}
