//! The command-line types that earlier releases have published as a library API.
//!
//! A new variant or field would break code that uses them, so they stay unchanged. The program itself parses its arguments with
//! the types in `cli/tree.rs`. [`run_client`] converts to those types, and gives newer flags their default values.

use clap::{Args, Parser, Subcommand};
use multiraft_server_service::config::Given;
use multiraft_server_service::config::spelling::with_usual_spellings;
use prost_types::Timestamp;

use crate::VERSION;
use crate::cli::cluster::{ClusterSubcommand, top};
use crate::cli::group::{
    BumpArgs, CreateFlags, DeleteFlags, ForceArgs, GroupSubcommand, ListFlags, ReplaceArgs,
};
use crate::cli::node::NodeSubcommand;
use crate::cli::node::node_args::{Decommission, NodeList, NodeModeArgs, PositionalNode};
use crate::cli::node::watch::{Watch, kind_parser, parse_since};
use crate::cli::{
    AddArgs, BenchArgs, CertsArgs, ConfigCommand, ConnectionArgs, CreateArgs, DeleteArgs, DevArgs,
    DrainArgs, ExportArgs, Failure, GroupListArgs, GroupStatusArgs, ImportArgs, JoinArgs,
    KvCommand, LeaveArgs, LogArgs, MemberArgs, NodeStatusArgs, RecoverArgs, RenameArgs,
    ReplicaArgs, TopArgs, TransferArgs, WaitArgs,
};

/// A storage node for thousands of Raft groups over one shared log.
#[derive(Debug, Parser)]
#[command(name = "multiraft", version = VERSION, mut_subcommands = with_usual_spellings)]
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
    /// Show the versions of the cluster's nodes.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show the cluster's health until Ctrl-C.
    Top(TopArgs),
}

/// The subcommands of `multiraft cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the versions of the endpoints and their peers.
    Version(ConnectionArgs),
}

/// The subcommands of `multiraft group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Create a group.
    Create(CreateArgs),
    /// List groups with their names, members and leaders.
    List(GroupListArgs),
    /// Show the status of each replica of groups.
    Status(GroupStatusArgs),
    /// Set or change the name of a group.
    Rename(RenameArgs),
    /// Delete a group and all its data on all its nodes.
    Delete(DeleteArgs),
    /// Add a node to a group.
    Add(AddArgs),
    /// Join a node to a running group, given a list of its members.
    Join(JoinArgs),
    /// Make a node leave a group and delete its replica.
    Leave(LeaveArgs),
    /// Promote a learner to a voter once it has caught up.
    Promote(MemberArgs),
    /// Demote a voter to a learner.
    Demote(MemberArgs),
    /// Remove a member from a group, even if its node is down.
    Remove(MemberArgs),
    /// Transfer the leadership of a group to one of its voters.
    Transfer(TransferArgs),
    /// Export a group as an etcd snapshot file.
    Export(ExportArgs),
    /// Create a group from the state of an etcd or of another group.
    Import(ImportArgs),
    /// Take a snapshot of a group on one node, and compact its log.
    Snapshot(ReplicaArgs),
    /// Discard a group's log on one node up to its latest snapshot.
    CompactLog(ReplicaArgs),
    /// Recover a group that has permanently lost its quorum (can lose data).
    RecoverQuorum(RecoverArgs),
}

/// The subcommands of `multiraft node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Show the state, contents and peer connections of nodes.
    Status(NodeStatusArgs),
    /// Print a node's events, one per line.
    Watch(WatchArgs),
    /// Transfer the leadership of all groups away from a node, for maintenance.
    Drain(DrainArgs),
    /// Remove a node from all its groups.
    Decommission(DecommissionArgs),
}

/// The arguments of `multiraft node decommission`.
#[derive(Debug, Clone, Args)]
pub struct DecommissionArgs {
    /// The id of the node to decommission.
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub node: u32,
    /// How to reach nodes of the cluster.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft node watch`.
#[derive(Debug, Clone, Args)]
pub struct WatchArgs {
    /// The ids of the groups whose events are shown, separated by commas.
    #[arg(long = "group", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    pub groups: Vec<u32>,
    /// The kinds of events to show, separated by commas.
    #[arg(long = "kind", value_delimiter = ',', ignore_case = true, value_parser = kind_parser())]
    pub kinds: Vec<String>,
    /// The time of the earliest event to show.
    #[arg(long, value_parser = parse_since)]
    pub since: Option<Timestamp>,
    /// How to reach the node.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// Runs a subcommand that calls running nodes.
///
/// # Errors
/// Returns the subcommand's failure, which [`Failure::report`] prints.
pub async fn run_client(command: ClientCommand) -> Result<(), Failure> {
    match command {
        ClientCommand::Kv(command) => command.run().await,
        ClientCommand::Group(command) => group_subcommand(command).run().await,
        ClientCommand::Node(command) => node_subcommand(command).run().await,
        ClientCommand::Cluster(ClusterCommand::Version(args)) => {
            ClusterSubcommand::Version(args).run().await
        }
        ClientCommand::Top(args) => top::top(&args).await,
    }
}

fn group_subcommand(command: GroupCommand) -> GroupSubcommand {
    match command {
        GroupCommand::Create(args) => GroupSubcommand::Create {
            args,
            flags: CreateFlags::default(),
        },
        GroupCommand::List(args) => GroupSubcommand::List {
            args,
            flags: ListFlags::default(),
        },
        GroupCommand::Status(args) => GroupSubcommand::Status(args),
        GroupCommand::Rename(args) => GroupSubcommand::Rename {
            args,
            force_flag: ForceArgs::default(),
        },
        GroupCommand::Delete(args) => GroupSubcommand::Delete {
            args,
            flags: DeleteFlags::default(),
        },
        GroupCommand::Add(args) => GroupSubcommand::Add(args),
        GroupCommand::Join(args) => GroupSubcommand::Join(args),
        GroupCommand::Leave(args) => GroupSubcommand::Leave(args),
        GroupCommand::Promote(args) => GroupSubcommand::Promote(args),
        GroupCommand::Demote(args) => GroupSubcommand::Demote(args),
        GroupCommand::Remove(args) => GroupSubcommand::Remove(args),
        GroupCommand::Transfer(args) => GroupSubcommand::Transfer(args),
        GroupCommand::Export(args) => GroupSubcommand::Export(args),
        GroupCommand::Import(args) => GroupSubcommand::Import {
            args,
            bump: BumpArgs::default(),
            flags: ReplaceArgs::default(),
        },
        GroupCommand::Snapshot(args) => GroupSubcommand::Snapshot(args),
        GroupCommand::CompactLog(args) => GroupSubcommand::CompactLog(args),
        GroupCommand::RecoverQuorum(args) => GroupSubcommand::RecoverQuorum(args),
    }
}

fn node_subcommand(command: NodeCommand) -> NodeSubcommand {
    let positional = PositionalNode::default();
    match command {
        NodeCommand::Status(args) => NodeSubcommand::Status {
            nodes: NodeList::default(),
            args,
        },
        NodeCommand::Watch(args) => NodeSubcommand::Watch(Watch {
            positional,
            id: None,
            groups: args.groups.into_iter().map(Into::into).collect(),
            kinds: args.kinds,
            since: args.since,
            connection: args.connection,
        }),
        NodeCommand::Drain(args) => NodeSubcommand::Drain { positional, args },
        NodeCommand::Decommission(args) => NodeSubcommand::Decommission(Decommission {
            node: NodeModeArgs::new(args.node, args.connection),
            wait: WaitArgs::default(),
        }),
    }
}
