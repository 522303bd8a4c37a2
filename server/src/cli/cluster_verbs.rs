//! The verbs for a cluster's directory as a whole.

use clap::{Args, Subcommand};
use multiraft_proto::cluster::{AdoptRequest, AdoptResponse, InitRequest, UpdateClusterRequest};
use multiraft_server_client::address::parse_host;
use multiraft_server_client::cluster::{self, Directory};
use multiraft_server_client::text::{groups, ids_text};

use super::output::{print_answer, print_note};
use super::plan_verb::{self, PlanArgs};
use super::policy_args::parse_voters;
use super::record_text::{parse_millis, print_changed, print_warnings, time_text};
use super::recover_verb::{self, RecoverClusterArgs};
use super::{ConnectionArgs, Failure, escape};

const NO_WAY_BACK: &str = "note: an enrolled disk cannot go back to an earlier release";

/// The further subcommands of `multiraft cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterVerb {
    /// Found the cluster's directory, which places, routes and heals groups.
    #[command(
        after_long_help = "The first endpoint founds the directory. It enrols the other endpoints, and all nodes that share \
        groups with them, while they serve. All these nodes must respond. Existing groups are pinned until `group manage`. The \
        subcommand is safe to repeat.\n\n\
        AN ENROLLED DISK CANNOT GO BACK TO AN EARLIER RELEASE.\n\n\
        Further nodes start with `serve --join RAFT_ADDRESS`.\n\n\
        Examples:\n  \
        multiraft cluster init --endpoint a:8080\n  \
        multiraft cluster init --endpoint a:8080,b:8080,c:8080 --dry-run"
    )]
    Init {
        #[command(flatten)]
        settings: Settings,
        /// Show the nodes, obstacles and conflicts, and change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Enrol running nodes, with their groups.
    #[command(
        after_long_help = "All nodes that share groups with the named nodes are enrolled too. An enrolled disk cannot go back \
        to an earlier release.\n\n\
        Example:\n  multiraft cluster adopt d:5000 e:5000 --endpoint a:8080"
    )]
    Adopt {
        /// The Raft addresses of the nodes.
        #[arg(value_name = "RAFT_ADDRESS", required = true, value_delimiter = ',', value_parser = parse_address)]
        addresses: Vec<Address>,
        /// Show the nodes, obstacles and conflicts, and change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Show what the planner will do, and what blocks it.
    Plan(PlanArgs),
    /// Stop the planner from starting moves.
    #[command(
        after_long_help = "A paused planner heals no group. Moves that are under way continue.\n\nExample:\n  multiraft cluster pause"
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
    /// Rebuild a directory that has permanently lost its quorum.
    Recover(RecoverClusterArgs),
}

/// The settings of a cluster.
#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// The silence after which a node's replicas are replaced.
    ///
    /// A new cluster has 10m.
    #[arg(long, value_name = "TIME", value_parser = parse_millis)]
    dead_after: Option<u64>,
    /// The default number of voters of a new group: 1, 3 or 5.
    ///
    /// A new cluster has 3.
    #[arg(long, value_name = "COUNT", value_parser = parse_voters)]
    voters: Option<u32>,
}

/// A host with its port.
#[derive(Debug, Clone)]
pub(crate) struct Address(pub String);

pub(super) fn parse_address(text: &str) -> Result<Address, String> {
    match parse_host(text)? {
        (host, Some(port)) if host.contains(':') => Ok(Address(format!("[{host}]:{port}"))),
        (host, Some(port)) => Ok(Address(format!("{host}:{port}"))),
        (_, None) => Err("the port is missing: write HOST:PORT".to_owned()),
    }
}

impl ClusterVerb {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let paused = |is_paused| UpdateClusterRequest {
            is_paused: Some(is_paused),
            ..UpdateClusterRequest::default()
        };
        match self {
            Self::Init {
                settings,
                dry_run,
                connection,
            } => {
                let request = InitRequest {
                    dead_after_millis: settings.dead_after.unwrap_or_default(),
                    default_voters: settings.voters.unwrap_or_default(),
                    is_dry_run: dry_run,
                    ..InitRequest::default()
                };
                init(request, &connection).await
            }
            Self::Adopt {
                addresses,
                dry_run,
                connection,
            } => {
                let request = AdoptRequest {
                    raft_addresses: addresses.into_iter().map(|address| address.0).collect(),
                    is_dry_run: dry_run,
                };
                adopt(request, &connection).await
            }
            Self::Plan(args) => plan_verb::plan(args).await,
            Self::Pause(connection) => update("cluster pause", paused(true), &connection).await,
            Self::Resume(connection) => update("cluster resume", paused(false), &connection).await,
            Self::Confirm(connection) => confirm(&connection).await,
            Self::Set {
                settings,
                connection,
            } => set(&settings, &connection).await,
            Self::Recover(args) => recover_verb::recover_cluster(args).await,
        }
    }
}

async fn init(request: InitRequest, connection: &ConnectionArgs) -> Result<(), Failure> {
    print_note(NO_WAY_BACK);
    let verb = if request.is_dry_run { WOULD_BE } else { ARE };
    let found = cluster::init(request.clone(), &connection.options()).await?;
    if found.was_done && (request.dead_after_millis, request.default_voters) != (0, 0) {
        print_note(
            "note: the directory exists, and keeps its settings: `multiraft cluster set` changes them",
        );
    }
    print_adoption("cluster init", verb, &found, connection)
}

async fn adopt(request: AdoptRequest, connection: &ConnectionArgs) -> Result<(), Failure> {
    let directory = Directory::connect("cluster adopt", &connection.options()).await?;
    print_note(NO_WAY_BACK);
    let verb = if request.is_dry_run { WOULD_BE } else { ARE };
    print_adoption(
        "cluster adopt",
        verb,
        &directory.adopt(request).await?,
        connection,
    )
}

const ARE: &str = "are enrolled";
const WOULD_BE: &str = "would be enrolled";

/// A dry run that finds obstacles fails, as the real one would.
fn print_adoption(
    what: &'static str,
    verb: &str,
    found: &AdoptResponse,
    connection: &ConnectionArgs,
) -> Result<(), Failure> {
    let nodes: Vec<u32> = found.nodes.iter().map(|node| node.node_id).collect();
    let verb = if found.was_done {
        "are enrolled already"
    } else {
        verb
    };
    let text = format!(
        "the nodes {} {verb}, with {}",
        ids_text(&nodes),
        groups(found.groups as usize)
    );
    print_warnings(&found.conflicts);
    print_answer(what, connection.json, found, &text)?;
    if found.obstacles.is_empty() {
        return Ok(());
    }
    let obstacles: Vec<String> = found
        .obstacles
        .iter()
        .map(|obstacle| escape(obstacle.as_bytes()))
        .collect();
    Err(Failure::Refused {
        what,
        message: format!("these obstacles prevent it:\n  {}", obstacles.join("\n  ")),
    })
}

async fn set(settings: &Settings, connection: &ConnectionArgs) -> Result<(), Failure> {
    let request = UpdateClusterRequest {
        dead_after_millis: settings.dead_after.unwrap_or_default(),
        default_voters: settings.voters.unwrap_or_default(),
        ..UpdateClusterRequest::default()
    };
    if request == UpdateClusterRequest::default() {
        return Err(Failure::Usage {
            message: "nothing to set: give --dead-after or --voters".to_owned(),
        });
    }
    update("cluster set", request, connection).await
}

async fn update(
    what: &'static str,
    request: UpdateClusterRequest,
    connection: &ConnectionArgs,
) -> Result<(), Failure> {
    let directory = Directory::connect(what, &connection.options()).await?;
    let changed = directory.update_cluster(request).await?;
    let cluster = changed.cluster.unwrap_or_default();
    let text = format!(
        "the planner {}; a node is dead after {}; voters of a new group: {}",
        if cluster.is_paused {
            "is paused"
        } else {
            "runs"
        },
        time_text(cluster.dead_after_millis),
        cluster.default_voters
    );
    print_changed(what, connection.json, &changed, &text)
}

async fn confirm(connection: &ConnectionArgs) -> Result<(), Failure> {
    let directory = Directory::connect("cluster confirm", &connection.options()).await?;
    let request = UpdateClusterRequest {
        confirms_failures: true,
        ..UpdateClusterRequest::default()
    };
    let changed = directory.update_cluster(request).await?;
    let nodes: Vec<u32> = changed.nodes.iter().map(|node| node.node_id).collect();
    let text = match &*nodes {
        [] => "no silent node needs a confirmation".to_owned(),
        nodes => format!(
            "the failure of the nodes {} is confirmed: their replicas are replaced once they are dead",
            ids_text(nodes)
        ),
    };
    print_changed("cluster confirm", connection.json, &changed, &text)
}
