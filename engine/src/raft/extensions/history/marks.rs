//! The upkeep of a replica's **lineage**: the list of the random numbers, or **marks**, that leaders have drawn for their terms.
//!
//! A new leader adds its mark, and later prunes the old ones. A follower adopts the lineage of a leader that has passed its check.
//! The lineage is stored with the membership.

use super::export::Export;
use super::{VerifiedLeader, mix};
use crate::raft::Group;
use crate::raft::extensions::lineage::{HistorySummary, Lineage, Mark};
use crate::raft::membership::Membership;
use crate::raft::rpc::Rpc;
use crate::types::{Index, NodeId};

impl Group {
    /// Returns the membership as the log stores it, with a summary attached that holds the lineage.
    ///
    /// The summary's `commit` field has another meaning in the log. A joining witness (a voter without data) stores its
    /// [barrier](crate::raft::extensions::barrier) there: the log index that a candidate must have reached to get the witness's vote.
    pub(crate) fn stored_membership(&self) -> Membership {
        let membership = self.membership().clone();
        let (barrier_term, barrier_index) = self.barrier_to_store().unwrap_or_default(); // Zeros mean that there is no barrier.
        let summary = HistorySummary {
            lineage: self.history.lineage.clone(),
            commit: (barrier_index, barrier_term),
            ..HistorySummary::default()
        };
        if summary == HistorySummary::default() {
            return membership;
        }
        membership.with_history_summary(summary)
    }

    /// Returns whether the stored membership and lineage must be written again, and clears that flag.
    pub(crate) fn take_metadata_changed(&mut self) -> bool {
        std::mem::take(&mut self.history.needs_write)
    }

    /// Creates the mark of a new leader, which has just appended its first entry.
    ///
    /// The summary is sent ahead of that entry, so the check adds no round trip to an election.
    pub(in crate::raft) fn create_term_mark(&mut self) {
        if self.incarnation == 0 {
            return; // Incarnation 0 disables the history check.
        }
        let mark = Mark {
            term: self.term(),
            first_index: self.log.last(),
            // If the previous term is unknown, the leader's own term is used. It is a safe upper bound for all earlier entries.
            previous_term: self.log.term(self.log.last().prev()).unwrap_or(self.term()),
            random: (mix(self.history.nonce, self.term().0) >> 32) as u32,
        };
        // The new lineage has the stored marks that describe this log, followed by the new mark.
        let own_lineage = self.history.lineage.limited_to_log(&self.log);
        self.history.pending = None; // The checks from before the election are abandoned.
        self.announce_lineage(own_lineage.with_new_mark(mark, self.log.commit()));
    }

    /// Shortens a leader's long lineage, once all members have an entry of the leader's term. Until then, a member that was absent
    /// may need the old marks to compare histories.
    pub(in crate::raft) fn prune_term_marks(&mut self) {
        let matched = self.progress().map(|(_, peer)| peer.matched);
        let replicated = matched.fold(self.log.commit(), Index::min);
        if let Some(lineage) = self.history.lineage.pruned(replicated) {
            self.announce_lineage(lineage);
        }
    }

    /// Sets a leader's lineage, and sends its summary to all peers.
    fn announce_lineage(&mut self, lineage: Lineage) {
        self.history.set_lineage(lineage);
        let rpc = Rpc::HistoryResponse(self.report(self.history_summary()));
        for peer in self.progress().map(|(id, _)| id).collect::<Vec<_>>() {
            self.send(peer, rpc.clone());
        }
    }

    /// Adopts the lineage of the leader that the replica now follows, if that leader has just passed its check.
    pub(in crate::raft) fn adopt_leader_lineage(&mut self, leader: NodeId) {
        let pending = self.history.pending.as_mut();
        let Some(VerifiedLeader { sender, lineage }) =
            pending.and_then(|pending| pending.verified_leader.take())
        else {
            return;
        };
        // The checks are over unless other messages still wait for a summary.
        self.history
            .pending
            .take_if(|pending| pending.deferred.is_empty());
        if (sender.node, sender.term) != (leader, self.term()) {
            return; // The check was for another leader or another term.
        }
        self.history.verified_term_and_incarnation = Some((sender.term, sender.incarnation));
        if self.history.export == Export::Done {
            self.history.export = Export::Unneeded; // The state will change under this leader, so a later check cannot reuse the export.
        }
        self.history.lineage_to_adopt = None;
        let own = &self.history.lineage;
        let new_lineage = if self.log.commit() > Index::ZERO {
            // The replica takes the leader's marks, if the leader has sent a lineage. It keeps its own founding, if it knows one.
            let mut lineage = lineage.unwrap_or_else(|| own.clone());
            lineage.founding = own.founding.or(lineage.founding);
            lineage
        } else {
            // Nothing is committed, so the replica keeps nothing of its own lineage.
            let lineage = lineage.unwrap_or_default();
            if own.has_same_founding(&lineage) == Some(false) && self.log.last() > Index::ZERO {
                // The logs conflict at entry 1. An append would miss that if both entries have the same term, so the log is
                // truncated now.
                self.log.seal(); // The newest entries wait in a buffer. This moves them into the log, so they are truncated too.
                self.log.truncate(Index(1));
                self.on_truncate(Index(1));
            }
            lineage
        };
        // If the log ends with entries that the leader will replace, the replica keeps its own marks until then. Otherwise:
        // 1. It drops the marks of its uncommitted entries, and the leader fails before it replaces them.
        // 2. The replica is elected, and commits those entries without marks.
        // 3. A replica of a diverged history finds no conflicting mark, and a snapshot overwrites its state.
        let will_replace_tail = new_lineage.rules_out(self.log.last(), self.log.last_term());
        if will_replace_tail {
            self.history.lineage_to_adopt = Some(Box::new(new_lineage));
        } else {
            self.history.set_lineage(new_lineage);
        }
    }
}
