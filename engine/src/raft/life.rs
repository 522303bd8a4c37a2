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
//! | Joining | no | only in a configuration newer than the one it left by | [`Standing::Joining`] |
//! | Lost | no | never | [`Standing::Lost`] |
//! | Ending, Left | no | never | [`Standing::Left`]: term, vote, last membership |
//!
//! 1. Every first member gets the same call (`shard/bootstrap.rs`). An import takes steps 2 and 3 in one write,
//!    with a snapshot of its own.
//! 2. The node asks the members until the leader has logged it as a learner or a witness ([`super::joining`]).
//!    The caller waits in `shard/joining.rs`.
//! 3. The leader's snapshot brings state and membership. A learner that wants a vote goes on asking. The leader
//!    logs which [`super::incarnation`] of the node's data is the member.
//! 4. A repair has dropped the replica's part of the log, its stored term is absurd, or its disk went back: its promises may be
//!    forgotten. The replica is silent, asks for its removal, and joins again when it has left ([`super::lost`]).
//! 5. The caller gives up, leaves or is refused while the replica knows no leader (`shard/joining.rs`). A witness
//!    that a leader has spoken to stays: the group may need its vote.
//! 6. A quorum of a configuration without the replica has applied that configuration (`raft/removal.rs`). The
//!    replica has asked to leave, or an operator has removed it. The last member needs no quorum. Until then a
//!    removed replica answers as before. A replica that its group does not count takes steps 6, 7 and 2 by itself
//!    (`raft/uncounted.rs`).
//! 7. The log forgets the entries, then state and snapshots are deleted (`Removing` in `shard/removal.rs`).
//!    Of a replica that has promised nothing, nothing is left.
//!
//! The core exists in the first three stages; the shard alone holds the last two. A member may [`super::rest`],
//! move to another shard (`shard/moving.rs`), or lose its state and get it again ([`super::stateless`]). It has
//! forgotten no promise then, and stays a member.

use std::collections::BTreeSet;

use super::Group;
use super::joining::Pursuit;
use super::lost::Lost;
use super::removal::Farewell;
use crate::description::Standing;
use crate::types::{Index, NodeId, Term};

/// Where a replica is in its life. A member that wants no change holds nothing here.
#[derive(Debug, Default)]
pub(super) struct Life(Option<Box<Transit>>);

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
    Joining {
        /// The term in which this life of the replica began.
        begun_in: Term,
        /// How far the group was when a leader last spoke to the replica; `None`: no leader has.
        told: Option<Index>,
    },
    Lost(Lost),
}

impl Life {
    /// Whether it is a member that wants no change, and was told of none.
    pub fn is_settled(&self) -> bool {
        self.is_member() && self.pursuit().is_none() && self.farewell().is_none()
    }

    /// Step 2.
    pub(super) fn joining(begun_in: Term) -> Self {
        let told = None;
        Self::in_stage(Stage::Joining { begun_in, told })
    }

    /// Step 4.
    pub(super) fn given_up(lost: Lost) -> Self {
        Self::in_stage(Stage::Lost(lost))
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
        if let Some(Stage::Joining { told, .. }) = self.stage_mut() {
            *told = Some(index).max(*told);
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
        matches!(self.stage(), Stage::Member)
    }

    /// How far a leader has told a joining replica that the group is.
    pub(super) fn told(&self) -> Option<Index> {
        match self.stage() {
            Stage::Joining { told, .. } => *told,
            Stage::Member | Stage::Lost(_) => None,
        }
    }

    /// Whether the replica is joining, and a former life of it may have seen this term.
    pub(super) fn is_former(&self, term: Term) -> bool {
        matches!(self.stage(), Stage::Joining { begun_in, .. } if term <= *begun_in)
    }

    pub(super) fn lost(&self) -> Option<&Lost> {
        match self.stage() {
            Stage::Lost(lost) => Some(lost),
            Stage::Member | Stage::Joining { .. } => None,
        }
    }

    pub(super) fn lost_mut(&mut self) -> Option<&mut Lost> {
        match self.stage_mut()? {
            Stage::Lost(lost) => Some(lost),
            Stage::Member | Stage::Joining { .. } => None,
        }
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

    fn in_stage(stage: Stage) -> Self {
        let mut life = Self::default();
        life.change(|transit| transit.stage = stage);
        life
    }

    fn stage(&self) -> &Stage {
        self.0
            .as_ref()
            .map_or(&Stage::Member, |transit| &transit.stage)
    }

    fn stage_mut(&mut self) -> Option<&mut Stage> {
        self.0.as_mut().map(|transit| &mut transit.stage)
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
            self.life.change(|transit| transit.named.extend(members));
        }
    }

    /// The replica's stage, as the log stores it.
    pub fn standing(&self) -> Standing {
        match self.life.stage() {
            Stage::Member => Standing::Member,
            Stage::Joining { .. } => Standing::Joining,
            Stage::Lost(_) => Standing::Lost,
        }
    }

    /// Whether the replica is no member yet, or none any more: it is joining or lost.
    pub fn is_joining(&self) -> bool {
        !self.life.is_member()
    }

    /// Whether the replica may have forgotten what it promised.
    pub fn is_lost(&self) -> bool {
        self.life.lost().is_some()
    }

    /// Whether a leader has spoken to this joining replica: the group counts on it then.
    pub fn is_counted(&self) -> bool {
        self.life.told().is_some()
    }
}
