//! Decides when a removed replica may be deleted (`maybe_finish_removal`), and whether its data needs a backup (`may_hold_last_copy`).
//!
//! A replica learns of its removal from **removal notices**: messages in which peers report a membership that lacks the replica.
//!
//! A removed replica keeps responding to its peers until it may be deleted. Otherwise:
//!
//! 1. Leader 1 of {1, 2} removes itself. Both nodes have the entry, so node 1 commits and applies it.
//! 2. Node 1 deletes its replica. Node 2 does not know that the entry is committed.
//! 3. Node 2 campaigns in {1, 2}, and never gets the vote of node 1.
//!
//! The replica may be deleted when a quorum of the remaining members has sent notices with the same, newest configuration. These
//! members have durably applied the removal, and can continue alone. They have all entries that were committed before it, so no
//! data is lost.
//!
//! That is an *ordinary* removal. Three other kinds of removal may lose data:
//!
//! - In a **quorum recovery**, an operator forces a minority of the group to continue alone. Each recovery raises the term by a large,
//!   fixed amount, so `recovery_count` can derive the number of past recoveries from a term.
//! - A **quarantined** replica has lost its log in a repair, so it cannot compare its state with the group's.
//! - A node whose disk was replaced has a new **incarnation**, the random id of its data directory. Its replica leaves in order to join
//!   again, once a notice shows that the group has recorded the old incarnation (`report_of_other_incarnation`).

use super::{PeerLog, RemovalNotices};
use crate::raft::extensions::recovery::recovery_count;
use crate::raft::{Group, Role};
use crate::types::{Index, Term};

impl Group {
    /// Whether a [quorum recovery](crate::raft::extensions::recovery) took place between the term of this replica's last entry and the
    /// term of the removal notices. The senders of the notices may then lack some of this replica's entries.
    ///
    /// The result is false for a quarantined replica, and for a *joining* one, which is new and waits for its first snapshot.
    pub(crate) fn is_excluded_by_recovery(&self) -> bool {
        let spans_recovery = |notices: &RemovalNotices| {
            recovery_count(notices.term) != recovery_count(self.log.last_term())
        };
        let removal_notices = self
            .lifecycle
            .removal_notices()
            .filter(|notices| notices.has_senders());
        !self.must_join() && removal_notices.is_some_and(spans_recovery)
    }

    /// Whether the quorum that continues without this replica may lack some of its data. The node then writes that data to a backup
    /// file before it deletes the replica.
    ///
    /// The result depends on the reason for the removal:
    /// - An ordinary removal loses no data.
    /// - A quorum recovery may always lose some.
    /// - A replica with a new incarnation leaves on its own initiative. Its data is safe only if the notices of a quorum show that their
    ///   senders have its committed entries.
    pub(crate) fn may_hold_last_copy(&self) -> bool {
        let Some(notices) = self.lifecycle.removal_notices() else {
            return false;
        };
        if self.log.last() == Index::ZERO {
            // A quarantined replica may still have data in its state machine. The group may lack that data if a quorum recovery took
            // place between the replica's current term and the term of the notices.
            let has_term_to_compare = self.term() > Term::ZERO;
            return self.is_quarantined()
                && has_term_to_compare
                && recovery_count(notices.term) != recovery_count(self.term());
        }
        let leaves_on_own_initiative = self.report_of_other_incarnation().is_some();
        let spans_recovery = recovery_count(notices.term) != recovery_count(self.log.last_term());
        let quorum_has_committed_entries =
            || notices.has_quorum_of(|peer_log| peer_log == PeerLog::HasCommittedEntries);
        spans_recovery || (leaves_on_own_initiative && !quorum_has_committed_entries())
    }

    /// Requests the replica's deletion once a quorum has reported the removal.
    ///
    /// If the group has recorded another incarnation of this node, the replica only steps down. Such a replica is deleted later, when
    /// its node joins the group again.
    pub(super) fn maybe_finish_removal(&mut self) {
        if self.report_of_other_incarnation().is_some() {
            return self.end_campaign_or_leadership();
        }
        let notices = self.lifecycle.removal_notices();
        let Some(notices) = notices.filter(|notices| notices.has_quorum()) else {
            return;
        };
        let newest = notices.newest.clone();
        if matches!(self.role, Role::Leader(_)) {
            self.become_follower(self.hard_state.term, None);
        }
        // Setting `left` makes the node delete this replica.
        self.effects().left = Some(Box::new(newest));
    }
}
