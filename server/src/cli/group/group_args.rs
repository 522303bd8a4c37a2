//! The arguments of `group status`, `join` and `leave`. `operator_args.rs` has more.
//!
//! The help texts refer to the directory, which is the cluster's metadata group. A node that it lists is enrolled.
//!
//! A witness is a member that votes but stores no data.

use clap::Args;
use multiraft_proto::node::MemberConfig;
use multiraft_server_client::GroupRef;
use multiraft_server_client::address::parse_member;
use multiraft_server_service::config::values::parse_group;

use crate::cli::{ConnectionArgs, NodeArgs};

/// The arguments of `multiraft group status`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "An enrolled endpoint shows the replicas on all nodes of its cluster. Without a directory, the \
    subcommand shows the replicas on the endpoints.\n\n\
    Examples:\n  multiraft group status\n  \
    multiraft group status orders 7 --endpoint a:8080,b:8080,c:8080"
)]
pub(crate) struct GroupStatusArgs {
    /// The names or ids of the groups to show.
    ///
    /// The default is all groups.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub groups: Vec<GroupRef>,
    /// How to reach the nodes.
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
pub(crate) struct JoinArgs {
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
pub(crate) struct LeaveArgs {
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
