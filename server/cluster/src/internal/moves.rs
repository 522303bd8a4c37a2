//! Moves a replica from one node to another. The leader of the replica's group carries out the steps.
//!
//! ```text
//! the new node joins as a learner ─▶ it catches up ─▶ a leaving leader transfers leadership ─▶ one joint change swaps both
//! ```
//! The directory (the cluster's metadata group) writes each move into its *record* of the group. A [`Steward`] runs on each node,
//! compares the records with the local replicas, and returns the next [`Action`] for each. It calls this module on a group's leader.
//!
//! The last step promotes the learner and removes the old voter at once, so a move never adds an extra voter. With a fourth voter,
//! one of three availability zones would hold two voters, and the loss of that zone would cost the quorum. The Raft core refuses the
//! swap unless a majority of both configurations responds.
//!
//! Each step follows from the membership and the record, so a new leader can continue the move.
//!
//! `docs/internals/cluster.md#moves` says when a move waits or is undone, and what becomes of a voter that has lost its replica.

use std::time::Duration;

use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::progress::ProgressState;
use multiraft_engine::shard::{FollowerStatus, GroupStatus};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::r#move::Reason;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{GroupRecord, Move, Sighting};

use super::follow::{CONTACT_LIFETIME, GroupUpdate};
use super::recovery::shows_unrecorded_recovery;
use super::steward::{Action, Steward, report_if_needed};

/// The maximum number of entries that a learner may lack when it is promoted.
const MAX_LAG: u64 = 200;
/// The percentage of a move's progress that the snapshot transfer accounts for.
const COPY_PERCENT: u64 = 90;

/// The leader's next step in a move.
enum Next {
    Change(Vec<Change>),
    TransferLeadership(NodeId),
    /// Wait, and report the move's progress in percent and a text that says what the move waits for.
    Wait(u64, String),
}

fn follower(status: &GroupStatus, node: NodeId) -> Option<&FollowerStatus> {
    status
        .followers
        .iter()
        .find(|follower| follower.node == node)
}

impl Steward<'_> {
    /// Returns a member whose node has a new address in the catalog, together with that address. The catalog is this node's copy of
    /// the directory's records. Returns `None` for a pinned group, whose members an operator manages.
    pub(super) fn member_with_new_address(
        &self,
        record: &GroupRecord,
        membership: &Membership,
    ) -> Option<(NodeId, PeerAddress)> {
        let catalog = self.catalog;
        let members = membership.members.iter().filter(|_| !record.is_pinned);
        let mut readdressed = members.filter(|(node, member)| {
            catalog
                .node(node.get())
                .is_some_and(|node_record| node_record.raft_address != member.address.to_string())
        });
        // A member's address changes only if no other member has the new one.
        let is_unused = |address: &PeerAddress| {
            membership
                .members
                .values()
                .all(|member| member.address != *address)
        };
        readdressed.find_map(|(node, _)| Some((*node, self.address_of(*node).filter(is_unused)?)))
    }

    /// Returns the next action for a group whose members the directory chooses. The first case that applies decides:
    /// 1. A learner or witness that is not the target of the move is removed.
    /// 2. A member whose node has a new address is updated.
    /// 3. The move takes its next step.
    ///
    /// `sighting` is this leader's report of the group to the directory. `waited` is the time for which an action has been due.
    pub(super) fn advance_move(
        &self,
        record: &GroupRecord,
        status: &GroupStatus,
        mut sighting: Sighting,
        waited: Duration,
    ) -> Action {
        // A move is inactive if it is being rolled back (`is_undone`), or if its target is an outcast. Its learner is then removed.
        //
        // An *outcast* is a member that a *quorum recovery* has left out: an operator has forced the group to continue without it.
        // An outcast may hold a discarded history. It is about to delete its replica, even if that replica has only just joined.
        let active_move = record.r#move.filter(|replica_move| {
            !replica_move.is_undone && !record.outcasts.contains(&replica_move.to)
        });
        // A move is also inactive while the directory has not recorded the latest quorum recovery. The learner may have joined before
        // that recovery and again after it, and may then still hold the discarded history.
        let active_move = active_move.filter(|_| !shows_unrecorded_recovery(record, &sighting));
        // `other_members` lists the learners and witnesses. All of them are removed, except for the move's target.
        let mut extra_members = sighting
            .other_members
            .iter()
            .filter(|node| active_move.is_none_or(|replica_move| replica_move.to != **node));
        // `expected` makes the change fail if the membership has changed since `status` was read.
        let mut change = ConfChange {
            expected: Some(status.membership.index),
            ..ConfChange::new(Transition::Auto, Vec::new())
        };
        if let Some(extra) = extra_members.next().copied() {
            // A learner that this record does not mention may belong to a move in a newer record, so its removal waits. The catalog
            // is trusted for only `CONTACT_LIFETIME` after a contact with the directory. After that time, this node either has the
            // newer record, or no longer calls this function.
            let is_unknown_to_record = record
                .r#move
                .is_none_or(|replica_move| replica_move.to != extra);
            if is_unknown_to_record && waited < CONTACT_LIFETIME {
                return Action::Wait;
            }
            change
                .changes
                .extend(NodeId::new(extra).map(Change::Remove));
        } else if let Some((node, address)) =
            self.member_with_new_address(record, &status.membership)
        {
            change.changes.push(Change::Update(node));
            change.addresses.insert(node, address);
        } else if let Some(replica_move) = active_move.filter(|_| sighting.nodes == record.nodes) {
            // The record lists the group's current voters, so the move can continue.
            match self.next_step(replica_move, status) {
                Next::Change(changes) => change.changes = changes,
                Next::TransferLeadership(target) => return Action::TransferLeadership(target),
                Next::Wait(percent, waits_for) => {
                    sighting.percent = u32::try_from(percent).unwrap_or(0);
                    sighting.waits_for = waits_for;
                }
            }
        }
        if change.changes.is_empty() {
            return report_if_needed(record, sighting);
        }
        // The second field of `Action::Change` is a report that is sent only if the Raft core refuses the change. The core does so
        // while too few voters respond, so the report names that cause in advance.
        "a majority of the old and of the new voters".clone_into(&mut sighting.waits_for);
        Action::Change(
            change.into(),
            active_move.map(|_| GroupUpdate::Seen(sighting.into())),
        )
    }

    /// Returns the next step of a move: waiting for the new node, transferring the leadership, or changing the membership.
    fn next_step(&self, replica_move: Move, status: &GroupStatus) -> Next {
        let membership = &status.membership;
        // The move removes `from` and adds `to`. An id of 0 becomes `None`: the group then only grows, or only shrinks.
        // `from` is also `None` once that node has been removed.
        let from =
            NodeId::new(replica_move.from).filter(|node| membership.members.contains_key(node));
        let to = NodeId::new(replica_move.to);
        if let Some(to) = to.filter(|to| !membership.members.contains_key(to)) {
            // A group refuses two members at one address. If the new node has taken over the address of the leaving member, that member
            // is therefore removed first. It cannot respond any more, so its removal does not weaken the quorum.
            let address = self.address_of(to);
            return match from
                .filter(|from| Some(&membership.members[from].address) == address.as_ref())
            {
                Some(former) => Next::Change(vec![Change::Remove(former)]),
                None => Next::Wait(0, format!("node {to} to join")),
            };
        }
        if let Some(wait) = to.and_then(|to| self.wait_for_learner(status, to)) {
            return wait;
        }
        let me = self.node;
        // A node responds if it is connected, and has also acknowledged the last membership change.
        let responds = |node: NodeId| {
            node == me
                || (self.replicas.is_connected(node)
                    && follower(status, node)
                        .is_some_and(|progress| progress.matched >= membership.index))
        };
        // A node's `wish` is the mode that was requested for it. A retired node has left the cluster for good. A failing node runs, but
        // its disk has hung or failed.
        let is_retired_or_failing = |node: NodeId| {
            self.catalog
                .node(node.get())
                .is_some_and(|node| node.wish() == Wish::Retired || node.is_failing)
        };
        // A `Heal` move replaces a voter whose replica has failed (`is_unfit`), or whose node is *silent*: it has stopped reporting to
        // the directory. A silent node may only have lost its link to the directory, so the move waits while it responds to this leader.
        let replaces_silent_node = replica_move.reason() == Reason::Heal && !replica_move.is_unfit;
        if let Some(from) = from
            .filter(|from| replaces_silent_node && responds(*from) && !is_retired_or_failing(*from))
        {
            let waits_for = format!(
                "node {from} to fail: the directory takes it for dead, but the group's leader reaches it"
            );
            return Next::Wait(COPY_PERCENT, waits_for);
        }
        // A leader that is being removed first transfers its leadership to the responding member with the longest log. The new node
        // is still a learner, and cannot lead. Without a candidate, the leader proposes its own removal.
        if from == Some(me) {
            let targets = membership.members.keys().copied();
            let targets =
                targets.filter(|node| *node != me && Some(*node) != to && responds(*node));
            if let Some(target) =
                targets.max_by_key(|node| follower(status, *node).map(|progress| progress.matched))
            {
                return Next::TransferLeadership(target);
            }
        }
        let promotion = to.map(Change::Voter);
        let removal = from.map(Change::Remove);
        Next::Change(promotion.into_iter().chain(removal).collect())
    }

    /// Returns `Next::Wait` while a learner is still catching up, or `None` once it has caught up.
    fn wait_for_learner(&self, status: &GroupStatus, learner: NodeId) -> Option<Next> {
        let progress = follower(status, learner);
        // The learner has the group's state once it receives entries normally, and has acknowledged the last membership change.
        let replicated = progress.filter(|progress| progress.state == ProgressState::Replicate);
        if let Some(progress) =
            replicated.filter(|progress| progress.matched >= status.membership.index)
        {
            let missing_entries = status.commit.0.saturating_sub(progress.matched.0);
            let waits_for = format!("node {learner} to catch up");
            return (missing_entries > MAX_LAG).then_some(Next::Wait(COPY_PERCENT, waits_for));
        }
        // The progress is 0 percent while no snapshot is being sent.
        let (sent_bytes, total_bytes) = self
            .replicas
            .snapshot_progress(status.group, learner)
            .unwrap_or((0, 1));
        let waits_for = format!("the copy of the group's state to node {learner}");
        Some(Next::Wait(
            COPY_PERCENT * sent_bytes / total_bytes.max(1),
            waits_for,
        ))
    }
}
