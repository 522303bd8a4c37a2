//! Runs the steward, the loop that reconciles this node's replicas with the cluster's records.
//!
//! The directory (the cluster's metadata group) has a record of each group's intended state. The steward compares each local
//! replica with its record, and then creates, changes or deletes the replica. The cluster crate makes the
//! [decisions](multiraft_server_cluster::internal::steward), and this file carries them out. `Agent`, the node's client
//! of the directory, starts the steward.
//!
//! A `Task` is not a Tokio task. It is the state of one group's reconciliation, and yields the next `Action` for that group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::Sighting;
use multiraft_server_cluster::internal::follow::CONTACT_LIFETIME;
use multiraft_server_cluster::internal::steward::{
    self, Action, JOIN_TIMEOUT, LoggedSettings, MAX_STEP_PAUSE, MIN_STEP_PAUSE, Replicas, Steward,
    Task,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::codegen::StdError;

use super::{Agent, READ_TIMEOUT};
use crate::groups::convert;
use crate::groups::records::now;

/// The minimum time between two scans. A scan compares all local replicas with all records that name this node.
const SCAN_PERIOD: Duration = Duration::from_secs(1);
/// The time between two scans is this multiple of a scan's duration, so that scans take 0.2 % of a core. For example, a scan of 4 ms
/// gives 2 s. The result is kept between one and ten times `SCAN_PERIOD`.
const SCAN_PAUSE_FACTOR: u32 = 500;

impl Replicas for Agent {
    fn replica(&self, group: GroupId) -> Option<(Arc<Membership>, Option<NodeId>)> {
        self.node.events.replica(group)
    }

    fn has_state(&self, group: GroupId) -> bool {
        self.node.events.is_ready(group)
    }

    fn has_left(&self, group: GroupId) -> bool {
        self.node.events.has_left(group)
    }

    /// Whether a quorum recovery (a forced recovery from a lost quorum) has excluded this replica from its group.
    fn is_outcast(&self, group: GroupId) -> bool {
        self.node.host.supervision().is_outcast(group)
    }

    /// Returns the group's name, port and fence, as the replica has applied them from its log. A fence is a log entry after which
    /// the group refuses requests for its former name, or all requests.
    fn logged(&self, group: GroupId) -> LoggedSettings {
        let machine = self.node.host.machine();
        let port = machine.port(group);
        machine.with_fence(group, |fence, name| LoggedSettings {
            name: name.to_owned(),
            port,
            fence,
        })
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.node.events.connected().contains(&peer)
    }

    /// Whether the node's health checks find the voter reachable and making progress.
    fn is_working(&self, group: GroupId, voter: NodeId) -> bool {
        self.node.gate.backend().verdicts().is_working(group, voter)
    }

    /// Returns the bytes sent and the total bytes of the snapshot transfer to `peer`, if one is running.
    fn snapshot_progress(&self, group: GroupId, peer: NodeId) -> Option<(u64, u64)> {
        let mut transfers = self.node.transport.transfers().into_iter();
        let transfer = transfers.find(|(id, _)| (id.group, id.to) == (group, peer));
        transfer.map(|(_, bytes)| bytes)
    }
}

impl Agent {
    /// Returns the description of a local replica that the directory receives.
    pub(super) fn describe_replica(&self, group: GroupId, membership: &Membership) -> Sighting {
        steward::sighting(group, membership, self.logged(group))
    }

    /// Calls `decide` with a view of the current records and the local replicas.
    pub(super) fn with_steward<T>(&self, decide: impl FnOnce(&Steward) -> T) -> T {
        // The catalog is the local copy of the records. It is current if the directory's leader has responded recently.
        // This check must precede the read of the catalog. The catalog is then at least as new as the leader's response.
        let is_catalog_current = self.records().recent_leader_contact().is_some();
        decide(&Steward {
            node: self.node.about.node,
            catalog: &self.records().read(),
            is_catalog_current,
            replicas: self,
        })
    }

    /// Spawns `reconcile` for each group that differs from its record, at most one at a time per group. Never returns.
    ///
    /// A group is checked when its record changes, when its reconciliation ends, and in each scan.
    pub(super) async fn run_steward(self: Arc<Self>) {
        let (mut reconciliations, mut groups_in_progress) = (JoinSet::new(), BTreeSet::new());
        // A position is a version of the records, as a pair. The first number rises with each recovery of the directory, and the second
        // with each change. `(0, 0)` precedes all changes.
        let (mut changes, mut last_seen_position, mut next_scan) =
            (self.records().changes(), (0, 0), Instant::now());
        changes.mark_changed();
        loop {
            let mut is_scan = false;
            let groups_to_check = tokio::select! {
                Some(ended) = reconciliations.join_next() => {
                    // The group is checked again, because its record may have changed since `reconcile` last read it.
                    Vec::from_iter(ended.ok().filter(|group| groups_in_progress.remove(group)))
                }
                _ = changes.changed() => steward::changed_groups(&self.records().read(), &mut last_seen_position),
                () = sleep_until(next_scan) => {
                    is_scan = true;
                    self.with_steward(|steward| steward.groups_to_scan(self.node.events.groups()))
                }
                () = self.new_replicas.notified() => {
                    // The short delay lets one scan cover many new replicas.
                    next_scan = next_scan.min(Instant::now() + 5 * MIN_STEP_PAUSE);
                    continue;
                }
            };
            let started_at = Instant::now();
            for group in groups_to_check {
                if !groups_in_progress.contains(&group)
                    && let Some(task) = self.with_steward(|steward| Task::new(steward, group))
                {
                    groups_in_progress.insert(group);
                    reconciliations.spawn(Arc::clone(&self).reconcile(group, task));
                }
            }
            if is_scan {
                next_scan = started_at
                    + (SCAN_PAUSE_FACTOR * started_at.elapsed())
                        .clamp(SCAN_PERIOD, 10 * SCAN_PERIOD);
            }
        }
    }

    /// Runs the steward's actions for one group, until the group agrees with its record. Returns `group`, so that the caller
    /// knows which reconciliation has ended.
    async fn reconcile(self: Arc<Self>, group: GroupId, mut task: Task) -> GroupId {
        while let Some(action) = self.with_steward(|steward| task.next(steward, now())) {
            if let Err(error) = self.run_action(group, &mut task, action).await {
                tracing::debug!(%group, ?task, error, "an action for a group has failed, and will be retried");
            }
            sleep(task.pause()).await;
        }
        group
    }

    async fn run_action(
        &self,
        group: GroupId,
        task: &mut Task,
        mut action: Action,
    ) -> Result<(), StdError> {
        let host = &self.node.host;
        // Some actions are reserved for the group's leader. In place of such an action, `Task::next` returns `ConfirmLeadership`.
        // Once the leadership is confirmed, `Task::lead` returns the actual action.
        if matches!(action, Action::ConfirmLeadership) {
            // The read index ensures that the group's name is up to date, and that a deposed leader reports nothing.
            host.read_index_within(group, READ_TIMEOUT).await?;
            let status = host
                .status(&[group])
                .await
                .pop()
                .ok_or("the replica has gone")?;
            action = self.with_steward(|steward| task.lead(steward, &status, now()));
        }
        match action {
            Action::Wait | Action::ConfirmLeadership => {}
            Action::Bootstrap(initial_members) => {
                // `founding` records the current version of the log entries' encoding in the new group's membership.
                host.bootstrap(group, convert::founding(initial_members))
                    .await?;
            }
            Action::Join(membership) => {
                timeout(JOIN_TIMEOUT, host.join(group, membership)).await??;
            }
            Action::Propose(command) => {
                host.propose_within(group, command, READ_TIMEOUT).await?;
            }
            // The directory receives `update_if_refused` if the group refuses the membership change.
            Action::Change(change, update_if_refused) => {
                let changed =
                    timeout(2 * CONTACT_LIFETIME, host.change_membership(group, *change)).await?;
                if let Some(update) = update_if_refused.filter(|_| changed.is_err()) {
                    self.queue_update(group, update);
                }
            }
            Action::TransferLeadership(successor) => host.transfer_leadership(group, successor),
            Action::Report(update) => self.queue_update(group, update),
            // The replica stops, and keeps its data.
            Action::Stop => host.stop_replica_for_export(group),
            // The replica may hold the last copy of a write, so it is exported to a file before it is deleted.
            Action::ExportAndDiscard => {
                self.export_replica(group).await?;
                // The decision is repeated, because the group may need this replica again by the end of the export.
                let next = self.with_steward(|steward| task.next(steward, now()));
                if matches!(next, Some(Action::ExportAndDiscard)) {
                    host.discard(group);
                }
                // The pause lets the engine discard the replica, which happens at its next tick.
                sleep(MAX_STEP_PAUSE).await;
            }
            Action::Discard => host.discard(group),
        }
        Ok(())
    }
}
