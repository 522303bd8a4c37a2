//! The life of a replica, from its creation to what is left of it: one state machine.
//!
//! ```text
//!              1 bootstrap                  6 removed            7 deleted
//!  (nothing) ───────────────────▶ Member ─────────────▶ Ending ───────────▶ Left
//!      │                           ▲  │                  ▲  ▲                │
//!      │ 2 join        3 snapshot  │  │ 4 log given up   │  │                │
//!      │         ┌─────────────────┘  ▼        6 removed │  │                │
//!      ▼         │                  Lost ────────────────┘  │                │
//!   Joining ─────┴──────────────────────────────────────────┘                │
//!      ▲                       5 given up, 6 removed                         │
//!      └───────────────────────────── 2 join ────────────────────────────────┘
//! ```
//!
//! | stage | takes entries | votes | the log stores |
//! |---|---|---|---|
//! | Member | yes | yes; a candidate counts only voters and witnesses | [`Standing::Member`] |
//! | Joining | no | only in a configuration from its barrier on (`raft/extensions/barrier.rs`) | [`Standing::Joining`] |
//! | Lost | no | never | [`Standing::Lost`] |
//! | Ending, Left | no | never | [`Standing::Left`]: term, vote, last membership |
//!
//! 1. Every first member gets the same call (`shard/bootstrap.rs`). An import takes steps 2 and 3 in one write,
//!    with a snapshot of its own.
//! 2. The node asks the members until the leader has logged it as a learner or a witness ([`super::extensions::joining`]).
//!    The caller waits in `shard/joining.rs`.
//! 3. The leader's snapshot brings state and membership. A learner that wants a vote goes on asking. The leader
//!    logs which [`super::extensions::incarnation`] of the node's data is the member.
//! 4. A repair has dropped the replica's part of the log, its stored term is absurd, or its disk went back: its promises may be
//!    forgotten. The replica is silent, asks for its removal, and joins again when it has left ([`super::extensions::quarantine`]).
//! 5. The caller gives up, leaves or is refused while the replica knows no leader (`shard/joining.rs`). A witness
//!    that a leader has spoken to stays: the group may need its vote.
//! 6. A quorum of a configuration without the replica has applied that configuration (`raft/extensions/removal.rs`). The
//!    replica has asked to leave, or an operator has removed it. The last member needs no quorum. Until then a
//!    removed replica answers as before. A replica that its group does not count takes steps 6, 7 and 2 by itself
//!    (`raft/extensions/incarnation.rs`).
//! 7. The log forgets the entries, then state and snapshots are deleted (`Removing` in `shard/removal.rs`).
//!    Of a replica that has promised nothing, nothing is left.
//!
//! The core exists in the first three stages; the shard alone holds the last two. A member may [`super::extensions::quiescence`],
//! move to another shard (`shard/moving.rs`), or lose its state and get it again ([`super::extensions::refill`]). It has
//! forgotten no promise then, and stays a member.

use std::collections::BTreeSet;

use super::Group;
use super::extensions::barrier::Barrier;
use super::extensions::joining::Pursuit;
use super::extensions::quarantine::Lost;
use super::extensions::removal::Farewell;
use crate::description::Standing;
use crate::types::{Index, NodeId};

/// Where a replica is in its life. A member that wants no change holds nothing here.
#[derive(Debug, Default)]
pub(super) struct Lifecycle(Option<Box<Transit>>);

#[derive(Debug, Default)]
struct Transit {
    stage: Stage,
    /// What this node wants of its membership.
    pursuit: Option<Pursuit>,
    /// What the replica was told of configurations without it.
    farewell: Option<Farewell>,
    /// The members that a call to join, or a leader, has named. The stored membership of a joining or lost replica can be outdated.
    named: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Member,
    Waiting(Waiting),
}

/// A replica that is joining or lost. It counts for no quorum until the group has named its barrier.
#[derive(Debug)]
struct Waiting {
    barrier: Barrier,
    /// How far the group was when a leader last spoke to a joining replica; `None`: no leader has.
    told: Option<Index>,
    /// The group may still count on what the replica has forgotten, so it has to leave first.
    lost: Option<Lost>,
}

impl Lifecycle {
    /// Whether it is a member that wants no change, and was told of none.
    pub fn is_settled(&self) -> bool {
        self.is_member() && self.pursuit().is_none() && self.farewell().is_none()
    }

    /// Step 2, or step 4 for a lost replica.
    pub(super) fn waiting(barrier: Barrier, lost: Option<Lost>) -> Self {
        let mut life = Self::default();
        let waiting = Waiting {
            barrier,
            told: None,
            lost,
        };
        life.change(|transit| transit.stage = Stage::Waiting(waiting));
        life
    }

    /// Step 3.
    pub(super) fn become_member(&mut self) {
        self.change(|transit| {
            transit.stage = Stage::Member;
            transit.named.clear();
        });
    }

    /// A leader has told a joining replica that the group has come this far.
    pub(super) fn on_told(&mut self, index: Index) {
        if let Some(waiting) = self.as_waiting_mut() {
            waiting.told = Some(index).max(waiting.told);
        }
    }

    /// The node begins or ceases to ask for step 2 or step 6.
    pub(super) fn set_pursuit(&mut self, pursuit: Option<Pursuit>) {
        self.change(|transit| transit.pursuit = pursuit);
    }

    /// A member has told of a configuration without the replica: step 6 may have begun.
    pub(super) fn farewell_mut(&mut self) -> &mut Farewell {
        let transit = self.0.get_or_insert_default();
        transit.farewell.get_or_insert_default()
    }

    pub(super) fn forget_farewell(&mut self) {
        self.change(|transit| transit.farewell = None);
    }

    pub(super) fn is_member(&self) -> bool {
        self.as_waiting().is_none()
    }

    /// How far a leader has told a joining replica that the group is.
    pub(super) fn told(&self) -> Option<Index> {
        self.as_waiting()?.told
    }

    pub(super) fn barrier(&self) -> Option<&Barrier> {
        Some(&self.as_waiting()?.barrier)
    }

    pub(super) fn barrier_mut(&mut self) -> Option<&mut Barrier> {
        Some(&mut self.as_waiting_mut()?.barrier)
    }

    pub(super) fn lost(&self) -> Option<&Lost> {
        self.as_waiting()?.lost.as_ref()
    }

    pub(super) fn lost_mut(&mut self) -> Option<&mut Lost> {
        self.as_waiting_mut()?.lost.as_mut()
    }

    pub(super) fn pursuit(&self) -> Option<&Pursuit> {
        self.0.as_ref()?.pursuit.as_ref()
    }

    pub(super) fn pursuit_mut(&mut self) -> Option<&mut Pursuit> {
        self.0.as_mut()?.pursuit.as_mut()
    }

    pub(super) fn farewell(&self) -> Option<&Farewell> {
        self.0.as_ref()?.farewell.as_ref()
    }

    pub(super) fn named(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter().flat_map(|transit| &transit.named)
    }

    fn as_waiting(&self) -> Option<&Waiting> {
        match &self.0.as_ref()?.stage {
            Stage::Member => None,
            Stage::Waiting(waiting) => Some(waiting),
        }
    }

    fn as_waiting_mut(&mut self) -> Option<&mut Waiting> {
        match &mut self.0.as_mut()?.stage {
            Stage::Member => None,
            Stage::Waiting(waiting) => Some(waiting),
        }
    }

    fn change(&mut self, change: impl FnOnce(&mut Transit)) {
        change(self.0.get_or_insert_default());
        if self.is_member() && self.pursuit().is_none() && self.farewell().is_none() {
            self.0 = None;
        }
    }
}

impl Group {
    /// Adds nodes that a joining or lost replica asks. A member keeps to its own membership.
    pub(crate) fn hear_of(&mut self, members: impl IntoIterator<Item = NodeId>) {
        if self.is_joining() {
            self.lifecycle
                .change(|transit| transit.named.extend(members));
        }
    }

    /// The replica's stage, as the log stores it.
    pub fn standing(&self) -> Standing {
        match self.lifecycle.as_waiting() {
            None => Standing::Member,
            Some(Waiting { lost: None, .. }) => Standing::Joining,
            Some(Waiting { lost: Some(_), .. }) => Standing::Lost,
        }
    }

    /// Whether the replica is no member yet, or none any more: it is joining or lost.
    pub fn is_joining(&self) -> bool {
        !self.lifecycle.is_member()
    }

    /// Whether the replica may have forgotten what it promised.
    pub fn is_lost(&self) -> bool {
        self.lifecycle.lost().is_some()
    }

    /// Whether a leader has spoken to this joining replica: the group counts on it then. A witness may be counted
    /// from its barrier on, because it then asks to join. A later replica in its place might get no barrier.
    pub fn is_counted(&self) -> bool {
        self.lifecycle.told().is_some() || (self.barrier_to_store().is_some() && !self.is_lost())
    }
}
