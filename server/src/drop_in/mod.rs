//! Runs `multiraft etcd`: a node that is a drop-in replacement for one etcd member.
//!
//! [`flags`] collects etcd's settings, [`translate`] converts them into a node's settings, and [`cluster`] determines the
//! member's identity. The node itself is the same as in `multiraft serve`, and runs one Raft group, which is the etcd cluster.
//!
//! A *start script* is a script that was written to manage etcd. Such scripts inspect the member's files and log messages, so this
//! module logs etcd's messages, and writes *placeholders* at the paths of etcd's files.
//!
//! A start script may remove a member while it is down, add it again, and then start it on its old data. The member then learns of
//! its removal, moves the old data aside, and *rejoins* with its new id.

mod auto_tls;
mod cluster;
mod data_dir;
mod file;
mod flags;
mod logging;
mod migrate;
mod table;
#[cfg(test)]
mod tests;
mod translate;
mod url;
mod wal;
mod yaml;

use std::ffi::OsString;
use std::path::Path;

use clap::Args;
use multiraft_logdb::Identity;
use multiraft_server_service::api::etcd::ETCD_VERSION;
use multiraft_server_service::config::Mode;
use multiraft_server_service::error::{BackendError, has_cause};
use multiraft_server_service::node::Node;
use sd_notify::NotifyState;

use self::cluster::StartPlan;
pub(crate) use self::data_dir::node_dir;
use self::flags::{Flags, Request};
use self::translate::Setup;
use crate::cli::{Failure, print_line, print_message};
use crate::serve;
use crate::stop::StopSignals;

/// The name of the subcommand. A program that is invoked under this name runs the subcommand directly.
pub(crate) const NAME: &str = "etcd";
/// etcd's log message for a removed member. Scripts search for this exact text.
const REMOVED: &str = "the member has been permanently removed from the cluster";

/// The arguments of `multiraft etcd`. They have Go's syntax, so [`flags`] reads them.
#[derive(Debug, Args)]
#[command(after_long_help = table::help(), disable_help_flag = true)]
pub(crate) struct EtcdArgs {
    /// The flags of etcd.
    #[arg(
        value_name = "FLAG",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    words: Vec<String>,
}

/// Returns the program's arguments. If the program was invoked as `etcd`, they are rewritten to start with `multiraft etcd`.
pub(crate) fn with_subcommand(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments: Vec<_> = arguments.collect();
    let program_name = arguments
        .first()
        .and_then(|path| Path::new(path).file_name());
    if program_name.is_some_and(|name| name == NAME) {
        arguments.splice(..1, ["multiraft".into(), NAME.into()]);
    }
    arguments
}

/// Returns the failure that ends `multiraft etcd` with this message.
fn refused(message: String) -> Failure {
    Failure::Refused {
        what: NAME,
        message,
    }
}

/// Converts an I/O error into a failure that names the data directory.
fn with_data_dir_context<T>(setup: &Setup, result: std::io::Result<T>) -> Result<T, Failure> {
    result.map_err(|error| refused(format!("{}: {error}", setup.data_dir.root.display())))
}

impl EtcdArgs {
    /// Runs the member until it receives SIGINT or SIGTERM, or is removed from its cluster.
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let variables = std::env::vars_os();
        let variables = variables
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let flags = match Flags::gather(&self.words, variables).map_err(Failure::usage)? {
            Request::Run(flags) => flags.with_file().map_err(refused)?,
            Request::Help => {
                return print_message(&format!("Usage: etcd [FLAG]...\n\n{}", table::help()));
            }
            Request::Version => {
                let own_version = crate::VERSION;
                return print_line(&format!(
                    "etcd Version: {ETCD_VERSION}\nmultiraft Version: {own_version}"
                ));
            }
        };
        let mut signals = StopSignals::new()?;
        let mut setup = Setup::of(&flags).map_err(refused)?;
        setup.logging.start().map_err(refused)?;
        let ignored = flags.without_effect();
        if !ignored.is_empty() {
            tracing::warn!(
                settings = ignored.join(", "),
                "these settings have no effect on multiraft"
            );
        }
        setup
            .warnings
            .iter()
            .for_each(|warning| tracing::warn!("{warning}"));
        setup.config.data_dir = with_data_dir_context(&setup, setup.data_dir.prepare())?;
        setup
            .self_signed
            .iter()
            .try_for_each(auto_tls::SelfSigned::make)?;
        serve::raise_file_limit();
        // A *plan* holds a new member's identity, and says how that member creates or joins the cluster.
        // The loop repeats only for a rejoin. All other outcomes stop the node and return.
        let mut rejoin_plan = None;
        loop {
            let (node, start_plan) = tokio::select! {
                started = start_node(&setup, rejoin_plan) => started?,
                () = signals.recv() => return Ok(()),
            };
            let outcome = tokio::select! {
                biased;
                () = signals.recv() => Ok(None),
                outcome = run_member(&node, &setup, start_plan) => outcome,
            };
            rejoin_plan = match outcome {
                Ok(Some(plan)) => Some(plan),
                outcome => return serve::stop(node).await.and(outcome.map(drop)),
            };
            node.shut_down()
                .await
                .map_err(|error| Failure::node(NAME, error))?;
            // The old files move to a subfolder, and are not deleted.
            let removed_dir =
                with_data_dir_context(&setup, setup.data_dir.set_aside(&setup.config.data_dir))?;
            tracing::warn!(remains = %removed_dir.display(), "the member was removed and added again, and joins with its new id");
        }
    }
}

/// Runs a member until it leaves its cluster. `start_plan` is `None` for a restart on existing data.
///
/// Returns the plan for a rejoin, or `None` if the member has left its cluster and must stop.
async fn run_member(
    node: &Node,
    setup: &Setup,
    start_plan: Option<StartPlan>,
) -> Result<Option<StartPlan>, Failure> {
    // A rejoin is for a member that was removed and added again while it was down. It is therefore possible only after a restart,
    // and only until the member is ready to serve.
    let mut may_rejoin = start_plan.is_none();
    // This future completes only if the group fails to start.
    let start_and_serve = async {
        if let Err(failure) = start_group(node, setup, start_plan).await {
            return failure;
        }
        node.serving().await;
        may_rejoin = false;
        // Scripts and etcd's own tests wait for this exact text.
        tracing::info!("ready to serve client requests");
        serve::notify(NotifyState::Ready);
        tokio::join!(serve::feed_watchdog(node), node.log_connections());
        std::future::pending().await
    };
    // `start_failure` is `None` if the member was removed, and `Some` if it has failed to create or join the group.
    let start_failure: Option<Failure> = tokio::select! {
        biased;
        () = node.removed() => None,
        // A peer has used `--force-new-cluster`, and the new cluster does not include this member.
        peer = node.left_out() => {
            let peer = peer.map(tracing::field::display);
            tracing::warn!(peer, cause = "the peer has forced a new cluster; this member keeps its data", "{REMOVED}");
            return Ok(None);
        }
        failure = start_and_serve => {
            // `knows_group` means that the data directory has or had a replica. A removal would then have completed `node.removed()`
            // above, so this failure has another cause, and is final.
            if node.knows_group() {
                return Err(failure);
            }
            // A member that never had a replica notices its removal only by a failed start, so a rejoin is tried below. For example:
            // 1. The first start stores the member's id, and is interrupted before it creates the group.
            // 2. A start script removes the member, and adds it again with a new id.
            // 3. This start fails, because the peers no longer list the stored id.
            Some(failure)
        }
    };
    // The node has no replica: the removal has deleted it, or the start has not created it. Start scripts take the placeholder at
    // `member/snap/db` as a sign that the member has data, so that file must go too.
    with_data_dir_context(setup, setup.data_dir.remove_database_placeholder())?;
    // `rejoin_plan` asks the peers whether they list this member under a new id. It must not run while the node has a replica: a
    // lagging peer may list an outdated id, and the member would then give up valid data.
    if may_rejoin
        && !setup.forces_new_cluster
        && let Some(rejoin_plan) = cluster::rejoin_plan(setup, identity_of(node)).await
    {
        return Ok(Some(rejoin_plan));
    }
    if let Some(failure) = start_failure {
        return Err(failure);
    }
    tracing::warn!("{REMOVED}");
    if setup.forces_new_cluster {
        return Err(refused(
            "a removed member has no data for --force-new-cluster".to_owned(),
        ));
    }
    Ok(None)
}

fn identity_of(node: &Node) -> Identity {
    Identity {
        cluster_id: node.about().cluster_id,
        node: node.about().node,
    }
}

/// Starts the node. With a new data directory, the identity comes from `rejoin_plan`, or else from the flags and the peers.
///
/// Also returns the plan by which a new member creates or joins the cluster, or `None` if the data directory has an identity.
async fn start_node(
    setup: &Setup,
    rejoin_plan: Option<StartPlan>,
) -> Result<(Node, Option<StartPlan>), Failure> {
    let stored = multiraft_logdb::stored_identity(&setup.config.log_dir());
    let stored = stored.map_err(|error| Failure::node(NAME, error))?;
    let (identity, start_plan) = if let Some(identity) = stored {
        (identity, None)
    } else {
        let start_plan = match rejoin_plan {
            Some(start_plan) => start_plan,
            None => cluster::start_plan(setup, None).await?,
        };
        (start_plan.identity, Some(start_plan))
    };
    let mut config = setup.config.clone();
    (config.cluster_id, config.node) = (identity.cluster_id, identity.node);
    if let Mode::EtcdMember(member) = &mut config.mode {
        // With `--force-new-cluster`, no peer may connect before the other members have been removed.
        member.peer_ports.starts_isolated = setup.forces_new_cluster && start_plan.is_none();
    }
    let node = Node::start(&config).await;
    let node = node.map_err(|error| refused(translate::describe_with_etcd_flags(&error)))?;
    // Placeholders at the paths of etcd's files tell start scripts that the member has data, and keep etcd from starting here.
    if let Err(error) = setup.data_dir.write_placeholders() {
        tracing::warn!(%error, "the placeholders of etcd's files cannot be written");
    }
    tracing::info!(
        "local-member-id" = format!("{:x}", identity.node.get()),
        "starting etcd server"
    );
    Ok((node, start_plan))
}

/// Resumes the member's group, or creates or joins the group at the first start.
async fn start_group(
    node: &Node,
    setup: &Setup,
    start_plan: Option<StartPlan>,
) -> Result<(), Failure> {
    if node.knows_group() {
        if setup.import.is_some() {
            tracing::warn!("--import has no effect: the data directory has its data already");
        }
        let resumed = if setup.forces_new_cluster {
            tracing::warn!(
                "--force-new-cluster removes all other members, at each start with this flag"
            );
            node.force_new_cluster().await
        } else {
            node.resume().await
        };
        return resumed.map_err(|status| group_start_failure(&status));
    }
    let start_plan = match start_plan {
        Some(start_plan) => start_plan,
        // An earlier start has stored the identity, and was interrupted before it created the group.
        None => cluster::start_plan(setup, Some(node.about().cluster_id)).await?,
    };
    if identity_of(node) != start_plan.identity {
        return Err(refused(format!(
            "{} was begun for another member or cluster, and does not have this cluster's data: give an empty --data-dir",
            setup.config.data_dir.display()
        )));
    }
    // `enter` creates this node's replica in the way that the plan says.
    node.enter(start_plan.entry)
        .await
        .map_err(|status| group_start_failure(&status))
}

fn group_start_failure(status: &tonic::Status) -> Failure {
    refused(match status.code() {
        tonic::Code::ResourceExhausted if has_cause(status, &BackendError::DiskFull) => {
            "the disk is too full: a member needs 320 MiB that stay free, beside its data and its log (see --segment-size)".to_owned()
        }
        _ => status.message().to_owned(),
    })
}
