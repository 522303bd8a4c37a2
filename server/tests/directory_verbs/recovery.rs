//! Restores, and groups that have lost their quorum.

use multiraft_tests_harness::free_ports;
use serde_json::{Value, json};

use super::{Shell, api};
use crate::support::cli::until;
use crate::support::{Cluster, pages, wait};

impl Shell<'_> {
    pub(super) async fn awaits(&self, line: &str, words: &str) {
        until(line, || {
            let (_, out, error) = self.run(line);
            (out.contains(words), out + &error)
        })
        .await;
    }

    async fn awaits_voters(&self, name: &str, count: usize) {
        until("the group has its voters", || {
            let group = self.group(name);
            (
                group["nodes"].as_array().map(Vec::len) == Some(count),
                group.to_string(),
            )
        })
        .await;
    }

    /// Returns the revision with which the new group begins.
    fn restore(&self, name: &str, flags: &str) -> u64 {
        let changed = self.json(&format!(
            "group import {name} good.db --replace --confirm {name} {flags}"
        ));
        changed["groups"][0]["firstRevision"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap()
    }
}

#[tokio::test]
#[ignore = "takes long"]
async fn tenants_survive_restores_and_lost_quorums() {
    let mut cluster = Cluster::start(5);
    let dir = tempfile::tempdir().unwrap();
    let shell = Shell::at(dir.path(), &cluster.nodes[0]);
    let three = cluster.nodes[..3]
        .iter()
        .map(api)
        .collect::<Vec<_>>()
        .join(",");
    shell.done(&format!("cluster init --endpoint {three}"));
    shell.awaits("node list --json", r#""nodes":[1,2,3]"#).await;
    restore(&shell).await;

    let [four, five] = [3, 4].map(|at| &cluster.nodes[at]);
    let adopt = format!(
        "cluster adopt 127.0.0.1:{} 127.0.0.1:{}",
        four.raft_port, five.raft_port
    );
    shell.done(&format!("group create orders --endpoint {}", api(five)));
    shell.says(&adopt, 1, "belongs to the cluster's group");
    shell.done(&format!("group rename orders own --endpoint {}", api(five)));
    shell.done(&adopt);
    for name in ["orders", "copy"] {
        shell.done(&format!("group move {name} --to 1,4,5"));
    }
    for node in &mut cluster.nodes[3..] {
        node.kill();
    }
    lose_quorum(&shell).await;

    for node in &mut cluster.nodes[3..] {
        node.start();
    }
    for node in &cluster.nodes[..4] {
        pages::until_page(node, "/readyz", " 200 OK").await;
    }
    pages::until_page(&cluster.nodes[4], "/readyz", "RETIRED").await;
    shell.awaits_voters("orders", 3).await;
    for node in &cluster.nodes {
        shell
            .awaits(
                &format!("kv get --group orders k --endpoint {}", api(node)),
                "recovered",
            )
            .await;
    }
    let exports = cluster.nodes[3].data_dir.join("outcasts");
    let export = wait::until("the outcast is exported", async || {
        let files = std::fs::read_dir(&exports).into_iter().flatten();
        let mut paths = files.map(|file| file.unwrap().path());
        paths
            .find(|path| path.extension().is_some_and(|it| it == "db"))
            .ok_or("no file")
    })
    .await;
    shell.done(&format!("group import former {}", export.display()));
    assert_eq!(shell.done("kv get --group former k"), "good");
}

async fn restore(shell: &Shell<'_>) {
    shell.done(&format!(
        "group create orders --quota 1GiB --label team=shop --port {}",
        free_ports(1)[0]
    ));
    shell.done("kv put --group orders k good");
    shell.done("group export orders good.db");
    shell.done("kv put --group orders k damaged");
    let old = shell.group("orders");
    shell.says(
        "group import orders good.db --replace",
        2,
        "--confirm orders",
    );
    shell.says(
        "group import orders none.db --replace --confirm orders",
        1,
        "is unchanged",
    );
    assert!(!shell.done("group list").contains("restoring"));
    assert_eq!(shell.done("kv get --group orders k"), "damaged");

    // A replacement needs only a quorum, and no planner.
    for (obstacle, revision, voters, remedy) in [
        ("node maintain 3", 1_000_000_003, 2, "node activate 3"),
        ("cluster pause", 2_000_000_003, 3, "cluster resume"),
    ] {
        shell.done(obstacle);
        assert_eq!(shell.restore("orders", ""), revision);
        let nodes = &shell.group("orders")["nodes"];
        assert_eq!(nodes.as_array().unwrap().len(), voters, "{obstacle}");
        shell.done(remedy);
    }
    let new = shell.group("orders");
    assert_eq!(
        (&new["nodes"], &new["policy"], &new["labels"]),
        (&json!([1, 2, 3]), &old["policy"], &old["labels"])
    );
    assert_eq!(shell.done("kv get --group orders k"), "good");
    shell.says(
        &format!("group undelete {} --name former", old["groupId"]),
        1,
        "was replaced",
    );

    shell.done("group import copy good.db");
    shell.done("group manage copy");
    shell.awaits_voters("copy", 3).await;
}

/// Of the voters of `orders` and `copy`, only node 1 runs.
async fn lose_quorum(shell: &Shell<'_>) {
    until("two nodes are silent", || {
        let list = shell.done("node list --json");
        (list.matches("SILENT").count() == 2, list)
    })
    .await;
    for line in [
        "group delete copy --confirm copy",
        "group rename copy other",
        "group import copy good.db --replace --confirm copy",
    ] {
        shell.says(line, 1, "or add --force");
    }
    shell.says(
        "group delete copy --confirm copy --force",
        0,
        "the nodes 4, 5 may serve it",
    );
    assert_eq!(shell.group("copy"), Value::Null);

    shell.done("cluster pause");
    shell.says("node retire 5", 0, "warning: group orders has no quorum");
    let recover = "group recover-quorum orders --survivors 1";
    shell.awaits(recover, "--confirm ").await;
    let plan = shell.done(recover);
    shell.done(&format!(
        "{recover} --confirm {}",
        plan.split_whitespace().last().unwrap()
    ));
    shell.done("kv put --group orders k recovered");
    shell.awaits_voters("orders", 1).await;
    shell.done("cluster resume");
}
