//! The subcommands of `multiraft cluster`, and `multiraft top`.
//!
//! Most of them call the cluster's directory, which is the Raft group that records all nodes and groups. A node is enrolled once
//! the directory has a record for it. The directory's planner places replicas, and replaces the replicas of *silent* nodes,
//! which have stopped reporting. It does not move a *pinned* group.
//!
//! The doc comments on the subcommands and flags are the text of `--help`. They use two more terms. A *seat* is a machine's permanent
//! number, whereas its node id changes with each new disk. A *tenant* is the set of clients of one group.

mod cluster_commands;
mod plan;
mod recover;
pub(crate) mod top;
mod version;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use multiraft_proto::cluster::{AdoptRequest, InitRequest, UpdateClusterRequest};

use self::cluster_commands::{adopt, confirm, init, set, update_settings};
use self::plan::PlanArgs;
use self::recover::RecoverClusterArgs;
use super::backup::cluster_restore::{self, RestoreClusterArgs};
use super::parsers::{Address, parse_address, parse_voters};
use super::record_text::parse_millis;
use super::{ConnectionArgs, Failure, TopArgs};

/// The subcommands of `multiraft cluster`, in the order of an operator's tasks: create, inspect, control and recover.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterSubcommand {
    /// Create the cluster's directory, which places groups, routes requests and replaces failed replicas.
    #[command(
        after_long_help = "The first endpoint creates the directory. It enrols the other endpoints, and all nodes that share \
        groups with them, without downtime. All these nodes must respond. Existing groups are pinned until `group manage`. The \
        subcommand is safe to repeat.\n\n\
        Further nodes start with `serve --join RAFT_ADDRESS`.\n\n\
        Examples:\n  \
        multiraft cluster init --endpoint a:8080\n  \
        multiraft cluster init --endpoint a:8080,b:8080,c:8080 --dry-run\n  \
        kubectl exec multiraft-1 -- multiraft cluster init --waiting-seat"
    )]
    Init {
        #[command(flatten)]
        settings: Settings,
        /// Show the nodes, any problems that prevent their enrolment, and duplicate group names or ports; change nothing.
        #[arg(long)]
        dry_run: bool,
        /// Create the cluster through the node on this host that runs with --seat and --wait-for-cluster.
        ///
        /// The request is written as a file into --data-dir, so it needs no endpoint or certificate. All nodes in that node's
        /// --join must be waiting too. If they already have a cluster, the node joins it instead. The default --timeout is 2m.
        #[arg(long, requires = "data_dir", conflicts_with = "dry_run")]
        waiting_seat: bool,
        /// The data directory of the waiting node, for --waiting-seat.
        #[arg(long, env = "MULTIRAFT_DATA_DIR", value_name = "DIR")]
        data_dir: Option<PathBuf>,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Enrol running nodes, with their groups.
    #[command(
        after_long_help = "All nodes that share groups with the named nodes are enrolled too.\n\n\
        Example:\n  multiraft cluster adopt d:5000 e:5000 --endpoint a:8080"
    )]
    Adopt {
        /// The Raft addresses of the nodes.
        #[arg(value_name = "RAFT_ADDRESS", required = true, value_delimiter = ',', value_parser = parse_address)]
        addresses: Vec<Address>,
        /// Show the nodes, any problems that prevent their enrolment, and duplicate group names or ports; change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Show the cluster's health and problems.
    ///
    /// The output is one screen of `top`.
    Status {
        /// Exit with 1 if a group cannot accept writes, or a node has lost a replica.
        ///
        /// Such a group has no leader, is at its quota, or has no disk space. The directory counts as a group.
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Show the versions of the endpoints and their peers.
    ///
    /// The output also says whether an upgrade is complete.
    Version(ConnectionArgs),
    /// Show what the planner will do, and what blocks it.
    Plan(PlanArgs),
    /// Change the settings of the cluster.
    #[command(
        after_long_help = "Settings that are not given stay as they are.\n\nExample:\n  multiraft cluster set --dead-after 30m"
    )]
    Set {
        #[command(flatten)]
        settings: Settings,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Stop the planner from starting moves.
    #[command(
        after_long_help = "A paused planner replaces no failed replica. Moves that are under way continue.\n\n\
        Example:\n  multiraft cluster pause"
    )]
    Pause(ConnectionArgs),
    /// Let a paused planner start moves again.
    #[command(after_long_help = "Example:\n  multiraft cluster resume")]
    Resume(ConnectionArgs),
    /// Confirm that the silent nodes have failed, so that their replicas are replaced.
    #[command(
        after_long_help = "The planner stops when many nodes are silent at once, because a partition is the more likely cause. \
        `cluster plan --without-node` shows the moves that would follow.\n\n\
        Example:\n  multiraft cluster confirm"
    )]
    Confirm(ConnectionArgs),
    /// Rebuild a directory that has permanently lost its quorum.
    Recover(RecoverClusterArgs),
    /// Restore all tenants of a continuous backup into a new cluster.
    Restore(RestoreClusterArgs),
}

/// The settings of a cluster.
#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// The time without a report from a node after which its replicas are replaced.
    ///
    /// A new cluster starts with 10m.
    #[arg(long, value_name = "TIME", value_parser = parse_millis)]
    dead_after: Option<u64>,
    /// The default number of voters of a new group: 1, 3 or 5.
    ///
    /// A new cluster starts with 3.
    #[arg(long, value_name = "COUNT", value_parser = parse_voters)]
    voters: Option<u32>,
}

impl ClusterSubcommand {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let pause_request = |is_paused| UpdateClusterRequest {
            is_paused: Some(is_paused),
            ..UpdateClusterRequest::default()
        };
        match self {
            Self::Init {
                settings,
                dry_run,
                waiting_seat,
                data_dir,
                connection,
            } => {
                // A setting whose flag is absent is sent as 0, which selects its default.
                let request = InitRequest {
                    dead_after_millis: settings.dead_after.unwrap_or_default(),
                    default_voters: settings.voters.unwrap_or_default(),
                    is_dry_run: dry_run,
                    ..InitRequest::default()
                };
                // `--data-dir` may come from the environment, so it counts only together with `--waiting-seat`.
                let waiting_node_dir = data_dir.as_deref().filter(|_| waiting_seat);
                init(request, waiting_node_dir, &connection).await
            }
            Self::Adopt {
                addresses,
                dry_run,
                connection,
            } => {
                let request = AdoptRequest {
                    raft_addresses: addresses
                        .into_iter()
                        .map(|address| address.host_and_port)
                        .collect(),
                    is_dry_run: dry_run,
                };
                adopt(request, &connection).await
            }
            Self::Status {
                check: true,
                connection,
            } => top::check(&connection).await,
            Self::Status { connection, .. } => {
                top::top(&TopArgs {
                    once: true,
                    connection,
                })
                .await
            }
            Self::Version(connection) => version::version(&connection).await,
            Self::Plan(args) => plan::plan(args).await,
            Self::Pause(connection) => {
                update_settings("cluster pause", pause_request(true), &connection).await
            }
            Self::Resume(connection) => {
                update_settings("cluster resume", pause_request(false), &connection).await
            }
            Self::Confirm(connection) => confirm(&connection).await,
            Self::Set {
                settings,
                connection,
            } => set(&settings, &connection).await,
            Self::Recover(args) => recover::recover_cluster(args).await,
            // A closed pipe normally ends a command silently. `Failure::loud` turns it into a failure, because the closed pipe
            // may have interrupted the restore.
            Self::Restore(args) => Box::pin(cluster_restore::restore(args))
                .await
                .map_err(Failure::loud),
        }
    }
}
