//! The top level of the command line. Each subcommand declares and runs its own subcommands in its module.
//!
//! In the help texts, the "directory" is the cluster's metadata group, and the "planner" places replicas on nodes. The type
//! [`Given`] holds the settings of `serve` that were passed as flags or environment variables.

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use multiraft_server_service::config::Given;
use multiraft_server_service::config::spelling::with_usual_spellings;
use tracing::level_filters::LevelFilter;

use super::backup::BackupSubcommand;
use super::cluster::{ClusterSubcommand, top};
use super::documentation::Documentation;
use super::etcdctl::with_etcdctl_spellings;
use super::group::GroupSubcommand;
use super::node::NodeSubcommand;
use super::store::StoreCommand;
use super::{
    CertsSubcommand, ConnectionArgs, DevArgs, Failure, KvCommand, LogArgs, TopArgs, config,
    start_logging,
};
use crate::drop_in::EtcdArgs;
use crate::{VERSION, bench, dev, log_tool, serve};

// The variants are in the order of an operator's tasks: run, use, operate, repair and measure.
/// A storage node for thousands of Raft groups over one shared log.
#[derive(Debug, Parser)]
#[command(
    name = "multiraft",
    version = VERSION,
    mut_subcommands = with_usual_spellings,
    long_about = "A storage node for thousands of Raft groups over one shared log. Each group is a \
        replicated key-value store that every etcd v3 client can use.",
    after_help = "Examples:\n  \
        multiraft dev                        runs a local cluster of three nodes\n  \
        multiraft group create orders        creates a group, which acts as a separate etcd\n  \
        multiraft kv put --group orders a 1  stores a value in the group\n  \
        multiraft kv get --group orders a    reads the value\n  \
        multiraft cluster status             shows the cluster's health\n\n\
        With `dev`, set MULTIRAFT_ENDPOINT=127.0.0.1:7401 for the other commands."
)]
pub(super) enum Tree {
    /// Run a local cluster in one process, for development.
    Dev(Box<DevArgs>),
    /// Run one storage node until it receives SIGTERM or SIGINT.
    Serve(Given),
    /// Run a node in place of one etcd member, with etcd's flags.
    Etcd(EtcdArgs),
    /// Show the settings of `serve`.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Read, write and watch the keys of a group.
    #[command(subcommand)]
    Kv(KvCommand),
    /// Create, configure, back up and move groups.
    #[command(subcommand)]
    Group(GroupSubcommand),
    /// List, show, drain and decommission nodes.
    #[command(subcommand)]
    Node(NodeSubcommand),
    /// Create the cluster's directory, show its status, and control its planner.
    #[command(subcommand)]
    Cluster(ClusterSubcommand),
    /// Set up, inspect and export the continuous backup.
    #[command(subcommand)]
    Backup(BackupSubcommand),
    /// Show the cluster's health until Ctrl-C.
    ///
    /// The screen has the overview page of the web console. It shows where the problems are.
    Top(TopArgs),
    /// Issue and revoke certificates for nodes and clients.
    ///
    /// These subcommands are a minimal CA to get started. An existing CA can sign the certificates instead. A
    /// node's peer certificate needs the URI `multiraft://CLUSTER/node/NODE` as a subject alternative name. It must
    /// be valid for both server and client authentication.
    #[command(subcommand)]
    Certs(CertsSubcommand),
    /// Inspect, verify and repair the log of a stopped node.
    Log(LogArgs),
    /// Work on the key-value store of a stopped node.
    #[command(subcommand)]
    Store(StoreCommand),
    /// Measure fsync batching, any etcd endpoint, the engine or the log.
    #[command(subcommand)]
    Bench(multiraft_server_bench::Command<ConnectionArgs>),
    #[command(flatten)]
    Documentation(Documentation),
}

/// The subcommands of `multiraft config`.
#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// Validate and print the effective settings of `serve`.
    ///
    /// The output is a configuration file with the settings that `serve` would use with the same flags. A comment
    /// gives the source of each setting. Each named file that this user cannot read causes a warning.
    Print(Given),
}

impl Tree {
    pub(super) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Dev(args) => {
                let default_audit_level = LevelFilter::OFF;
                let _logging = start_logging(&args.logging, default_audit_level)?;
                dev::run(*args).await
            }
            Self::Serve(serve_flags) => serve::run(&serve_flags).await,
            Self::Etcd(args) => args.run().await,
            Self::Config(ConfigCommand::Print(serve_flags)) => config::print(&serve_flags),
            Self::Kv(subcommand) => subcommand.run().await,
            Self::Group(subcommand) => subcommand.run().await,
            Self::Node(subcommand) => subcommand.run().await,
            Self::Cluster(subcommand) => subcommand.run().await,
            Self::Backup(subcommand) => Box::pin(subcommand.run()).await,
            Self::Top(args) => top::top(&args).await,
            Self::Certs(subcommand) => subcommand.run(),
            Self::Log(args) => log_tool::run(args),
            Self::Store(subcommand) => subcommand.run(),
            Self::Bench(subcommand) => bench::run(subcommand).await,
            Self::Documentation(subcommand) => subcommand.run(Self::command()),
        }
    }
}

/// Returns the complete command line, which also has etcdctl's spellings of flags.
pub(crate) fn command() -> clap::Command {
    with_etcdctl_spellings(Tree::command())
}

/// Runs a command line that [`command`] has accepted.
pub(crate) async fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let tree = Tree::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    tree.run().await
}
