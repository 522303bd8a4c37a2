//! The arguments of `group create`, `list`, `status`, `rename`, `delete`, `join` and `leave`. `operator_args.rs` has more.
//!
//! The help texts refer to the directory, which is the cluster's metadata group. A node that it lists is enrolled. The directory's
//! planner chooses the nodes of each group, unless the operator has fixed ("pinned") them.
//!
//! A witness is a member that votes but stores no data.

use clap::Args;
use multiraft_proto::node::MemberConfig;
use multiraft_server_client::GroupRef;
use multiraft_server_client::address::parse_member;
use multiraft_server_service::config::values::parse_group;

use crate::cli::{ConnectionArgs, NodeArgs};

/// The arguments of `multiraft group create`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "In a cluster with a directory, the planner places named groups across zones. A group with an id, \
    --nodes or --member is pinned to its nodes instead. --voters, --zones, --quota, --rate, --retention and \
    --label need a directory.\n\n\
    Otherwise, a group without --member is placed on the endpoints and on their connected peers. --nodes \
    selects among these nodes. All selected nodes must take part, and the subcommand is safe to \
    repeat. If one node rejects a new named group, the group is removed from the others.\n\n\
    A name consists of lowercase letters, digits and hyphens, so that it can be part of a host name. \
    Clients find a group named orders at orders.localhost, or below a --group-domain of the nodes.\n\n\
    Examples:\n  \
    multiraft group create orders billing --quota 8GiB --endpoint a:8080\n  \
    multiraft group create orders --endpoint a:8080,b:8080,c:8080\n  \
    multiraft group create 7 --endpoint a:8080,b:8080,c:8080 \\\n    \
    --member 1=a:5000 --member 2=b:5000 --member 3=c:5000:witness"
)]
pub struct CreateArgs {
    /// The name of the new group, or an id of at least 1.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The ids of the nodes that host the group, separated by commas.
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with = "members",
        value_parser = clap::value_parser!(u32).range(1..))]
    pub nodes: Vec<u32>,
    /// An initial member: its node id, Raft address and role.
    ///
    /// The role is voter (or member, the default), learner (or observer) or witness. Repeat the flag for each member.
    /// --endpoint must list all members.
    #[arg(long = "member", value_name = "ID=HOST:PORT[:ROLE]", value_parser = parse_member)]
    pub members: Vec<MemberConfig>,
    /// How to reach the nodes.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group list`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "An enrolled endpoint lists all groups of its cluster, with their states and policies. Without a \
    directory, the list has the groups of the endpoints.\n\n\
    Example:\n  multiraft group list --endpoint a:8080,b:8080,c:8080"
)]
pub struct GroupListArgs {
    /// How to reach the nodes whose groups are listed.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group status`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "An enrolled endpoint shows the replicas on all nodes of its cluster. Without a directory, the \
    subcommand shows the replicas on the endpoints.\n\n\
    Examples:\n  multiraft group status\n  \
    multiraft group status orders 7 --endpoint a:8080,b:8080,c:8080"
)]
pub struct GroupStatusArgs {
    /// The names or ids of the groups to show.
    ///
    /// The default is all groups.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub groups: Vec<GroupRef>,
    /// How to reach the nodes.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group rename`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "The old name stops selecting the group. The group's id always selects it.\n\n\
    Examples:\n  multiraft group rename 7 orders\n  multiraft group rename orders bills"
)]
pub struct RenameArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The new name.
    pub name: String,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group delete`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "In a cluster with a directory, the group commits its deletion and then frees its name. Its data is kept \
    for a day, and `group undelete` brings it back.\n\n\
    Without a directory, the data is deleted at once. Any node of the group accepts the request, but a witness \
    needs the group's id instead of its name. \
    At least one voter must also be reachable from this host.\n\n\
    Example:\n  multiraft group delete orders --confirm orders"
)]
pub struct DeleteArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The group's name or id again, to confirm the deletion of its data.
    #[arg(long, value_name = "GROUP", value_parser = parse_group)]
    pub confirm: Option<GroupRef>,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group join`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "The request goes to the joining node, which must be in the list of members. `group add` does the \
    same without that list.\n\n\
    Example:\n  \
    multiraft group join 1 --endpoint d:8080 --member 1=a:5000 --member 4=d:5000:observer"
)]
pub struct JoinArgs {
    /// The id of the group.
    ///
    /// The joining node does not know the group's name yet.
    #[arg(value_name = "GROUP", value_parser = clap::value_parser!(u32).range(1..))]
    pub group: u32,
    /// A member: its node id, Raft address and role.
    ///
    /// The role is voter (or member, the default), learner (or observer) or witness. Repeat the flag for each member.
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
#[command(after_long_help = "Example:\n  multiraft group leave orders --endpoint d:8080")]
pub struct LeaveArgs {
    /// The name or id of the group to leave.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// Permission to leave as the last member, which deletes the group and all its data.
    #[arg(long)]
    pub delete_group: bool,
    /// The node that leaves.
    #[command(flatten)]
    pub node: NodeArgs,
}
