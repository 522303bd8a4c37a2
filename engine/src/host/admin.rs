//! Administrative requests to a [`Host`]: membership changes, leadership transfers, snapshots, compactions and deletions.
//!
//! Each request goes to the *shard* (event loop) that runs its group. It is either pushed into that shard's mailbox, or waits as a
//! [`TickTask`] for the shard's next tick.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Host, TickTask};
use crate::error::ChangeMembershipError;
use crate::raft::conf_change::ConfChange;
use crate::raft::membership::Membership;
use crate::shard::ShardInput;
use crate::state_machine::{GroupError, StateMachine};
use crate::types::{GroupId, Index, NodeId};

impl<M: StateMachine> Host<M> {
    /// Changes a group's membership, and returns the new membership once the change has taken effect on this node.
    ///
    /// A follower forwards the request to the leader. Set [`ConfChange::expected`] to make the change conditional on the
    /// current configuration.
    pub async fn change_membership(
        &self,
        group: GroupId,
        change: ConfChange,
    ) -> Result<Membership, ChangeMembershipError> {
        if !change.is_well_formed() {
            return Err(ChangeMembershipError::Malformed);
        }
        let input = |reply| ShardInput::ChangeMembership(group, change, reply);
        let response = self.inner.call_shard(group, input).await;
        response.unwrap_or(Err(ChangeMembershipError::Stopped))
    }

    /// Asks a group's leader to transfer its leadership to `to`, which must be a voter. The leader aborts the transfer after an
    /// election timeout. The outcome appears in the group's status and events.
    pub fn transfer_leadership(&self, group: GroupId, to: NodeId) {
        if self
            .inner
            .push(group, ShardInput::TransferLeadership(group, to))
            .is_err()
        {
            tracing::debug!(%group, "a leadership transfer was dropped: the host is stopping");
        }
    }

    /// Requests a snapshot of the local replica, if it has applied entries since its last snapshot. The outcome appears in the
    /// group's status and events.
    ///
    /// If the state machine keeps its state across restarts ([`StateMachine::keeps_state`]), the snapshot file serves only peers and
    /// exports. The file is then deleted after 15 s without use, provided that another voter has the data.
    pub fn make_snapshot(&self, group: GroupId) {
        if self
            .inner
            .push(group, ShardInput::MakeSnapshot(group))
            .is_err()
        {
            tracing::debug!(%group, "a snapshot request was dropped: the host is stopping");
        }
    }

    /// Reports that a read has found corruption in a group's local state. The replica rebuilds its state, and refuses clients
    /// meanwhile. `what` describes the corruption.
    pub fn report_damage(&self, group: GroupId, what: String) {
        let damaged = ShardInput::Damaged(group, GroupError::Damaged(what));
        if self.inner.push(group, damaged).is_err() {
            tracing::debug!(%group, "a damage report was dropped: the host is stopping");
        }
    }

    /// Moves a group to another shard of this node, unless the group is busy with a long operation. The host also moves groups
    /// automatically when the load of its shards is uneven, and counts all moves in [`Metrics::moved`](crate::metrics::Metrics::moved).
    pub fn move_to_shard(&self, group: GroupId, shard: u32) {
        if self
            .inner
            .push(group, ShardInput::Move(group, shard))
            .is_err()
        {
            tracing::debug!(%group, "a move request was dropped: the host is stopping");
        }
    }

    /// Asks a group to make its state durable, and then to compact its log down to at most `kept` applied entries. The request is
    /// ignored if the group is moving to another shard.
    ///
    /// Unlike `Host::compact`, this also keeps the entries that a live peer still needs, up to the node's limit for such entries.
    pub fn shorten_log(&self, group: GroupId, kept: u64) {
        self.add_tick_task(group, TickTask::ShortenLog(group, kept));
    }

    /// Compacts a group's log up to `index`. The compaction stops earlier if the local state is not durable up to `index`, either in
    /// a snapshot ([`Host::make_snapshot`]) or in the state machine itself. A peer that needs a compacted entry is sent a snapshot.
    /// The outcome appears in the group's status and events.
    pub fn compact(&self, group: GroupId, index: Index) {
        if self
            .inner
            .push(group, ShardInput::Compact(group, index))
            .is_err()
        {
            tracing::debug!(%group, "a compaction request was dropped: the host is stopping");
        }
    }

    /// Makes the replicas of these groups decline new entries, as if the disk were full, from the next tick on. Each call replaces
    /// the previous set.
    #[doc(hidden)]
    pub fn decline_entries(&self, groups: &Arc<BTreeSet<GroupId>>) {
        for tick_tasks in &self.inner.tick_tasks {
            tick_tasks
                .lock()
                .push(TickTask::TreatAsFull(Arc::clone(groups)));
        }
    }

    /// Deletes the local replica without a membership change. Its term and vote are kept. A group that is moving to another
    /// shard ignores the request.
    ///
    /// Use this only for a group that is being deleted on all its nodes, or for a group that removed this node long ago. Otherwise the
    /// group loses a replica that it counts on.
    pub fn discard(&self, group: GroupId) {
        self.add_tick_task(group, TickTask::Discard(group));
    }

    /// Reports that a replica's data has been exported (saved to a file).
    ///
    /// A replica that may hold the last copy of a write waits for this call before it gives up its data. It is then deleted, or
    /// resumes as a follower. See [`crate::shard::Shard::discard_exported`].
    #[doc(hidden)]
    pub fn discard_exported(&self, group: GroupId) {
        self.add_tick_task(group, TickTask::DiscardExported(group));
    }

    /// Stops a replica that is about to be exported and discarded. See [`crate::shard::Shard::stop_replica_for_export`].
    #[doc(hidden)]
    pub fn stop_replica_for_export(&self, group: GroupId) {
        self.add_tick_task(group, TickTask::StopForExport(group));
    }

    fn add_tick_task(&self, group: GroupId, task: TickTask) {
        let tick_tasks = &self.inner.tick_tasks[self.inner.shard_of(group)];
        tick_tasks.lock().push(task);
    }
}
