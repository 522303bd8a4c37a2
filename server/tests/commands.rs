//! The command line as its users run it: each verb, for people and for scripts, and the metrics page.

mod documentation;
mod endpoints;
mod imports;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Output, Stdio};

use multiraft_tests_harness::{Running, free_ports};

use crate::support::lines::Lines;
use crate::support::process::program;
use crate::support::{Cluster, Process, put};

fn multiraft(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_multiraft"))
        .args(arguments)
        .output()
        .unwrap()
}

fn text(output: &Output) -> (String, String) {
    let read = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (read(&output.stdout), read(&output.stderr))
}

/// A verb at a node; what it printed.
fn at(node: &Process, arguments: &[&str]) -> String {
    let endpoint = format!("127.0.0.1:{}", node.api_port);
    let output = multiraft(&[arguments, &["--endpoint", &endpoint]].concat());
    let (out, error) = text(&output);
    assert!(output.status.success(), "{arguments:?}: {error}");
    out
}

/// The same with `--json`: one object a line.
fn json(node: &Process, arguments: &[&str]) -> serde_json::Value {
    let out = at(node, &[arguments, &["--json"]].concat());
    let line = out.lines().next().unwrap_or("{}");
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{arguments:?}: {error}: {out}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_verb_speaks_to_people_and_to_scripts() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.channel().await;
    let member = format!("1=127.0.0.1:{}", node.raft_port);
    at(node, &["group", "create", "1", "--member", &member]);
    json(node, &["group", "create", "1", "--member", &member]);
    put(node.channel().await, 1, "first", "1").await.unwrap(); // there is a leader now
    at(node, &["kv", "put", "a", "x y"]);
    let header = json(node, &["kv", "put", "b", "2"]);
    assert!(header.get("header").is_some(), "{header}");
    assert_eq!(at(node, &["kv", "get", "a"]).trim_end(), "x y");
    let got = json(node, &["kv", "get", "a"]);
    assert!(got.to_string().contains("kvs"), "{got}");
    let range = at(node, &["kv", "get"]);
    assert!(range.contains("first") && range.contains("x y"), "{range}");
    assert_eq!(json(node, &["kv", "get"])["count"], "3");
    at(node, &["kv", "del", "a"]);
    assert_eq!(json(node, &["kv", "del", "b"])["deleted"], "1");
    let status = at(node, &["node", "status"]);
    assert!(status.contains("127.0.0.1"), "{status}");
    assert_eq!(json(node, &["node", "status"])["groups"][0]["groupId"], 1);
    let endpoint = format!("127.0.0.1:{}", node.api_port);
    let missing = multiraft(&["kv", "get", "a", "--endpoint", &endpoint]);
    assert_eq!(missing.status.code(), Some(1));
    let nobody = multiraft(&["kv", "get", "a", "--endpoint", "127.0.0.1:1"]);
    assert!(text(&nobody).1.contains("try:"), "{:?}", text(&nobody));
}

/// All that the shell can pipe comes back byte for byte.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_go_in_and_out_byte_for_byte() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    cluster.bootstrap(1).await;
    put(node.channel().await, 1, "first", "1").await.unwrap(); // there is a leader now
    let endpoint = format!("127.0.0.1:{}", node.api_port);
    for value in [&b"\xff\x00\x1b[31m\\n"[..], b"a line\n", &vec![7; 300_000]] {
        let mut put = Command::new(env!("CARGO_BIN_EXE_multiraft"));
        put.args(["kv", "put", "key", "--endpoint", &endpoint]);
        let mut put = Running::spawn(put.stdin(Stdio::piped()).stdout(Stdio::null()));
        put.0.stdin.take().unwrap().write_all(value).unwrap();
        assert!(put.ended().is_some_and(|status| status.success()));
        let got = multiraft(&["kv", "get", "key", "--endpoint", &endpoint]);
        assert!(
            got.status.success() && got.stdout == value,
            "{:?}",
            text(&got)
        );
    }
    let listed = at(node, &["kv", "get", "f", "--prefix"]);
    assert_eq!(listed, "first\t1\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_replaces_no_file_unless_it_is_told_to() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    cluster.bootstrap(1).await;
    put(node.channel().await, 1, "key", "value").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    std::fs::write(&file, "the only one").unwrap();
    let endpoint = format!("127.0.0.1:{}", node.api_port);
    let export = ["group", "export", "1", file.to_str().unwrap()];
    let refused = multiraft(&[&export[..], &["--endpoint", &endpoint]].concat());
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused).1.contains("--force"), "{:?}", text(&refused));
    assert_eq!(std::fs::read(&file).unwrap(), b"the only one");
    at(node, &[&export[..], &["--force"]].concat());
    assert_eq!(std::fs::metadata(&file).unwrap().len() % 512, 32, "a hash");
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        1,
        "nothing else is left"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_prints_a_line_an_event() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.channel().await;
    cluster.bootstrap(1).await;
    let mut watch = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    watch.args(["node", "watch", "--json", "--endpoint"]);
    watch.arg(format!("127.0.0.1:{}", node.api_port));
    let mut watch = Running::spawn(watch.stdout(Stdio::piped()));
    let first = Lines::of(watch.0.stdout.take().unwrap()).next().unwrap();
    let event: serde_json::Value = serde_json::from_str(&first).unwrap();
    assert!(event.get("memberReady").is_some(), "{event}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_of_a_stopped_node_is_inspected_and_verified() {
    let mut cluster = Cluster::start(1);
    cluster.bootstrap(1).await;
    let node = &mut cluster.nodes[0];
    put(node.channel().await, 1, "k", "v").await.unwrap();
    let dir = node.data_dir.join("log");
    let dir = dir.to_str().unwrap();
    let held = multiraft(&["log", "inspect", dir]);
    assert!(text(&held).1.contains("LOCK"), "{:?}", text(&held));
    node.kill();
    let (tables, _) = text(&multiraft(&["log", "inspect", dir]));
    assert!(
        tables.contains("SEGMENT") && tables.contains("GROUP"),
        "{tables}"
    );
    let (report, _) = text(&multiraft(&["log", "inspect", dir, "--json"]));
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert_eq!(report["groups"][0]["group"], 1);
    assert_eq!(report["segments"][0]["pinned_by"]["group"], 1);
    let data_dir = node.data_dir.to_str().unwrap();
    let (lines, _) = text(&multiraft(&["log", "dump", data_dir]));
    let last = report["groups"][0]["last"].to_string();
    assert!(
        lines.contains(&format!("group 1 index {last} term")),
        "{lines}"
    );
    let one = [
        "log", "dump", dir, "--group", "1", "--from", &last, "--to", &last,
    ];
    let (entry, _) = text(&multiraft(&[&one[..], &["--json"]].concat()));
    let entry: serde_json::Value = serde_json::from_str(&entry).unwrap();
    assert_eq!(entry["index"], report["groups"][0]["last"]);
    assert!(lines.contains("normal"), "the put: {lines}");
    let beyond = multiraft(&["log", "dump", dir, "--group", "1", "--to", "999"]);
    assert!(
        text(&beyond).1.contains("not in the log"),
        "{:?}",
        text(&beyond)
    );
    let other = multiraft(&["log", "dump", dir, "--group", "9"]);
    assert!(
        text(&other).1.contains("group 9 is not"),
        "{:?}",
        text(&other)
    );
    let verified = multiraft(&["log", "verify", dir]);
    assert!(verified.status.success() && text(&verified).0.contains("ok: no damage"));
    damage(&node.data_dir.join("log"));
    let broken = multiraft(&["log", "verify", dir]);
    assert_eq!(broken.status.code(), Some(1), "{:?}", text(&broken));
    let (found, error) = text(&broken);
    assert!(
        found.contains("damaged: segment") && error.contains("places"),
        "{found}{error}"
    );
    let json = multiraft(&["log", "verify", dir, "--json"]);
    assert!(
        text(&json).0.contains("\"problems\":[{"),
        "{:?}",
        text(&json)
    );
    let nothing = multiraft(&["log", "verify", "/"]);
    assert!(
        text(&nothing).1.contains("not a log directory"),
        "{:?}",
        text(&nothing)
    );
}

/// A bit of the first batch of the oldest segment rots.
fn damage(dir: &std::path::Path) {
    let files = std::fs::read_dir(dir).unwrap();
    let mut segments: Vec<_> = files
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|end| end == "seg"))
        .filter(|path| {
            !path
                .file_name()
                .unwrap()
                .to_str()
                .unwrap()
                .starts_with("spare")
        })
        .collect();
    segments.sort();
    let mut bytes = std::fs::read(&segments[0]).unwrap();
    bytes[70] ^= 1;
    std::fs::write(&segments[0], bytes).unwrap();
}

/// The file says one directory, the environment another; the environment says one API port, the flag
/// another.
#[test]
fn the_environment_beats_the_file_and_flags_beat_the_environment() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("c.json");
    let (in_file, in_environment) = (dir.path().join("file"), dir.path().join("environment"));
    let settings = serde_json::json!({ "dataDir": in_file, "electionTimeout": "5s" });
    std::fs::write(&file, settings.to_string()).unwrap();
    let ports = free_ports(3);
    let mut serve = program();
    serve
        .args(["serve", "--api-port", &ports[0].to_string()])
        .env("MULTIRAFT_CONFIG", &file)
        .env("MULTIRAFT_NODE", "9")
        .env("MULTIRAFT_DATA_DIR", &in_environment)
        .env("MULTIRAFT_API_PORT", ports[1].to_string())
        .env("MULTIRAFT_RAFT_PORT", ports[2].to_string())
        .stderr(Stdio::piped());
    let mut serve = Running::spawn(&mut serve);
    let mut log = Lines::of(serve.0.stderr.take().unwrap());
    assert!(log.any(|line| line.contains("ready")));
    let endpoint = format!("127.0.0.1:{}", ports[0]);
    let (status, error) = text(&multiraft(&[
        "node",
        "status",
        "--json",
        "--endpoint",
        &endpoint,
    ]));
    drop(serve);
    let status: serde_json::Value = serde_json::from_str(&status).expect(&error);
    assert_eq!(status["nodeId"], 9);
    assert_eq!(status["raftAddress"], format!("127.0.0.1:{}", ports[2]));
    assert_eq!(status["dataDir"], in_environment.to_str().unwrap());
    assert!(!in_file.exists());

    std::fs::write(&file, "{").unwrap(); // the file that the environment names is read
    let broken = Command::new(env!("CARGO_BIN_EXE_multiraft"))
        .args(["serve", "--node", "9"])
        .env("MULTIRAFT_CONFIG", &file)
        .output()
        .unwrap();
    assert!(text(&broken).1.contains("c.json"), "{:?}", text(&broken));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_metrics_page_counts_what_happened() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    cluster.bootstrap(1).await;
    for n in 0..10 {
        put(node.channel().await, 1, "k", &n.to_string())
            .await
            .unwrap();
    }
    let mut page = String::new();
    let mut stream = TcpStream::connect(("127.0.0.1", node.metrics_port)).unwrap();
    let request = "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_to_string(&mut page).unwrap();
    let value = |name: &str| {
        let lines = page.lines().filter(|l| l.starts_with(name));
        let values = lines.filter_map(|l| l.rsplit(' ').next()?.parse::<f64>().ok());
        values.reduce(f64::max).unwrap_or(-1.0)
    };
    for (name, least) in [
        ("multiraft_groups ", 1.0),
        ("multiraft_groups_bytes", 10.0),
        ("multiraft_build_info", 1.0),
        ("multiraft_log_fsyncs_total", 10.0),
        ("multiraft_log_fsync_seconds_count", 10.0),
        ("multiraft_log_batch_bytes_count", 10.0),
        ("multiraft_log_appends_per_fsync_count", 10.0),
        ("multiraft_engine_proposals_total", 10.0),
        ("multiraft_engine_committed_entries_total", 10.0),
        ("multiraft_engine_applied_entries_total", 10.0),
        ("multiraft_engine_leader_changes_total", 1.0),
    ] {
        assert!(value(name) >= least, "{name} is {}\n{page}", value(name));
    }
}
