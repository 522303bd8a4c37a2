//! The certificates and the nodes of a campaign, and the command line of the program under test.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tonic::Status;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use super::sickness::{ROOM_BYTES, Sickness};
use super::{Campaign, NODES, Options};
use crate::cluster::harm::{HUNG, SLOW, switch};
use crate::cluster::{Cluster, Plan, Problem};

const CA: &str = "certs/ca.pem";
const OPERATOR_CERT: &str = "certs/client-multiraft-operator.pem";
const OPERATOR_KEY: &str = "certs/client-multiraft-operator.key";
const POLL: Duration = Duration::from_millis(10);

/// A program, and the directory of the history in which it runs.
pub struct Program {
    pub path: PathBuf,
    pub dir: PathBuf,
}

/// A command that ends with its caller.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("process {}: {error}", self.0.id());
        }
    }
}

impl Program {
    /// Runs it with arguments that are separated by spaces, and returns its output.
    pub async fn run(&self, arguments: &str) -> Result<String, Status> {
        let output = tempfile::NamedTempFile::new_in(&self.dir)?;
        let child = Command::new(&self.path)
            .args(arguments.split(' '))
            .current_dir(&self.dir)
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
        let endpoint = self.cluster.node(node).api_address();
        let tls = format!("--cacert {CA} --cert {OPERATOR_CERT} --key {OPERATOR_KEY}");
        self.program
            .run(&format!("{arguments} --endpoint {endpoint} {tls}"))
            .await
    }
}

/// Starts the nodes, each in a zone of its own.
pub async fn start(seed: u64, options: &Options, program: &Program) -> Result<Cluster, Problem> {
    let has_tmpfs = options.faults.contains(&Sickness::FullDisk);
    let plan = Plan {
        seed,
        members: *NODES.end(),
        witnesses: 0,
        groups: 0,
        keys: 0,
        clients: 0,
        small_disks: NODES.filter(|_| has_tmpfs).collect(),
        rounds: Vec::new(),
    };
    let library = build_library(&program.dir).await?;
    program.run("certs init").await?;
    program
        .run("certs client --name multiraft-operator")
        .await?;
    let backup = options.backup.prepare(program).await?;
    let mut cluster = Cluster::prepare(plan, &program.path, &program.dir).await?;
    let peers: Vec<_> = cluster.nodes.values().map(|it| it.advertised).collect();
    for (&id, node) in &mut cluster.nodes {
        program
            .run(&format!("certs node --node {id} --host {}", node.host))
            .await?;
        let files = [
            ("--cert-file", format!("certs/node-{id}.pem")),
            ("--key-file", format!("certs/node-{id}.key")),
            ("--trusted-ca-file", CA.to_owned()),
            ("--peer-cert-file", format!("certs/node-{id}-peer.pem")),
            ("--peer-key-file", format!("certs/node-{id}-peer.key")),
            ("--peer-trusted-ca-file", "certs/peer-ca.pem".to_owned()),
        ];
        node.flags = files
            .map(|(flag, file)| [flag.into(), program.dir.join(file).into()])
            .concat();
        node.flags.extend_from_slice(&backup);
        node.environment = vec![
            ("LD_PRELOAD", library.clone().into()),
            ("CAMPAIGN_HOST", node.host.to_string().into()),
            ("CAMPAIGN_HUNG", switch(node, HUNG).into()),
            ("CAMPAIGN_SLOW", switch(node, SLOW).into()),
        ];
        node.zone = id;
        node.join(peers.iter(), id == 1);
        node.channel = node.connect(program.tls(OPERATOR_CERT, OPERATOR_KEY)?)?;
    }
    for disk in cluster.disks.values() {
        disk.leave_free(ROOM_BYTES).map_err(Problem)?;
    }
    cluster.start_nodes()?;
    Ok(cluster)
}

async fn build_library(dir: &Path) -> Result<PathBuf, Problem> {
    std::fs::write(dir.join("machine.c"), include_str!("machine.c"))?;
    let compiler = Program {
        path: "cc".into(),
        dir: dir.to_owned(),
    };
    compiler
        .run("-shared -fPIC -o machine.so machine.c")
        .await?;
    Ok(dir.join("machine.so"))
}
