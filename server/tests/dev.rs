//! `multiraft dev` as a newcomer uses it: start, paste what it prints, stop, start again.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{BootstrapRequest, GroupConfig};
use multiraft_server_client::address::parse_member;
use multiraft_tests_harness::{Running, Signal, free_base};

use crate::support::lines::Lines;

const PROGRAM: &str = env!("CARGO_BIN_EXE_multiraft");

struct Dev {
    child: Running,
    out: Lines,
    /// All until the events begin.
    greeting: String,
}

fn command(dir: &Path, base: u16) -> Command {
    let mut command = Command::new(PROGRAM);
    command
        .args(["dev", "--groups", "16", "--base-port", &base.to_string()])
        .arg("--data-dir")
        .arg(dir)
        .stderr(Stdio::null());
    command
}

impl Dev {
    fn start(dir: &Path, base: u16, more: &[&str]) -> Self {
        let mut command = command(dir, base);
        let mut child = Running::spawn(command.args(more).stdout(Stdio::piped()));
        let mut out = Lines::of(child.0.stdout.take().unwrap());
        let mut greeting = String::new();
        while !greeting.contains("What happens in it:") {
            let line = out.next();
            greeting += &line.unwrap_or_else(|| panic!("it ended: {greeting}"));
            greeting.push('\n');
        }
        Self {
            child,
            out,
            greeting,
        }
    }

    /// The commands that it says to try.
    fn printed_commands(&self) -> Vec<String> {
        let lines = self.greeting.lines().map(str::trim);
        lines
            .filter(|line| line.contains("--endpoint"))
            .map(str::to_owned)
            .collect()
    }

    /// Ctrl-C; what it still says.
    fn interrupt(mut self) -> String {
        self.child.signal(Signal::INT);
        let rest: String = self.out.by_ref().map(|line| line + "\n").collect();
        let status = self.child.ended();
        assert!(status.is_some_and(|status| status.success()), "{rest}");
        rest
    }
}

fn shell(line: &str) -> Output {
    Command::new("sh").args(["-c", line]).output().unwrap()
}

/// The first line of a command that goes on.
fn first_line(line: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec {line}")]);
    let mut child = Running::spawn(command.stdout(Stdio::piped()));
    Lines::of(child.0.stdout.take().unwrap()).next().unwrap()
}

fn out(output: &Output) -> String {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Starts a group at one node, which does not check the addresses of the members. Each member is a node id and a Raft port.
#[tokio::main(flavor = "current_thread")]
async fn bootstrap_at(api_port: u16, group_id: u32, members: [(u32, u16); 2]) {
    let members = members.map(|(id, port)| parse_member(&format!("{id}=127.0.0.1:{port}")));
    let members = members.map(Result::unwrap).into();
    let group = Some(GroupConfig { group_id, members });
    let node = NodeClient::connect(format!("http://127.0.0.1:{api_port}")).await;
    let request = BootstrapRequest { group };
    node.unwrap().bootstrap(request).await.unwrap();
}

#[test]
fn what_it_prints_works_as_printed_and_the_data_is_found_again() {
    let dir = tempfile::tempdir().unwrap();
    let (data, base) = (dir.path().join("data"), free_base());
    let dev = Dev::start(&data, base, &[]);
    assert!(
        dev.greeting.contains("16 of 16 groups have a leader"),
        "{}",
        dev.greeting
    );
    let other = command(&data, free_base()).arg("--fresh").output().unwrap();
    assert!(!other.status.success(), "it would delete what is in use");
    let commands = dev.printed_commands();
    let [own_port, put, get, create, put_far, list, watch] = &commands[..] else {
        panic!("{commands:?}")
    };
    out(&shell(put));
    assert_eq!(out(&shell(get)).trim(), "hello");
    let address = format!("127.0.0.1:{}", base + 51);
    assert!(own_port.contains(&address), "{own_port}");
    let at_own_port = get.replace(&format!("127.0.0.1:{}", base + 3), &address);
    assert_eq!(out(&shell(&at_own_port)).trim(), "hello");
    out(&shell(create));
    out(&shell(put_far));
    assert!(out(&shell(list)).contains("orders"));
    out(&shell(&put_far.replace("blue", "wrong")));
    let restore = format!(
        "group restore orders --revision 2 --replace --confirm orders --config {}/backup.toml",
        data.display()
    );
    out(&shell(&list.replace("group list", &restore)));
    let nodes = out(&shell(&list.replace("group list", "node list --json")));
    for zone in ["a", "b", "c"] {
        assert!(nodes.contains(&format!(r#""zone":"{zone}""#)), "{nodes}");
    }
    let first = first_line(watch);
    assert!(first.contains("MemberReady"), "{first}");
    // A group with a wrong address for node 2 does not look like another --base-port at the next start.
    let members = [(1, base + 101), (2, base + 2)];
    bootstrap_at(base + 1, 99, members);
    let rest = dev.interrupt();
    assert!(rest.ends_with("stopped; the same command finds all data again\n"));

    let again = Dev::start(&data, base, &[]);
    assert_eq!(out(&shell(get)).trim(), "hello");
    let get_far = put_far.replace("kv put", "kv get").replace(" blue", "");
    assert_eq!(out(&shell(&get_far)).trim(), "blue");
    again.interrupt();

    // Five of the same groups' ids would be other groups, and win.
    for (port, nodes, words) in [
        (base, "5", "--nodes 3".to_owned()),
        (base + 5, "3", format!("--base-port {base}")),
    ] {
        let mut other = command(&data, port);
        let other = other.args(["--nodes", nodes]).stderr(Stdio::piped());
        let said = other.output().unwrap();
        let said = String::from_utf8_lossy(&said.stderr);
        assert!(said.contains(&words), "{said}");
    }

    std::fs::write(data.join("mine.txt"), "not a node's").unwrap();
    let fresh = Dev::start(&data, base, &["--fresh"]);
    assert_eq!(shell(get).status.code(), Some(1), "nothing is there");
    fresh.interrupt();
    assert!(data.join("mine.txt").exists(), "only nodes are deleted");
}

#[test]
fn wrong_input_is_refused_with_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a file");
    std::fs::write(&file, "").unwrap();
    let file = file.to_str().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let below = (taken.local_addr().unwrap().port() - 1).to_string();
    let wrong = [
        (vec!["--nodes", "0"], "--nodes"),
        (vec!["--nodes", "100"], "--nodes"),
        (vec!["--groups", "many"], "--groups"),
        (vec!["--base-port", "65500"], "--base-port"),
        (vec!["--data-dir", file], "a file"),
        (vec!["--base-port", &below], "port"),
    ];
    for (arguments, words) in wrong {
        let output = Command::new(PROGRAM)
            .current_dir(dir.path())
            .arg("dev")
            .args(&arguments)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{arguments:?}");
        assert!(said.contains(words), "{arguments:?}: {said}");
    }
}
