//! The identity of a group's history, and the comparison of two replicas' histories.
//!
//! Raft assumes that an index and a term identify one entry (Raft §5.3). Two mistakes break that assumption, because they reuse
//! indexes and terms:
//!
//! - The group is bootstrapped a second time, on empty disks. A bootstrap is called a **founding** here.
//! - A majority is restored from earlier copies of its disks, and accepts new writes. Its log then *diverges* from the original.
//!
//! Random numbers reveal both mistakes. Each leader draws one for its term. The term's **mark** consists of that number and the index
//! of the term's first entry. The random number of the leader that wrote entry 1 identifies the founding.
//!
//! A replica keeps the marks of the founding and of the latest terms. This list is its **lineage**, which it sends to its peers in
//! a [`HistorySummary`] ([`super::history`]). Two different marks for one term prove that the histories differ. The diagram shows
//! three histories, with the random number of each term:
//!
//! ```text
//!                  term 1: a7 ── term 2: 3c ── term 4: 91      the original history
//!                            └── term 2: e0                    diverged: the same founding, another leader of term 2
//!                  term 1: 55                                  a second founding
//! ```
//!
//! This file has the marks and the lineage. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `lineage/summary.rs` | The summary that a replica sends, and what it proves about a log |
//! | `lineage/comparison.rs` | The comparison of two histories |
//! | `lineage/encoding.rs` | The bytes of a lineage and of a summary |

mod comparison;
mod encoding;
mod summary;

pub(in crate::raft) use self::comparison::{Evidence, Relation};
pub use self::summary::HistorySummary;

use std::sync::Arc;

use crate::raft::log::RaftLog;
use crate::types::{Index, Term};

/// The number of marks that remain when a lineage is pruned.
pub(crate) const RETAINED_MARKS: usize = 16;
/// The maximum number of marks. A lineage is not pruned while a member lags behind, so it can grow to this size.
pub(crate) const MAX_MARKS: usize = 256;

/// The identity of one leader's term: its position in the log, and a random number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    /// The leader's term.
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
pub struct Lineage {
    /// The random number of the leader that wrote entry 1. `None` if the group began from a backup, or its first entries have no marks.
    pub founding: Option<u32>,
    /// The marks, in ascending order of term. Summaries share them, because any node can request a summary repeatedly.
    pub marks: Arc<[Mark]>,
}

impl Lineage {
    /// Returns the lineage with only the marks that are known to describe `log`. A follower stores its leader's lineage before it
    /// has all the entries, so some marks may describe entries that it lacks.
    ///
    /// A mark is kept in two cases:
    ///
    /// - The log has the mark's first entry.
    /// - The mark's term is at most that of the last committed entry. This case covers compacted entries. It applies only if the
    ///   lineage has a mark for the term of that committed entry.
    pub(in crate::raft) fn limited_to_log(&self, log: &RaftLog) -> Self {
        let commit_mark = log.term(log.commit()).and_then(|term| self.mark_of(term));
        let is_in_log = |mark: &&Mark| {
            log.term(mark.first_index) == Some(mark.term)
                || commit_mark.is_some_and(|commit_mark| mark.term <= commit_mark.term)
        };
        if self.marks.iter().all(|mark| is_in_log(&mark)) {
            return self.clone();
        }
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
    /// The second rule prevents this sequence:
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
    /// because that mark then identifies the history. Pinning prevents this sequence:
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

#[cfg(test)]
mod tests;
