//! The nodes: processes that run `multiraft serve`, each with a loopback address, a directory and a log file of its own.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role;
use multiraft_transport::credentials::SEAT_STRIDE;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};

use super::cgroup::MemoryCgroup;

const API_PORT: u16 = 7401;
const RAFT_PORT: u16 = 7501;
/// What the nodes tell: also of connections, and of messages and changes that are refused.
const LOG_LEVEL: &str = "info,multiraft_engine=debug,multiraft_transport=debug";
/// Segments fill and are reused within a short history.
const SMALL_LOG: [&str; 4] = ["--segment-size", "1MiB", "--spare-segments", "2"];
/// How long a connection to a node may take.
const CONNECT: Duration = Duration::from_secs(1);

/// A node, running or not.
pub struct Node {
    /// The number of its machine, which is also its first id.
    pub id: u32,
    /// Its present id.
    present_id: AtomicU32,
    /// The addresses for `--join`, if the cluster has a directory, and whether the next start names them.
    join: (Option<String>, AtomicBool),
    /// The way to its API.
    pub channel: Channel,
    program: PathBuf,
    /// Its own loopback address.
    pub host: Ipv4Addr,
    /// Where its peers reach it.
    pub advertised: SocketAddr,
    /// Its zone, if the cluster has a directory.
    pub zone: u32,
    /// Whether it starts with `--seat`, and gets its id from the directory.
    pub is_seat: bool,
    /// The flags of `serve` beside its identity, addresses and log level.
    pub flags: Vec<OsString>,
    /// Additions to its environment.
    pub environment: Vec<(&'static str, OsString)>,
    /// The limit of its memory.
    pub cgroup: Option<MemoryCgroup>,
    /// All that it stores.
    pub data_dir: PathBuf,
    /// What it says, over all its starts.
    pub log: PathBuf,
    state: Mutex<State>,
}

enum State {
    Down,
    Running(Child),
    Paused(Child),
    /// It was told to stop, and has not ended yet.
    Stopping(Child),
}

/// What came of a SIGTERM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    /// The process ended.
    Ended(ExitStatus),
    /// It did not end in time.
    TooLate,
    /// None ran, or another fault ended it.
    Otherwise,
}

/// The address of a node of a cluster of this process: no other process listens there, and outgoing connections are
/// given none of its ports.
pub fn host(cluster: u32, node: u32) -> Ipv4Addr {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let [_, _, _, cluster] = cluster.to_be_bytes();
    let [_, _, _, node] = node.to_be_bytes();
    // 127.0.0.1 is left to others, and so is the first block: 127.128-255.
    Ipv4Addr::new(127, 128 | high, low, cluster % 32 * 8 + node)
}

/// The machine on which a node runs or ran.
pub fn machine_of(node_id: u32) -> u32 {
    node_id % SEAT_STRIDE
}

/// Where a node listens for Raft.
pub fn raft_address(host: Ipv4Addr) -> SocketAddr {
    (host, RAFT_PORT).into()
}

impl Node {
    /// A node that was never started.
    ///
    /// # Errors
    /// Its address is none.
    pub fn new(
        id: u32,
        program: &Path,
        host: Ipv4Addr,
        advertised: SocketAddr,
        dir: &Path,
    ) -> Result<Self, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("http://{host}:{API_PORT}"))?;
        Ok(Self {
            id,
            present_id: id.into(),
            join: Default::default(),
            channel: endpoint.connect_timeout(CONNECT).connect_lazy(),
            program: program.to_owned(),
            host,
            advertised,
            zone: id % 3,
            is_seat: false,
            flags: SMALL_LOG.map(OsString::from).into(),
            environment: Vec::new(),
            cgroup: None,
            data_dir: dir.join(format!("node-{id}")),
            log: dir.join(format!("node-{id}.log")),
            state: Mutex::new(State::Down),
        })
    }

    /// Makes it a node of a cluster with a directory. A founder is adopted, and the others ask these peers.
    pub fn join<'a>(&mut self, peers: impl Iterator<Item = &'a SocketAddr>, is_founder: bool) {
        let others = peers.filter(|peer| **peer != self.advertised);
        let others: Vec<String> = others.map(ToString::to_string).collect();
        self.join = (Some(others.join(",")), (!is_founder).into());
    }

    /// The address of its API.
    pub fn api_address(&self) -> SocketAddr {
        (self.host, API_PORT).into()
    }

    /// A connection to its API with TLS, which opens at its first use.
    pub fn connect(&self, tls: ClientTlsConfig) -> Result<Channel, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("https://{}", self.api_address()))?;
        Ok(endpoint.tls_config(tls)?.connect_lazy())
    }

    /// Its process, if it runs.
    pub fn pid(&self) -> Option<Pid> {
        let State::Running(child) = &*self.state.lock() else {
            return None;
        };
        Some(Pid::from_child(child))
    }

    /// Its present id.
    pub fn node_id(&self) -> u32 {
        self.present_id.load(Ordering::Relaxed)
    }

    /// Starts it with an empty disk: under a new id that asks to be enrolled, or else under the old one that does not.
    ///
    /// # Errors
    /// The data cannot be removed, or the program cannot be started.
    pub fn wipe(&self, is_new: bool) -> io::Result<()> {
        let mut state = self.state.lock();
        end_any(std::mem::replace(&mut *state, State::Down));
        // The directory itself may be a mount point.
        if self.data_dir.exists() {
            for entry in std::fs::read_dir(&self.data_dir)? {
                let path = entry?.path();
                if path.is_dir() {
                    std::fs::remove_dir_all(path)?;
                } else {
                    std::fs::remove_file(path)?;
                }
            }
        }
        self.join.1.store(is_new, Ordering::Relaxed);
        if is_new {
            self.present_id.fetch_add(SEAT_STRIDE, Ordering::Relaxed);
        }
        drop(state);
        self.start()
    }

    /// Starts it, unless it runs.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if matches!(*state, State::Down) {
            let log = OpenOptions::new()
                .create(true)
                .append(true)
                .open(&self.log)?;
            *state = State::Running(self.command(log).spawn()?);
        }
        Ok(())
    }

    fn command(&self, log: File) -> Command {
        let host = self.host.to_string();
        let (flag, id) = if self.is_seat {
            ("--seat", self.id)
        } else {
            ("--node", self.node_id())
        };
        let mut command = match &self.cgroup {
            Some(cgroup) => cgroup.command(&self.program),
            None => Command::new(&self.program),
        };
        command
            .arg("serve")
            .args([flag, &id.to_string()])
            .args(["--api-host", &host, "--api-port", &API_PORT.to_string()])
            .args(["--raft-host", &host, "--raft-port", &RAFT_PORT.to_string()])
            .args(["--raft-advertise", &self.advertised.to_string()])
            .args(&self.flags)
            .envs(self.environment.iter().cloned())
            .args(["--log-level", LOG_LEVEL])
            .arg("--data-dir")
            .arg(&self.data_dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        if let (Some(peers), joins) = &self.join {
            command.args(["--zone", &format!("zone-{}", self.zone)]);
            if joins.load(Ordering::Relaxed) {
                command.args(["--join", peers]);
                command.args(self.is_seat.then_some("--wait-for-cluster"));
            }
        }
        command
    }

    /// SIGKILL; returns whether there was a process.
    pub fn kill(&self) -> bool {
        end_any(std::mem::replace(&mut *self.state.lock(), State::Down))
    }

    /// SIGTERM, if it runs; returns how the process ended. One that takes longer than `patience` is killed.
    pub async fn stop(&self, patience: Duration) -> Stopped {
        {
            let mut state = self.state.lock();
            match std::mem::replace(&mut *state, State::Down) {
                State::Running(child) => {
                    signal(&child, Signal::TERM);
                    *state = State::Stopping(child);
                }
                other => {
                    *state = other;
                    return Stopped::Otherwise;
                }
            }
        }
        let began = tokio::time::Instant::now();
        while began.elapsed() < patience {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let mut state = self.state.lock();
            let State::Stopping(child) = &mut *state else {
                return Stopped::Otherwise; // somebody killed it
            };
            if let Ok(Some(status)) = child.try_wait() {
                *state = State::Down;
                return Stopped::Ended(status);
            }
        }
        self.kill();
        Stopped::TooLate
    }

    /// SIGSTOP; returns whether it ran.
    pub fn pause(&self) -> bool {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, State::Down) {
            State::Running(child) => {
                signal(&child, Signal::STOP);
                *state = State::Paused(child);
                true
            }
            other => {
                *state = other;
                false
            }
        }
    }

    /// Pauses it, and returns when none of its threads can change a file.
    pub fn freeze(&self) -> io::Result<()> {
        if let Some(pid) = self.pid()
            && self.pause()
        {
            let changes = WaitIdOptions::STOPPED | WaitIdOptions::EXITED;
            waitid(WaitId::Pid(pid), changes | WaitIdOptions::NOWAIT)?;
        }
        Ok(())
    }

    /// SIGCONT, if it is paused.
    pub fn resume(&self) {
        let mut state = self.state.lock();
        *state = match std::mem::replace(&mut *state, State::Down) {
            State::Paused(child) => {
                signal(&child, Signal::CONT);
                State::Running(child)
            }
            other => other,
        };
    }

    /// How it ended, if it did so by itself since the last call. It can be started again then.
    pub fn take_end(&self) -> Option<ExitStatus> {
        let mut state = self.state.lock();
        let (State::Running(child) | State::Paused(child)) = &mut *state else {
            return None;
        };
        let status = child.try_wait().ok().flatten()?;
        *state = State::Down;
        Some(status)
    }

    /// A voter with this id on its machine.
    pub fn member(&self, node_id: u32) -> MemberConfig {
        MemberConfig {
            node_id,
            host: self.advertised.ip().to_string(),
            port: i32::from(self.advertised.port()),
            role: Role::Member.into(),
        }
    }
}

fn signal(child: &Child, signal: Signal) {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    if let Some(Err(error)) = pid.map(|pid| kill_process(pid, signal)) {
        eprintln!("process {}: {error}", child.id()); // it has ended by itself: `take_end` tells
    }
}

/// Returns whether there was a process.
fn end_any(state: State) -> bool {
    let (State::Running(mut child) | State::Paused(mut child) | State::Stopping(mut child)) = state
    else {
        return false;
    };
    if let Err(error) = child.kill().and_then(|()| child.wait().map(|_| ())) {
        eprintln!("process {}: {error}", child.id());
    }
    true
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}
