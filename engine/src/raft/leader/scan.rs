//! The search for configuration changes in the log after a restart. A leader always runs it, and other replicas do in some cases.

use crate::raft::effects::Source;
use crate::raft::extensions::removal::RemovalNotices;
use crate::raft::{Group, Role};

impl Group {
    /// Scans the log for pending configuration changes after a restart. `source` reads the entries from the disk.
    ///
    /// A restarted replica does not know which of its unapplied entries are configuration changes. Most replicas find out as they apply
    /// the entries. These five need to know earlier, and run the scan:
    ///
    /// - A leader. It accepts no proposal and commits nothing until the scan is complete.
    /// - A replica that a peer has notified of its removal.
    /// - A replica whose state machine cannot apply entries, but which may have to lead for a while
    ///   ([`refill`](crate::raft::extensions::refill)).
    /// - A replica that must acknowledge entries, and whose log may hold an uncommitted change. Its acknowledgement could commit the
    ///   removal of the last voter that has the state machine's data.
    /// - A voter that may have to issue a *barrier* in place of the leader ([`barrier`](crate::raft::extensions::barrier)).
    ///
    /// A barrier is a committed index that a new replica requests. The replica's log is empty, so it uses the barrier instead to judge
    /// whether a candidate is up to date.
    pub(in crate::raft) fn scan_for_conf_changes(&mut self, source: &mut dyn Source) {
        if !self.log.has_unscanned_entries() {
            return;
        }
        let is_leader = matches!(self.role, Role::Leader(_));
        // A barrier normally comes from the leader, and needs the confirmation of a quorum that excludes the new replica. There may be no
        // such quorum if the group has no leader, or if the leader is *demoted* (is no longer a voter). A voter that belongs to every
        // quorum then issues the barrier. It needs no confirmation, because nothing can have been committed without it.
        let has_demoted_leader = self.leader.is_some_and(|id| !self.configuration.votes(id));
        let may_issue_barrier = (self.is_leaderless_voter() || has_demoted_leader)
            && self.configuration.is_in_every_quorum(self.node);
        let has_unchecked_removal_notice = self
            .lifecycle
            .removal_notices()
            .is_some_and(RemovalNotices::needs_log_scan);
        let may_lead_without_state = self.cannot_apply() && self.may_lead();
        let is_needed = is_leader
            || has_unchecked_removal_notice
            || may_lead_without_state
            || self.must_scan_before_acknowledging()
            || may_issue_barrier;
        // The scan reads all unapplied entries, so they must all be readable. `unreadable` is the last index whose read has failed.
        let can_scan = self.log.unreadable() <= self.log.applied();
        if !is_needed || !can_scan {
            return;
        }
        if let Err(error) = self.log.scan_for_conf_changes(source) {
            self.on_read_error(&error, self.log.applied().next());
            return;
        }
        self.update_is_leaving();
        self.maybe_commit(); // a leader's commits have waited for the scan
    }
}
