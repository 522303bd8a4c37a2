//! The 21 subcommands of the first release, each with that release's flags, text and JSON.

use std::process::{Command, Stdio};

use multiraft_tests_harness::{Running, free_ports};
use serde_json::{Value, json};

use super::imports::LEGACY;
use super::text;
use crate::support::cli::{member, multiraft, until};
use crate::support::lines::Lines;
use crate::support::load::put_soon;
use crate::support::{Cluster, Process};

const ALIASES: &str = "bootstrap join leave transfer add promote demote remove snapshot compact drain decommission \
    recover-quorum export import watch status put get del range";

fn address(node: &Process) -> String {
    format!("127.0.0.1:{}", node.api_port)
}

/// The standard output of a command line that must succeed.
fn out(endpoints: &str, line: &str) -> String {
    let line = format!("{line} --endpoint {endpoints} --timeout 60s");
    let output = super::multiraft(&line.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {:?}", text(&output));
    text(&output).0
}

fn json(endpoints: &str, line: &str) -> Value {
    serde_json::from_str(&out(endpoints, &format!("{line} --json"))).unwrap()
}

/// The text with each number replaced by N.
fn shape(text: &str) -> String {
    let words = text.trim_end().split(' ');
    let words = words.map(|word| word.parse::<u64>().map_or(word, |_| "N"));
    words.collect::<Vec<_>>().join(" ")
}

/// The sorted field names of an object.
fn fields(object: &Value) -> String {
    let mut names: Vec<_> = object.as_object().unwrap().keys().cloned().collect();
    names.sort();
    names.join(" ")
}

#[test]
fn aliases_are_hidden_and_name_their_replacement() {
    let (help, _) = text(&super::multiraft(&["--help"]));
    assert!(help.starts_with("A storage node"), "{help}");
    let listed: Vec<_> = help
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    assert!(listed.contains(&"kv"), "{help}");
    assert_eq!(ALIASES.split(' ').count(), 21);
    for alias in ALIASES.split(' ') {
        assert!(!listed.contains(&alias), "{alias}: {help}");
        let (own, _) = text(&super::multiraft(&[alias, "--help"]));
        assert!(own.starts_with("Replaced by `"), "{alias}: {own}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_get_range_and_del() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].restart_with(&["--default-group=5"]); // the aliases default to group 1
    cluster.bootstrap(1).await;
    let at = &address(&cluster.nodes[0]);
    assert_eq!(out(at, "put a 1"), "OK, revision 2\n");
    assert_eq!(json(at, "put b \x1b --group 1")["header"]["revision"], "3");
    out(at, "put ca 3");

    assert_eq!(out(at, "get a"), "1\n");
    assert_eq!(out(at, "get b"), "\\u{1b}\n");
    assert_eq!(json(at, "get a")["kvs"][0]["value"], "MQ==");
    let missing = super::multiraft(&["get", "z", "--endpoint", at]);
    assert_eq!(missing.status.code(), Some(1));
    assert!(text(&missing).1.contains("there is no key z in group 1"));

    assert_eq!(out(at, "range"), "a\t1\nb\t\\u{1b}\nca\t3\n");
    assert_eq!(out(at, "range b --keys-only"), "b\nca\n");
    assert_eq!(out(at, "range a b --serializable"), "a\t1\n");
    assert_eq!(out(at, "range c --prefix"), "ca\t3\n");
    assert_eq!(out(at, "range --rev 3 --count-only"), "2\n");
    assert_eq!(out(at, "range z"), "");
    assert_eq!(
        fields(&json(at, "range --limit 1")),
        "count header kvs more"
    );

    assert_eq!(out(at, "del a c"), "deleted 2\n");
    assert_eq!(json(at, "del c --prefix")["deleted"], "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_join_leave_add_promote_demote_remove_transfer_drain_and_decommission() {
    let cluster = Cluster::start(3);
    let [a, b, c] = &[0, 1, 2].map(|at| address(&cluster.nodes[at]));
    let [one, two, three] = [0, 1, 2].map(|at| member(&cluster.nodes[at]));
    let both = &format!("{a},{b}");
    let bootstrap = format!("bootstrap --group 7 {one} {two}");
    assert_eq!(
        out(both, &bootstrap),
        format!("group 7 runs at {a}\ngroup 7 runs at {b}\n")
    );
    assert_eq!(out(both, &format!("{bootstrap} --json")), "{}\n{}\n");
    put_soon(&cluster.nodes[0], 7, "key", "value").await;

    let join = format!("join --group 7 {one} {three}:observer");
    assert_eq!(out(c, &join), "joined group 7\n");
    assert_eq!(json(c, &join), json!({}));
    let add = format!("add --group 7 --new {c} --role observer");
    assert_eq!(out(a, &add), "node 3 is in group 7\n");
    assert_eq!(json(a, &add), json!({}));
    for (verb, members) in [
        ("promote", "1 2 3"),
        ("demote", "1 2 3:observer"),
        ("remove", "1 2"),
    ] {
        let line = format!("{verb} --group 7 --node 3");
        assert_eq!(
            out(a, &line),
            format!("the members of group 7 are {members}\n")
        );
        assert_eq!(
            fields(&json(a, &line)["members"][0]),
            "host nodeId port role"
        );
    }

    let transfer = "transfer --group 7 --to 2";
    assert_eq!(shape(&out(b, transfer)), "node N leads group N in term N");
    assert_eq!(fields(&json(b, transfer)), "term");
    // A command about one node uses the first reachable endpoint.
    let b_first = &format!("127.0.0.1:{},{b},{a}", free_ports(1)[0]);
    assert_eq!(out(b_first, "drain"), "handed over 1 group\n");
    assert_eq!(json(c, "drain"), json!({}));

    let text = out(both, "decommission 2");
    assert_eq!(
        text,
        "the members of group 7 are 1\nnode 2 was taken out of 1 group\n"
    );
    assert_eq!(out(a, "decommission 2 --json"), "");
    assert_eq!(out(a, "leave --group 7"), "left group 7\n");
    assert_eq!(json(a, "leave --group 7"), json!({}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_export_snapshot_compact_status_and_watch() {
    let cluster = Cluster::start(1);
    let at = &address(&cluster.nodes[0]);
    let text = out(at, &format!("import {LEGACY} --group 1"));
    let runs = format!("group 1 runs at {at} with the state of {LEGACY}, sha256 ");
    assert_eq!(text.strip_prefix(&runs).map(str::len), Some(65), "{text}");
    let imported = json(at, &format!("import {LEGACY} --group 2"));
    assert_eq!(
        (&*fields(&imported), &imported["index"]),
        ("index sha256", &json!("12"))
    );

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    let export = format!("export {file} --group 1");
    let text = out(at, &export);
    let wrote = text.strip_prefix(&format!("wrote group 1 to {file}: "));
    let hash = wrote.and_then(|rest| rest.split_once(" KiB, sha256 "));
    assert_eq!(hash.map(|(_, hash)| hash.len()), Some(65), "{text}");
    let exported = json(at, &export); // it replaces the file
    assert_eq!(fields(&exported), "bytes sha256");
    let imported = json(at, &format!("import {file} --group 3"));
    assert_eq!(imported["sha256"], exported["sha256"]);

    let (snapshot, compact) = ("snapshot --group 1", "compact --group 1");
    assert_eq!(
        shape(&out(at, snapshot)),
        "the snapshot of group N covers entry N"
    );
    assert_eq!(fields(&json(at, snapshot)), "index");
    assert_eq!(
        shape(&out(at, compact)),
        "the log of group N begins with entry N"
    );
    assert_eq!(fields(&json(at, compact)), "firstIndex");

    let status = out(at, "status --group 1 --group 3");
    let rows = status.lines().filter(|line| line.starts_with('│'));
    let rows = rows.map(|row| row.replace(['│', '┆', ' '], ""));
    let rows: Vec<_> = rows.collect();
    assert_eq!(rows.len(), 5, "{status}");
    assert_eq!(
        rows[0],
        "nodeversionclusterAPIRaftdatagroupsleadspeersuplogfree"
    );
    assert_eq!(
        rows[2],
        "groupnoderoleleadertermcommittedappliedbehindlogsizesnapshotmembers"
    );
    assert!(rows[4].starts_with("31leader1"), "{status}");
    let expected = "apiAddress clusterId dataDir groups incarnation log nodeId raftAddress version";
    assert_eq!(fields(&json(at, "status")), expected);

    for (flags, expected) in [(&[][..], "MemberReady"), (&["--json"], "\"memberReady\"")] {
        let mut watch = Command::new(env!("CARGO_BIN_EXE_multiraft"));
        watch.args([
            "watch",
            "--group=2",
            "--kind=MemberReady",
            "--since=10m",
            "--endpoint",
            at,
        ]);
        let mut watch = Running::spawn(watch.args(flags).stdout(Stdio::piped()));
        let first = Lines::of(watch.0.stdout.take().unwrap()).next().unwrap();
        assert!(first.contains(expected), "{first}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_quorum() {
    let mut cluster = Cluster::start(2);
    for group in [1, 2] {
        cluster.bootstrap(group).await;
        put_soon(&cluster.nodes[0], group, "key", "value").await;
    }
    cluster.nodes[1].kill();
    let node = &cluster.nodes[0];
    for (group, flags, expected) in [
        ("1", &[][..], "node 1 leads group 1 in term "),
        ("2", &["--json"], "\"members\":[{\"nodeId\":1,"),
    ] {
        let recover = ["recover-quorum", group, "--survivors", "1"];
        // The code changes if the survivor's state does between the plan and the confirmation.
        until("the plan is confirmed", || {
            let (_, plan) = multiraft(&[node], &recover);
            let confirm = ["--confirm", plan.trim_end().rsplit(' ').next().unwrap()];
            let (is_done, text) = multiraft(&[node], &[&recover, &confirm[..], flags].concat());
            (is_done && text.contains(expected), text)
        })
        .await;
    }
}
