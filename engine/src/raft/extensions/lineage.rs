//! The identity of a history, and the comparison of two replicas' histories.
//!
//! Raft assumes that an index and a term name one entry (Raft §5.3). A second founding of a group breaks that assumption, and
//! so does a majority that returns to earlier disks: both use indexes and terms a second time. Each leader therefore draws a
//! random **mark** for its term. A replica's **lineage** has the mark of the group's first entry, and those of the latest terms.
//!
//! ```text
//!                  term 1: a7 ── term 2: 3c ── term 4: 91      the original history
//!                            └── term 2: e0                    a branch: the same founding, another leader of term 2
//!                  term 1: 55                                  a second founding
//! ```
//! A missing mark proves nothing, because earlier releases draw and store none. Without marks in common, the recorded
//! incarnations tell foundings apart: two foundings on different volumes share none.

use std::collections::BTreeSet;

use crate::raft::log::RaftLog;
use crate::types::{Index, NodeId, Term};

/// The marks that a lineage retains although all members have their entries. Release 0.4.0 reads only this many.
pub(crate) const RETAINED_MARKS: usize = 16;
/// The marks that a lineage retains for an absent member.
pub(crate) const MAX_MARKS: usize = 256;

/// One leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    pub term: Term,
    /// The leader's first entry.
    pub first: Index,
    /// The term of the entry before it. The log has no term in between, although a lineage may lack marks.
    pub previous: Term,
    pub random: u32,
}

impl Mark {
    /// Whether a log with this mark cannot have such an entry. Terms in a log never fall.
    fn rules_out(self, index: Index, term: Term) -> bool {
        if index < self.first {
            term > self.previous
        } else {
            term < self.term
        }
    }
}

/// The marks of one log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    /// The random number of the leader that wrote entry 1. An imported group and one of an earlier release have none.
    pub founding: Option<u32>,
    /// By rising term.
    pub marks: Box<[Mark]>,
}

impl Lineage {
    /// The part that is known to describe this log. A follower stores its leader's lineage before it has the entries.
    pub(in crate::raft) fn within(&self, log: &RaftLog) -> Self {
        let committed = log.term(log.commit()).and_then(|term| self.mark_of(term));
        let is_held = |mark: &&Mark| {
            log.term(mark.first) == Some(mark.term)
                || committed.is_some_and(|committed| mark.term <= committed.term)
        };
        Self {
            founding: self.founding,
            marks: self.marks.iter().filter(is_held).copied().collect(),
        }
    }

    /// This lineage, continued by a new leader with this commit index.
    ///
    /// A full lineage whose newer half is uncommitted drops its newest mark, and not its oldest. Otherwise: 1. a replica in conflict
    /// wins elections, and steps down each time; 2. their marks displace those that show the conflict; 3. a rival follows it.
    pub(in crate::raft) fn continued(&self, mark: Mark, commit: Index) -> Self {
        let mut marks = self.marks.to_vec();
        if marks.len() >= MAX_MARKS {
            let is_committed = marks[MAX_MARKS / 2].first <= commit;
            marks.remove(if is_committed {
                self.pinned_marks()
            } else {
                MAX_MARKS - 1
            });
        }
        marks.push(mark);
        let founding = (mark.first == Index(1)).then_some(mark.random);
        Self {
            founding: founding.or(self.founding),
            marks: marks.into(),
        }
    }

    /// This lineage without the marks that no member needs, once they are half of it. All members have the entry `replicated`.
    pub(in crate::raft) fn pruned(&self, replicated: Index) -> Option<Self> {
        let is_due =
            self.marks.len() >= 2 * RETAINED_MARKS && self.marks.last()?.first <= replicated;
        is_due.then(|| {
            let (mut marks, pinned) = (self.marks.to_vec(), self.pinned_marks());
            marks.drain(pinned..pinned + self.marks.len() - RETAINED_MARKS);
            Self {
                founding: self.founding,
                marks: marks.into(),
            }
        })
    }

    /// A lineage without a founding keeps its oldest mark in that place. Otherwise: 1. a replica is absent while its group replaces
    /// all members; 2. further leaders displace the marks that it knows; 3. it takes its own group for a second founding.
    fn pinned_marks(&self) -> usize {
        usize::from(self.founding.is_none())
    }

    pub(in crate::raft) fn mark_of(&self, term: Term) -> Option<Mark> {
        self.marks.iter().find(|mark| mark.term == term).copied()
    }

    /// Whether both begin with the same entry, if both know their beginning.
    pub(in crate::raft) fn has_founding_of(&self, other: &Self) -> Option<bool> {
        Some(self.founding? == other.founding?)
    }

    /// Whether one term had two leaders, which no single history allows (Raft §5.2).
    fn clashes_with(&self, other: &Self) -> bool {
        let differs = |own: &Mark| other.mark_of(own.term).is_some_and(|mark| mark != *own);
        self.marks.iter().any(differs)
    }
}

/// What a replica tells a peer of its history. A stored account has only the lineage, and a joining witness's barrier as its
/// last committed entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Account {
    pub lineage: Lineage,
    /// The last committed entry.
    pub commit: (Index, Term),
    /// The sender leads in the term of the message.
    pub leads: bool,
    /// The number of the question that this account responds to, or 0.
    pub question: u64,
    /// The last entry that the receiver has acknowledged to this leader.
    pub acknowledged: Index,
}

impl Account {
    /// The newest term that its log is known to have.
    pub(in crate::raft) fn last_term(&self) -> Term {
        let marked = self.lineage.marks.last().map(|mark| mark.term);
        marked.unwrap_or_default().max(self.commit.1)
    }

    /// Whether this replica provably has all that the other one knows to be committed.
    pub(in crate::raft) fn covers(&self, other: &Self) -> bool {
        let (index, term) = other.commit;
        let mark = other.lineage.mark_of(term);
        self.commit.0 >= index && mark.is_some() && self.lineage.mark_of(term) == mark
    }

    /// Whether this lineage has dropped a mark that would show if it has the other replica's last committed entry: that of
    /// the entry's term, or the next one. A lineage with only a few later marks was interrupted by a leader that draws none.
    pub(in crate::raft) fn has_outgrown(&self, other: &Self) -> bool {
        let (_, term) = other.commit;
        let marks = &self.lineage.marks;
        let later = &marks[marks.partition_point(|mark| mark.term <= term)..];
        other.lineage.mark_of(term).is_some()
            && later.len() >= RETAINED_MARKS / 2
            && (self.lineage.mark_of(term).is_none() || later[0].previous != term)
    }

    /// This account with its whole log binding, if that log would win the other replica's vote (Raft §5.4.1).
    pub(in crate::raft) fn as_candidate_of(&self, other: &Self) -> Self {
        Self {
            leads: self.leads || self.last_term() > other.last_term(),
            ..self.clone()
        }
    }

    /// Whether this log has another entry where the other replica has a committed one. A present leader has all committed
    /// entries (Raft §5.4), so its whole log counts.
    pub(in crate::raft) fn contradicts(&self, other: &Self) -> bool {
        let marks = other.lineage.marks.iter();
        let firsts = marks.map(|mark| (mark.first, mark.term));
        let committed = firsts.filter(|(first, _)| *first <= other.commit.0);
        let mut committed = committed.chain([other.commit]);
        committed.any(|(index, term)| self.binding_marks().any(|it| it.rules_out(index, term)))
    }

    /// The marks that stay in this log: the committed ones, and all of a leader's.
    fn binding_marks(&self) -> impl Iterator<Item = Mark> {
        let marks = self.lineage.marks.iter().copied();
        marks.filter(|mark| self.leads || mark.first <= self.commit.0)
    }
}

/// How the histories of two replicas relate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum Relation {
    /// Nothing speaks against one history.
    Same,
    /// The peer has begun otherwise, and has committed nothing. It may be a first leader that was deposed.
    Unproven,
    /// Both have one founding, and have gone separate ways.
    Branch,
    /// The group was founded twice.
    Foreign,
}

/// One side of a comparison.
pub(in crate::raft) struct Evidence<'a> {
    pub account: &'a Account,
    /// The stored lineage of a replica that has given up its log. Its marks describe no entry, but still show a common founding.
    pub given_up: Option<&'a Lineage>,
    /// The incarnations that its membership has recorded.
    pub recorded: BTreeSet<(NodeId, u64)>,
    /// The replica's own node and incarnation.
    pub volume: (NodeId, u64),
}

impl Evidence<'_> {
    /// Whether the replica is bound to a history. A new one may still follow any leader.
    pub(in crate::raft) fn is_bound(&self) -> bool {
        let Account {
            lineage, commit, ..
        } = self.account;
        !self.recorded.is_empty() || (commit.0 > Index::ZERO && *lineage != Lineage::default())
    }

    pub(in crate::raft) fn relation_to(&self, peer: &Self) -> Relation {
        let (own, other) = (self.account, peer.account);
        let clashes = own.lineage.clashes_with(&other.lineage);
        if !clashes && !self.is_bound() {
            Relation::Same
        } else if !self.shares_founding_with(peer) {
            if clashes || peer.is_bound() || other.contradicts(own) {
                Relation::Foreign
            } else {
                Relation::Unproven
            }
        } else if clashes || own.contradicts(other) || other.contradicts(own) {
            Relation::Branch
        } else {
            Relation::Same
        }
    }

    fn shares_founding_with(&self, peer: &Self) -> bool {
        let (own, other) = (&self.account.lineage, &peer.account.lineage);
        own.has_founding_of(other).unwrap_or_else(|| {
            let marks = &self.given_up.unwrap_or(own).marks;
            let shares_mark = marks.iter().any(|mark| other.marks.contains(mark));
            let shares_volume = !self.recorded.is_disjoint(&peer.recorded)
                || self.recorded.contains(&peer.volume)
                || peer.recorded.contains(&self.volume);
            // A node that has left, or runs an earlier release, tells only a membership. It may have dropped all common members.
            let is_open =
                *peer.account == Account::default() && !self.disowns(peer) && !peer.disowns(self);
            shares_mark
                || shares_volume
                || is_open
                || self.may_precede(peer)
                || peer.may_precede(self)
        })
    }

    /// Whether this side has recorded another volume of the other's node.
    fn disowns(&self, other: &Self) -> bool {
        let mut recorded = self.recorded.iter();
        recorded.any(|known| known.0 == other.volume.0 && *known != other.volume)
    }

    /// Whether this may be a founder of the other's history that has not applied a record of incarnations yet.
    fn may_precede(&self, other: &Self) -> bool {
        let is_younger = self.account.lineage.founding.is_some() && !other.recorded.is_empty();
        self.recorded.is_empty() && !other.disowns(self) && !is_younger
    }
}

#[cfg(test)]
mod tests;
