//! Drives the state machine that evaluates this node's health. The node starts `run` as a background task.
//!
//! The loop takes measurements, steps the state machine, and carries out the resulting actions. A slow action runs in a task of
//! its own, and its outcome is an input to a later step.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::{PeerRequest, PeerResponse};
use multiraft_server_cluster::address;
use multiraft_server_cluster::internal::health::{
    Action, CheckKind, Input, LedGroup, STEP_PERIOD, Scope,
};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tonic_health::server::HealthReporter;

use super::host::HostDriver;
use super::lost_file::LostFile;
use crate::groups::local::peers::inquire;
use crate::groups::{Backend, NodeParts};
use crate::spawning::SpawnBoxed;

/// Runs the loop until the future is dropped.
pub(crate) async fn run(node: NodeParts, service: HealthReporter) {
    // The monitor holds the state machine with its queued actions (`stepper`), and the inputs for the next step (`inputs`).
    let monitor = &node.gate.backend().monitor;
    // The host is the node's Raft engine. `HostDriver` takes measurements, and carries out the actions for the whole node.
    let mut host_driver = HostDriver::new(Arc::clone(&node.host), service);
    let mut tasks = JoinSet::new();
    let mut ticks = interval(STEP_PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut lost_file, lost_earlier) = LostFile::open(Path::new(&node.about.data_dir));
    monitor
        .inputs
        .lock()
        .push(Input::ReplicasLostBeforeRestart(lost_earlier));
    // Request handlers also run steps, possibly before this loop. The flag tells the state machine that the loop has started.
    monitor.stepper.lock().has_driver = true;
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                host_driver.measure().await;
                transfer_groups_with_failing_reads(&node);
            }
            // An input has arrived that must not wait for the next tick.
            () = monitor.urgent.notified() => {}
        }
        while let Some(Ok(outcome)) = tasks.try_join_next() {
            monitor.inputs.lock().push(outcome);
        }
        // This call runs one step of the state machine, which queues its actions in `monitor.stepper`.
        let verdicts = node.evaluate_health();
        lost_file.update(&verdicts.lost_replicas);
        // When this node's disk is nearly full, the remaining space is a reserve for deletions. A group may also use this node's reserve
        // if each of its quorums includes a voter with a full disk, because the group could otherwise commit nothing. The Raft log and
        // the key-value store each have an account of disk space, and both accounts must know these *dependent* groups.
        let dependent_groups = Arc::clone(&verdicts.needing_reserve);
        for account in [node.log.account(), node.host.machine().account()] {
            account.set_dependent_groups(Arc::clone(&dependent_groups));
        }
        let actions = std::mem::take(&mut monitor.stepper.lock().actions);
        for action in actions {
            match action {
                Action::CheckPeer(peer, kind) => {
                    drop(tasks.spawn_boxed(check_peer(node.clone(), peer, kind)));
                }
                Action::SendDiskNotice(peer, parts) => {
                    drop(tasks.spawn_boxed(send_disk_notice(node.clone(), peer, parts)));
                }
                Action::ReadReplicationProgress(scope) => {
                    drop(tasks.spawn_boxed(read_replication_progress(node.clone(), scope)));
                }
                // Test whether this node's replica of the group keeps up with its leader.
                Action::TestFollower(group) => {
                    drop(tasks.spawn_boxed(test_read_index(node.clone(), group)));
                }
                // List the groups that this node follows, and on which clients have open streams, such as watches.
                Action::ListWatchedFollowers => {
                    drop(tasks.spawn_boxed(list_watched_followers(node.clone())));
                }
                // Change this node's part in leading groups: stop asking for leaderships, ask for them again, or transfer all of them to
                // peers.
                Action::Shift(shift) => host_driver.shift(shift).await,
                Action::Transfer(group, successor) => {
                    node.host.transfer_leadership(group, successor);
                }
                // Make the local replicas of these groups reject new log entries, to save disk space. The set replaces the previous one.
                Action::Decline(groups) => node.host.decline_entries(&groups),
                // A new replica's `member_ready` event is normally withheld until a leader confirms its membership. The local replicas of
                // these groups have waited too long for a leader, so their events are published now.
                Action::Announce(groups) => node.events.announce(&groups),
                Action::Log(change) => host_driver.report(&change).await,
            }
        }
    }
}

/// Transfers the leadership of each group whose disk reads hang or fail. The store's `poll_failing_reads` finds those groups.
fn transfer_groups_with_failing_reads(node: &NodeParts) {
    // The closure returns a group's leader if that is another node. Such a group needs no transfer.
    let other_leader = |group| {
        node.events
            .leader(group)
            .filter(|id| *id != node.about.node)
    };
    for group in node.host.machine().poll_failing_reads(other_leader) {
        // The empty set means that no voter is excluded as the successor.
        node.gate.backend().hand_over(group, &BTreeSet::new());
    }
}

/// Sends a health check to a peer.
async fn check_peer(node: NodeParts, peer: NodeId, kind: CheckKind) -> Input {
    match send(&node, peer, &kind.request()).await {
        Some(response) => Input::Responded(peer, response.health),
        None => Input::NoResponse(peer),
    }
}

/// Tells a peer about this node's disk space. The notice may take several requests (`parts`), and stops at the first failure.
async fn send_disk_notice(node: NodeParts, peer: NodeId, parts: Arc<[PeerRequest]>) -> Input {
    for part in parts.iter() {
        if send(&node, peer, part).await.is_none() {
            break;
        }
    }
    Input::DiskNoticeSent(peer)
}

/// Sends a request to a peer, at the address that the transport knows, or else at the address in the cluster's metadata.
async fn send(node: &NodeParts, peer: NodeId, request: &PeerRequest) -> Option<PeerResponse> {
    let recorded_address =
        || address(&node.gate.backend().catalog().node(peer.get())?.raft_address);
    // `peers` returns a copy of the transport's address table, so `remove` only takes the address out of that copy.
    let address = node
        .transport
        .peers()
        .remove(&peer)
        .or_else(recorded_address)?;
    inquire(&node.transport, peer, &address, request)
        .await
        .inspect_err(|error| tracing::debug!(%peer, %error, "a peer has not responded"))
        .ok()
}

/// Tests whether the local replica of a group can get and apply a read index.
async fn test_read_index(node: NodeParts, group: GroupId) -> Input {
    let request_timeout = node.gate.backend().request_timeout;
    match node.host.read_index_within(group, request_timeout).await {
        Ok(_) => Input::TestPassed(group),
        Err(_) => Input::TestFailed(group),
    }
}

/// Lists the groups whose local replica is not the leader, has open client streams, and may be behind.
async fn list_watched_followers(node: NodeParts) -> Input {
    let summaries = node.host.survey(&[]).await.into_iter();
    // A quiesced replica (`is_resting`) belongs to an idle group, so it is behind only if it has entries left to apply.
    let active = summaries.filter(|summary| !summary.is_resting || summary.unapplied > 0);
    let followers = active.filter(|summary| summary.leader != Some(node.about.node));
    let groups = followers.map(|summary| summary.group);
    let outages = &node.gate.outages;
    Input::WatchedFollowers(
        groups
            .filter(|group| outages.has_streams_of(*group))
            .collect(),
    )
}

/// Reads how far the peers have replicated the groups that this node leads. `scope` selects all of those groups, or only the ones in
/// which a peer lags.
async fn read_replication_progress(node: NodeParts, scope: Scope) -> Input {
    let groups = match scope {
        Scope::All => node.events.led(),
        Scope::Lagging => {
            let peers: Vec<_> = node.transport.peers().into_keys().collect();
            // `survey` summarises each local group. A summary's `lag` is above 0 if a peer's replica is behind.
            let summaries = node.host.survey(&peers).await.into_iter();
            summaries
                .filter(|summary| summary.lag > 0)
                .map(|summary| summary.group)
                .collect()
        }
    };
    if groups.is_empty() {
        return Input::ReplicationProgress(scope, Vec::new()); // `status` would take an empty list to mean all groups
    }
    let statuses = node.host.status(&groups).await;
    let led_groups = statuses
        .iter()
        .filter(|status| status.leader == Some(node.about.node));
    Input::ReplicationProgress(scope, led_groups.map(LedGroup::from).collect())
}
