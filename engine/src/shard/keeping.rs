//! Replicas whose data may exist nowhere else: they stop, and are deleted only after their node has set the data aside.
//!
//! ```text
//! the group goes on without it ─ a quorum provably has its data ──────────────────────────────▶ deleted
//!                              └ otherwise ─┬▶ applies its whole log ─▶ the node exports it ─▶ deleted
//! another history ─▶ stopped ─ Leave ───────┘
//! no mark in common with its group ─▶ the node exports it ─▶ it follows its group again
//! ```
//! A node without exports, such as an embedded engine, keeps a replica of the first two kinds until Leave is called. A replica of
//! the last kind follows at once there.

use bytes::Bytes;

use super::Shard;
use super::rejoining::Uncounted;
use super::replica::Replica;
use super::turn::Turn;
use crate::raft::effects::Input;
use crate::raft::lifecycle::Phase;
use crate::raft::membership::Membership;
use crate::state_machine::Withdrawal;
use crate::types::GroupId;

impl<P, R> Replica<P, R> {
    /// A quorum has told that the group goes on without this replica, by this membership.
    pub(super) fn on_dismissed(&mut self, turn: &mut Turn<P, R>, told: Membership) {
        if self.raft.may_hold_last_copy() && !self.is_witness {
            self.set_aside(turn, told);
        } else {
            self.end(turn, told);
        }
    }

    /// The next turn deletes the replica.
    pub(super) fn end(&mut self, turn: &mut Turn<P, R>, told: Membership) {
        turn.leaving.insert(self.group, told);
        turn.out.wants_turn = true;
    }

    fn set_aside(&mut self, turn: &mut Turn<P, R>, told: Membership) {
        tracing::warn!(group = %self.group, "{}", Withdrawal::Kept.cause());
        self.raft.become_exporting(told);
        self.stop_serving(turn, Withdrawal::Kept);
        turn.supervision.unexported.lock().insert(self.group);
        self.touch(turn);
        turn.out.wants_turn = true;
    }

    /// Asks the node for the export that the core needs, once the state has all committed entries.
    pub(super) fn request_export(&mut self, turn: &mut Turn<P, R>) {
        if !self.raft.needs_export() {
            return;
        }
        let (log, supervision) = (self.raft.log(), &turn.supervision);
        let has_state = !(self.is_witness || log.is_state_missing() || log.is_halted());
        if !has_state || !supervision.has_exports() {
            self.resume_after_export(turn);
        } else if log.applied() >= log.commit() && supervision.unexported.lock().insert(self.group)
        {
            tracing::warn!(group = %self.group, "the group has had too many leaders since this replica's last entry to show that it has that entry: the replica follows after its export");
            self.stop_serving(turn, Withdrawal::Kept);
        }
    }

    fn resume_after_export(&mut self, turn: &mut Turn<P, R>) {
        self.raft.on_exported();
        if self.phase() != Phase::Exporting {
            turn.supervision.unexported.lock().remove(&self.group);
        }
        if self.failure().is_none() {
            self.on_ready(turn); // a restore that ended meanwhile could not report it
        }
    }

    /// Leave was called. Returns whether the replica goes without asking its group, which it cannot reach.
    pub(super) fn leaves_alone(&mut self, turn: &mut Turn<P, R>) -> bool {
        if self.phase() != Phase::Exporting {
            let told = self.raft.rival_membership();
            let Some(told) = told.filter(|_| self.raft.is_in_conflict()).cloned() else {
                return false;
            };
            self.raft.set_rejoins_as(None);
            self.step(turn, Input::Wish(None));
            self.set_aside(turn, told);
        }
        true
    }

    /// Acts on the replica's rivals, and on a Leave that no export will follow.
    pub(super) fn tend_kept(&mut self, turn: &mut Turn<P, R>) {
        if let Some(told) = self.raft.after_export() {
            let is_leaving = self.is_changing(|changing| !changing.leavers.is_empty());
            if is_leaving && !turn.supervision.has_exports() {
                self.end(turn, told.clone());
            }
        } else if self.raft.is_in_conflict() {
            self.on_conflict(turn);
        } else if self.withdrawal() == Some(Withdrawal::Conflict) && self.is_uncounted() {
            self.stop_serving(turn, self.rejoin_cause());
        }
    }

    fn on_conflict(&mut self, turn: &mut Turn<P, R>) {
        let reason = if self.raft.is_wiped_to_rivals() {
            Withdrawal::Uncounted
        } else {
            Withdrawal::Conflict
        };
        if self.withdrawal() != Some(reason) {
            let nodes: Vec<u32> = self.raft.rivals().iter().map(|id| id.get()).collect();
            let (cause, remedy) = (reason.cause(), reason.remedy());
            tracing::error!(group = %self.group, ?nodes, "{cause}. {remedy}");
            self.stop_serving(turn, reason);
        }
        if turn.uncounted == Uncounted::Rejoins
            && let Some(told) = self.raft.gives_way_to().cloned()
            && let Some(place) = told.members.get(&self.raft.node())
        {
            tracing::warn!(group = %self.group, "this replica has no client data, and joins the other history");
            self.raft.set_rejoins_as(Some(place.clone()));
            self.end(turn, told);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Lets a replica with only these commands give way to another history.
    pub(crate) fn with_upkeep(
        mut self,
        is_upkeep: impl Fn(&Bytes) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.turn.is_upkeep = Box::new(is_upkeep);
        self
    }

    /// The node has exported a replica that waited for that. Any other replica stays.
    #[doc(hidden)]
    pub fn discard_exported(&mut self, group: GroupId) {
        self.with(group, |replica, turn| {
            if replica.raft.needs_export() {
                replica.resume_after_export(turn);
                replica.touch(turn);
            } else if let Some(told) = replica.raft.after_export().cloned() {
                replica.end(turn, told);
            }
        });
    }
}
