//! The arguments of the verbs with which operators care for groups and nodes.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use multiraft_proto::node::member_config::Role;
use multiraft_server_client::GroupRef;
use multiraft_server_service::config::values::parse_group;

use super::{ConnectionArgs, NodeArgs, SourceArgs, WatchArgs};

/// The arguments of `multiraft group transfer`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  multiraft group transfer 7 --to 2 --endpoint a:8080")]
pub struct TransferArgs {
    /// The group, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The node that is to lead it: one of its voters.
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub to: u32,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group snapshot` and `multiraft group compact-log`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "A snapshot compacts the log behind it, but for the entries that \
    --compaction-retain-entries keeps for members that are a little behind; `compact-log` keeps none of \
    them.\n\nExamples:\n  multiraft group snapshot 7 --endpoint a:8080\n  \
    multiraft group compact-log 7 --endpoint a:8080"
)]
pub struct ReplicaArgs {
    /// The group, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The node whose replica is meant.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The verbs about one node.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Shows nodes: whether they serve, what they hold, whom they reach.
    Status(NodeStatusArgs),
    /// Prints what happens on a node, one line for each event.
    Watch(WatchArgs),
    /// Hands over leadership of all groups that a node leads, for maintenance.
    Drain(DrainArgs),
    /// Takes a node out of all its groups.
    Decommission(DecommissionArgs),
}

/// The arguments of `multiraft node status`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  multiraft node status --endpoint a:8080,b:8080,c:8080")]
pub struct NodeStatusArgs {
    /// How to reach the nodes.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft node drain`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "The node goes on serving, and may be elected again when another leader fails. A \
    rolling restart drains a node, restarts it, waits until it has caught up, and goes to the next. \
    Some seconds after its restart the node takes back the groups that it is to lead.\n\n\
    Example:\n  multiraft node drain --endpoint a:8080"
)]
pub struct DrainArgs {
    /// The node that is to lead nothing.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `multiraft group promote`, `multiraft group demote` and `multiraft group remove`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Any node of the group takes the call, and repeating it is safe. A node that \
    leads is made to hand over first. A node that is removed deletes what it has of the group when it \
    learns of it; it need not run.\n\nExamples:\n  \
    multiraft group promote 7 --node 4 --endpoint a:8080\n  \
    multiraft group remove 7 --node 3 --endpoint a:8080,b:8080"
)]
pub struct MemberArgs {
    /// The group, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The member's node.
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub node: u32,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// What a node is to be in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    /// Has data and a vote.
    Member,
    /// Has data and no vote.
    Observer,
    /// Has a vote and no data.
    Witness,
}

impl From<RoleName> for Role {
    fn from(name: RoleName) -> Self {
        match name {
            RoleName::Member => Self::Member,
            RoleName::Observer => Self::Observer,
            RoleName::Witness => Self::Witness,
        }
    }
}

/// The arguments of `multiraft group add`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "The same as `join`, but who the members are is asked of a node of the group, and who \
    the new node is, of that node. Returns when it has its role: raise --timeout if the group is large. \
    Repeating it is safe.\n\nExample:\n  multiraft group add 7 --new d:8080 --endpoint a:8080"
)]
pub struct AddArgs {
    /// The group, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The API address of the node that is to be a member.
    #[arg(long, value_name = "HOST:PORT")]
    pub new: String,
    /// What it is to be.
    #[arg(long, value_enum, default_value_t = RoleName::Member)]
    pub role: RoleName,
    /// The Raft address under which the others reach it; without it, what the node says.
    #[arg(long, value_name = "HOST:PORT")]
    pub raft_address: Option<String>,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft node decommission`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Takes a node out of every group, whether the node runs or not. The command asks the endpoints, their \
    peers, and the peers of those. What cannot be done without losing data is left, named, and makes the exit code 1: \
    add other members to those groups, then repeat it. An endpoint or a peer that does not answer makes it 1 too, for \
    groups may have been left out: if the node itself is down, do not name its endpoint. A --token is sent to the \
    endpoints only, so list all running nodes then.\n\nExample:\n  \
    multiraft node decommission 3 --endpoint a:8080,b:8080,c:8080"
)]
pub struct DecommissionArgs {
    /// The node.
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub node: u32,
    /// How to reach nodes of the cluster.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group recover-quorum`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "The last resort, when most voters of a group are lost for good. THIS CAN LOSE \
    ACKNOWLEDGED WRITES: what only the lost nodes had is gone. And a lost node that comes back with its \
    old data could form a second group: destroy its data, or be sure that it never starts again.\n\n\
    Without --confirm nothing is changed: the plan is shown, and the code that confirms it. The code holds \
    as long as the survivors stay as they are.\n\nExample:\n  \
    multiraft group recover-quorum 7 --survivors 2,5 --endpoint b:8080,e:8080\n  \
    multiraft group recover-quorum 7 --survivors 2,5 --endpoint b:8080,e:8080 --confirm 1f0c52aa"
)]
pub struct RecoverArgs {
    /// The group, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// All nodes of the group that are left, by id, but for those that a refusal says to leave out. All others are removed
    /// from it.
    #[arg(long, value_name = "NODE", value_delimiter = ',', required = true,
        value_parser = clap::value_parser!(u32).range(1..))]
    pub survivors: Vec<u32>,
    /// The code that the plan has shown.
    #[arg(long, value_name = "CODE")]
    pub confirm: Option<String>,
    /// How to reach the survivors: the endpoints of all of them.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group export`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "The file is what `etcdctl snapshot save` writes: `multiraft group import` starts a group from it, \
    and `etcdutl snapshot restore` an etcd. It has all that was acknowledged before the call. It is written \
    under another name first: under this one it is whole. Only its owner may read it. A file that is there already \
    is kept, unless --force is given.\n\nExample:\n  \
    multiraft group export orders orders.db --endpoint a:8080"
)]
pub struct ExportArgs {
    /// The group, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The file to write.
    pub file: PathBuf,
    /// Replace the file if it is there already.
    #[arg(long)]
    pub force: bool,
    /// How to reach a node with the group's data.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group import`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Starts a new group on the first endpoint, with the keys, revisions, history and leases that it \
    finds; the nodes at the other endpoints then join it, and get the state from there, however long that takes. A file from an etcd's own \
    directory (member/snap/db) can lack what was written just before the etcd stopped, if it did not stop in good \
    order.\n\n\
    With --follow the group then gets each later change of the etcd, at the same revision. To move its clients: stop \
    them, then end this command (Ctrl-C). It goes on until both agree, and says at which revision; start the clients \
    with the group as their etcd. A second Ctrl-C gives up, and the group is no whole copy then.\n\nExamples:\n  \
    multiraft group import orders orders.db --endpoint a:8080,b:8080,c:8080\n  \
    multiraft group import orders orders.db.gz --bump-revision 1000000000 --mark-compacted --endpoint a:8080\n  \
    multiraft group import orders --from http://old:2379 --follow --endpoint a:8080,b:8080,c:8080"
)]
pub struct ImportArgs {
    /// The group to start: its name, or an id from 1.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// A snapshot: what `export`, `etcdctl snapshot save` or an etcd has written. It may be compressed with gzip.
    /// With - it is read from standard input.
    #[arg(required_unless_present = "from", conflicts_with = "from")]
    pub file: Option<PathBuf>,
    /// Where there is no file.
    #[command(flatten)]
    pub source: SourceArgs,
    /// Go on until this command is ended, with all that is written to the etcd.
    #[arg(long, requires = "from")]
    pub follow: bool,
    /// How to reach the nodes that are to have it.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}
