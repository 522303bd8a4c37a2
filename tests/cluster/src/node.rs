//! The nodes of a history: each has a loopback address, a directory, an identity and a command line of its own.

use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role;
use multiraft_tests_harness::Process;
use multiraft_transport::credentials::SEAT_STRIDE;
use parking_lot::Mutex;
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
    /// All that it stores.
    pub data_dir: PathBuf,
    /// Its process and its log.
    pub process: Process,
    /// The limit of its memory. The field follows `process`, because only an empty cgroup can be removed.
    pub cgroup: Option<MemoryCgroup>,
    /// Keeps a start back during a wipe.
    wiping: Mutex<()>,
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
            process: Process::new(dir.join(format!("node-{id}.log"))),
            wiping: Mutex::default(),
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

    /// Its present id.
    pub fn node_id(&self) -> u32 {
        self.present_id.load(Ordering::Relaxed)
    }

    /// Starts it with an empty disk: under a new id that asks to be enrolled, or else under the old one that does not.
    ///
    /// # Errors
    /// The data cannot be removed, or the program cannot be started.
    pub fn wipe(&self, is_new: bool) -> io::Result<()> {
        let wiping = self.wiping.lock();
        self.process.kill();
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
        drop(wiping);
        self.start()
    }

    /// Starts it, unless it runs.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start(&self) -> io::Result<()> {
        let _wiping = self.wiping.lock();
        self.process.start(&mut self.command())
    }

    fn command(&self) -> Command {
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
            .stdout(Stdio::null());
        if let (Some(peers), joins) = &self.join {
            command.args(["--zone", &format!("zone-{}", self.zone)]);
            if joins.load(Ordering::Relaxed) {
                command.args(["--join", peers]);
                command.args(self.is_seat.then_some("--wait-for-cluster"));
            }
        }
        command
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
