//! The return of a wiped node to its group.
//!
//! A node's **incarnation** is the random id of its data directory, so it changes when the disk is wiped. A group's membership records
//! the incarnation of each member. A replica is **uncounted** if the recorded incarnation is not that of its node: the group then does
//! not count the replica as a member.
//!
//! An uncounted replica recovers without an operator:
//!
//! 1. The replica sends a member a message, such as a vote request or a response to a heartbeat.
//! 2. The member responds with a `RemovalNotice`, which contains the member's applied membership: the **reported** membership. It
//!    lists the replica's node id with the old incarnation, so the replica learns that it is uncounted.
//! 3. The replica checks that the notice is current ([`removal`](crate::raft::extensions::removal)), and that the two logs have not
//!    diverged. It then stops campaigning, and votes only for a candidate with a newer configuration than the reported one.
//! 4. The node deletes the replica and joins again (`shard/rejoining.rs`). A replica with data first waits for a quorum's notices.
//! 5. The leader records the new incarnation in place of the old one. The old incarnation may still be running, so the leader
//!    first waits for two things: an election timeout without a message from it, and a repeated join request
//!    ([`joining`](crate::raft::extensions::joining)).
//! 6. The new replica keeps the member's role. It is [in doubt](crate::raft::extensions::doubt#newcomers) until it has caught up.

use crate::raft::membership::{Member, Membership};
use crate::raft::{Group, Joins, Role};
use crate::types::Index;

impl Group {
    /// Returns the newest reported membership, if it shows that this replica is uncounted. A report that is older than the replica's own
    /// membership is ignored.
    pub(crate) fn report_of_other_incarnation(&self) -> Option<&Membership> {
        let reported = self.lifecycle.removal_notices()?.newest();
        let is_current = reported.index >= self.membership.index;
        (is_current && reported.has_other_incarnation(self.node, self.incarnation))
            .then_some(reported)
    }

    /// Returns the role and address with which an uncounted replica rejoins. A rejoin deletes the replica, so the result is `None`
    /// until that is safe.
    ///
    /// A replica that may have data waits for the notices of a quorum. One notice is not enough, because its sender may lack that data.
    ///
    /// A replica may have data if its log has entries, or if it is *quarantined*. A quarantined replica has lost its log in a
    /// repair, but its state machine's data remains.
    pub(crate) fn choose_rejoin_target(&self) -> Option<Member> {
        let reported = self.report_of_other_incarnation()?;
        let may_have_data = self.log.last() > Index::ZERO || self.is_quarantined();
        if may_have_data && !self.lifecycle.removal_notices()?.has_quorum() {
            return None;
        }
        // A replica that is already joining keeps the role and address that it has requested.
        if let Some(requested) = self.requested_member().filter(|_| self.must_join()) {
            return Some(requested);
        }
        let mut member = reported.members.get(&self.node)?.clone();
        let Some(local_member) = self.membership.members.get(&self.node) else {
            return Some(member);
        };
        // `member` is this node as the group has reported it, and `local_member` is this node in the replica's own membership.
        //
        // The node normally rejoins at the reported address. However, a wiped node may have bootstrapped the group again. Its own
        // membership then has index 0, and is the member list from the node's settings. There are two cases:
        // - The list differs from the group's initial members (its *founders*). The operator has updated it, so its address is used.
        // - The list is still the initial one. The node may have moved since it was written, so the reported address stays.
        let is_from_bootstrap = self.membership.index == Index::ZERO;
        if is_from_bootstrap && reported.founders_differ_from(&self.membership) {
            member.address = local_member.address.clone();
        }
        Some(member)
    }

    /// Whether `reported` shows that this empty replica is a wiped initial member: the group has the same initial members, and has
    /// recorded another incarnation of this node.
    ///
    /// Such a report is accepted even from an unknown node, because all other initial members may have been replaced since. A group that
    /// admits only invited nodes (`Joins::Invited`) makes no such exception.
    pub(in crate::raft) fn is_wiped_founder_of(&self, reported: &Membership) -> bool {
        self.log.last() == Index::ZERO
            && self.limits.joins == Joins::Open
            && reported.shares_founders_with(&self.membership)
            && reported.has_other_incarnation(self.node, self.incarnation)
    }

    /// Ends a campaign or a leadership that began before the replica learned that it is uncounted.
    pub(in crate::raft) fn end_campaign_or_leadership(&mut self) {
        if !matches!(self.role, Role::Follower) {
            self.become_follower(self.hard_state.term, None);
        }
    }

    /// Advances the request timer of an uncounted replica by one tick, and returns whether it must ask its peers for their membership now.
    ///
    /// It asks often, because it may need the removal notices of a quorum to rejoin.
    pub(in crate::raft) fn tick_uncounted(&mut self) -> bool {
        if self.report_of_other_incarnation().is_none() {
            return false;
        }
        let period = (self.limits.election_ticks / 3).max(1);
        self.membership_request_elapsed = (self.membership_request_elapsed + 1) % period;
        self.membership_request_elapsed == 0
    }
}
