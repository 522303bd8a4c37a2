//! The entry points through which the `multiraft` program runs benchmarks. They may change in any release.

use std::pin::Pin;

use clap::{Args, Subcommand};
use multiraft_server_client::{Error as ClientError, Options};

use crate::args::BenchArgs;
use crate::{BenchError, Issuer, OutputFormat, fsync, kv, tenants};

/// A future that runs a benchmark and prints its report.
///
/// Boxing makes the compiler generate the future's code in this crate. The code of an unboxed future would be generated in the
/// caller's crate, at that crate's optimisation level.
pub type Running = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

// `Connection` has the program's flags for endpoints and credentials.
// This is not a doc comment, because clap would print a doc comment as the help text of `bench`.
#[derive(Debug, Subcommand)]
pub enum Command<Connection: Args> {
    /// Measure how many appends share an fsync as the number of groups grows.
    ///
    /// Each group appends one entry at a time, and waits until it is durable. The groups first share the log. Then each has
    /// its own file, with one fsync for each append. The defaults take about 30 seconds.
    #[command(after_long_help = "Examples:\n  \
        multiraft bench fsync\n  \
        multiraft bench fsync --dir /data --plot fsync.svg")]
    Fsync(fsync::FsyncArgs),
    /// Measure puts and gets at any etcd v3 endpoint, in a closed loop.
    ///
    /// The benchmark writes keys below a new prefix in /multiraft-bench/, and deletes them afterwards. Their history
    /// counts against the quota until a compaction. A failed call ends the benchmark.
    #[command(after_long_help = "Examples:\n  \
        multiraft bench kv --group orders\n  \
        multiraft bench kv --endpoint 127.0.0.1:2379 --calls put --inflight 1,64,512")]
    Kv {
        #[command(flatten)]
        args: kv::KvBenchArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Simulate many Kubernetes control planes against any etcd v3 endpoint.
    ///
    /// The benchmark writes keys below /multiraft-bench/. The keys remain afterwards, except in groups that the benchmark has
    /// created.
    #[command(after_long_help = "Examples:\n  \
        multiraft bench tenants --tenants 3\n  \
        multiraft bench tenants --isolation prefix --endpoint 127.0.0.1:2379 --html etcd.html")]
    Tenants {
        #[command(flatten)]
        args: tenants::TenantsArgs,
        #[command(flatten)]
        connection: Connection,
    },
}

impl<Connection: Args> Command<Connection> {
    /// Starts the benchmark. `client_options` converts the connection flags to a pair: the client's options, and `true` if the output
    /// is JSON.
    pub fn run(self, client_options: fn(&Connection) -> (Options, bool)) -> Running {
        match self {
            Self::Fsync(args) => fsync::start(args),
            Self::Kv { args, connection } => {
                let (options, is_json) = client_options(&connection);
                kv::start(args, options, OutputFormat::of_json_flag(is_json))
            }
            Self::Tenants { args, connection } => {
                let (options, is_json) = client_options(&connection);
                tenants::start(args, options, OutputFormat::of_json_flag(is_json))
            }
        }
    }
}

/// Starts a benchmark of the write-ahead log or of the Raft engine. Such a benchmark runs in this process and needs no server.
/// `issuer` creates the nodes' certificates for `--tls`.
#[inline(never)]
pub fn run_local(args: BenchArgs, issuer: Issuer) -> Running {
    Box::pin(crate::run_until_stopped(args, issuer))
}

/// Why a benchmark has failed: in the benchmark itself, in a call to a server, or while printing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Bench(#[from] BenchError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("standard output: {0}")]
    Output(std::io::Error),
}

impl Error {
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        let message = message.into();
        ClientError::Usage { message }.into()
    }

    /// Returns an error that is printed as `what: message`, where `what` is the command's name.
    pub(crate) fn refused(what: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        ClientError::Refused { what, message }.into()
    }
}
