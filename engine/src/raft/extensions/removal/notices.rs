//! The rules by which a replica accepts a **removal notice**: a peer's report of a membership that lacks the replica.
//!
//! Peers send such reports, for example, when the replica requests their membership. `on_membership_report` checks each report, and
//! records the accepted ones. The replica is deleted when a quorum has sent notices.
//!
//! A notice may be outdated. For example, the replica is removed at index 10 and added again at index 20, but the sender has applied
//! only index 15. The replica therefore ignores a sender that has not applied the last configuration change in the replica's own log.
//! That check suffices: a replica that has acknowledged any entry after index 20 also has the change at index 20 in its log.
//!
//! Two kinds of replica have special rules:
//!
//! - A **joining** or quarantined replica has no log.
//! - A **wiped** replica has lost its disk. A node's **incarnation** is the random id of its data directory, so the group still lists
//!   this node with the incarnation of the lost disk (`has_other_incarnation`).

use std::collections::BTreeMap;

use super::{PeerLog, RemovalNotices};
use crate::description::Certainty;
use crate::raft::Group;
use crate::raft::extensions::recovery::recovery_count;
use crate::raft::membership::Membership;
use crate::types::{Index, NodeId, Term};

impl Group {
    /// Handles a peer's report of its membership and its `applied` index. The report counts as a removal notice if it is current
    /// and its membership lacks this replica.
    ///
    /// `peer_log` says whether the peer has all entries that this replica knows to be committed. It is only stored with the notice.
    pub(in crate::raft) fn on_membership_report(
        &mut self,
        from: NodeId,
        term: Term,
        membership: &Membership,
        applied: Index,
        peer_log: PeerLog,
    ) {
        let is_known_sender = self.leader == Some(from) || self.known_peers().contains(&from);
        // A *founder* is an initial member of the group. A wiped founder knows only the other founders, which may all have left. It
        // therefore also trusts an unknown sender whose membership has the same founders as its own.
        if !is_known_sender && !self.is_wiped_founder_of(membership) {
            return; // An unknown sender could report a membership in which it alone is the quorum.
        }
        // In a *quorum recovery*, an operator forces a minority to continue alone. Each recovery raises the term by a large fixed step, so
        // `recovery_count` can compute their number from a term. A sender that has missed a recovery is ignored.
        //
        // A wiped replica is the exception: it has no data to lose, and its own term may come from a recovery that has failed.
        let is_wiped = self.log.last() == Index::ZERO
            && membership.has_other_incarnation(self.node, self.incarnation);
        if recovery_count(term) < recovery_count(self.term()) && !is_wiped {
            return; // A quorum recovery has excluded the sender, and may have undone its changes.
        }
        if !self.shows_own_removal(membership, applied) {
            return;
        }
        // The sender must have applied the last configuration change in this log. After a restart, the replica must first scan its
        // unapplied entries to find that change. The scan is possible only if all those entries are readable.
        let last_unreadable = self.log.unreadable(); // zero for none
        let can_scan = last_unreadable <= self.log.applied();
        let needs_log_scan = can_scan && self.log.has_unscanned_entries();
        self.lifecycle.removal_notices_mut().needs_log_scan = needs_log_scan;
        let last_change = if can_scan {
            self.log.last_conf_change()
        } else {
            self.log.last() // Any unreadable entry may be a change.
        };
        if needs_log_scan || last_change > applied {
            return; // The replica repeats its request later.
        }
        self.learn_addresses(membership);
        let notices = self.lifecycle.removal_notices_mut();
        notices.record(from, term, membership, peer_log);
        self.maybe_finish_removal();
    }

    /// Whether a peer's membership lacks this replica, and is recent enough to show a removal. `applied` is the peer's applied index.
    fn shows_own_removal(&self, membership: &Membership, applied: Index) -> bool {
        // A regular member is listed in its own membership, so only a membership with a higher index can show its removal. An equal index
        // suffices for any other replica: one that is joining, wiped, quarantined, or missing from its own membership.
        let is_regular_member = !self.is_non_member() && !self.group_has_other_incarnation();
        let is_outdated = if is_regular_member {
            membership.index <= self.membership.index
        } else {
            membership.index < self.membership.index
        };
        let configuration = membership.configuration();
        // A real membership has voters, and its sender has applied it.
        let is_valid = !configuration.voters.is_empty() && membership.index <= applied;
        let reports_other_incarnation =
            membership.has_other_incarnation(self.node, self.incarnation);
        // An entry for this node with another incarnation stands for the replica on another disk, and not for this replica.
        let lacks_this_replica =
            is_valid && (reports_other_incarnation || !configuration.contains(self.node));
        // This report may be the first to tell a joining replica that the group still lists its node with an earlier incarnation. Such
        // a report is exempt from the next two checks.
        let reveals_old_incarnation =
            reports_other_incarnation && self.must_join() && !self.group_has_other_incarnation();
        // Check 1: A replica that waits to be added ignores the report, because it expects to be missing from the membership.
        // Only a newcomer can wait to replace another incarnation.
        let cannot_be_added = reports_other_incarnation && self.certainty() != Certainty::Newcomer;
        let awaits_addition =
            self.is_join_pending() && !reveals_old_incarnation && !cannot_be_added;
        // Check 2: A joining replica ignores a sender that may not know of its addition yet. That is a sender that has not applied the
        // log up to `leader_index`, the highest index that a leader has reported to this replica.
        let leader_index = self.lifecycle.leader_reported_index();
        let sender_is_behind = self.must_join()
            && !reveals_old_incarnation
            && leader_index.is_some_and(|index| applied < index);
        lacks_this_replica && !(is_outdated || sender_is_behind || awaits_addition)
    }
}

impl RemovalNotices {
    /// Adds an accepted notice.
    ///
    /// Only notices with the same, newest membership count together. A newer one restarts the count, and an older one is ignored.
    fn record(&mut self, from: NodeId, term: Term, membership: &Membership, peer_log: PeerLog) {
        if self.senders.is_empty() || membership.index > self.newest.index {
            *self = Self {
                newest: membership.clone(),
                senders: BTreeMap::from([(from, peer_log)]),
                term,
                ..Self::default()
            };
        } else if membership.index == self.newest.index {
            self.senders.insert(from, peer_log);
            self.term = self.term.max(term);
        }
    }
}
