//! Creates, prunes, adopts and stores the marks by which replicas check that their logs have the same history.
//!
//! Each leader draws a random number for its term, the term's **mark**. A replica's list of marks is its **lineage**. Two logs with
//! different marks for one term have diverged, for example because the group was restored from old disks.
//!
//! 1. A new leader adds its mark to its lineage (`create_term_mark`).
//! 2. It sends each peer a **summary** of its log: the lineage, and the index and term of the last committed entry (`commit`).
//! 3. The peer **checks** the leader by comparing that summary with its own (`verdict.rs`).
//! 4. If they match, the peer follows the leader and adopts its lineage (`adopt_leader_lineage`).
//!
//! Each replica stores its lineage on disk, in its description.

use super::export::Export;
use super::{VerifiedLeader, mix};
use crate::raft::Group;
use crate::raft::extensions::lineage::{Lineage, Mark};
use crate::raft::message::Message;
use crate::types::{Index, NodeId};

impl Group {
    /// Returns whether the stored membership and lineage must be written again, and clears that flag.
    pub(crate) fn take_metadata_changed(&mut self) -> bool {
        std::mem::take(&mut self.history.needs_write)
    }

    /// Creates the mark of a new leader, which has just appended its first entry.
    ///
    /// The summary is sent ahead of that entry, so the check adds no round trip to an election.
    pub(in crate::raft) fn create_term_mark(&mut self) {
        if self.incarnation == 0 {
            return; // A node without an incarnation (the random id of its data directory) takes no part in the checks.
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
        let message = Message::HistoryResponse(self.report(self.history_summary()));
        for peer in self.progress().map(|(id, _)| id).collect::<Vec<_>>() {
            self.send(peer, message.clone());
        }
    }

    /// Adopts the lineage of the leader that the replica now follows, if that leader has just passed the check.
    ///
    /// `history.pending` is the state of the checks in progress. A successful check leaves the leader and its lineage there, in
    /// `verified_leader`. The messages of a peer that is not checked yet wait there too, in `deferred`.
    pub(in crate::raft) fn adopt_leader_lineage(&mut self, leader: NodeId) {
        let pending = self.history.pending.as_mut();
        let Some(VerifiedLeader { sender, lineage }) =
            pending.and_then(|pending| pending.verified_leader.take())
        else {
            return;
        };
        // If no message waits, all checks are over, and their state is dropped.
        self.history
            .pending
            .take_if(|pending| pending.deferred.is_empty());
        if (sender.node, sender.term) != (leader, self.term()) {
            return; // The check was for another leader or another term.
        }
        self.history.verified_term_and_incarnation = Some((sender.term, sender.incarnation));
        if self.history.export == Export::Done {
            // If a peer has pruned the marks that the check needs, the replica accepts that peer only after an *export*: a backup of the
            // state machine's data. This leader's entries will change that data, so the finished export becomes outdated.
            self.history.export = Export::Unneeded;
        }
        self.history.lineage_to_adopt = None;
        // Besides its marks, a lineage has a *founding*: the random number of the leader that wrote entry 1. Two logs have different
        // foundings if the group was bootstrapped twice. Below, `lineage` is the leader's.
        let own = &self.history.lineage;
        let new_lineage = if self.log.commit() > Index::ZERO {
            // The replica has committed entries. It takes the leader's marks, but keeps its own founding if it knows one.
            let founding = own.founding.or(lineage.founding);
            Lineage {
                founding,
                ..lineage
            }
        } else {
            // Nothing is committed, so the replica keeps nothing of its own lineage.
            if own.has_same_founding(&lineage) == Some(false) && self.log.last() > Index::ZERO {
                // The logs conflict at entry 1. An append would miss that if both entries have the same term, so the log is
                // truncated now.
                self.log.seal(); // The newest entries wait in a buffer. This moves them into the log, so they are truncated too.
                self.log.truncate(Index(1));
                self.on_truncate(Index(1));
            }
            lineage
        };
        // If the new marks contradict (`rules_out`) the replica's last entry, the leader will replace the end of this log. Until then,
        // the replica keeps its own marks, and the new lineage waits in `lineage_to_adopt`. Otherwise:
        // 1. The replica drops the marks of its uncommitted entries, and the leader fails before it replaces those entries.
        // 2. The replica is elected, and commits those entries without marks.
        // 3. A peer with a diverged log finds no conflicting mark, and follows the replica. A snapshot overwrites that peer's state.
        let will_replace_tail = new_lineage.rules_out(self.log.last(), self.log.last_term());
        if will_replace_tail {
            self.history.lineage_to_adopt = Some(Box::new(new_lineage));
        } else {
            self.history.set_lineage(new_lineage);
        }
    }
}
