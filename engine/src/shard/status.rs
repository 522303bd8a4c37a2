//! Reports the status of a shard's replicas: in detail for operators, and as a summary for monitoring.
//!
//! A **shard** is an event loop that runs this node's replicas of many groups. Two kinds of failure show in a status:
//!
//! - One replica's data is damaged or missing. Only that replica stops serving, and its status reports the failure.
//! - The node's log or state machine fails as a whole (`fatal_error`). The shard stops permanently and sends no messages. All its
//!   replicas then report that they have no leader.

use std::collections::BTreeSet;

use super::Shard;
use super::replica::Replica;
use crate::raft::RoleName;
use crate::raft::extensions::recovery::Seen;
use crate::raft::membership::{MemberRole, Membership};
use crate::raft::progress::ProgressState;
use crate::state_machine::GroupError;
use crate::types::{GroupId, Index, NodeId, Term};

/// The state of one group on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// The id of the group.
    pub group: GroupId,
    /// The replica's Raft role.
    pub role: RoleName,
    /// The replica's role in the membership, or `None` if it is not a member.
    pub member_role: Option<MemberRole>,
    /// The current term.
    pub term: Term,
    /// The leader, if the replica knows one.
    pub leader: Option<NodeId>,
    /// The commit index.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The first index in the log.
    pub first: Index,
    /// The last index in the log.
    pub last: Index,
    /// The last index that the newest local snapshot covers, or zero if there is none.
    pub snapshot: Index,
    /// The members of the group.
    pub membership: Membership,
    /// Whether the replica is a new member that still waits for the group's state. `membership` is then provisional.
    pub is_joining: bool,
    /// Whether the group is quiesced (`raft/extensions/quiescence.rs`): it is idle, and sends no heartbeats.
    pub is_resting: bool,
    /// The reason why the replica does not serve, if its data in the state machine or in the log is unusable. The node tries to
    /// repair the replica automatically.
    pub failure: Option<GroupError>,
    /// The replica's position as the operator sees it: the index of its membership, and the index and term of its last entry.
    /// A request to recover the group from a loss of quorum must quote this value, and is refused if the position has changed since.
    pub seen: Seen,
    /// The voters without which the group elects no leader, because one of its replicas is in doubt (`raft/extensions/doubt.rs`).
    pub awaited: BTreeSet<NodeId>,
    /// The progress of the other members. Empty unless this replica leads.
    pub followers: Vec<FollowerStatus>,
}

/// A leader's view of another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The member's node id.
    pub node: NodeId,
    /// The match index: the member's log durably matches the leader's up to here.
    pub matched: Index,
    /// The replication state.
    pub state: ProgressState,
    /// Whether messages reach the member, as far as the leader knows.
    pub is_reached: bool,
}

/// A summary of one replica, for monitoring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is so or not, apart from the others"
)]
pub struct GroupSummary {
    /// The id of the group.
    pub group: GroupId,
    /// The leader, if the replica knows one.
    pub leader: Option<NodeId>,
    /// Whether a majority of the voters is reachable. A joint configuration needs a majority of each half.
    pub has_quorum: bool,
    /// Whether all members are reachable.
    pub is_complete: bool,
    /// Whether the group is quiesced: it is idle, and sends no heartbeats.
    pub is_resting: bool,
    /// Whether the replica has stopped serving, because it has a [`GroupStatus::failure`].
    pub is_halted: bool,
    /// The number of committed entries that this replica has not applied.
    pub unapplied: u64,
    /// On a leader, the largest number of committed entries that a reachable member lacks. `u64::MAX` if one needs a snapshot.
    pub lag: u64,
}

impl<P, R> Replica<P, R> {
    /// Returns the failure that the status shows, which is normally the replica's recorded failure.
    ///
    /// A replica that has lost its state machine's data needs a snapshot from a leader on another node. While it knows no such leader,
    /// it counts as failed too.
    pub(super) fn reported_failure(&self) -> Option<GroupError> {
        let raft = &self.raft;
        // A joining replica also needs a snapshot, but only because it still waits for its first state.
        let needs_repair = raft.log().needs_snapshot() && !raft.must_join();
        let lacks_remote_leader = raft.leader().is_none_or(|leader| leader == raft.node());
        let missing_state_error =
            || GroupError::Damaged("the state is missing, and no leader sends it".to_owned());
        self.failure()
            .cloned()
            .or_else(|| (needs_repair && lacks_remote_leader).then(missing_state_error))
    }
}

impl<P, R> Shard<P, R> {
    /// Returns how many ticks the oldest batch of log writes has waited for the disk. A long wait reveals a stalled disk.
    pub(crate) fn log_wait_ticks(&self) -> u64 {
        let oldest = self.in_flight.front();
        oldest.map_or(0, |batch| self.turn.ticks - batch.queued_at)
    }

    /// Returns a summary of each replica.
    pub(super) fn summaries(&self, reachable_peers: &[NodeId]) -> Vec<GroupSummary> {
        let is_reachable =
            |node: &NodeId| *node == self.turn.config.node || reachable_peers.contains(node);
        let has_shard_failed = self.turn.fatal_error.is_some();
        let summary = |(group, replica): (GroupId, &Replica<P, R>)| {
            let raft = &replica.raft;
            let (configuration, commit) = (raft.configuration(), raft.log().commit());
            let followers = raft.progress().filter(|(node, _)| is_reachable(node));
            let lags = followers.map(|(_, progress)| match progress.state {
                ProgressState::Snapshot(_) => u64::MAX,
                ProgressState::Probe | ProgressState::Replicate => {
                    commit.0.saturating_sub(progress.matched.0)
                }
            });
            GroupSummary {
                group,
                leader: raft.leader().filter(|_| !has_shard_failed),
                has_quorum: !configuration.voters.is_empty()
                    && configuration.has_quorum_of(|node| is_reachable(&node)),
                is_complete: raft.membership().members.keys().all(is_reachable),
                is_resting: raft.is_quiesced() && !has_shard_failed,
                is_halted: replica.reported_failure().is_some(),
                unapplied: commit.0.saturating_sub(raft.log().applied().0),
                lag: lags.max().unwrap_or(0),
            }
        };
        self.groups.iter().map(summary).collect()
    }

    /// Returns the status of these groups, or of all groups if the list is empty.
    pub(super) fn status(&self, groups: &[GroupId]) -> Vec<GroupStatus> {
        if groups.is_empty() {
            let all = self.groups.iter();
            return all
                .map(|(group, replica)| self.status_of(group, replica))
                .collect();
        }
        let requested: BTreeSet<GroupId> = groups.iter().copied().collect();
        let requested =
            (requested.into_iter()).filter_map(|group| Some((group, self.groups.get(&group)?)));
        requested
            .map(|(group, replica)| self.status_of(group, replica))
            .collect()
    }

    fn status_of(&self, group: GroupId, replica: &Replica<P, R>) -> GroupStatus {
        let raft = &replica.raft;
        let followers = raft.progress().map(|(node, progress)| FollowerStatus {
            node,
            matched: progress.matched,
            state: progress.state,
            is_reached: !progress.is_cut_off(),
        });
        let own_member = raft.membership().members.get(&self.turn.config.node);
        let has_shard_failed = self.turn.fatal_error.is_some();
        GroupStatus {
            group,
            role: if has_shard_failed {
                RoleName::Follower
            } else {
                raft.role()
            },
            member_role: own_member.map(|member| member.role),
            term: raft.term(),
            leader: raft.leader().filter(|_| !has_shard_failed),
            commit: raft.log().commit(),
            applied: raft.log().applied(),
            first: raft.log().first(),
            last: raft.log().last(),
            snapshot: replica.snapshots.index(),
            membership: raft.membership().clone(),
            is_joining: raft.must_join(),
            is_resting: raft.is_quiesced() && !has_shard_failed,
            failure: replica.reported_failure(),
            seen: raft.recovery_basis(),
            awaited: raft.awaited_voters(),
            followers: followers.collect(),
        }
    }
}
