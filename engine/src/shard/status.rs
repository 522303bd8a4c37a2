//! What a shard tells of its groups.

use std::collections::BTreeSet;

use super::refill::Failure;
use super::replica::Replica;
use super::{Answer, RecoverReply, Shard};
use crate::error::RecoverError;
use crate::raft::RoleName;
use crate::raft::effects::Input;
use crate::raft::extensions::recovery::Seen;
use crate::raft::membership::{MemberRole, Membership};
use crate::raft::progress::ProgressState;
use crate::state_machine::GroupError;
use crate::types::{GroupId, Index, NodeId, Term};

/// The state of one group on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// Which.
    pub group: GroupId,
    /// What the replica is.
    pub role: RoleName,
    /// Its role in the membership; `None` if it is no member.
    pub member_role: Option<MemberRole>,
    /// Its term.
    pub term: Term,
    /// The leader it knows.
    pub leader: Option<NodeId>,
    /// Committed up to.
    pub commit: Index,
    /// Applied up to.
    pub applied: Index,
    /// First index in the log.
    pub first: Index,
    /// Last index in the log.
    pub last: Index,
    /// The last entry that the newest snapshot here covers; zero if there is none.
    pub snapshot: Index,
    /// Everyone in it.
    pub membership: Membership,
    /// It waits for the group's state after joining; the membership is what it was told.
    pub is_joining: bool,
    /// The group has no work, and no heartbeats: see [`crate::raft::extensions::quiescence`].
    pub is_resting: bool,
    /// Why the replica serves nothing, if its state or its log failed: it is being refilled, or waits.
    pub failure: Option<GroupError>,
    /// What somebody who decides to go on without a quorum is to have seen.
    pub seen: Seen,
    /// The other members as this replica sees them if it leads; else empty.
    pub followers: Vec<FollowerStatus>,
}

/// What a leader knows of another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerStatus {
    /// Who.
    pub node: NodeId,
    /// Up to where its log is known to be like ours, durably.
    pub matched: Index,
    /// How it is sent to.
    pub state: ProgressState,
    /// As far as is known what is sent to it arrives.
    pub is_reached: bool,
}

/// What a monitor needs of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is so or not, apart from the others"
)]
pub struct GroupSummary {
    /// Which.
    pub group: GroupId,
    /// The leader it knows.
    pub leader: Option<NodeId>,
    /// A majority of the voters is reached.
    pub has_quorum: bool,
    /// Every member is reached.
    pub is_complete: bool,
    /// The group has no work.
    pub is_resting: bool,
    /// The replica's state or log has failed.
    pub is_halted: bool,
    /// Entries that are committed and not applied here.
    pub unapplied: u64,
    /// At the leader: the most committed entries that a reached member lacks. `u64::MAX` if it needs a snapshot.
    pub lag: u64,
}

impl<P, R> Replica<P, R> {
    /// A state that was missing at the start is a failure too, while no leader can send one.
    fn shown_failure(&self) -> Option<GroupError> {
        let raft = &self.raft;
        let is_lost = raft.log().is_state_missing()
            && !raft.is_joining()
            && raft.leader().is_none_or(|leader| leader == raft.node());
        let lost =
            || GroupError::Damaged("the state is missing, and no leader sends it".to_owned());
        self.failure()
            .map(Failure::to_error)
            .or_else(|| is_lost.then(lost))
    }
}

impl<P, R> Shard<P, R> {
    /// For how many ticks the oldest batch has waited for the disk.
    pub(crate) fn log_wait_ticks(&self) -> u64 {
        let oldest = self.in_flight.front();
        oldest.map_or(0, |batch| self.turn.ticks - batch.queued_at)
    }

    pub(super) fn survey(&self, reached: &[NodeId]) -> Vec<GroupSummary> {
        let is_reached = |node: &NodeId| *node == self.turn.config.node || reached.contains(node);
        let is_silent = self.turn.fenced.is_some();
        let summary = |(group, replica): (GroupId, &Replica<P, R>)| {
            let raft = &replica.raft;
            let (voters, commit) = (&raft.configuration().voters, raft.log().commit());
            let followers = raft.progress().filter(|(node, _)| is_reached(node));
            let lags = followers.map(|(_, progress)| match progress.state {
                ProgressState::Snapshot(_) => u64::MAX,
                ProgressState::Probe | ProgressState::Replicate => {
                    commit.0.saturating_sub(progress.matched.0)
                }
            });
            GroupSummary {
                group,
                leader: raft.leader().filter(|_| !is_silent),
                has_quorum: voters.iter().filter(|node| is_reached(node)).count()
                    > voters.len() / 2,
                is_complete: raft.membership().members.keys().all(is_reached),
                is_resting: raft.is_resting() && !is_silent,
                is_halted: replica.shown_failure().is_some(),
                unapplied: commit.0.saturating_sub(raft.log().applied().0),
                lag: lags.max().unwrap_or(0),
            }
        };
        self.groups.iter().map(summary).collect()
    }

    /// The state of these groups, or of all if none is named.
    pub(super) fn status(&self, groups: &[GroupId]) -> Vec<GroupStatus> {
        if groups.is_empty() {
            let all = self.groups.iter();
            return all.map(|(group, r)| self.status_of(group, r)).collect();
        }
        let named: BTreeSet<GroupId> = groups.iter().copied().collect();
        let named = (named.into_iter()).filter_map(|group| Some((group, self.groups.get(&group)?)));
        named.map(|(group, r)| self.status_of(group, r)).collect()
    }

    fn status_of(&self, group: GroupId, replica: &Replica<P, R>) -> GroupStatus {
        let raft = &replica.raft;
        let followers = raft.progress().map(|(node, progress)| FollowerStatus {
            node,
            matched: progress.matched,
            state: progress.state,
            is_reached: !progress.is_cut_off(),
        });
        let own = raft.membership().members.get(&self.turn.config.node);
        // A node whose log has failed is silent, and leads nobody.
        let is_silent = self.turn.fenced.is_some();
        GroupStatus {
            group,
            role: if is_silent {
                RoleName::Follower
            } else {
                raft.role()
            },
            member_role: own.map(|member| member.role),
            term: raft.term(),
            leader: raft.leader().filter(|_| !is_silent),
            commit: raft.log().commit(),
            applied: raft.log().applied(),
            first: raft.log().first(),
            last: raft.log().last(),
            snapshot: replica.snapshots.index(),
            membership: raft.membership().clone(),
            is_joining: raft.is_joining(),
            is_resting: raft.is_resting() && !is_silent,
            failure: replica.shown_failure(),
            seen: raft.seen(),
            followers: followers.collect(),
        }
    }

    /// An operator says that only these are left of a group. Answered at once: the rest shows in its
    /// status.
    pub(super) fn on_recover(
        &mut self,
        group: GroupId,
        survivors: BTreeSet<NodeId>,
        seen: Seen,
        reply: RecoverReply,
    ) {
        let checked = match (&self.turn.fenced, self.groups.get(&group)) {
            (Some(error), _) => Err(RecoverError::Fenced(error.clone())),
            (None, None) => Err(RecoverError::UnknownGroup(group)),
            (None, Some(replica)) => {
                (replica.raft.check_recovery(&survivors, seen)).map_err(RecoverError::Refused)
            }
        };
        if checked.is_ok() {
            self.with(group, |replica, turn| {
                replica.readmit(turn);
                replica.step(turn, Input::Recover(survivors));
            });
        }
        self.turn.answer(Answer::Recover(reply, checked));
    }
}
