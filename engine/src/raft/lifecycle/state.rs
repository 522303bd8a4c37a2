//! The state of a replica that is joining or leaving its group. This file only stores it, and the parent module interprets it.
//!
//! Most replicas are ordinary **members**. The other states are:
//!
//! - **Joining**: The replica is new, and has not installed its first snapshot yet.
//! - **Quarantined**: A repair has discarded the replica's log. It waits for a snapshot too, and keeps its state until then.
//! - **Stopped**: The replica is about to be deleted, but may hold the last copy of some data. The node first **exports** that data to
//!   a file.
//!
//! A replica learns of its own removal from **removal notices**: messages in which peers report a membership that lacks the replica.

use std::collections::BTreeSet;

use crate::raft::extensions::joining::MembershipGoal;
use crate::raft::extensions::removal::RemovalNotices;
use crate::raft::membership::{Member, Membership};
use crate::types::{Index, NodeId};

/// The lifecycle state of one replica. Most replicas are members that neither join nor leave, and allocate no `details`.
#[derive(Debug, Default)]
pub(in crate::raft) struct Lifecycle {
    details: Option<Box<Details>>,
}

/// The state that a replica needs only while it joins or leaves its group.
#[derive(Debug, Default)]
struct Details {
    /// Set while the replica is joining or quarantined.
    awaiting: Option<AwaitingMembership>,
    /// This node's pending request to join or leave the group.
    membership_goal: Option<MembershipGoal>,
    /// The removal notices that the replica has accepted.
    removal_notices: Option<RemovalNotices>,
    /// The role and the address with which the replica rejoins automatically, after its disk was wiped or rolled back.
    rejoin_target: Option<Member>,
    /// Set once the replica has stopped for an export.
    stop_reason: Option<StopReason>,
    /// Further nodes to which this replica sends its requests, because the stored membership can be outdated. They come from the
    /// application's call to join the group, or from a peer.
    contacts: BTreeSet<NodeId>,
}

/// The state of a joining or quarantined replica.
#[derive(Debug)]
struct AwaitingMembership {
    /// A substitute for the index of the change that added this joining replica, which the replica does not know. It is the highest
    /// index that a leader has reported: a commit index, or the index of a forwarded proposal. `None` means that no leader has sent a
    /// message, and zero that only heartbeats have arrived.
    ///
    /// - Once the value is set, the group may count the replica as a member, so the node must not simply delete the replica.
    /// - The replica ignores a removal notice from a peer whose applied index is lower. That peer may not know of the addition.
    /// - The replica's request to leave carries the value. The leader refuses the request if the membership has changed at a later
    ///   index, so a delayed request cannot remove a node that has rejoined.
    leader_reported_index: Option<Index>,
    is_quarantined: bool,
}

/// The reason why a replica has stopped.
#[derive(Debug)]
pub(super) enum StopReason {
    /// The group has lost its quorum, and an operator has forced it to continue without this replica (a quorum recovery).
    Outcast,
    /// The replica was removed, and its export is in progress. The value is the group's last known membership, which the node
    /// stores when it deletes the replica.
    Exporting(Box<Membership>),
}

impl Lifecycle {
    /// Whether the replica is a member that has not stopped, has no pending request to join or leave, and has no removal notices.
    pub(in crate::raft) fn is_settled(&self) -> bool {
        self.is_member()
            && self.membership_goal().is_none()
            && self.removal_notices().is_none()
            && self.stop_reason().is_none()
    }

    /// Marks a replica that has just started as joining or quarantined.
    pub(in crate::raft) fn await_snapshot(&mut self, is_quarantined: bool) {
        assert!(self.details.is_none(), "a running replica keeps its log");
        let awaiting = AwaitingMembership {
            leader_reported_index: None,
            is_quarantined,
        };
        self.update(|details| details.awaiting = Some(awaiting));
    }

    /// Makes a joining replica a member, when it installs its first snapshot.
    pub(in crate::raft) fn become_member(&mut self) {
        self.update(|details| {
            details.awaiting = None;
            details.contacts.clear();
        });
    }

    /// Raises a joining replica's `leader_reported_index` to `index`. Does nothing for a member.
    pub(in crate::raft) fn record_leader_index_if_joining(&mut self, index: Index) {
        if let Some(awaiting) = self.awaiting_mut() {
            let previous = awaiting.leader_reported_index.unwrap_or(Index::ZERO);
            awaiting.leader_reported_index = Some(previous.max(index));
        }
    }

    pub(in crate::raft) fn set_membership_goal(&mut self, membership_goal: Option<MembershipGoal>) {
        self.update(|details| details.membership_goal = membership_goal);
    }

    pub(in crate::raft) fn removal_notices_mut(&mut self) -> &mut RemovalNotices {
        let details = self.details.get_or_insert_default();
        details.removal_notices.get_or_insert_default()
    }

    pub(in crate::raft) fn clear_removal_notices(&mut self) {
        self.update(|details| details.removal_notices = None);
    }

    pub(in crate::raft) fn rejoin_target(&self) -> Option<&Member> {
        self.details.as_ref()?.rejoin_target.as_ref()
    }

    pub(in crate::raft) fn set_rejoin_target(&mut self, member: Option<Member>) {
        self.update(|details| details.rejoin_target = member);
    }

    pub(super) fn stop_reason(&self) -> Option<&StopReason> {
        self.details.as_ref()?.stop_reason.as_ref()
    }

    pub(super) fn set_stop_reason(&mut self, reason: Option<StopReason>) {
        self.update(|details| details.stop_reason = reason);
    }

    pub(in crate::raft) fn add_contacts(&mut self, members: impl IntoIterator<Item = NodeId>) {
        self.update(|details| details.contacts.extend(members));
    }

    /// Whether the replica is neither joining nor quarantined.
    pub(in crate::raft) fn is_member(&self) -> bool {
        self.awaiting().is_none()
    }

    pub(in crate::raft) fn leader_reported_index(&self) -> Option<Index> {
        self.awaiting()?.leader_reported_index
    }

    pub(super) fn is_quarantined(&self) -> bool {
        self.awaiting().is_some_and(|it| it.is_quarantined)
    }

    pub(in crate::raft) fn membership_goal(&self) -> Option<&MembershipGoal> {
        self.details.as_ref()?.membership_goal.as_ref()
    }

    pub(in crate::raft) fn membership_goal_mut(&mut self) -> Option<&mut MembershipGoal> {
        self.details.as_mut()?.membership_goal.as_mut()
    }

    pub(in crate::raft) fn removal_notices(&self) -> Option<&RemovalNotices> {
        self.details.as_ref()?.removal_notices.as_ref()
    }

    pub(in crate::raft) fn contacts(&self) -> impl Iterator<Item = &NodeId> {
        self.details.iter().flat_map(|details| &details.contacts)
    }

    fn awaiting(&self) -> Option<&AwaitingMembership> {
        self.details.as_ref()?.awaiting.as_ref()
    }

    fn awaiting_mut(&mut self) -> Option<&mut AwaitingMembership> {
        self.details.as_mut()?.awaiting.as_mut()
    }

    /// Calls `edit` on the details, which it allocates if necessary. Frees them again if the replica is settled afterwards and will
    /// not rejoin.
    fn update(&mut self, edit: impl FnOnce(&mut Details)) {
        edit(self.details.get_or_insert_default());
        if self.is_settled() && self.rejoin_target().is_none() {
            self.details = None;
        }
    }
}
