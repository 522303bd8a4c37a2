//! A replica that its group does not count, because the group has recorded another [incarnation](super::incarnation) of its node.
//!
//! ```text
//! replica ─ a vote request, a response, a heartbeat, Join or AmIMember ─▶ any member that knows
//! replica ◀─ Removed, with a membership that has the other incarnation ─ it stops voting and campaigning
//! its log is empty, or a quorum has told it ─▶ the shard deletes it, and joins again (shard/rejoining.rs)
//! ```
//! Only a member of the same history is believed (`history.rs`).
//! The message passes the checks of a removal (`removal.rs`), so a member that has missed the replica's return is not believed.
//! Earlier releases ignore a `Removed` whose membership contains them.
//!
//! The replica's `Join` makes the leader remove the recorded incarnation, which may still be running. The leader therefore acts
//! only on a repeated `Join`, and only if it has not heard that incarnation for an election timeout (`joining.rs`).

use super::membership::{Member, MemberRole, Membership};
use super::{Group, Joins, Role};
use crate::types::{Index, NodeId};

/// Election timeouts between the questions of a replica that has a leader, but no recorded incarnation.
const UNRECORDED_TIMEOUTS: u32 = 2;

impl Membership {
    /// Whether this incarnation of `node` is a member.
    pub(super) fn counts(&self, node: NodeId, incarnation: u64) -> bool {
        self.addresses().any(|(id, _)| id == node) && !self.disowns(node, incarnation)
    }

    /// Whether the recorded incarnation of `node` is another one.
    pub(super) fn disowns(&self, node: NodeId, incarnation: u64) -> bool {
        let recorded = self.incarnations.get(&node);
        incarnation != 0 && recorded.is_some_and(|&recorded| recorded != incarnation)
    }
}

impl Group {
    /// The newest membership that this replica was told, if that one does not count it.
    pub(crate) fn disowned_by(&self) -> Option<&Membership> {
        let told = self.life.farewell()?.newest();
        let is_current = told.index >= self.membership.index;
        (is_current && told.disowns(self.node, self.incarnation)).then_some(told)
    }

    /// The role and address with which an uncounted replica rejoins, once it may be deleted. A replica with data waits for
    /// a quorum, because one member may lack them.
    pub(crate) fn place_to_rejoin(&self) -> Option<Member> {
        let told = self.disowned_by()?;
        let has_data = self.log.last() > Index::ZERO || self.is_lost();
        if has_data && !self.life.farewell()?.has_quorum() {
            return None;
        }
        if let Some(wished) = self.wished_place().filter(|_| self.is_joining()) {
            return Some(wished);
        }
        let mut place = told.members.get(&self.node)?.clone();
        let Some(named) = self.membership.members.get(&self.node) else {
            return Some(place);
        };
        // The founding call may name an old address. Any other call names the present one.
        if self.membership.index == Index::ZERO && told.was_founded_without(&self.membership) {
            place.address = named.address.clone();
        }
        // A learner without a format lost its disk on the way to its vote.
        let is_unfinished =
            place.role == MemberRole::Learner && told.formats.of(self.node) < self.format;
        if is_unfinished && named.role == MemberRole::Voter {
            place.role = MemberRole::Voter;
        }
        Some(place)
    }

    /// A rejoining replica logs its format only when it has its role. Its next incarnation can then tell it from an observer.
    pub(crate) fn hold_format(&mut self, holds: bool) {
        self.holds_format = holds;
    }

    /// Whether a stranger's membership shows that an earlier incarnation got this replica's founding call.
    ///
    /// The other founders may all have been replaced since.
    pub(super) fn was_founded_before(&self, told: &Membership) -> bool {
        self.log.last() == Index::ZERO
            && self.limits.joins == Joins::Open
            && told.shares_founders_with(&self.membership)
            && told.disowns(self.node, self.incarnation)
    }

    /// Ends a campaign or a leadership that began before the replica knew.
    pub(super) fn on_disowned(&mut self) {
        if !matches!(self.role, Role::Follower) {
            self.become_follower(self.hard_state.term, None);
        }
    }

    /// Counts a tick, and returns whether the replica asks all members now. A leader of an earlier release tells nothing.
    pub(super) fn tick_doubt(&mut self) -> bool {
        let election = self.limits.election_ticks;
        let period = if self.disowned_by().is_some() {
            (election / 3).max(1)
        } else if self.leader.is_some() && !self.is_confirmed() {
            UNRECORDED_TIMEOUTS * election
        } else {
            return false;
        };
        self.doubt = (self.doubt + 1) % period;
        self.doubt == 0
    }
}

#[cfg(test)]
mod tests;
