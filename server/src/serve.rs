//! Runs `multiraft serve`: one node in this process, with its signal handling and its notifications to systemd.

mod greeting;
mod restart;

use multiraft_logdb::{raise_open_files, stored_identity};
use multiraft_server_service::config::{Given, Settings};
use multiraft_server_service::node::Node;
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tracing::level_filters::LevelFilter;

use crate::cli::{Failure, Logging, start_logging};
use crate::drop_in::node_dir;
use crate::stop::StopSignals;

/// Runs a node until the process receives SIGINT or SIGTERM. SIGHUP reloads the settings. `flags` holds the settings from the
/// command line and the environment.
pub(crate) async fn run(flags: &Given) -> Result<(), Failure> {
    let (mut signals, mut sighup) = (StopSignals::new()?, signal(SignalKind::hangup())?);
    let mut settings = flags.load()?;
    // If the path is an etcd member's data directory, the node uses its subdirectory `member`.
    settings.config.data_dir = node_dir(&settings.config.data_dir);
    let logging = start_logging(&settings.logging, LevelFilter::INFO)?;
    raise_file_limit();
    let is_new_node = matches!(stored_identity(&settings.config.log_dir()), Ok(None));
    // A new node with `--wait-for-cluster` may wait for ever for its node id, so a signal is allowed to cancel its start. Such a
    // node needs no graceful shutdown, because it has no groups yet.
    let is_waiting = settings.config.waits_for_cluster && is_new_node;
    let started = tokio::select! {
        started = Node::start(&settings.config) => started,
        () = signals.recv(), if is_waiting => return Ok(()),
    };
    let node = started.map_err(|error| Failure::node("serve", error))?;
    notify(NotifyState::Ready);
    let joins_cluster = !settings.config.join.is_empty() || settings.config.join_any.is_some();
    let suggestion = if is_new_node && !joins_cluster {
        greeting::CREATE_CLUSTER
    } else {
        greeting::INSPECT
    };
    greeting::log(node.about(), suggestion);
    let reloading = async {
        while sighup.recv().await.is_some() {
            match reload(flags, &settings, &node, &logging) {
                Ok(()) => tracing::info!(target: "audit", "the settings are reloaded"),
                Err(error) => tracing::error!(%error, "the settings stay as they were"),
            }
        }
    };
    let log_dir = settings.config.log_dir();
    tokio::select! {
        () = signals.recv() => {}
        // After a disk error, the process restarts itself once enough consecutive probes of the disk have succeeded.
        required_probes = restart::wait_until_restart_is_due(&node, &log_dir) => {
            // `exec_self` returns only if it fails.
            return Err(restart::exec_self(required_probes).into());
        }
        _ = async { tokio::join!(reloading, feed_watchdog(&node)) } => {}
    }
    stop(node).await
}

/// Raises the process's limit of open files. A failure is only logged.
pub(crate) fn raise_file_limit() {
    match raise_open_files() {
        Ok(files) => tracing::debug!(files, "files that may be open"),
        Err(error) => tracing::warn!(%error, "the limit of open files stays as it is (ulimit -n)"),
    }
}

/// Tells systemd that the node is stopping, and shuts the node down gracefully.
pub(crate) async fn stop(node: Node) -> Result<(), Failure> {
    tracing::info!("stopping");
    notify(NotifyState::Stopping);
    node.shut_down()
        .await
        .map_err(|error| Failure::node("serve", error))
}

/// Reads the configuration file again, applies the settings that can change at run time, and warns of the others.
fn reload(
    flags: &Given,
    at_startup: &Settings,
    node: &Node,
    logging: &Logging,
) -> Result<(), Failure> {
    let new = flags.load()?;
    node.reload(&new.config)
        .map_err(|error| Failure::node("reload", error))?;
    logging.set_level(&new.logging)?;
    for setting in &new.overridden {
        tracing::warn!(
            setting,
            "the file has no effect on the setting: a flag or the environment gives it"
        );
    }
    for setting in at_startup.needing_restart(&new) {
        tracing::warn!(
            setting,
            "the setting has changed, and counts from the next start on"
        );
    }
    Ok(())
}

/// Notifies systemd's watchdog periodically. The notifications stop if the node's runtime or one of the threads that run its Raft
/// groups hangs.
pub(crate) async fn feed_watchdog(node: &Node) {
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };
    loop {
        node.ping().await;
        notify(NotifyState::Watchdog);
        // Three notifications per timeout leave a margin for a delayed one.
        tokio::time::sleep(timeout / 3).await;
    }
}

/// Reports a state to systemd. A failure is only logged.
pub(crate) fn notify(state: NotifyState) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "systemd was not notified");
    }
}
