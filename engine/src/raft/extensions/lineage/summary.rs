//! The summary of a replica's history, and what it proves about another replica's log.
//!
//! Two logs of one group can have different entries at the same index and term, for example after a restore from old disks. Replicas
//! detect such different **histories** by exchanging summaries.
//!
//! Each leader draws a random number for its term. The term's **mark** holds that number, the index of the leader's first entry
//! (`first_index`), and the term of the entry before it (`previous_term`). A **lineage** is the list of the marks of one log.
//! A long lineage is pruned to `RETAINED_MARKS` marks, so old marks may be missing.

use super::{Lineage, Mark, RETAINED_MARKS};
use crate::types::{Index, Term};

/// A summary of a replica's history, which it sends to a peer for comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HistorySummary {
    /// The marks of the sender's log.
    pub lineage: Lineage,
    /// The sender's last committed entry.
    pub commit: (Index, Term),
    /// Whether the sender leads in the term of the message. If so, a comparison also uses the marks of its uncommitted entries.
    pub leads: bool,
    /// The nonce (random id) of the request that this summary responds to, or 0.
    pub nonce: u64,
    /// In a leader's response to a request, the last index that the requester has acknowledged to that leader. Otherwise zero.
    pub acknowledged: Index,
}

impl HistorySummary {
    /// Returns the newest term that the summarized log is known to have.
    pub(in crate::raft) fn last_term(&self) -> Term {
        let (_, commit_term) = self.commit;
        let last_marked_term = self.lineage.marks.last().map(|mark| mark.term);
        last_marked_term.unwrap_or_default().max(commit_term)
    }

    /// Whether this summary proves that its replica has all entries that `other` knows to be committed. Such a replica can continue
    /// the group without `other`, and no data is lost.
    pub(in crate::raft) fn covers(&self, other: &Self) -> bool {
        let (own_commit_index, _) = self.commit;
        let (other_commit_index, other_commit_term) = other.commit;
        // If both replicas have the same mark for `other_commit_term`, they have that term's entries from the same leader.
        let other_mark = other.lineage.mark_of(other_commit_term);
        own_commit_index >= other_commit_index
            && other_mark.is_some()
            && self.lineage.mark_of(other_commit_term) == other_mark
    }

    /// Whether this summary's lineage has dropped a mark that is needed to check the last committed entry of `other`. The two histories may
    /// then differ although no mark proves it.
    ///
    /// The check needs two marks: that of the entry's term, and the next one, which shows where the term ends. For example, `other`
    /// has last committed an entry of term 3. A lineage that keeps only the marks of terms 20 to 35 cannot check that entry.
    ///
    /// A mark may also never have existed, because a stored log can have terms without one. A lineage drops old marks only when it is
    /// long, so a missing mark counts as dropped only if at least `RETAINED_MARKS / 2` later marks exist.
    pub(in crate::raft) fn has_dropped_marks_needed_by(&self, other: &Self) -> bool {
        let (_, term) = other.commit;
        let marks = &self.lineage.marks;
        let later_marks = &marks[marks.partition_point(|mark| mark.term <= term)..];
        let was_term_marked = other.lineage.mark_of(term).is_some();
        let may_have_dropped_marks = later_marks.len() >= RETAINED_MARKS / 2;
        let lacks_mark_of_term = self.lineage.mark_of(term).is_none();
        // The next mark is the one whose `previous_term` is `term`. `later_marks[0]` exists if `may_have_dropped_marks` is true.
        let lacks_next_mark = || later_marks[0].previous_term != term;
        was_term_marked && may_have_dropped_marks && (lacks_mark_of_term || lacks_next_mark())
    }

    /// Returns a copy of this summary, and sets `leads` in it if this replica could become the leader of `other`.
    ///
    /// A replica with a newer last term would get the vote of `other` (Raft §5.4.1). Its uncommitted entries would then become part
    /// of a leader's log, so [`Self::contradicts`] must consider them too.
    pub(in crate::raft) fn as_leader_if_electable_by(&self, other: &Self) -> Self {
        Self {
            leads: self.leads || self.last_term() > other.last_term(),
            ..self.clone()
        }
    }

    /// Whether the marks of this log rule out an entry that `other` has committed. For example, a mark may show that term 5 begins at
    /// index 10. This log then cannot have an entry of term 4 at index 12.
    ///
    /// Normally only the marks of committed entries count, because uncommitted entries may still be replaced. For a current leader
    /// all marks count, because a leader's log has all committed entries (Raft §5.4).
    pub(in crate::raft) fn contradicts(&self, other: &Self) -> bool {
        let marks = other.lineage.marks.iter();
        let first_entries = marks.map(|mark| (mark.first_index, mark.term));
        let (commit_index, _) = other.commit;
        // The known committed entries of `other` are the first entry of each marked term, and its last committed entry.
        let mut committed = first_entries
            .filter(|(index, _)| *index <= commit_index)
            .chain([other.commit]);
        let is_ruled_out = |(index, term)| {
            self.conclusive_marks()
                .any(|mark| mark.rules_out(index, term))
        };
        committed.any(is_ruled_out)
    }

    /// Returns the marks that can prove a conflict: those of committed entries, or all marks if the replica leads.
    fn conclusive_marks(&self) -> impl Iterator<Item = Mark> {
        let marks = self.lineage.marks.iter().copied();
        let (commit_index, _) = self.commit;
        marks.filter(move |mark| self.leads || mark.first_index <= commit_index)
    }
}
