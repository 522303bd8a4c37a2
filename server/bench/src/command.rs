//! The subcommands of `multiraft bench`, through which the program runs the benchmarks.

use std::pin::Pin;

use clap::{Args, Subcommand};
use multiraft_server_client::Options;

use crate::args::{BenchLogArgs, GroupsCommand};
use crate::{Error, Issuer, OutputFormat, fsync, kv, start_groups, start_log, tenants};

/// A future that runs a benchmark and prints its report.
///
/// Boxing makes the compiler generate the future's code in this crate. The code of an unboxed future would be generated in the
/// caller's crate, at that crate's optimisation level.
pub type Running = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

// `Connection` has the program's flags for endpoints and credentials.
// This is not a doc comment, because clap would print a doc comment as the help text of `bench`.
#[derive(Debug, Subcommand)]
#[expect(missing_docs, reason = "clap prints doc comments as help texts")]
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
    /// Compare the shared log with a raw file on the same disk.
    Log(BenchLogArgs),
    /// The benchmarks of groups.
    #[command(flatten)]
    Groups(GroupsCommand),
}

impl<Connection: Args> Command<Connection> {
    /// Starts the benchmark. `client_options` converts the connection flags to a pair: the client's options, and `true` if the output
    /// is JSON. `issuer` creates the nodes' certificates for `--tls`.
    pub fn run(
        self,
        client_options: fn(&Connection) -> (Options, bool),
        issuer: Issuer,
    ) -> Running {
        match self {
            Self::Fsync(args) => fsync::start(args),
            Self::Log(args) => start_log(args),
            Self::Groups(command) => start_groups(command, issuer),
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
