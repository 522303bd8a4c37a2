//! Decides whether two replicas of a group have the same history. `Evidence::relation_to` is the entry point.
//!
//! Two logs can have different entries at the same index and term after either of two mistakes:
//!
//! - The group is bootstrapped twice. Each bootstrap is a **founding**.
//! - A majority is restored from old copies of its disks, and accepts new writes. Its history then **diverges** from the original.
//!
//! Random numbers reveal both mistakes. Each leader draws one number for its term:
//!
//! - A term's **mark** is that number, together with the index of the term's first entry.
//! - The number of the leader that wrote entry 1 identifies the founding, and is kept in the field `founding`.
//! - A replica's **lineage** consists of `founding` and the marks of its recent terms.
//! - A replica's **summary**, which it sends to peers, consists of its lineage and its last committed entry.
//!
//! A stored log can begin with terms that have no such number, so a missing mark proves nothing. If a replica lacks `founding`, the
//! comparison also uses **incarnations**: the random ids of the members' data directories, which each membership records
//! ([`incarnation`](crate::raft::extensions::incarnation)). Two foundings on different disks have no incarnation in common.

use std::collections::BTreeSet;

use super::Lineage;
use super::summary::HistorySummary;
use crate::types::{Index, NodeId};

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
    /// The whole stored lineage of a replica that has lost its log in a repair, and
    /// `None` for any other replica. `summary` omits the marks of lost entries, but those marks still show which founding the replica
    /// stems from.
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

    /// Compares the two histories.
    ///
    /// The *marks differ* if one term has two different marks. One replica *contradicts* the other if its marks rule out an entry that
    /// the other has committed. For example, a mark that starts term 5 at index 10 rules out an entry of term 4 at index 12.
    ///
    /// The first case that applies decides:
    ///
    /// 1. This replica is new (has no established history), and the marks do not differ: `Same`.
    /// 2. The foundings differ: `FoundedTwice`. The result is `UncommittedFounding` instead if the peer is new, the marks do not
    ///    differ, and the peer does not contradict this replica.
    /// 3. The marks differ, or either replica contradicts the other: `Diverged`.
    /// 4. Otherwise: `Same`.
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
            // A node that has left the group sends only its membership, so its summary is empty. All
            // members may have been replaced between that membership and this replica's. The lack of a common incarnation therefore
            // proves nothing.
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
        // A lack of recorded incarnations can also mean that this replica stems from a second founding:
        // 1. The group's first entries have no marks. Its replicas have no `founding`, and later record incarnations.
        // 2. The group is founded again. The new replicas have `founding`, but no recorded incarnations yet.
        // This function runs only if at least one replica lacks `founding`. If this replica has `founding`, the other one therefore
        // lacks it, and may stem from step 1.
        let may_be_second_founding =
            self.summary.lineage.founding.is_some() && !other.recorded_incarnations.is_empty();
        self.recorded_incarnations.is_empty()
            && !other.has_other_incarnation(self)
            && !may_be_second_founding
    }
}
