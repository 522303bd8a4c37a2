//! The certificates and the nodes of a campaign, and the command line of the program under test.

use std::ffi::OsString;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use multiraft_tests_harness::Running;
use tonic::Status;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::confinement::Confinement;
use super::fault::Fault;
use super::pages::METRICS_PORT;
use super::round::Round;
use super::{Campaign, NODES, Options};
use crate::node::Node;
use crate::{Cluster, Plan, Problem, files};

const CA: &str = "certs/ca.pem";
const OPERATOR_CERT: &str = "certs/client-multiraft-operator.pem";
const OPERATOR_KEY: &str = "certs/client-multiraft-operator.key";
const LIBRARY: &str = "machine.so";
const CLOCK_LIBRARY: &str = "clock.so";
/// The variable with the link whose target is the offset of a process's clock, in seconds.
const CLOCK: &str = "CAMPAIGN_CLOCK";
const ISSUERS_CLOCK: &str = "issuer.clock";
/// Certificates are so many seconds old, so that a node whose clock is behind accepts them.
pub const CERTIFICATE_AGE: i64 = 10 * 24 * 3600;
/// The variable with the source address of a node's connections.
pub const SOURCE: &str = "CAMPAIGN_HOST";
const POLL: Duration = Duration::from_millis(10);

/// The source of the nodes' ids.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ids {
    Nodes,
    Seats,
}

/// A program, and the directory of the history in which it runs.
pub struct Program {
    pub path: PathBuf,
    pub dir: PathBuf,
    /// Additions to the environment of its commands and nodes.
    pub environment: Vec<(&'static str, OsString)>,
}

impl Program {
    /// Runs it with arguments that are separated by spaces, and returns its output.
    pub async fn run(&self, arguments: &str) -> Result<String, Status> {
        let output = tempfile::NamedTempFile::new_in(&self.dir)?;
        let child = Command::new(&self.path)
            .args(arguments.split(' '))
            .current_dir(&self.dir)
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(output.as_file().try_clone()?)
            .stderr(output.as_file().try_clone()?)
            .spawn()?;
        let mut running = Running(child);
        while running.0.try_wait()?.is_none() {
            tokio::time::sleep(POLL).await;
        }
        let text = std::fs::read_to_string(output.path())?;
        if running.0.wait()?.success() {
            Ok(text)
        } else {
            Err(Status::unknown(text))
        }
    }

    /// Runs `certs` at a time in the past.
    async fn issue(&self, arguments: &str) -> Result<String, Status> {
        let issuer = Self {
            path: self.path.clone(),
            dir: self.dir.clone(),
            environment: vec![
                ("LD_PRELOAD", self.dir.join(CLOCK_LIBRARY).into()),
                (CLOCK, ISSUERS_CLOCK.into()),
            ],
        };
        issuer.run(&format!("certs {arguments}")).await
    }

    /// Runs a subcommand as the operator.
    pub async fn command(&self, node: &Node, arguments: &str) -> Result<String, Status> {
        let endpoint = node.api_address();
        let tls = format!("--cacert {CA} --cert {OPERATOR_CERT} --key {OPERATOR_KEY}");
        self.run(&format!("{arguments} --endpoint {endpoint} {tls}"))
            .await
    }

    /// The TLS settings of the client with these files.
    pub fn tls(&self, cert: &str, key: &str) -> std::io::Result<ClientTlsConfig> {
        let read = |file| std::fs::read(self.dir.join(file));
        Ok(ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read(CA)?))
            .identity(Identity::from_pem(read(cert)?, read(key)?)))
    }
}

impl Campaign {
    /// Runs a subcommand as the operator.
    pub async fn command(&self, node: u32, arguments: &str) -> Result<String, Status> {
        let node = self.cluster.node(node);
        self.program.command(node, arguments).await
    }
}

/// The nodes are seats if the seed is even, or a volume is to be lost.
pub async fn start(
    seed: u64,
    rounds: &[Round],
    options: &Options,
    program: &Program,
) -> Result<Cluster, Problem> {
    let has_seats =
        seed.is_multiple_of(2) || rounds.iter().any(|it| it.fault == Fault::LOST_VOLUME);
    let ids = if has_seats { Ids::Seats } else { Ids::Nodes };
    prepare(program).await?;
    let mut flags = options.backup.prepare(program).await?;
    flags.push(format!("--metrics-port={METRICS_PORT}").into());
    let plan = plan(seed, *NODES.end());
    start_nodes(
        plan,
        ids,
        program,
        &program.dir,
        &flags,
        &options.confinement,
    )
    .await
}

pub fn plan(seed: u64, members: u32) -> Plan {
    Plan {
        seed,
        members,
        witnesses: 0,
        groups: 0,
        keys: 0,
        clients: 0,
        small_disks: Vec::new(),
        rounds: Vec::new(),
    }
}

/// Writes the authorities, the operator's certificate and the nodes' library.
pub async fn prepare(program: &Program) -> Result<(), Problem> {
    build_library(&program.dir).await?;
    symlink(
        (-CERTIFICATE_AGE).to_string(),
        program.dir.join(ISSUERS_CLOCK),
    )?;
    program.issue("init").await?;
    program.issue("client --name multiraft-operator").await?;
    Ok(())
}

/// Starts the nodes below `dir`, each in a zone of its own.
pub async fn start_nodes(
    plan: Plan,
    ids: Ids,
    program: &Program,
    dir: &Path,
    flags: &[OsString],
    confinement: &Confinement,
) -> Result<Cluster, Problem> {
    let mut cluster = Cluster::prepare(plan, &program.path, dir).await?;
    let peers: Vec<_> = cluster.nodes.values().map(|it| it.advertised).collect();
    for (&id, node) in &mut cluster.nodes {
        node.is_seat = ids == Ids::Seats;
        equip(node, program, flags).await?;
        node.join(peers.iter(), id == 1);
    }
    confinement.apply(&mut cluster)?;
    cluster.start_nodes()?;
    Ok(cluster)
}

/// Gives a node its certificates, its library and its zone.
pub async fn equip(node: &mut Node, program: &Program, flags: &[OsString]) -> Result<(), Problem> {
    let id = node.id;
    let kind = if node.is_seat { "seat" } else { "node" };
    // An earlier cluster of the history may have had a node with this id.
    for ending in [".pem", ".key", "-peer.pem", "-peer.key"] {
        let path = program.dir.join(format!("certs/{kind}-{id}{ending}"));
        if path.exists() {
            std::fs::remove_file(path)?;
        }
    }
    program
        .issue(&format!("node --{kind} {id} --host {}", node.host))
        .await?;
    let files = [
        ("--cert-file", format!("certs/{kind}-{id}.pem")),
        ("--key-file", format!("certs/{kind}-{id}.key")),
        ("--trusted-ca-file", CA.to_owned()),
        ("--peer-cert-file", format!("certs/{kind}-{id}-peer.pem")),
        ("--peer-key-file", format!("certs/{kind}-{id}-peer.key")),
        ("--peer-trusted-ca-file", "certs/peer-ca.pem".to_owned()),
    ];
    node.flags = files
        .map(|(flag, file)| [flag.into(), program.dir.join(file).into()])
        .concat();
    node.flags.extend_from_slice(flags);
    node.environment = vec![
        ("LD_PRELOAD", program.dir.join(LIBRARY).into()),
        (CLOCK, clock_link(node).into()),
        (SOURCE, node.host.to_string().into()),
    ];
    node.environment.extend(files::environment(node));
    node.environment.extend_from_slice(&program.environment);
    node.zone = id;
    node.channel = node.connect(program.tls(OPERATOR_CERT, OPERATOR_KEY)?)?;
    Ok(())
}

/// The link with the offset of a node's clock. Without it, the clock is right.
pub fn clock_link(node: &Node) -> PathBuf {
    node.process.log_file().with_extension("clock")
}

async fn build_library(dir: &Path) -> Result<(), Problem> {
    std::fs::write(dir.join("machine.c"), include_str!("machine.c"))?;
    std::fs::write(dir.join("clock.c"), include_str!("clock.c"))?;
    let compiler = Program {
        path: "cc".into(),
        dir: dir.to_owned(),
        environment: Vec::new(),
    };
    for (library, sources) in [(LIBRARY, "machine.c clock.c"), (CLOCK_LIBRARY, "clock.c")] {
        compiler
            .run(&format!("-shared -fPIC -o {library} {sources}"))
            .await?;
    }
    Ok(())
}
