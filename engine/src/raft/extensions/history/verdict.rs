//! Decides whether a peer's log has the same history as this replica's, and reacts to the result.
//!
//! A group that was bootstrapped twice, or restored from old disks, can have two **histories**: logs with different entries at the same
//! index and term. To reveal that, each leader draws a random number for its term, the term's **mark**. A log's list of marks is its
//! **lineage**. A replica's **summary** has its lineage, its last committed entry, and a flag `leads` that a leader sets.
//!
//! A comparison of two summaries ignores uncommitted entries, because they may still be replaced. The exception is a summary with
//! `leads`, which is compared in full: a current leader's log must agree with all committed entries (Raft §5.4).
//!
//! A replica defers the messages of an unchecked peer, and requests that peer's summary. The response arrives in `on_history_summary`,
//! the entry point of this file. The comparison of the two summaries has these results:
//!
//! | Result | Reaction |
//! |---|---|
//! | The history is the same. | The peer is accepted, and its deferred messages are handled (`on_same_history`). |
//! | The first entries differ, but the peer has committed nothing. | Most deferred messages are dropped (`on_uncommitted_founding`). |
//! | A quorum recovery has excluded one of the two replicas. | The deferred messages are dropped (`differs_because_of_recovery`). |
//! | The histories differ for any other reason. | The peer becomes a **rival**, whose messages are ignored (`on_rival`). |
//!
//! The code also uses these terms of other modules:
//!
//! - In a **quorum recovery**, an operator makes a group that has lost its quorum continue with only some of its members.
//! - An **incarnation** is the random id of a node's data directory. A group's membership records it for each member.
//! - A **quarantined** replica has lost its log in a repair, and has kept its state.
//! - A **removal notice** is a message with the sender's membership, which tells its receiver that it is not a member.

use std::sync::Arc;

use super::export::Export;
use super::{Deferred, VerifiedLeader, is_from_candidate, is_from_leader};
use crate::description::Certainty;
use crate::raft::Group;
use crate::raft::extensions::lineage::{Evidence, HistorySummary, Relation};
use crate::raft::extensions::recovery::recovery_count;
use crate::raft::extensions::removal::PeerLog;
use crate::raft::membership::Membership;
use crate::raft::message::{Message, Report, Sender};
use crate::types::{Index, Term};

impl Group {
    /// Collects the facts about this replica that [`Self::relation`] compares with those of a peer. `summary` is the replica's own.
    pub(super) fn evidence<'a>(&'a self, summary: &'a HistorySummary) -> Evidence<'a> {
        // Two replicas belong to the same group if both have recorded the same incarnation of some node. A removed replica no longer
        // learns of membership changes from its log, so it also uses the incarnations in its newest removal notice.
        let from_notices = self
            .lifecycle
            .removal_notices()
            .map(|notices| &notices.newest().incarnations);
        let from_membership = &self.membership.incarnations;
        // The evidence has no incarnations at all if the membership has none, or if the replica is new. A new replica has only the
        // membership that it was created with, which proves nothing.
        let is_new_replica = self.must_join() && !self.is_quarantined();
        let uses_incarnations = !from_membership.is_empty() && !is_new_replica;
        let recorded_incarnations = from_membership
            .iter()
            .chain(from_notices.into_iter().flatten());
        let recorded_incarnations = recorded_incarnations.filter(|_| uses_incarnations);
        Evidence {
            summary,
            quarantined_lineage: self.is_quarantined().then_some(&self.history.lineage),
            recorded_incarnations: recorded_incarnations
                .map(|(&node, &incarnation)| (node, incarnation))
                .collect(),
            node_incarnation: (self.node, self.incarnation),
        }
    }

    /// Compares this replica's history with a peer's. `reported` is the peer's membership.
    fn relation(
        &self,
        own: &HistorySummary,
        peer: Sender,
        reported: &Membership,
        theirs: &HistorySummary,
    ) -> Relation {
        self.evidence(own).relation_to(&Evidence {
            summary: theirs,
            quarantined_lineage: None,
            recorded_incarnations: reported.incarnations.clone().into_iter().collect(),
            node_incarnation: (peer.node, peer.incarnation),
        })
    }

    /// Like [`Self::relation`], but stricter if the peer is already a rival and there is no leader. The log with the later last term
    /// would win an election, so its summary is then compared as if it had `leads`. Otherwise:
    ///
    /// 1. A leader's uncommitted entries contradict a replica's committed ones. The two become rivals, and the leader steps down.
    /// 2. The next comparison ignores those uncommitted entries, and finds the same history.
    /// 3. The former leader is elected again.
    fn compare_summaries(
        &self,
        own: &HistorySummary,
        peer: Sender,
        reported: &Membership,
        theirs: &HistorySummary,
    ) -> Relation {
        if !self.is_leaderless_conflict(peer, theirs) {
            return self.relation(own, peer, reported, theirs);
        }
        let own_if_elected = own.as_leader_if_electable_by(theirs);
        let theirs_if_elected = theirs.as_leader_if_electable_by(own);
        self.relation(&own_if_elected, peer, reported, &theirs_if_elected)
    }

    /// Compares a peer's summary with this replica's, and then handles or drops the messages that have waited for it.
    pub(super) fn on_history_summary(&mut self, sender: Sender, report: Report) {
        let (reported, applied) = (Arc::unwrap_or_clone(report.membership), report.applied);
        let (mut own, mut theirs) = (self.history_summary(), *report.history.unwrap_or_default());
        // A leader with an older term than the other replica has been deposed, so its summary loses the flag `leads`.
        own.leads &= self.term() >= sender.term;
        theirs.leads &= sender.term >= self.term();
        let relation = self.compare_summaries(&own, sender, &reported, &theirs);
        let deferred = self.take_deferred(sender);
        // `is_active_member` is whether the peer's group still treats this replica as a member. Being listed in the peer's membership is
        // not enough: after a quorum recovery, a group lists the excluded members for a while, but sends them nothing. The peer must
        // therefore also have sent a leader's message, such as an append, or already be a rival.
        let is_from_rival_or_leader = self.is_rival(sender)
            || deferred
                .iter()
                .any(|waiting| is_from_leader(&waiting.message));
        let is_active_member =
            is_from_rival_or_leader && reported.lists_incarnation(self.node, self.incarnation);
        match relation {
            // The summaries agree, but the peer has earlier sent an append that differed from a committed entry of this replica.
            Relation::Same if self.is_still_contradicting(sender, &theirs) => {
                self.on_rival(sender, reported);
            }
            Relation::Same => {
                self.on_same_history(sender, &reported, applied, &own, theirs, deferred);
            }
            Relation::UncommittedFounding => self.on_uncommitted_founding(sender, deferred),
            // A quorum recovery explains the difference, so the peer is no rival. Its deferred messages are dropped, but its membership
            // may show that this replica was removed.
            Relation::Diverged if self.differs_because_of_recovery(&theirs, is_active_member) => {
                self.remove_rival(sender.node);
                self.on_membership_report(
                    sender.node,
                    sender.term,
                    &reported,
                    applied,
                    PeerLog::MayLackCommittedEntries,
                );
            }
            // `FoundedTwice` means that the group was bootstrapped twice.
            Relation::Diverged | Relation::FoundedTwice => self.on_rival(sender, reported),
        }
    }

    /// Handles a peer whose summary shows no other history. `reported` is the peer's membership, and `applied` its applied index.
    fn on_same_history(
        &mut self,
        sender: Sender,
        reported: &Membership,
        applied: Index,
        own: &HistorySummary,
        theirs: HistorySummary,
        deferred: Vec<Deferred>,
    ) {
        self.remove_rival(sender.node);
        let has_begun = theirs.leads || applied > Index::ZERO;
        if has_begun && self.must_join_instead(reported) {
            self.effects().joins = Some(Box::new(reported.clone()));
            return;
        }
        if self.lacks_acknowledged_entry(sender.term, &theirs) {
            if matches!(self.certainty(), Certainty::Sure | Certainty::Founding) {
                tracing::error!(group = %self.id, leader = %sender.node, "this replica lacks an entry that it has acknowledged, so its node runs on an earlier copy of its data directory: the replica is in doubt until it has caught up");
            }
            self.on_rollback();
        }
        if self.must_export_before_accepting(own, &theirs) {
            self.history.export = Export::Needed;
            return;
        }
        // The peer's membership may show that this replica was removed. The handling of that depends on whether the peer
        // provably has all of this replica's committed entries.
        let peer_log = if theirs.covers(own) {
            PeerLog::HasCommittedEntries
        } else {
            PeerLog::MayLackCommittedEntries
        };
        // The peer's commit index may show that a configuration change in this log is committed.
        self.adopt_peer_commit(sender.node, &theirs);
        self.on_membership_report(sender.node, sender.term, reported, applied, peer_log);
        self.accept_peer(sender, own, theirs, deferred);
    }

    /// Whether the peer must be ignored until the node has *exported* this replica, which means saved its data to a backup file.
    ///
    /// A lineage keeps only its latest marks. If the peer has dropped marks that the comparison needs, the histories may differ unnoticed,
    /// and the peer's snapshot could overwrite this replica's data. A joining replica has no data to export.
    fn must_export_before_accepting(&self, own: &HistorySummary, theirs: &HistorySummary) -> bool {
        let lacks_export = matches!(self.history.export, Export::Unneeded | Export::Needed);
        lacks_export && !self.must_join() && theirs.has_dropped_marks_needed_by(own)
    }

    /// Handles the deferred messages of a peer that has passed its check. If the peer leads, the replica may follow it from now on.
    fn accept_peer(
        &mut self,
        sender: Sender,
        own: &HistorySummary,
        theirs: HistorySummary,
        mut deferred: Vec<Deferred>,
    ) {
        // A candidate that could win this replica's vote is checked like a leader, with its uncommitted entries. Its vote request is
        // dropped if its log contradicts a committed entry of this replica. In a single history, it could not win anyway (Raft §5.4.1).
        let would_contradict = || theirs.as_leader_if_electable_by(own).contradicts(own);
        let is_dropped =
            |waiting: &mut Deferred| is_from_candidate(&waiting.message) && would_contradict();
        let mut refused: Vec<_> = deferred.extract_if(.., is_dropped).collect();
        // The request of a quorum recovery is also dropped if the summary ends too early to rule out a loss of committed entries.
        refused.extend(deferred.extract_if(.., |waiting| {
            self.recovery_may_lose_committed_entries(
                waiting.sender,
                &waiting.message,
                theirs.last_term(),
            )
        }));
        for dropped in refused {
            self.refuse_recovery(dropped.sender, &dropped.message); // Only the pre-vote of a quorum recovery gets a response.
        }
        if theirs.leads {
            self.history.touch_pending().verified_leader = Some(VerifiedLeader {
                sender,
                lineage: theirs.lineage,
            });
        }
        self.handle_deferred(deferred);
    }

    /// Handles a peer whose first entry differs from this replica's, but which has committed nothing. Such a peer is no rival.
    ///
    /// If the group has recorded another incarnation of the peer's node, the peer's disk was wiped. The peer only gets a removal notice.
    ///
    /// Otherwise the deferred messages are dropped, with one exception: a vote request is handled if the peer's log is behind this
    /// replica's. The replica refuses that vote, but adopts the request's term. If it ignored the request, each of its own campaigns
    /// could stay a term behind the peer.
    fn on_uncommitted_founding(&mut self, sender: Sender, mut deferred: Vec<Deferred>) {
        self.remove_rival(sender.node);
        if self
            .membership
            .has_other_incarnation(sender.node, sender.incarnation)
        {
            return self.send_report(sender.node, Message::RemovalNotice);
        }
        let own_last = (self.log.last_term(), self.log.last());
        deferred.retain(|waiting| match waiting.message {
            Message::RequestVote(request) => (request.last_term, request.last_index) < own_last,
            _ => false,
        });
        self.handle_deferred(deferred);
    }

    /// Whether the histories differ because a [quorum recovery](crate::raft::extensions::recovery) has excluded one of the two replicas.
    ///
    /// That is no conflict, because an operator has chosen between the histories. Each recovery advances the term by a large step,
    /// so the term of a log's last entry shows how many recoveries that log has been through. The current term does not show this,
    /// because an excluded replica can learn it from the recovered group.
    ///
    /// The replica whose log has fewer recoveries is the excluded one. However, this replica does not count as excluded while the
    /// peer's group still treats it as a member (`is_active_member`).
    fn differs_because_of_recovery(&self, peer: &HistorySummary, is_active_member: bool) -> bool {
        let own_recoveries = recovery_count(self.log.last_term());
        let peer_recoveries = recovery_count(peer.last_term());
        let peer_is_excluded = own_recoveries > peer_recoveries;
        let self_is_excluded = peer_recoveries > own_recoveries && !is_active_member;
        peer_is_excluded || self_is_excluded
    }

    /// Whether the leader of `term` has proved that this replica's disk was rolled back: the log lacks an acknowledged entry.
    ///
    /// A delayed or duplicated summary is harmless, for two reasons:
    ///
    /// - The summary echoes this replica's nonce, a number that differs at each start. It was therefore sent after the latest start.
    /// - A follower never removes an acknowledged entry within the term in which it has acknowledged that entry.
    fn lacks_acknowledged_entry(&self, term: Term, leader: &HistorySummary) -> bool {
        // `leader.acknowledged` is the last index that this replica has acknowledged to that leader. It is valid only in a response to a
        // request that this replica has sent since its start.
        let has_current_nonce = leader.leads && leader.nonce == self.history.nonce;
        let leader_mark = leader.lineage.mark_of(term);
        // The log has lost an entry in either of two cases:
        // - It ends before the acknowledged index.
        // - The acknowledged entry is of the leader's term (which begins at `first_index`), but the log ends in another term.
        let is_acknowledged_in_term =
            leader_mark.is_some_and(|mark| mark.first_index <= leader.acknowledged);
        let lacks_entry = self.log.last() < leader.acknowledged
            || (is_acknowledged_in_term && self.log.last_term() != term);
        has_current_nonce && lacks_entry && !self.must_join()
    }
}
