//! The arguments of the `group` subcommands for leadership transfer, snapshots, membership, quorum recovery, export and import.
//!
//! The doc comments on the flags are the text of `--help`. The API calls a voter a `member`, and a learner an `observer`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use multiraft_proto::node::member_config::Role;
use multiraft_server_client::GroupRef;
use multiraft_server_service::config::values::parse_group;

use super::backup_commands::BumpArgs;
use super::replace::ReplaceArgs;
use crate::cli::parsers::parse_user;
use crate::cli::{ConnectionArgs, NodeArgs, SourceArgs};

/// The arguments of `multiraft group transfer`.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "Example:\n  multiraft group transfer 7 --to 2 --endpoint a:8080")]
pub(crate) struct TransferArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The id of the new leader, which must be a voter of the group.
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub to: u32,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group snapshot` and `multiraft group compact-log`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "`snapshot` compacts the log up to the new snapshot, but keeps --compaction-retain-entries entries \
    for lagging members. `compact-log` keeps none of these entries.\n\n\
    Examples:\n  multiraft group snapshot 7 --endpoint a:8080\n  \
    multiraft group compact-log 7 --endpoint a:8080"
)]
pub(crate) struct ReplicaArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The node that hosts the replica.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `multiraft group promote`, `multiraft group demote` and `multiraft group remove`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "Any node of the group accepts the request, and the subcommand is safe to repeat. A leader \
    transfers its leadership first. A node need not be running to be removed. It deletes its replica \
    when it learns of the removal.\n\n\
    Examples:\n  \
    multiraft group promote 7 --node 4 --endpoint a:8080\n  \
    multiraft group remove 7 --node 3 --endpoint a:8080,b:8080"
)]
pub(crate) struct MemberArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The node id of the member.
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    pub node: u32,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The role of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RoleName {
    /// A voter, which stores data and votes.
    #[value(alias = "voter")]
    Member,
    /// A learner, which stores data and does not vote.
    #[value(alias = "learner")]
    Observer,
    /// A witness, which votes and stores no data.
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
    after_long_help = "The node joins as a learner, catches up and then takes its role. Unlike `group join`, this subcommand \
    asks the nodes for the member list and the new node's identity. It returns when the new node has its role, so raise \
    --timeout for a large group. It is safe to repeat.\n\n\
    Example:\n  multiraft group add 7 --new d:8080 --endpoint a:8080"
)]
pub(crate) struct AddArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The API address of the node to add.
    #[arg(long, value_name = "HOST:PORT")]
    pub new: String,
    /// The role of the new member.
    ///
    /// The words voter and learner are accepted too.
    #[arg(long, value_enum, default_value_t = RoleName::Member)]
    pub role: RoleName,
    /// The Raft address that the other members use to reach the new node.
    ///
    /// The default is the address that the node advertises.
    #[arg(long, value_name = "HOST:PORT")]
    pub raft_address: Option<String>,
    /// How to reach a node of the group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group recover-quorum`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "This subcommand is the last resort when a majority of a group's voters is permanently lost. IT CAN \
    LOSE ACKNOWLEDGED WRITES: any write that only the lost nodes stored is gone. A lost node that \
    returns with its old data could form a second group. Destroy its data, or make sure that it never \
    starts again.\n\n\
    Without --confirm, the subcommand changes nothing. It prints the plan and a confirmation code. The \
    code is valid while the state of the survivors is unchanged.\n\n\
    Example:\n  \
    multiraft group recover-quorum 7 --survivors 2,5 --endpoint b:8080,e:8080\n  \
    multiraft group recover-quorum 7 --survivors 2,5 --endpoint b:8080,e:8080 --confirm 1f0c52aa"
)]
pub(crate) struct RecoverArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The ids of all surviving nodes of the group, separated by commas.
    ///
    /// Omit a node only if an error message says so. All other members are removed from the group.
    #[arg(long, value_name = "NODE", value_delimiter = ',', required = true,
        value_parser = clap::value_parser!(u32).range(1..))]
    pub survivors: Vec<u32>,
    /// The confirmation code that was printed with the plan.
    #[arg(long, value_name = "CODE")]
    pub confirm: Option<String>,
    /// How to reach the survivors: the endpoints of all of them.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group export`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "The file has the format of `etcdctl snapshot save`. `multiraft group import` creates a group from \
    it, and `etcdutl snapshot restore` creates an etcd member. The file contains every write that was acknowledged before \
    the call. Without a quorum the subcommand fails, and leaves an existing file as it is.\n\n\
    The file is written under a temporary name and renamed when it is complete. Only its owner can \
    read it. An existing file is replaced only with --force.\n\n\
    Example:\n  \
    multiraft group export orders orders.db --endpoint a:8080"
)]
pub(crate) struct ExportArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// The file to write.
    pub file: PathBuf,
    /// Permission to replace an existing file.
    #[arg(long)]
    pub force: bool,
    /// Accept a replica that has no quorum, or has the CORRUPT alarm.
    ///
    /// The file may then lack acknowledged writes, or have wrong values. Name only that replica's node in --endpoint.
    #[arg(long)]
    pub allow_stale: bool,
    /// A user with the role root and its password, if the group has authentication enabled.
    ///
    /// An operator with a certificate or a token needs none.
    #[arg(
        long,
        value_name = "NAME:PASSWORD",
        env = "MULTIRAFT_USER",
        hide_env_values = true,
        value_parser = parse_user
    )]
    pub user: Option<(String, String)>,
    /// How to reach a node with the group's data.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The arguments of `multiraft group import`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "The new group starts on the first endpoint, with the keys, revisions, history and leases of the \
    source. The other endpoints then join it and receive its state, without a time limit. A file from \
    an etcd's data directory (member/snap/db) can lack the latest writes if that etcd did not shut \
    down cleanly.\n\n\
    With --follow, the group then receives each later change of the etcd at the same revision. To \
    migrate the clients, stop them and then press Ctrl-C. The subcommand continues until the group and \
    the etcd agree, and prints that revision. Then start the clients with the group as their etcd. A \
    second Ctrl-C aborts and leaves the group incomplete.\n\n\
    Examples:\n  \
    multiraft group import orders orders.db --endpoint a:8080,b:8080,c:8080\n  \
    multiraft group import orders orders.db --replace --confirm orders\n  \
    multiraft group import orders orders.db.gz --bump-revision 1000000000 --mark-compacted \\\n    \
    --endpoint a:8080,b:8080,c:8080\n  \
    multiraft group import orders --from http://old:2379 --follow --endpoint a:8080,b:8080,c:8080"
)]
pub(crate) struct ImportArgs {
    /// The name of the new group, or an id of at least 1.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    pub group: GroupRef,
    /// A snapshot file, or - for standard input.
    ///
    /// The file comes from `group export`, `etcdctl snapshot save` or an etcd's data directory. It can be
    /// compressed with gzip.
    #[arg(required_unless_present = "from", conflicts_with = "from")]
    pub file: Option<PathBuf>,
    /// The live etcd to import instead of a file.
    #[command(flatten)]
    pub source: SourceArgs,
    /// Keep copying the etcd's writes until Ctrl-C.
    #[arg(long, requires = "from")]
    pub follow: bool,
    /// How to reach the nodes that host the new group.
    #[command(flatten)]
    pub connection: ConnectionArgs,
    #[command(flatten)]
    pub(super) bump: BumpArgs,
    #[command(flatten)]
    pub(super) replacement: ReplaceArgs,
}
