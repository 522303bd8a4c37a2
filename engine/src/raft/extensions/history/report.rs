//! Builds the messages in which a replica describes its log to a peer.
//!
//! A group that was bootstrapped twice, or restored from old disks, can have logs that contradict each other. Replicas detect that by
//! comparing short **summaries** of their logs. A summary travels in a **report**, together with the sender's membership.
//!
//! A node's **incarnation** is the random id of its data directory, and changes when the disk is wiped. A membership records the
//! incarnation of each member.

use std::sync::Arc;

use crate::raft::extensions::lineage::HistorySummary;
use crate::raft::membership::{MemberRole, Membership};
use crate::raft::message::{Message, Report, Sender};
use crate::raft::{Group, Role};
use crate::types::Index;

impl Group {
    /// Responds to a peer's request for the summary (`HistoryRequest`). `nonce` is the request's id, which the response repeats.
    ///
    /// If the membership lacks the requester, or records another incarnation of it, the report is sent as a `RemovalNotice`.
    ///
    /// A leader adds its match index for the requester (`acknowledged`). A requester with a shorter log then knows that its disk was
    /// *rolled back*, that is, replaced by an earlier copy.
    pub(super) fn on_history_request(&mut self, sender: Sender, nonce: u64) {
        let progress = self.progress().find(|(id, _)| *id == sender.node);
        // The match index describes one disk, so another incarnation of the node gets zero, which claims no acknowledged entry.
        let is_known_incarnation = self.incarnation_of(sender.node) == Some(sender.incarnation);
        let progress = progress.filter(|_| is_known_incarnation);
        let report = self.report(HistorySummary {
            nonce,
            acknowledged: progress.map_or(Index::ZERO, |(_, peer)| peer.matched),
            ..self.history_summary()
        });
        if self
            .membership
            .lists_incarnation(sender.node, sender.incarnation)
        {
            self.send(sender.node, Message::HistoryResponse(report));
        } else {
            self.send_when_durable(sender.node, Message::RemovalNotice(report));
        }
    }

    /// Returns the summary of this replica's log. Its `lineage` lists the random numbers that leaders have drawn for their terms.
    /// Two logs contradict each other if they have different numbers for one term.
    pub(in crate::raft) fn history_summary(&self) -> HistorySummary {
        let commit = self.log.commit();
        HistorySummary {
            lineage: self.history.lineage.limited_to_log(&self.log),
            commit: (commit, self.log.term(commit).unwrap_or_default()),
            leads: matches!(self.role, Role::Leader(_)),
            ..HistorySummary::default()
        }
    }

    /// Returns the body of a message that reports this replica's membership, its applied index and this summary.
    pub(in crate::raft) fn report(&self, history: HistorySummary) -> Report {
        let mut membership = self.shared_membership();
        if self.must_join() {
            // A replica that is still joining its group has only the membership that it was created with, which may be outdated. It
            // reports all members as learners without incarnations. No peer can then mistake the report for proof of its own removal.
            let mut members = membership.members.clone();
            for member in members.values_mut() {
                member.role = MemberRole::Learner;
            }
            membership = Arc::new(Membership::new(members));
        }
        Report {
            membership,
            applied: self.log.applied(),
            history: Some(Box::new(history)),
        }
    }
}
