//! The identity of a group's history, and the comparison of two replicas' histories.
//!
//! Raft assumes that an index and a term identify one entry (Raft §5.3). Two mistakes break that assumption, because they reuse
//! indexes and terms:
//!
//! - The group is bootstrapped a second time, on empty disks. A bootstrap is called a **founding** here.
//! - A majority is restored from earlier copies of its disks, and accepts new writes. Its log then *diverges* from the original.
//!
//! Random numbers reveal both mistakes. Each leader draws a number for its term. That number and the term's position in the log are
//! the term's **mark**. The random number of the leader that wrote entry 1 identifies the founding.
//!
//! A replica keeps the marks of the founding and of the latest terms. This list is its **lineage**, which it sends to its peers in
//! a [`HistorySummary`] ([`super::history`]). Two different marks for one term prove that the histories differ:
//!
//! ```text
//!                  term 1: a7 ── term 2: 3c ── term 4: 91      the original history
//!                            └── term 2: e0                    diverged: the same founding, another leader of term 2
//!                  term 1: 55                                  a second founding
//! ```
//!
//! `Evidence::relation_to` is the entry point of a comparison. The history of a peer is the same, diverged, or from another founding.
//!
//! A missing mark proves nothing, because earlier releases neither draw nor store marks. Replicas without a common mark compare
//! **incarnations** instead: the random ids of the members' data directories, which each membership records
//! ([`super::incarnation`]). Two foundings on different disks have no incarnation in common.

use std::collections::BTreeSet;

use crate::raft::log::RaftLog;
use crate::types::{Index, NodeId, Term};

/// The number of marks that remain when a lineage is pruned. Release 0.4.0 reads only this many.
pub(crate) const RETAINED_MARKS: usize = 16;
/// The maximum number of marks. A lineage is not pruned while a member lags behind, so it can grow to this size.
pub(crate) const MAX_MARKS: usize = 256;

/// The identity of one leader's term: its position in the log, and a random number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    pub term: Term,
    /// The index of the leader's first entry.
    pub first_index: Index,
    /// The term of the entry before `first_index`. The log has no entry of a term between `previous_term` and `term`.
    pub previous_term: Term,
    /// The number that the leader has drawn.
    pub random: u32,
}

impl Mark {
    /// Whether a log with this mark cannot have an entry with this index and term.
    ///
    /// Terms in a log never decrease. The entries before `first_index` thus have at most `previous_term`, and all others have at
    /// least the mark's term.
    fn rules_out(self, index: Index, term: Term) -> bool {
        if index < self.first_index {
            term > self.previous_term
        } else {
            term < self.term
        }
    }
}

/// The marks of one log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    /// The random number of the leader that wrote entry 1. `None` if the group began from a backup, or on an earlier release.
    pub founding: Option<u32>,
    /// The marks, in ascending order of term.
    pub marks: Box<[Mark]>,
}

impl Lineage {
    /// Returns the lineage with only the marks that are known to describe `log`. A follower stores its leader's lineage before it
    /// has all the entries, so some marks may describe entries that it lacks.
    ///
    /// A mark is kept in two cases:
    ///
    /// - The log has the mark's first entry.
    /// - The term of the last committed entry has a mark, and this mark is no newer. This case covers compacted entries.
    pub(in crate::raft) fn limited_to_log(&self, log: &RaftLog) -> Self {
        let commit_mark = log.term(log.commit()).and_then(|term| self.mark_of(term));
        let is_in_log = |mark: &&Mark| {
            log.term(mark.first_index) == Some(mark.term)
                || commit_mark.is_some_and(|commit_mark| mark.term <= commit_mark.term)
        };
        Self {
            founding: self.founding,
            marks: self.marks.iter().filter(is_in_log).copied().collect(),
        }
    }

    /// Returns this lineage with the mark of a new leader, whose commit index is `commit`.
    ///
    /// A full lineage first drops one mark:
    ///
    /// - Normally, it drops the oldest mark that is not pinned (`pinned_mark_count`).
    /// - If the newer half of the marks describes uncommitted entries, it drops the newest mark.
    ///
    /// Without the second rule:
    ///
    /// 1. Replicas A and B have different histories, which their older marks prove.
    /// 2. A wins many elections, but commits nothing. The marks of these terms displace A's older marks.
    /// 3. B finds no conflict any more, and follows A.
    pub(in crate::raft) fn with_new_mark(&self, mark: Mark, commit: Index) -> Self {
        let mut marks = self.marks.to_vec();
        if marks.len() >= MAX_MARKS {
            let is_middle_mark_committed = marks[MAX_MARKS / 2].first_index <= commit;
            let (oldest_unpinned, newest) = (self.pinned_mark_count(), MAX_MARKS - 1);
            marks.remove(if is_middle_mark_committed {
                oldest_unpinned
            } else {
                newest
            });
        }
        marks.push(mark);
        // The leader that writes entry 1 founds the group.
        let new_founding = (mark.first_index == Index(1)).then_some(mark.random);
        Self {
            founding: new_founding.or(self.founding),
            marks: marks.into(),
        }
    }

    /// Returns this lineage cut to [`RETAINED_MARKS`], if it has at least twice as many and no member needs the older ones.
    ///
    /// `replicated` is the highest index that all members have. The older marks are unneeded once it reaches the newest mark's first
    /// entry.
    pub(in crate::raft) fn pruned(&self, replicated: Index) -> Option<Self> {
        let may_prune =
            self.marks.len() >= 2 * RETAINED_MARKS && self.marks.last()?.first_index <= replicated;
        may_prune.then(|| {
            let (mut marks, pinned) = (self.marks.to_vec(), self.pinned_mark_count());
            let excess = self.marks.len() - RETAINED_MARKS;
            marks.drain(pinned..pinned + excess);
            Self {
                founding: self.founding,
                marks: marks.into(),
            }
        })
    }

    /// Returns the number of *pinned* marks, which are never dropped: 0 or 1. If the founding is unknown, the oldest mark is pinned,
    /// because that mark then identifies the history. Without it:
    ///
    /// 1. A replica is absent while its group replaces all members.
    /// 2. Further leaders displace the marks that the replica knows.
    /// 3. The replica mistakes its own group for a second founding.
    fn pinned_mark_count(&self) -> usize {
        usize::from(self.founding.is_none())
    }

    pub(in crate::raft) fn mark_of(&self, term: Term) -> Option<Mark> {
        self.marks.iter().find(|mark| mark.term == term).copied()
    }

    /// Whether a log with these marks cannot have an entry with this index and term.
    pub(in crate::raft) fn rules_out(&self, index: Index, term: Term) -> bool {
        self.marks.iter().any(|mark| mark.rules_out(index, term))
    }

    /// Returns whether both logs begin with the same entry, or `None` if either founding is unknown.
    pub(in crate::raft) fn has_same_founding(&self, other: &Self) -> Option<bool> {
        Some(self.founding? == other.founding?)
    }

    /// Whether the two lineages show different leaders for one term, which no single history allows (Raft §5.2).
    fn has_different_mark_for_a_term(&self, other: &Self) -> bool {
        let differs = |own: &Mark| other.mark_of(own.term).is_some_and(|mark| mark != *own);
        self.marks.iter().any(differs)
    }
}

/// A summary of a replica's history, which it sends to a peer for comparison.
///
/// A replica also stores its own summary on disk, next to its membership. A stored summary uses only `lineage` and `commit`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HistorySummary {
    pub lineage: Lineage,
    /// In a sent summary, the sender's last committed entry.
    ///
    /// In a stored summary, this field has another use, and is usually zero. A joining witness (a voter without data) stores its
    /// [barrier](super::barrier) here: the commit index that a candidate must have reached to get the witness's vote.
    pub commit: (Index, Term),
    /// Whether the sender leads in the term of the message. If so, a comparison also uses the marks of its uncommitted entries.
    pub leads: bool,
    /// The nonce (random id) of the request that this summary responds to, or 0.
    pub nonce: u64,
    /// In a leader's response to a request, the last index that the requester has acknowledged to that leader. Otherwise zero.
    pub acknowledged: Index,
}

impl HistorySummary {
    /// Returns the newest term that the sender's log is known to have.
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

    /// Whether this lineage has dropped a mark that is needed to check the last committed entry of `other`. The two histories may
    /// then differ although no mark proves it.
    ///
    /// The check needs two marks: that of the entry's term, and the next one, which shows where the term ends. For example, `other`
    /// has last committed an entry of term 3. A lineage that keeps only the marks of terms 20 to 35 cannot check that entry.
    ///
    /// A missing mark may also never have existed, because a leader of an earlier release draws none. Only a long lineage drops marks,
    /// so a missing mark counts as dropped only if at least `RETAINED_MARKS / 2` later marks exist.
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

    /// Whether the marks of this log rule out an entry that `other` has committed.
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
        committed.any(|(index, term)| self.conclusive_marks().any(|it| it.rules_out(index, term)))
    }

    /// Returns the marks that can prove a conflict: those of committed entries, or all marks if the replica leads.
    fn conclusive_marks(&self) -> impl Iterator<Item = Mark> {
        let marks = self.lineage.marks.iter().copied();
        let (commit_index, _) = self.commit;
        marks.filter(move |mark| self.leads || mark.first_index <= commit_index)
    }
}

/// How the histories of two replicas relate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum Relation {
    /// No evidence shows that the histories differ.
    Same,
    /// The peer has a different first entry, but has committed nothing. This can happen in a single history: the group's first leader
    /// may have been deposed before it committed entry 1.
    UncommittedFounding,
    /// The histories have the same founding, and have diverged since.
    Diverged,
    /// The group was founded twice.
    FoundedTwice,
}

/// The facts about one replica that a comparison of histories uses.
pub(in crate::raft) struct Evidence<'a> {
    pub summary: &'a HistorySummary,
    /// The whole stored lineage, if the replica is *quarantined*: it may have lost its log ([`super::quarantine`]). `summary` omits the
    /// marks of lost entries, but those marks still show which founding the replica stems from.
    pub quarantined_lineage: Option<&'a Lineage>,
    /// The incarnations in the replica's membership.
    pub recorded_incarnations: BTreeSet<(NodeId, u64)>,
    /// The replica's own node and incarnation.
    pub node_incarnation: (NodeId, u64),
}

impl Evidence<'_> {
    /// Whether the replica belongs to a particular history: it has recorded an incarnation, or has a lineage and a committed entry.
    /// A replica without an established history is new, and may follow any leader.
    pub(in crate::raft) fn has_established_history(&self) -> bool {
        let (commit_index, _) = self.summary.commit;
        !self.recorded_incarnations.is_empty()
            || (commit_index > Index::ZERO && self.summary.lineage != Lineage::default())
    }

    /// Compares the two histories. The *marks differ* if one term has two different marks. The first matching row applies:
    ///
    /// | Condition | Result |
    /// |---|---|
    /// | This replica has no established history, and the marks do not differ. | `Same` |
    /// | The foundings differ, but the peer has no established history, and none of its marks conflicts. | `UncommittedFounding` |
    /// | The foundings differ. | `FoundedTwice` |
    /// | The marks differ, or one log rules out an entry that the other has committed. | `Diverged` |
    /// | None of the above. | `Same` |
    pub(in crate::raft) fn relation_to(&self, peer: &Self) -> Relation {
        let (own, other) = (self.summary, peer.summary);
        let marks_differ = own.lineage.has_different_mark_for_a_term(&other.lineage);
        if !marks_differ && !self.has_established_history() {
            Relation::Same
        } else if !self.may_share_founding_with(peer) {
            if marks_differ || peer.has_established_history() || other.contradicts(own) {
                Relation::FoundedTwice
            } else {
                Relation::UncommittedFounding
            }
        } else if marks_differ || own.contradicts(other) || other.contradicts(own) {
            Relation::Diverged
        } else {
            Relation::Same
        }
    }

    /// Whether both replicas may stem from the same founding. The random numbers of their foundings decide if both are known.
    /// Otherwise one of these suffices:
    ///
    /// - The replicas have a mark or an incarnation in common.
    /// - The peer has sent an empty summary, and neither replica has recorded a different incarnation of the other's node.
    /// - One replica has recorded no incarnation yet, and may be an initial member that lags behind the other.
    fn may_share_founding_with(&self, peer: &Self) -> bool {
        let (own, other) = (&self.summary.lineage, &peer.summary.lineage);
        own.has_same_founding(other).unwrap_or_else(|| {
            let own_marks = &self.quarantined_lineage.unwrap_or(own).marks;
            let shares_mark = own_marks.iter().any(|mark| other.marks.contains(mark));
            let shares_incarnation = !self
                .recorded_incarnations
                .is_disjoint(&peer.recorded_incarnations)
                || self.recorded_incarnations.contains(&peer.node_incarnation)
                || peer.recorded_incarnations.contains(&self.node_incarnation);
            // A node that has left the group, or runs an earlier release, sends an empty summary with its membership. That membership
            // may share no member with this replica's even within one history, so the lack of a common incarnation proves nothing.
            let is_membership_only = *peer.summary == HistorySummary::default()
                && !self.has_other_incarnation(peer)
                && !peer.has_other_incarnation(self);
            shares_mark
                || shares_incarnation
                || is_membership_only
                || self.may_be_lagging_initial_member(peer)
                || peer.may_be_lagging_initial_member(self)
        })
    }

    /// Whether this replica has recorded a different incarnation of the other replica's node.
    fn has_other_incarnation(&self, other: &Self) -> bool {
        let (other_node, other_incarnation) = other.node_incarnation;
        let mut recorded = self.recorded_incarnations.iter();
        recorded.any(|&(node, incarnation)| node == other_node && incarnation != other_incarnation)
    }

    /// Whether this replica may be an initial member of the other's group, and too far behind to have recorded any incarnation.
    fn may_be_lagging_initial_member(&self, other: &Self) -> bool {
        // The caller has checked that at most one of the two replicas knows its founding. If this replica does, it may not be lagging,
        // but stem from a second founding:
        // 1. The other's group is founded on an earlier release, which leaves `founding` empty. That group records incarnations.
        // 2. The group is founded a second time on a newer release, which sets `founding`. This replica is part of that founding.
        let may_be_second_founding =
            self.summary.lineage.founding.is_some() && !other.recorded_incarnations.is_empty();
        self.recorded_incarnations.is_empty()
            && !other.has_other_incarnation(self)
            && !may_be_second_founding
    }
}

#[cfg(test)]
mod tests;
