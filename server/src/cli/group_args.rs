//! The arguments of the verbs that start, show and join groups; those of the others are in `operator_args`.

use clap::{Args, Subcommand};
use multiraft_proto::node::MemberConfig;
use multiraft_server_client::GroupRef;
use multiraft_server_client::address::parse_member;
use multiraft_server_service::config::values::parse_group;

use super::{
    AddArgs, ConnectionArgs, ExportArgs, ImportArgs, MemberArgs, NodeArgs, RecoverArgs,
    ReplicaArgs, TransferArgs,
};

/// The verbs about one group.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Starts a new group.
    Create(CreateArgs),
    /// Lists groups: names, members, leaders.
    List(GroupListArgs),
    /// Shows each replica of groups.
    Status(GroupStatusArgs),
    /// Gives a group a name, or another one.
    Rename(RenameArgs),
    /// Deletes a group and all its data, on all its nodes.
    Delete(DeleteArgs),
    /// Has a node join a group, without naming all its members.
    Add(AddArgs),
    /// Makes a node a member of a running group whose members are named.
    Join(JoinArgs),
    /// Makes a node leave a group and delete its replica.
    Leave(LeaveArgs),
    /// Gives an observer of a group a vote, when it has caught up.
    Promote(MemberArgs),
    /// Takes a member's vote: it is an observer then.
    Demote(MemberArgs),
    /// Takes a member out of a group, whether its node runs or not.
    Remove(MemberArgs),
    /// Hands leadership of a group to one of its voters.
    Transfer(TransferArgs),
    /// Saves a group as a snapshot of an etcd.
    Export(ExportArgs),
    /// Starts a new group with the state of an etcd or of another group.
    Import(ImportArgs),
    /// Makes a snapshot of a group on a node now, and compacts its log.
    Snapshot(ReplicaArgs),
    /// Forgets the whole log of a group on a node before its newest snapshot.
    CompactLog(ReplicaArgs),
    /// Goes on with what is left of a group that has lost its quorum for good. Can lose data.
    RecoverQuorum(RecoverArgs),
}

/// The arguments of `multiraft group create`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Without --member the group is on the nodes at all endpoints, and on those that they are \
    connected with; --nodes chooses among them. It takes all of them, and may be repeated: a new group with a \
    name that one of them refuses is taken back from the others.\n\n\
    A name has lowercase letters, digits and hyphens, so that it can be part of a host name: with the name \
    orders, clients find the group at orders.localhost, or below a --group-domain of the nodes.\n\n\
    Examples:\n  \
    multiraft group create orders --endpoint a:8080,b:8080,c:8080\n  \
    multiraft group create 7 --endpoint a:8080,b:8080,c:8080 \\\n    \
    --member 1=a:5000 --member 2=b:5000 --member 3=c:5000:witness"
)]
pub struct CreateArgs {
    /// The new group: its name, or an id from 1.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The nodes that are to have it, by id.
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with = "members",
        value_parser = clap::value_parser!(u32).range(1..))]
    pub nodes: Vec<u32>,
    /// A member: its node id, its Raft address, and its role (member, observer or witness; member
    /// if left out). Give it once for each member; the endpoints must be those of all of them.
    #[arg(long = "member", value_name = "ID=HOST:PORT[:ROLE]", value_parser = parse_member)]
    pub members: Vec<MemberConfig>,
    /// How to reach the nodes.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group list`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  multiraft group list --endpoint a:8080,b:8080,c:8080")]
pub struct GroupListArgs {
    /// How to reach the nodes whose groups are listed.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group status`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  multiraft group status\n  \
    multiraft group status orders 7 --endpoint a:8080,b:8080,c:8080")]
pub struct GroupStatusArgs {
    /// The groups to show, by name or id. Without them, all groups are shown.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub groups: Vec<GroupRef>,
    /// How to reach the nodes.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group rename`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Clients find the group by the new name alone from then on, and always by its id.\n\n\
    Examples:\n  multiraft group rename 7 orders\n  multiraft group rename orders bills"
)]
pub struct RenameArgs {
    /// The group, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// Its new name.
    pub name: String,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group delete`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Any node of the group takes the call, a witness by the group's id alone. One of the voters has to be \
    reached from here too.\n\n\
    Example:\n  multiraft group delete orders --confirm orders"
)]
pub struct DeleteArgs {
    /// The group, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The same again: its data will be gone.
    #[arg(long, value_name = "GROUP", value_parser = parse_group)]
    pub confirm: Option<GroupRef>,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group join`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "It goes to the node that is to join, which must be among the members. `group add` does the \
    same with less to write.\n\nExample:\n  \
    multiraft group join 1 --endpoint d:8080 --member 1=a:5000 --member 4=d:5000:observer"
)]
pub struct JoinArgs {
    /// The group's id: the new node does not know its name yet.
    #[arg(value_name = "GROUP", value_parser = clap::value_parser!(u32).range(1..))]
    pub group: u32,
    /// A member: its node id, its Raft address, and its role (member, observer or witness; member
    /// if left out). Give it once for each member.
    #[arg(
        long = "member",
        value_name = "ID=HOST:PORT[:ROLE]",
        required = true,
        value_parser = parse_member
    )]
    pub members: Vec<MemberConfig>,
    /// The node that joins.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `multiraft group leave`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  multiraft group leave orders --endpoint d:8080")]
pub struct LeaveArgs {
    /// The group to leave, by name or id.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// Leave also as the group's last member: the group and all its data are deleted.
    #[arg(long)]
    pub delete_group: bool,
    /// The node that leaves.
    #[command(flatten)]
    pub node: NodeArgs,
}
