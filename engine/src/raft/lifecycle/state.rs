//! The facts behind a replica's phase that neither its log nor its history holds.

use std::collections::BTreeSet;

use crate::raft::extensions::barrier::Barrier;
use crate::raft::extensions::joining::Pursuit;
use crate::raft::extensions::quarantine::Lost;
use crate::raft::extensions::removal::Farewell;
use crate::raft::membership::{Member, Membership};
use crate::types::{Index, NodeId};

/// The lifecycle state of one replica. Most replicas are members without a pending change, and allocate nothing here.
#[derive(Debug, Default)]
pub(in crate::raft) struct Lifecycle(Option<Box<Transit>>);

/// The state of a replica that is entering or leaving its group.
#[derive(Debug, Default)]
struct Transit {
    /// Set while the replica is joining or quarantined.
    waiting: Option<Waiting>,
    /// The change of its own membership that this node requests.
    pursuit: Option<Pursuit>,
    /// The notices of configurations that exclude the replica.
    farewell: Option<Farewell>,
    /// The role and the address to which an uncounted or rolled-back replica returns.
    rejoins_as: Option<Member>,
    stop: Option<Stop>,
    /// The members that a call to join, or a leader, has named. The stored membership of a waiting replica can be outdated.
    named: BTreeSet<NodeId>,
}

/// A joining or quarantined replica. It counts for no quorum until the group has named its barrier.
#[derive(Debug)]
struct Waiting {
    barrier: Barrier,
    /// The highest index that a leader has reported to a joining replica, or `None` before the first message of a leader.
    told: Option<Index>,
    /// Set for a quarantined replica. The group may still depend on promises that it has forgotten, so it has to leave first.
    lost: Option<Lost>,
}

/// The reason for which a replica has stopped until its export.
#[derive(Debug)]
pub(super) enum Stop {
    Outcast,
    /// The deletion after the export records this membership.
    Exporting(Box<Membership>),
}

impl Lifecycle {
    /// Whether the replica is a running member that neither requests a change nor knows of its removal.
    pub(in crate::raft) fn is_settled(&self) -> bool {
        self.is_member()
            && self.pursuit().is_none()
            && self.farewell().is_none()
            && self.stop().is_none()
    }

    /// Makes the replica a joining one, or with `lost` a quarantined one. A return that is under way continues.
    pub(in crate::raft) fn become_waiting(&mut self, barrier: Barrier, lost: Option<Lost>) {
        assert!(self.stop().is_none(), "a stopped replica stays stopped");
        let waiting = Waiting {
            barrier,
            told: None,
            lost,
        };
        self.change(|transit| {
            *transit = Transit {
                waiting: Some(waiting),
                rejoins_as: transit.rejoins_as.take(),
                ..Transit::default()
            };
        });
    }

    /// A joining replica has installed its first snapshot.
    pub(in crate::raft) fn become_member(&mut self) {
        assert!(self.lost().is_none(), "a quarantined replica must leave");
        self.change(|transit| {
            transit.waiting = None;
            transit.named.clear();
        });
    }

    /// Records an index that a leader has reported to a joining replica.
    pub(in crate::raft) fn on_told(&mut self, index: Index) {
        if let Some(waiting) = self.as_waiting_mut() {
            waiting.told = Some(index).max(waiting.told);
        }
    }

    pub(in crate::raft) fn set_pursuit(&mut self, pursuit: Option<Pursuit>) {
        self.change(|transit| transit.pursuit = pursuit);
    }

    pub(in crate::raft) fn farewell_mut(&mut self) -> &mut Farewell {
        let transit = self.0.get_or_insert_default();
        transit.farewell.get_or_insert_default()
    }

    pub(in crate::raft) fn forget_farewell(&mut self) {
        self.change(|transit| transit.farewell = None);
    }

    pub(in crate::raft) fn rejoins_as(&self) -> Option<&Member> {
        self.0.as_ref()?.rejoins_as.as_ref()
    }

    pub(in crate::raft) fn set_rejoins_as(&mut self, member: Option<Member>) {
        self.change(|transit| transit.rejoins_as = member);
    }

    pub(super) fn stop(&self) -> Option<&Stop> {
        self.0.as_ref()?.stop.as_ref()
    }

    pub(super) fn set_stop(&mut self, stop: Option<Stop>) {
        self.change(|transit| transit.stop = stop);
    }

    pub(in crate::raft) fn add_named(&mut self, members: impl IntoIterator<Item = NodeId>) {
        self.change(|transit| transit.named.extend(members));
    }

    pub(in crate::raft) fn is_member(&self) -> bool {
        self.as_waiting().is_none()
    }

    pub(in crate::raft) fn told(&self) -> Option<Index> {
        self.as_waiting()?.told
    }

    pub(in crate::raft) fn barrier(&self) -> Option<&Barrier> {
        Some(&self.as_waiting()?.barrier)
    }

    pub(in crate::raft) fn barrier_mut(&mut self) -> Option<&mut Barrier> {
        Some(&mut self.as_waiting_mut()?.barrier)
    }

    pub(in crate::raft) fn lost(&self) -> Option<&Lost> {
        self.as_waiting()?.lost.as_ref()
    }

    pub(in crate::raft) fn lost_mut(&mut self) -> Option<&mut Lost> {
        self.as_waiting_mut()?.lost.as_mut()
    }

    pub(in crate::raft) fn pursuit(&self) -> Option<&Pursuit> {
        self.0.as_ref()?.pursuit.as_ref()
    }

    pub(in crate::raft) fn pursuit_mut(&mut self) -> Option<&mut Pursuit> {
        self.0.as_mut()?.pursuit.as_mut()
    }

    pub(in crate::raft) fn farewell(&self) -> Option<&Farewell> {
        self.0.as_ref()?.farewell.as_ref()
    }

    pub(in crate::raft) fn named(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter().flat_map(|transit| &transit.named)
    }

    fn as_waiting(&self) -> Option<&Waiting> {
        self.0.as_ref()?.waiting.as_ref()
    }

    fn as_waiting_mut(&mut self) -> Option<&mut Waiting> {
        self.0.as_mut()?.waiting.as_mut()
    }

    /// Applies a change, and frees the allocation if nothing is left in it.
    fn change(&mut self, change: impl FnOnce(&mut Transit)) {
        change(self.0.get_or_insert_default());
        if self.is_settled() && self.rejoins_as().is_none() {
            self.0 = None;
        }
    }
}
