//! The verbs of a cluster with a directory, as an operator types them.

mod authorities;
mod backup;
mod clocks;
mod credentials;
mod disasters;
mod first_use;
mod founding;
mod recovery;
mod rollbacks;
mod seats;
mod stalls;
mod zones;

use std::path::Path;
use std::process::{Command, Stdio};

use multiraft_tests_harness::Running;
use serde_json::{Value, json};

use crate::support::cli::until;
use crate::support::lines::Lines;
use crate::support::{Cluster, Process};

/// A shell with a working directory and the variables of a connection.
struct Shell<'a> {
    dir: &'a Path,
    variables: Vec<(&'static str, String)>,
}

impl<'a> Shell<'a> {
    fn at(dir: &'a Path, node: &Process) -> Self {
        let variables = vec![
            ("MULTIRAFT_ENDPOINT", api(node)),
            ("MULTIRAFT_TIMEOUT", "60s".to_owned()),
        ];
        Self { dir, variables }
    }

    fn command(&self, line: &str) -> Command {
        let mut program = Command::new(env!("CARGO_BIN_EXE_multiraft"));
        program.current_dir(self.dir).envs(self.variables.clone());
        program.args(line.split_whitespace());
        program
    }

    /// The exit code, standard output and standard error of a command line.
    fn run(&self, line: &str) -> (Option<i32>, String, String) {
        let output = self.command(line).output().unwrap();
        let [out, error] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (output.status.code(), out, error)
    }

    #[track_caller]
    fn done(&self, line: &str) -> String {
        let (code, out, error) = self.run(line);
        assert_eq!(code, Some(0), "{line}: {out}{error}");
        out
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.done(&format!("{line} --json"))).unwrap()
    }

    #[track_caller]
    fn says(&self, line: &str, want: i32, words: &str) {
        let (code, out, error) = self.run(line);
        let text = out + &error;
        assert!(
            code == Some(want) && text.contains(words),
            "{line}: {code:?}, {text}"
        );
    }

    /// The entry of a group in `group list`.
    fn group(&self, name: &str) -> Value {
        let list = self.json("group list");
        let mut groups = list["groups"].as_array().unwrap().iter();
        groups
            .find(|group| group["name"] == name)
            .cloned()
            .unwrap_or_default()
    }
}

fn api(node: &Process) -> String {
    format!("127.0.0.1:{}", node.api_port)
}

#[test]
fn wrong_input_is_refused_before_any_call() {
    let dir = tempfile::tempdir().unwrap();
    let shell = Shell {
        dir: dir.path(),
        variables: vec![("MULTIRAFT_ENDPOINT", "127.0.0.1:1".to_owned())],
    };
    for (line, words) in [
        ("cluster init --voters 2", "1, 3 or 5"),
        ("cluster init --dead-after 0", "more than zero"),
        ("cluster adopt host", "port is missing"),
        ("cluster set", "nothing to set"),
        ("node maintain 1 --for soon", "a unit"),
        ("node retire", "--node"),
        ("node retire 1 --node 2", "cannot be used with"),
        ("node drain 1 --node 2", "cannot be used with"),
        ("group set a --retention 1.5rev", "1000rev"),
        ("group create a B", "lowercase"),
        ("group create a b --port 2379", "cannot be used with"),
        ("group create a --nodes 1 --voters 1", "the planner places"),
        ("group set a", "nothing to set"),
        ("group set a --quota much", "8GiB"),
        ("group set a --label =x", "KEY=VALUE"),
        ("group move a --to 1,1,2", "twice"),
        ("group manage", "<GROUP>"),
        ("group delete a --now", "--confirm a"),
        (
            "group credentials a --format kubeadm --out -",
            "a directory",
        ),
        (
            "group credentials a --format vcluster --address a:1,b:1",
            "one --address",
        ),
        ("group credentials a --namespace A", "lowercase"),
        ("group credentials a --format kamaji", "--cacert"),
        ("cluster init --waiting-seat", "--data-dir"),
        ("serve --seat 1 --wait-for-cluster", "--join"),
        ("certs node --seat 3-1", "rising range"),
        ("certs node --seat 1-1001", "at most 1000"),
        ("certs node --seat 1-", "such as 1-30"),
        ("certs node", "--node"),
        ("certs node --seat 1 --node 1", "cannot be used with"),
        ("certs node --seat 10000", "is not in"),
    ] {
        shell.says(line, 2, words);
    }
}

#[tokio::test]
async fn a_cluster_is_founded_and_operated_through_one_address() {
    let mut cluster = Cluster::start(4);
    let dir = tempfile::tempdir().unwrap();
    let shell = Shell::at(dir.path(), &cluster.nodes[0]);
    found(&shell, &cluster.nodes).await;
    change_settings(&shell);
    reach_other_nodes(&shell, &cluster.nodes);
    delete_and_undelete(&shell);
    lower_redundancy(&shell).await;
    decommission(&shell);

    cluster.nodes[3].kill();
    cluster.nodes[2].kill();
    shell.awaits("node retire 3", "is retired").await;
    shell.says("node decommission 3", 1, "cannot move");
}

/// Enrols the nodes 1 to 3.
async fn found(shell: &Shell<'_>, nodes: &[Process]) {
    shell.says("group create old older", 0, "group older (id ");
    for line in [
        "node list",
        "group create new --quota 1GiB",
        "group set old --rate 5",
        "group pin old",
    ] {
        shell.says(line, 1, "multiraft cluster init");
    }
    let three = nodes[..3].iter().map(api).collect::<Vec<_>>().join(",");
    shell.says(
        &format!("cluster init --endpoint {three},127.0.0.1:1"),
        1,
        "127.0.0.1:1",
    );
    shell.says(
        &format!("cluster init --dry-run --endpoint {three}"),
        0,
        "1 2 3 would be enrolled, with 2 groups",
    );
    shell.says("node list", 1, "multiraft cluster init");
    shell.says(
        &format!("cluster init --endpoint {three}"),
        0,
        "1 2 3 are enrolled",
    );
    shell.says(
        &format!("cluster init --endpoint {three}"),
        0,
        "the nodes are enrolled already\n",
    );
    let reversed = format!(
        "cluster init --endpoint {},{}",
        api(&nodes[3]),
        api(&nodes[0])
    );
    shell.says(&reversed, 1, "has a directory already");
    until("all nodes are up", || {
        let list = shell.done("node list --json");
        (list.matches(r#""health":"UP""#).count() == 3, list)
    })
    .await;
    assert_eq!(shell.group("old")["isPinned"], true);
}

fn change_settings(shell: &Shell) {
    let created = shell.json("group create orders billing --quota 1MiB --label team=shop");
    assert_eq!(created["groups"][1]["nodes"], json!([1, 2, 3]), "{created}");
    shell.says("group create orders", 0, "exists already");
    shell.says("group create orders --quota 2MiB", 1, "is taken");
    shell.says("group create wide --voters 5", 1, "needs 5");
    for (value, kept, warns) in [
        ("8", "8 revisions", true),
        ("9rev", "9 revisions", false),
        ("0", "all history", false),
    ] {
        let (_, out, error) = shell.run(&format!("group set orders --retention {value}"));
        assert!(out.contains(kept), "{out}{error}");
        assert_eq!(error.contains("h for hours"), warns, "{error}");
    }
    shell.says("group create orders --retention 8", 1, "8h for hours");
    shell.done("group set orders --quota default --rate 500 --retention 5m");
    let orders = shell.group("orders");
    assert_eq!(
        orders["policy"],
        json!({"rate": 500, "retentionMillis": "300000"})
    );
    assert_eq!(orders["labels"], json!({"team": "shop"}));
    assert_eq!(orders["members"].as_array().unwrap().len(), 3);
    shell.says("group rename billing orders", 1, "is taken");
    shell.says("group rename billing bills", 0, "is called bills");
    shell.says("cluster set --dead-after 90m", 0, "dead after 1h30m");
    shell.says("cluster pause", 0, "is paused");
    shell.says("cluster resume", 0, "planner runs");
    shell.says("cluster plan --without-node 3", 0, "blocked: ");
    shell.says("cluster plan --without-zone z", 1, "no zone z");
    shell.says("cluster recover --lost 3", 1, "nothing is to be recovered");
    shell.says("node maintain 2 --for 2h", 0, "node 2 is in maintenance");
    shell.says("node activate --node 2", 0, "node 2 is active");
    shell.says("node retire 2", 1, "decommission");
}

/// Node 1 has no replica of the group `far`.
fn reach_other_nodes(shell: &Shell, nodes: &[Process]) {
    shell.says(
        "group create far --nodes 2,3 --rate 900",
        0,
        "runs on the nodes 2 3",
    );
    assert_eq!(shell.group("far")["policy"]["rate"], 900);
    shell.done("kv put --group far a 1");
    shell.done(&format!("group add orders --new {}", api(&nodes[1])));
    assert_ne!(
        shell.group("orders")["isPinned"],
        true,
        "no member has changed"
    );
    shell.says(
        &format!("group add far --new {}", api(&nodes[3])),
        0,
        "node 4 is not enrolled, and is adopted",
    );
    shell.says("group transfer far --to 3", 0, "node 3 leads");
    shell.says(
        "group demote far --node 4",
        0,
        "2 3 4:observer\nwarning: group far goes from 3 voters to 2",
    );
    shell.says("group promote far --node 4", 0, "are 2 3 4");
    shell.done("group snapshot far");
    shell.done("group compact-log far --node 3");
    shell.done("group export far far.db");
    assert!(
        !shell
            .done("group status far --json")
            .contains(r#"{"nodeId":1,"clusterId""#)
    );
    assert_eq!(shell.json("node status --node 3")["nodeId"], 3);
    assert_eq!(shell.json("node status 2")["nodeId"], 2);
    for verb in ["status --node", "drain", "watch"] {
        shell.says(&format!("node {verb} 9"), 1, "node 9 does not answer");
    }
    assert!(shell.json("cluster status")["nodes"].is_array());
    let mut watch = shell.command("node watch 3 --group far");
    let mut watch = Running::spawn(watch.stdout(Stdio::piped()));
    let event = Lines::of(watch.0.stdout.take().unwrap()).next().unwrap();
    let id = shell.group("far")["groupId"].to_string();
    assert!(event.contains(&id), "{event}");
}

fn delete_and_undelete(shell: &Shell) {
    shell.done("kv put --group bills a kept");
    shell.says(
        "group delete bills --confirm bills",
        0,
        "multiraft group undelete",
    );
    assert_eq!(shell.group("bills"), Value::Null);
    shell.says("group list --deleted", 0, "deleted, kept for");
    shell.done("group create bills");
    shell.done("group delete bills --confirm bills --now");
    shell.done("group undelete bills --name billing");
    assert_eq!(shell.done("kv get --group billing a"), "kept");
    shell.says("group delete billing --confirm billing --now", 0, "is gone");
    shell.says("group undelete billing", 1, "NOT_FOUND");
}

async fn lower_redundancy(shell: &Shell<'_>) {
    for line in ["group move orders --to 1", "group set orders --voters 1"] {
        shell.says(line, 0, "warning: group orders goes from 3 voters to 1");
        shell.awaits("top", "lowered its voters from 3 to 1").await;
        assert_eq!(shell.json("group manage orders")["groups"][0]["voters"], 3);
    }
}

fn decommission(shell: &Shell) {
    shell.says("group move orders --to 2,3,9", 1, "node 9");
    shell.says("group move orders --to 2,3,4", 0, "runs on the nodes 2 3 4");
    shell.says("node decommission 4", 1, "far: the group is pinned");
    shell.says("group manage far", 0, "managed by the planner");
    for _ in 0..2 {
        shell.says("node decommission 4", 0, "node 4 is retired");
    }
    assert_eq!(shell.group("far")["nodes"], json!([1, 2, 3]));
    assert_eq!(shell.done("kv get --group far a"), "1");
}
