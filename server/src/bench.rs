//! `multiraft bench`. The benchmarks are in the crate `multiraft-server-bench`, which is optimised more than this one.

use std::path::Path;

use multiraft_server_bench::CommandError;
use multiraft_server_bench::tenants::{self, TenantsArgs};
pub use multiraft_server_bench::{
    AppendReport, BenchError, CompactReport, Figure, Latency, LoadFields, MAX_PAYLOAD_BYTES,
    RawAppend, RawRecovery, ReadReport, RecoverReport, Stop,
};
use multiraft_server_service::config::CLUSTER_ID;
use multiraft_transport::Authentication;

use crate::certs;
use crate::cli::{BenchArgs, BenchCommand, ConnectionArgs, Failure};

/// Runs a benchmark until it is done or told to stop: SIGINT or SIGTERM.
pub async fn run(args: BenchArgs) -> Result<(), Failure> {
    let issuer = |dir: &Path, node| certificates(dir, node).map_err(|error| error.to_string());
    multiraft_server_bench::run(args, issuer)
        .await
        .map_err(failure)
}

/// The subcommands of `multiraft bench`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BenchVerb {
    /// Play many Kubernetes control planes against any etcd v3 endpoint.
    ///
    /// The benchmark writes keys below /multiraft-bench/, and leaves them there.
    #[command(after_long_help = "Examples:\n  \
        multiraft bench tenants --tenants 3\n  \
        multiraft bench tenants --isolation prefix --endpoint 127.0.0.1:2379 --html etcd.html")]
    Tenants {
        #[command(flatten)]
        args: TenantsArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    #[command(flatten)]
    Offline(BenchCommand),
}

impl BenchVerb {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Offline(command) => run(BenchArgs { command }).await,
            Self::Tenants { args, connection } => {
                tenants::run(args, connection.options(), connection.json)
                    .await
                    .map_err(failure)
            }
        }
    }
}

fn failure(error: CommandError) -> Failure {
    match error {
        CommandError::Usage { message } => Failure::Usage { message },
        CommandError::Refused { what, message } => Failure::Refused { what, message },
        CommandError::Json { what, source } => Failure::Json { what, source },
        CommandError::File { path, source } => Failure::File { path, source },
        CommandError::Output(error) => Failure::Output(error),
        CommandError::Node { what, source } => Failure::Node { what, source },
    }
}

/// Those of a node, made at its first start.
fn certificates(dir: &Path, node: u32) -> Result<Authentication, Failure> {
    let dir = dir.join("certs");
    if !dir.exists() {
        certs::make_authorities(&dir, CLUSTER_ID)?;
    }
    let files = certs::peer_files(&dir, node);
    if !files.certificate.path.exists() {
        certs::make_node(&dir, node, &[], 1)?;
    }
    Ok(Authentication::Certificates(files))
}
