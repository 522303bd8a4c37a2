//! Nodes that know each other by certificates of `multiraft certs`, or by a secret.

mod forwarding;
mod other_protocol;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use crate::support::{Process, wait};

fn multiraft(arguments: &[&str]) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    program.args(arguments).output().unwrap()
}

/// What a verb printed.
fn done(arguments: &[&str]) -> String {
    let output = multiraft(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Why a verb did nothing.
fn refused(arguments: &[&str]) -> String {
    let output = multiraft(arguments);
    assert!(!output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// The flags in what `certs` printed, from this word on.
fn flags(printed: &str, from: &str) -> Vec<String> {
    let (_, flags) = printed.split_once(from).unwrap();
    let words = flags.split_whitespace().filter(|word| *word != "\\");
    words.map(str::to_owned).collect()
}

/// Three nodes, and the flags of an operator.
struct Secure {
    nodes: Vec<Process>,
    operator: Vec<String>,
    certs: String,
    _dir: tempfile::TempDir,
}

impl Secure {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let certs = dir.path().join("certs").display().to_string();
        done(&["certs", "init", "--dir", &certs, "--cluster", "7"]);
        let operator = done(&[
            "certs",
            "client",
            "--dir",
            &certs,
            "--name",
            "multiraft-operator",
        ]);
        let node = |id: u32| {
            let name = id.to_string();
            let made = done(&["certs", "node", "--dir", &certs, "--node", &name]);
            let flags = flags(&made, &format!("multiraft serve --node {id}"));
            Process::spawn(id, dir.path().join(name), flags)
        };
        Self {
            nodes: (1..=3).map(node).collect(),
            operator: flags(&operator, "with:"),
            certs,
            _dir: dir,
        }
    }

    fn ask(&self, endpoint: &str, arguments: &[&str]) -> Output {
        let operator = self.operator.iter().map(String::as_str);
        let all = arguments.iter().copied().chain(operator);
        multiraft(&all.chain(["--endpoint", endpoint]).collect::<Vec<_>>())
    }

    /// Tries a verb until it does what it shall; a leader has to be elected first.
    fn done(&self, node: usize, arguments: &[&str]) -> String {
        let endpoint = format!("localhost:{}", self.nodes[node].api_port);
        let output = wait::until_blocking(&arguments.join(" "), || {
            let output = self.ask(&endpoint, arguments);
            wait::require(output.status.success(), output)
        });
        String::from_utf8(output.stdout).unwrap()
    }
}

#[test]
fn three_nodes_with_certificates_serve_and_survive_a_kill() {
    let mut cluster = Secure::start();
    for node in 0..3 {
        cluster.done(node, &["node", "status"]);
    }
    let port = |node: &Process| format!("localhost:{}", node.api_port);
    let all: Vec<String> = cluster.nodes.iter().map(port).collect();
    let created = cluster.ask(&all.join(","), &["group", "create", "orders"]);
    assert!(created.status.success(), "{created:?}");
    cluster.done(0, &["kv", "put", "--group", "orders", "colour", "blue"]);
    let read = ["kv", "get", "--group", "orders", "colour"];
    assert_eq!(cluster.done(2, &read), "blue");

    cluster.nodes[1].kill(); // SIGKILL
    cluster.done(0, &["kv", "put", "--group", "orders", "colour", "red"]);
    assert_eq!(cluster.done(2, &read), "red");
    cluster.nodes[1].start();
    assert_eq!(cluster.done(1, &read), "red");
    cluster.nodes[0].kill(); // now the one that was away is needed
    cluster.done(2, &["kv", "put", "--group", "orders", "colour", "green"]);
    assert_eq!(cluster.done(1, &read), "green");
    for node in &cluster.nodes {
        assert!(
            !node.log().contains("refused a connection"),
            "{}",
            node.log()
        );
    }

    // A client is no node, and a tenant has one group.
    let tenant = [
        "certs",
        "client",
        "--dir",
        &cluster.certs,
        "--name",
        "shop",
        "--host",
        "orders.localhost",
    ];
    let tenant = flags(&done(&tenant), "with:");
    let endpoint = port(&cluster.nodes[1]);
    let tenant: Vec<&str> = tenant.iter().map(String::as_str).collect();
    let at = [&tenant[..], &["--endpoint", &endpoint]].concat();
    assert_eq!(done(&[&read[..], &at].concat()), "green");
    assert!(refused(&[&["group", "list"], &at[..]].concat()).contains("PERMISSION_DENIED"));
}

#[test]
fn certificates_are_their_owners_and_never_written_over() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs").display().to_string();
    let node = ["certs", "node", "--dir", &certs, "--node", "1"];
    assert!(refused(&node).contains("certs init"));
    done(&["certs", "init", "--dir", &certs]);
    done(&node);
    let content = |file: &Path| (file.to_owned(), std::fs::read(file).unwrap());
    let files = || {
        let files = std::fs::read_dir(&certs).unwrap();
        let mut files: Vec<_> = files.map(|file| content(&file.unwrap().path())).collect();
        files.sort();
        files
    };
    let before = files();
    assert_eq!(before.len(), 9);
    assert_eq!(
        before[0],
        (Path::new(&certs).join(".gitignore"), b"*.key\n".into())
    );
    for (file, _) in &before {
        let mode = std::fs::metadata(file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{}", file.display());
    }
    assert!(refused(&["certs", "init", "--dir", &certs]).contains("ca.key is there already"));
    assert!(refused(&node).contains("node-1.key is there already"));
    assert_eq!(files(), before);
}

/// Starts a node that must not run, and says why it does not.
fn not_started(dir: &Path, arguments: &[&str]) -> String {
    let data = dir.join("data").display().to_string();
    let always = [
        "serve",
        "--node",
        "1",
        "--api-port",
        "0",
        "--raft-port",
        "0",
        "--data-dir",
        &data,
    ];
    refused(&[&always, arguments].concat())
}

#[test]
fn a_node_that_others_reach_needs_certificates_or_a_word() {
    let dir = tempfile::tempdir().unwrap();
    let everywhere = ["--raft-host", "0.0.0.0"];
    let reason = not_started(dir.path(), &everywhere);
    assert!(
        reason.contains("--peer-cert-file") && reason.contains("--insecure-peers"),
        "{reason}"
    );

    let reason = not_started(dir.path(), &["--insecure-peers"]);
    assert!(reason.contains("--cluster-secret-file"), "{reason}");
    let reason = not_started(dir.path(), &["--api-host", "0.0.0.0"]);
    assert!(reason.contains("--insecure-clients"), "{reason}");

    let secret = dir.path().join("secret").display().to_string();
    let with_secret = ["--cluster-secret-file", &secret];
    assert!(not_started(dir.path(), &with_secret).contains("secret"));
    std::fs::write(&secret, "too short\n").unwrap();
    assert!(not_started(dir.path(), &with_secret).contains("16 bytes"));
    std::fs::write(&secret, "of a good length, and random\n").unwrap();
    let reason = not_started(dir.path(), &[everywhere, with_secret].concat());
    assert!(reason.contains("--insecure-peers"), "{reason}");

    // Certificates of another node are found at the start, not by the others.
    let certs = dir.path().join("certs").display().to_string();
    done(&["certs", "init", "--dir", &certs]);
    let made = flags(
        &done(&["certs", "node", "--dir", &certs, "--node", "2"]),
        "--cluster-id 1",
    );
    let made: Vec<&str> = made.iter().map(String::as_str).collect();
    let reason = not_started(dir.path(), &made);
    assert!(reason.contains("multiraft://1/node/1"), "{reason}");
    let reason = not_started(dir.path(), &[&made[..], &["--insecure-peers"]].concat());
    assert!(reason.contains("cannot be used with"), "{reason}");

    // With the word it starts, and stops when it is told to.
    let insecure = [
        "--insecure-peers",
        "--api-host=0.0.0.0",
        "--insecure-clients",
    ];
    let flags = [&insecure[..], &everywhere, &with_secret].concat();
    let flags = flags.into_iter().map(str::to_owned).collect();
    Process::spawn(1, dir.path().join("data"), flags).until_logged("ready");
}
