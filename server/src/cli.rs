//! The command line: what can be said ([`Cli`]), and the verbs that talk to a running node.
//!
//! Invariants:
//! - Exit code 0: done; 1: it did not work; 2: the command line or configuration is wrong.
//! - Results go to standard output, errors and advice to standard error.
//! - A closed pipe ends the output quietly; nothing from a node is printed unescaped.

mod aliases;
mod backup_verbs;
mod bench_args;
mod certs_args;
mod client_args;
mod create_verb;
mod dev_args;
mod event_line;
mod failure;
mod follow;
mod group_args;
mod invocation;
mod key_client;
mod kv_args;
mod kv_verbs;
mod log_args;
mod logging;
mod member_verbs;
mod new_member;
mod operator_args;
mod output;
mod parsers;
mod recover_verb;
mod source;
mod status_table;
mod status_verbs;
mod top_verb;
mod txn_verb;
mod upkeep_verbs;
mod version_verb;
mod watch_verb;

pub use bench_args::{
    AppendBenchArgs, BenchArgs, BenchCommand, BenchLogArgs, BenchPlaceArgs, CompactBenchArgs,
    GroupsBenchArgs, GroupsCommand, GroupsWorkload, LoadArgs, LoadBenchArgs, LogWorkload,
    ReadBenchArgs, RecoverBenchArgs, Variant, WritesArg,
};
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

/// A storage node for thousands of Raft groups over one shared log.
#[derive(Debug, Parser)]
#[command(
    name = "multiraft",
    version,
    about,
    mut_subcommands = with_usual_spellings,
    long_about = "A storage node for thousands of Raft groups over one shared log. Each group is a \
        replicated key-value store that every etcd v3 client can use.",
    after_help = "Examples:\n  \
        multiraft dev                        starts three nodes in this process, to try things out\n  \
        multiraft group create orders        starts a group: an etcd of its own\n  \
        multiraft kv put --group orders a 1  stores a value in it\n  \
        multiraft kv get --group orders a    reads it\n  \
        multiraft node status                shows a node"
)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What there is to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Runs one storage node until it is told to stop.
    Serve(Given),
    /// Shows the settings of `serve`.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Runs a whole cluster in this process, to try things out.
    Dev(Box<DevArgs>),
    /// What is done with running nodes.
    #[command(flatten)]
    Client(ClientCommand),
    /// Looks into the log of a stopped node.
    Log(LogArgs),
    /// Makes certificates for nodes and clients, for a start.
    Certs(CertsArgs),
    /// Measures what this program does on a disk.
    Bench(BenchArgs),
}

/// The verbs that talk to running nodes.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Reads, writes and watches the keys of a group.
    #[command(subcommand)]
    Kv(KvCommand),
    /// Creates groups, shows them, and changes who belongs to them.
    #[command(subcommand)]
    Group(GroupCommand),
    /// Shows nodes, watches them, and prepares them for maintenance.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Shows the cluster as a whole.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Shows whether the cluster is well, and if not, where: the console's first screen, until Ctrl-C.
    Top(TopArgs),
}

/// The verbs about all nodes.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Shows the versions of these nodes and their peers, and whether an upgrade is complete.
    Version(ConnectionArgs),
}

/// The verbs about settings.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Checks the settings that `serve` would have with these flags, and prints them as a file, each with its source.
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
            GroupCommand::Create(args) => create_verb::create(args).await,
            GroupCommand::List(args) => status_verbs::list(args).await,
            GroupCommand::Status(args) => status_verbs::groups(args).await,
            GroupCommand::Rename(args) => create_verb::rename(args).await,
            GroupCommand::Delete(args) => create_verb::delete(args).await,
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
            NodeCommand::Status(args) => status_verbs::nodes(args).await,
            NodeCommand::Watch(args) => watch_verb::watch(args).await,
            NodeCommand::Drain(args) => upkeep_verbs::drain(args).await,
            NodeCommand::Decommission(args) => member_verbs::decommission(args).await,
        },
    }
}

#[cfg(test)]
mod tests;
