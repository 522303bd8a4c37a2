//! The state of a replica that is joining or leaving its group. This file only stores it, and the parent module interprets it.
//!
//! A **joining** replica is new, and has not installed its first snapshot yet. Its node may have been a member before, and have
//! forgotten entries that it acknowledged then. The replica therefore counts for no quorum until it has obtained a **barrier**: a
//! commit index that a quorum has confirmed. It then votes only for candidates whose log reaches that index.
//!
//! A replica that may have lost votes or entries is **quarantined**. It never votes, and must leave the group and join again. It also
//! obtains a barrier, by which it recognizes outdated reports of its removal.
//!
//! A replica that is about to be deleted may hold the last copy of some data. It is then **stopped**, so that the node can **export**
//! that data to a file first.

use std::collections::BTreeSet;

use crate::raft::extensions::barrier::Barrier;
use crate::raft::extensions::joining::MembershipGoal;
use crate::raft::extensions::quarantine::Quarantine;
use crate::raft::extensions::removal::RemovalNotices;
use crate::raft::membership::{Member, Membership};
use crate::types::{Index, NodeId};

/// The lifecycle state of one replica. Most replicas are members without a pending change, and allocate nothing here.
#[derive(Debug, Default)]
pub(in crate::raft) struct Lifecycle(Option<Box<PendingChange>>);

/// The state of a pending change to the replica's own membership.
#[derive(Debug, Default)]
struct PendingChange {
    /// Set while the replica is joining or quarantined.
    awaiting: Option<AwaitingMembership>,
    /// This node's pending request to join or leave the group.
    membership_goal: Option<MembershipGoal>,
    /// Peers' reports of configurations that exclude this replica.
    removal_notices: Option<RemovalNotices>,
    /// The role and the address with which the replica rejoins automatically, after its disk was wiped or rolled back.
    rejoins_as: Option<Member>,
    /// Set once the replica has stopped for an export.
    stop: Option<Stop>,
    /// Further nodes to which this replica sends its requests, because the stored membership can be outdated. They come from the
    /// application's call to join the group, or from a peer.
    contacts: BTreeSet<NodeId>,
}

/// The state of a joining or quarantined replica.
#[derive(Debug)]
struct AwaitingMembership {
    /// The barrier, or the state of the request for it.
    barrier: Barrier,
    /// The highest index that a leader has reported to a joining replica, or `None` before the first message of a leader.
    /// A peer that has applied less may not know yet that the replica was added.
    leader_reported_index: Option<Index>,
    /// Set for a quarantined replica. The group may still depend on votes or entries that it has lost, so it has to leave first.
    quarantine: Option<Quarantine>,
}

/// The reason why a replica has stopped.
#[derive(Debug)]
pub(super) enum Stop {
    /// The group has lost its quorum, and an operator has forced it to continue without this replica (a quorum recovery).
    Outcast,
    /// The replica was removed, and its export is in progress. The value is the group's last known membership, which the node
    /// stores when it deletes the replica.
    Exporting(Box<Membership>),
}

impl Lifecycle {
    /// Whether the replica is a running member that neither requests a change nor knows of its removal.
    pub(in crate::raft) fn is_settled(&self) -> bool {
        self.is_member()
            && self.membership_goal().is_none()
            && self.removal_notices().is_none()
            && self.stop().is_none()
    }

    /// Marks the replica as joining, or as quarantined if `quarantine` is set. All other state is reset, except `rejoins_as`.
    pub(in crate::raft) fn await_membership(
        &mut self,
        barrier: Barrier,
        quarantine: Option<Quarantine>,
    ) {
        assert!(self.stop().is_none(), "a stopped replica stays stopped");
        let awaiting = AwaitingMembership {
            barrier,
            leader_reported_index: None,
            quarantine,
        };
        self.change(|pending| {
            *pending = PendingChange {
                awaiting: Some(awaiting),
                rejoins_as: pending.rejoins_as.take(),
                ..PendingChange::default()
            };
        });
    }

    /// Makes a joining replica a member, when it installs its first snapshot.
    pub(in crate::raft) fn become_member(&mut self) {
        assert!(
            self.quarantine().is_none(),
            "a quarantined replica must leave"
        );
        self.change(|pending| {
            pending.awaiting = None;
            pending.contacts.clear();
        });
    }

    /// Records an index that a leader has reported to a joining replica.
    pub(in crate::raft) fn record_leader_index_if_joining(&mut self, index: Index) {
        if let Some(awaiting) = self.awaiting_mut() {
            awaiting.leader_reported_index = Some(index).max(awaiting.leader_reported_index);
        }
    }

    pub(in crate::raft) fn set_membership_goal(&mut self, membership_goal: Option<MembershipGoal>) {
        self.change(|pending| pending.membership_goal = membership_goal);
    }

    pub(in crate::raft) fn removal_notices_mut(&mut self) -> &mut RemovalNotices {
        let pending = self.0.get_or_insert_default();
        pending.removal_notices.get_or_insert_default()
    }

    pub(in crate::raft) fn clear_removal_notices(&mut self) {
        self.change(|pending| pending.removal_notices = None);
    }

    pub(in crate::raft) fn rejoins_as(&self) -> Option<&Member> {
        self.0.as_ref()?.rejoins_as.as_ref()
    }

    pub(in crate::raft) fn set_rejoins_as(&mut self, member: Option<Member>) {
        self.change(|pending| pending.rejoins_as = member);
    }

    pub(super) fn stop(&self) -> Option<&Stop> {
        self.0.as_ref()?.stop.as_ref()
    }

    pub(super) fn set_stop(&mut self, stop: Option<Stop>) {
        self.change(|pending| pending.stop = stop);
    }

    pub(in crate::raft) fn add_contacts(&mut self, members: impl IntoIterator<Item = NodeId>) {
        self.change(|pending| pending.contacts.extend(members));
    }

    /// Whether the replica is neither joining nor quarantined.
    pub(in crate::raft) fn is_member(&self) -> bool {
        self.awaiting().is_none()
    }

    pub(in crate::raft) fn leader_reported_index(&self) -> Option<Index> {
        self.awaiting()?.leader_reported_index
    }

    pub(in crate::raft) fn barrier(&self) -> Option<&Barrier> {
        Some(&self.awaiting()?.barrier)
    }

    pub(in crate::raft) fn barrier_mut(&mut self) -> Option<&mut Barrier> {
        Some(&mut self.awaiting_mut()?.barrier)
    }

    pub(in crate::raft) fn quarantine(&self) -> Option<&Quarantine> {
        self.awaiting()?.quarantine.as_ref()
    }

    pub(in crate::raft) fn quarantine_mut(&mut self) -> Option<&mut Quarantine> {
        self.awaiting_mut()?.quarantine.as_mut()
    }

    pub(in crate::raft) fn membership_goal(&self) -> Option<&MembershipGoal> {
        self.0.as_ref()?.membership_goal.as_ref()
    }

    pub(in crate::raft) fn membership_goal_mut(&mut self) -> Option<&mut MembershipGoal> {
        self.0.as_mut()?.membership_goal.as_mut()
    }

    pub(in crate::raft) fn removal_notices(&self) -> Option<&RemovalNotices> {
        self.0.as_ref()?.removal_notices.as_ref()
    }

    pub(in crate::raft) fn contacts(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter().flat_map(|pending| &pending.contacts)
    }

    fn awaiting(&self) -> Option<&AwaitingMembership> {
        self.0.as_ref()?.awaiting.as_ref()
    }

    fn awaiting_mut(&mut self) -> Option<&mut AwaitingMembership> {
        self.0.as_mut()?.awaiting.as_mut()
    }

    /// Calls `change` on the pending state, which it allocates if necessary. Frees that state again if the replica is settled
    /// afterwards and will not rejoin.
    fn change(&mut self, change: impl FnOnce(&mut PendingChange)) {
        change(self.0.get_or_insert_default());
        if self.is_settled() && self.rejoins_as().is_none() {
            self.0 = None;
        }
    }
}
