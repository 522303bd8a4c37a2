//! Checks the store with the test kit, and runs the service in several processes under `kill -9`.
#![allow(clippy::unwrap_used, reason = "a test may stop where it stands")]
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the clients block on sockets"
)]

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command as Program};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use multiraft::machine::GroupId;
use multiraft::testkit::{Simulation, check_state_machine, simulate};

use crate::GROUPS;
use crate::store::{Command, Store};

/// The environment variable that makes the test's executable a node. It holds the node's arguments, one on each line.
const ARGUMENTS: &str = "SHARDED_KV_ARGUMENTS";
/// A step that takes this long has hung.
const PATIENCE: Duration = Duration::from_secs(240);
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

fn open(dir: &Path) -> Store {
    Store::open(dir).unwrap()
}

fn inspect(store: &Store, group: GroupId) -> Vec<Option<Vec<u8>>> {
    let value = |key| store.get(group.0, key).unwrap().1;
    KEYS.map(value).to_vec()
}

#[test]
fn the_store_keeps_the_rules() {
    let (set, append) = (Command::Set, Command::Append);
    let commands = [
        set.encode("a", b"1"),
        append.encode("a", b"2"),
        b"nonsense".to_vec(),
        append.encode("b", b"3"),
    ];
    check_state_machine(open, inspect, &commands);
}

#[test]
fn replicas_agree_through_simulated_faults() {
    let workload = |_, random: u64| {
        let [key, byte, ..] = random.to_le_bytes();
        Command::Append.encode(KEYS[usize::from(key) % KEYS.len()], &[byte])
    };
    let simulation = Simulation {
        ticks: 200,
        ..Simulation::new(1)
    };
    simulate(simulation, open, inspect, workload).unwrap();
}

/// Returns a loopback address that belongs to this process, so that no other test can take the port of a killed node.
fn own_address(port: u32) -> String {
    let host = Ipv4Addr::from(0x7f80_0000 | std::process::id());
    format!("{host}:{port}")
}

/// Sends one request, and returns the body of a successful response.
fn request(node: u32, line: &str, body: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(own_address(8000 + node))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let length = body.len();
    let text = format!("{line} HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(text.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    match response.split_once("\r\n\r\n") {
        Some((head, body))
            if head.starts_with("HTTP/1.0 200")
                && head.contains(&format!("content-length: {}\r", body.len())) =>
        {
            Ok(body.to_owned())
        }
        _ => Err(io::Error::other(response)),
    }
}

/// Repeats `attempt` until it succeeds.
fn eventually<T>(mut attempt: impl FnMut() -> io::Result<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt() {
            Ok(result) => return result,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        thread::sleep(Duration::from_millis(10));
    }
}

/// Appends `1,`, `2,` and so on to a key until `stop` is set. Each attempt goes to the next node. Returns the expected value.
fn append_numbers(key: &str, acknowledged: &AtomicU64, stop: &AtomicBool) -> String {
    let mut nodes = (1..=5).cycle();
    let mut post = |path: &str, body: &str| {
        eventually(|| request(nodes.next().unwrap(), &format!("POST {path}"), body))
    };
    let sessions = format!("/keys/{key}/sessions");
    let session = post(&sessions, "");
    let mut expected = String::new();
    for sequence in (1..).take_while(|_| !stop.load(SeqCst)) {
        let (path, suffix) = (
            format!("{sessions}/{session}/{sequence}"),
            format!("{sequence},"),
        );
        expected += &suffix;
        // Each third response counts as lost, so that another node gets the same request.
        for _ in 0..=u32::from(sequence % 3 == 0) {
            assert_eq!(post(&path, &suffix), expected.len().to_string(), "{path}");
        }
        acknowledged.fetch_add(1, SeqCst);
    }
    expected
}

/// The processes of the nodes. Dropping the cluster kills them, and stops the clients.
struct Cluster<'a> {
    dir: &'a Path,
    processes: BTreeMap<u32, Child>,
    stop: &'a AtomicBool,
}

impl Cluster<'_> {
    /// Starts a node. The nodes 1 to 3 create the groups, and later ones join them.
    fn start(&mut self, id: u32) {
        let (mode, ids) = match id {
            1..=3 => ("create", [1, 2, 3]),
            _ => ("join", [2, 3, id]),
        };
        let members = ids.map(|id| format!("{id}={}", own_address(5000 + id)));
        let (http_address, members) = (own_address(8000 + id), members.join("\n"));
        let child = Program::new(std::env::current_exe().unwrap())
            .args(["--exact", "tests::each_acknowledged_write_is_there_once"])
            .arg("--nocapture")
            .env(
                ARGUMENTS,
                format!("{id}\n{id}\n{http_address}\n{mode}\n{members}"),
            )
            .current_dir(self.dir)
            .stdout(std::process::Stdio::null())
            .spawn();
        self.processes.insert(id, child.unwrap());
    }

    /// Sends SIGKILL.
    fn kill(&mut self, id: u32) {
        let mut child = self.processes.remove(&id).unwrap();
        let ended = child.try_wait().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(
            ended.is_none() || thread::panicking(),
            "node {id} has ended by itself: {ended:?}"
        );
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        self.stop.store(true, SeqCst);
        while let Some(&id) = self.processes.keys().next() {
            self.kill(id);
        }
    }
}

/// Kills each node in turn and then all at once, adds a node, and replaces a dead one. `progress` waits for writes to all keys.
fn inject_faults(cluster: &mut Cluster, progress: impl Fn()) {
    for victims in [&[1][..], &[2], &[3], &[1, 2, 3]] {
        progress();
        for &id in victims {
            cluster.kill(id);
        }
        if victims.len() == 1 {
            progress();
        }
        for &id in victims {
            cluster.start(id);
        }
    }
    cluster.start(4);
    eventually(|| request(4, "GET /status", "")); // a node serves once it has joined
    progress();
    cluster.kill(1);
    eventually(|| request(2, "DELETE /members/1", ""));
    cluster.start(5);
    eventually(|| request(5, "GET /status", ""));
    // Both new nodes are needed for the quorum now.
    cluster.kill(2);
    progress();
    cluster.start(2);
}

#[test]
fn each_acknowledged_write_is_there_once() {
    if let Ok(arguments) = std::env::var(ARGUMENTS) {
        let words: Vec<String> = arguments.lines().map(str::to_owned).collect();
        return crate::run(&words).unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let (counts, stop) = (KEYS.map(|_| AtomicU64::new(0)), &AtomicBool::new(false));
    let progress = || {
        for count in &counts {
            let goal = count.load(SeqCst) + 10;
            let stalled = || io::Error::other("no write is acknowledged");
            eventually(|| {
                (count.load(SeqCst) >= goal)
                    .then_some(())
                    .ok_or_else(stalled)
            });
        }
    };
    thread::scope(|scope| {
        let mut cluster = Cluster {
            dir: dir.path(),
            processes: BTreeMap::new(),
            stop,
        };
        (1..=3).for_each(|id| cluster.start(id));
        let spawn = |(key, count)| (key, scope.spawn(move || append_numbers(key, count, stop)));
        let clients: Vec<_> = KEYS.into_iter().zip(&counts).map(spawn).collect();
        inject_faults(&mut cluster, progress);
        stop.store(true, SeqCst);

        for (key, client) in clients {
            let expected = client.join().unwrap();
            for node in 2..=5 {
                let value = eventually(|| request(node, &format!("GET /keys/{key}"), ""));
                assert_eq!(value, expected, "key {key} at node {node}");
            }
        }
        let status = request(5, "GET /status", "").unwrap();
        let complete_groups = status.matches("members [2, 3, 4, 5]").count();
        assert_eq!(complete_groups, GROUPS as usize, "{status}");
        let metrics = request(5, "GET /metrics", "").unwrap();
        assert!(metrics.contains("multiraft_engine_fenced 0"), "{metrics}");
    });
}
