//! The search for configuration changes in the log after a restart. A leader always runs it, and other replicas do in some cases.

use crate::raft::effects::Source;
use crate::raft::extensions::removal::RemovalNotices;
use crate::raft::{Group, Role};

impl Group {
    /// Scans the log for pending configuration changes after a restart. `source` reads the entries from the disk.
    ///
    /// A restarted replica does not know which of its unapplied entries are configuration changes. Most replicas find out as they apply
    /// the entries. A replica runs the scan only if it needs to know earlier, which happens in five cases:
    ///
    /// - The replica leads. It accepts no proposal and commits nothing until the scan is complete.
    /// - A peer reports that the group has removed the replica. The report counts only if that peer has applied the last change in
    ///   this replica's log, so the replica must find that change.
    /// - The replica cannot apply entries, and so would never find the changes. It may still have to lead, if no other member wins an
    ///   election ([`refill`](crate::raft::extensions::refill)).
    /// - The log may hold an uncommitted change. The replica must inspect that change before it acknowledges entries, because the
    ///   change could remove the last voter that has the state machine's data.
    /// - A [doubt](crate::raft::extensions::doubt) may make the replica need the votes of the voters that a pending change adds.
    pub(in crate::raft) fn scan_for_conf_changes(&mut self, source: &mut dyn Source) {
        if !self.log.has_unscanned_entries() {
            return;
        }
        let is_leader = matches!(self.role, Role::Leader(_));
        let has_unchecked_removal_notice = self
            .lifecycle
            .removal_notices()
            .is_some_and(RemovalNotices::needs_log_scan);
        let may_lead_without_state = self.cannot_apply() && self.may_lead();
        let is_needed = is_leader
            || has_unchecked_removal_notice
            || may_lead_without_state
            || self.must_scan_before_acknowledging()
            || (self.leader.is_none() && self.campaigns_in_doubt());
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
