//! The subcommands and flags that the public types of [`Cli`](super::Cli) cannot gain.

use clap::builder::ArgPredicate;
use clap::{Subcommand, value_parser};
use multiraft_proto::cluster::DeleteGroupRequest;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_transport::credentials::SEAT_STRIDE;

use super::aliases::Alias;
use super::backup_verbs::{BumpArgs, announce, import_with};
use super::cluster_verbs::ClusterVerb;
use super::create_verb::{self, CreateFlags};
use super::credentials_verb::{self, CredentialsArgs};
use super::delete_verb::{self, ForceArgs, UndeleteArgs};
use super::documentation::Documentation;
use super::node_verbs::{self, MaintainArgs, WishArgs};
use super::placement_verbs::{self, ManageArgs, MoveArgs, PinArgs, WaitArgs};
use super::replace_verb::{ReplaceArgs, replace};
use super::set_verb::{self, SetArgs};
use super::store::Store;
use super::{
    ConnectionArgs, CreateArgs, DecommissionArgs, DeleteArgs, Failure, GroupListArgs, ImportArgs,
    Invocation, NodeCertArgs, NodeStatusArgs, RenameArgs, list_verb, status_verbs,
};
use crate::bench::Tenants;
use crate::certs;
use crate::drop_in::EtcdArgs;

/// The commands that [`Cli`](super::Cli) cannot express.
#[derive(Debug, Subcommand)]
pub(crate) enum Extended {
    #[command(subcommand)]
    Group(GroupVerb),
    #[command(subcommand)]
    Node(NodeVerb),
    #[command(subcommand)]
    Cluster(ClusterVerb),
    #[command(subcommand)]
    Certs(CertsVerb),
    #[command(subcommand)]
    Bench(Tenants),
    Etcd(EtcdArgs),
    #[command(flatten)]
    Store(Store),
    #[command(flatten)]
    Documentation(Documentation),
    #[command(flatten)]
    Alias(Alias),
}

#[derive(Debug, Subcommand)]
pub(crate) enum GroupVerb {
    /// Create groups.
    Create {
        #[command(flatten)]
        args: CreateArgs,
        #[command(flatten)]
        flags: CreateFlags,
    },
    /// List groups with their names, members and leaders.
    List {
        /// Include the deleted groups whose data is still kept.
        #[arg(long)]
        deleted: bool,
        #[command(flatten)]
        args: GroupListArgs,
    },
    /// Delete a group and all its data on all its nodes.
    Delete {
        #[command(flatten)]
        args: DeleteArgs,
        /// Delete the data at once, and not after a day.
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        fence: ForceArgs,
    },
    /// Set or change the name of a group.
    Rename {
        #[command(flatten)]
        args: RenameArgs,
        #[command(flatten)]
        fence: ForceArgs,
    },
    /// Create a group from the state of an etcd or of another group.
    Import {
        #[command(flatten)]
        args: ImportArgs,
        #[command(flatten)]
        bump: BumpArgs,
        #[command(flatten)]
        flags: ReplaceArgs,
    },
    /// Change the settings of a group.
    Set(SetArgs),
    /// Issue, rotate and revoke the client certificates of a group's tenant.
    Credentials(CredentialsArgs),
    /// Move the voters of a group to chosen nodes.
    Move(MoveArgs),
    /// Let the planner place and heal pinned groups.
    Manage(ManageArgs),
    /// Keep the planner from moving a group.
    Pin(PinArgs),
    /// Bring back a deleted group whose data is still kept.
    Undelete(UndeleteArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeVerb {
    /// Show the state, contents and peer connections of nodes.
    Status {
        /// The ids of the nodes to show instead of the endpoints, separated by commas.
        ///
        /// An enrolled endpoint reaches every node of its cluster.
        #[arg(long = "node", value_name = "NODE", value_delimiter = ',', value_parser = value_parser!(u32).range(1..))]
        nodes: Vec<u32>,
        #[command(flatten)]
        args: NodeStatusArgs,
    },
    /// Remove a node from all its groups.
    Decommission {
        #[command(flatten)]
        args: DecommissionArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the nodes of the directory with their zones, health and load.
    #[command(
        after_long_help = "A node is silent after 10 seconds without a report, and dead after the cluster's --dead-after.\n\n\
        Example:\n  multiraft node list --endpoint a:8080"
    )]
    List(ConnectionArgs),
    /// Give up a node that is down, and replace its replicas at once.
    #[command(
        after_long_help = "A retired node cannot return, and its id is never used again. A running node leaves with `node \
        decommission`.\n\n\
        Example:\n  multiraft node retire 3"
    )]
    Retire(WishArgs),
    /// Keep a node's replicas in place while it is down for maintenance.
    Maintain(MaintainArgs),
    /// End the maintenance or the decommissioning of a node.
    #[command(after_long_help = "Example:\n  multiraft node activate 3")]
    Activate(WishArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertsVerb {
    /// Issue a node's two certificates, one for the API and one for peers.
    // `NodeCertArgs` needs a node, so a seat supplies an unused one.
    #[command(mut_arg("node", |node| {
        node.required(false).required_unless_present("seat").default_value_if("seat", ArgPredicate::IsPresent, "1")
    }))]
    Node {
        #[command(flatten)]
        args: NodeCertArgs,
        /// The number of a seat, instead of --node.
        ///
        /// The peer certificate is valid for all node ids of the seat. Seat 3 has the ids 3, 10003, 20003 and so on.
        #[arg(long, value_name = "SEAT", conflicts_with = "node", value_parser = value_parser!(u32).range(1..i64::from(SEAT_STRIDE)))]
        seat: Option<u32>,
    },
}

impl Extended {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Group(verb) => verb.run().await,
            Self::Node(verb) => verb.run().await,
            Self::Cluster(verb) => verb.run().await,
            Self::Certs(CertsVerb::Node { args, seat }) => certs::node(&args, seat),
            Self::Bench(command) => command.run().await,
            Self::Etcd(args) => args.run().await,
            Self::Store(command) => command.run(),
            Self::Documentation(command) => command.run(Invocation::visible_command()),
            Self::Alias(alias) => alias.run().await,
        }
    }
}

impl GroupVerb {
    async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Create { args, flags } => create_verb::create(args, flags).await,
            Self::List {
                args,
                deleted: false,
            } => list_verb::list(args).await,
            Self::List {
                args,
                deleted: true,
            } => list_verb::list_with_deleted(args).await,
            Self::Delete { args, now, fence } => {
                let request = DeleteGroupRequest {
                    is_immediate: now,
                    is_forced: fence.force,
                    ..DeleteGroupRequest::default()
                };
                delete_verb::end(args, request).await
            }
            Self::Rename { args, fence } => set_verb::rename(args, fence).await,
            Self::Import { args, bump, flags } if flags.replace => {
                Box::pin(replace(args, bump, flags))
                    .await
                    .map_err(Failure::loud)
            }
            Self::Import { args, bump, .. } => import_with(args, bump, announce).await,
            Self::Set(args) => set_verb::set(args).await,
            Self::Credentials(args) => credentials_verb::credentials(args).await,
            Self::Move(args) => placement_verbs::move_group(args).await,
            Self::Manage(args) => placement_verbs::manage(args).await,
            Self::Pin(args) => placement_verbs::pin(args).await,
            Self::Undelete(args) => delete_verb::undelete(args).await,
        }
    }
}

impl NodeVerb {
    async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Status { args, nodes } => status_verbs::nodes(args, &nodes).await,
            Self::Decommission { args, wait } => node_verbs::decommission(args, wait).await,
            Self::List(connection) => node_verbs::list(&connection).await,
            Self::Retire(args) => node_verbs::wish("node retire", &args, Wish::Retired, 0).await,
            Self::Maintain(args) => node_verbs::maintain(args).await,
            Self::Activate(args) => node_verbs::wish("node activate", &args, Wish::Active, 0).await,
        }
    }
}
