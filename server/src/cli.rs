//! The command line: what can be said ([`Cli`]), and the verbs that talk to a running node.
//!
//! Invariants:
//! - Exit code 0: done; 1: it did not work; 2: the command line or configuration is wrong.
//! - Results go to standard output, errors and advice to standard error.
//! - A closed pipe ends the output quietly; nothing from a node is printed unescaped.

mod aliases;
mod backup_verbs;
mod certs_args;
mod client_args;
mod cluster_verbs;
mod create_verb;
mod credentials_verb;
mod delete_verb;
mod dev_args;
mod documentation;
mod event_line;
mod extended;
mod failure;
mod follow;
mod group_args;
mod invocation;
mod key_client;
mod kv_args;
mod kv_verbs;
mod list_verb;
mod log_args;
mod logging;
mod member_verbs;
mod new_member;
mod node_verbs;
mod operator_args;
mod output;
mod parsers;
mod placement_verbs;
mod plan_verb;
mod policy_args;
mod record_text;
mod recover_verb;
mod replace_verb;
mod set_verb;
mod source;
mod status_table;
mod status_verbs;
mod store;
mod top_verb;
mod txn_verb;
mod upkeep_verbs;
mod version_verb;
mod watch_verb;

pub use certs_args::{
    CertsArgs, CertsCommand, ClientCertArgs, InitCertsArgs, NodeCertArgs, RevokeArgs,
};
use clap::{Parser, Subcommand};
pub use client_args::{ConnectionArgs, NodeArgs};
pub use dev_args::{DevArgs, RAFT_PORT_OFFSET};
pub use event_line::{coloured_line, plain_line};
pub use failure::Failure;
pub use group_args::{
    CreateArgs, DeleteArgs, GroupCommand, GroupListArgs, GroupStatusArgs, JoinArgs, LeaveArgs,
    RenameArgs,
};
pub(crate) use invocation::Invocation;
pub use kv_args::{
    DelArgs, GetArgs, KeyArgs, KeyCompactArgs, KeyWatchArgs, KvCommand, PutArgs, TxnArgs,
};
pub use log_args::{LogArgs, LogCommand, LogDirArgs, LogDumpArgs, Quarantine, RepairArgs};
pub use logging::{Logging, start_logging};
pub use multiraft_server_bench::args::{
    AppendBenchArgs, BenchArgs, BenchCommand, BenchLogArgs, BenchPlaceArgs, CompactBenchArgs,
    GroupsBenchArgs, GroupsCommand, GroupsWorkload, LoadArgs, LoadBenchArgs, LogWorkload,
    ReadBenchArgs, RecoverBenchArgs, Variant, WritesArg,
};
pub use multiraft_server_client::ANSWER_BYTES;
pub use multiraft_server_client::event::{EventText, Tone, describe};
pub use multiraft_server_client::text::escape;
use multiraft_server_service::config::Given;
pub use multiraft_server_service::config::args::{
    LogFormat, LoggingArgs, SegmentArgs, ServeArgs, SnapshotArgs,
};
use multiraft_server_service::config::spelling::with_usual_spellings;
pub use multiraft_server_service::config::tls_args::{PeerArgs, TlsArgs};
pub use new_member::NewMember;
pub use operator_args::{
    AddArgs, DecommissionArgs, DrainArgs, ExportArgs, ImportArgs, MemberArgs, NodeCommand,
    NodeStatusArgs, RecoverArgs, ReplicaArgs, RoleName, TransferArgs,
};
pub use output::{json_line, print_line, printable};
pub use source::SourceArgs;
pub use status_table::{node_table, summary_table};
pub use top_verb::TopArgs;
pub use watch_verb::WatchArgs;

use self::create_verb::CreateFlags;
use self::placement_verbs::WaitArgs;

/// A storage node for thousands of Raft groups over one shared log.
#[derive(Debug, Parser)]
#[command(
    name = "multiraft",
    version,
    mut_subcommands = with_usual_spellings,
    long_about = "A storage node for thousands of Raft groups over one shared log. Each group is a \
        replicated key-value store that every etcd v3 client can use.",
    after_help = "Examples:\n  \
        multiraft dev                        runs a local cluster of three nodes\n  \
        multiraft group create orders        creates a group, which acts as a separate etcd\n  \
        multiraft kv put --group orders a 1  stores a value in the group\n  \
        multiraft kv get --group orders a    reads the value\n  \
        multiraft node status                shows the status of a node\n\n\
        With `dev`, set MULTIRAFT_ENDPOINT=127.0.0.1:7401 for the other commands."
)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of the program.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one storage node until it receives SIGTERM or SIGINT.
    Serve(Given),
    /// Show the settings of `serve`.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Run a local cluster in one process, for development.
    Dev(Box<DevArgs>),
    /// The client subcommands.
    #[command(flatten)]
    Client(ClientCommand),
    /// Inspect, verify and repair the log of a stopped node.
    Log(LogArgs),
    /// Issue and revoke certificates for nodes and clients.
    ///
    /// These subcommands are a minimal CA to get started. An existing CA can sign the certificates instead. A
    /// node's peer certificate needs the URI `multiraft://CLUSTER/node/NODE` as a subject alternative name. It must
    /// be valid for both server and client authentication.
    Certs(CertsArgs),
    /// Benchmark a cluster with many tenants, or the engine and the log on a disk.
    Bench(BenchArgs),
}

/// The subcommands that call running nodes.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Read, write and watch the keys of a group.
    #[command(subcommand)]
    Kv(KvCommand),
    /// Create and show groups, and change their members.
    #[command(subcommand)]
    Group(GroupCommand),
    /// List, show, drain and decommission nodes.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Found and steer the cluster's directory, and show the versions of its nodes.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show the cluster's health until Ctrl-C.
    ///
    /// The screen is the console's overview. It shows where the problems are.
    Top(TopArgs),
}

/// The subcommands of `multiraft cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the versions of the endpoints and their peers.
    ///
    /// The output also says whether an upgrade is complete.
    Version(ConnectionArgs),
}

/// The subcommands of `multiraft config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Validate and print the effective settings of `serve`.
    ///
    /// The output is a configuration file with the settings that `serve` would use with the same flags. A comment
    /// gives the source of each setting.
    Print(Given),
}

/// Does what a client verb asks for.
///
/// # Errors
/// What failed, ready to be reported.
pub async fn run_client(command: ClientCommand) -> Result<(), Failure> {
    match command {
        ClientCommand::Kv(command) => match command {
            KvCommand::Put(args) => kv_verbs::put(args).await,
            KvCommand::Get(args) => kv_verbs::get(args).await,
            KvCommand::Del(args) => kv_verbs::del(args).await,
            KvCommand::Txn(args) => txn_verb::txn(args).await,
            KvCommand::Watch(args) => kv_verbs::watch(args).await,
            KvCommand::Compact(args) => kv_verbs::compact(args).await,
        },
        ClientCommand::Group(command) => match command {
            GroupCommand::Create(args) => create_verb::create(args, CreateFlags::default()).await,
            GroupCommand::List(args) => list_verb::list(args).await,
            GroupCommand::Status(args) => status_verbs::groups(args).await,
            GroupCommand::Rename(args) => {
                set_verb::rename(args, delete_verb::ForceArgs::default()).await
            }
            GroupCommand::Delete(args) => delete_verb::delete(args).await,
            GroupCommand::Add(args) => member_verbs::add(args).await,
            GroupCommand::Join(args) => member_verbs::join(args).await,
            GroupCommand::Leave(args) => member_verbs::leave(args).await,
            GroupCommand::Promote(args) => member_verbs::promote(args).await,
            GroupCommand::Demote(args) => member_verbs::demote(args).await,
            GroupCommand::Remove(args) => member_verbs::remove(args).await,
            GroupCommand::Transfer(args) => upkeep_verbs::transfer(args).await,
            GroupCommand::Export(args) => backup_verbs::export(args).await,
            GroupCommand::Import(args) => backup_verbs::import(args).await,
            GroupCommand::Snapshot(args) => upkeep_verbs::snapshot(args).await,
            GroupCommand::CompactLog(args) => upkeep_verbs::compact_log(args).await,
            GroupCommand::RecoverQuorum(args) => recover_verb::recover_quorum(args).await,
        },
        ClientCommand::Cluster(ClusterCommand::Version(args)) => version_verb::version(&args).await,
        ClientCommand::Top(args) => top_verb::top(&args).await,
        ClientCommand::Node(command) => match command {
            NodeCommand::Status(args) => status_verbs::nodes(args, &[]).await,
            NodeCommand::Watch(args) => watch_verb::watch(args).await,
            NodeCommand::Drain(args) => upkeep_verbs::drain(args).await,
            NodeCommand::Decommission(args) => {
                node_verbs::decommission(args, WaitArgs::default()).await
            }
        },
    }
}

#[cfg(test)]
mod tests;
