//! How a replica checks a peer's history before it follows that peer or votes for it.
//!
//! A group that was bootstrapped twice, or restored from old disks, can have two logs with different entries at the same index and
//! term. Raft's log matching cannot distinguish these two **histories**.
//!
//! Each leader therefore draws a random number for its term, the term's **mark**. Every replica stores the marks of the terms in
//! its log. That list is its **lineage**. For example, two logs that give term 3 different marks belong to different histories.
//! A lineage drops old marks, but always keeps that of the leader that wrote entry 1, which distinguishes two bootstraps.
//!
//! A replica checks a leader before it follows it:
//!
//! 1. The replica defers the leader's messages, and sends `HistoryRequest` (`check_history`, the entry point).
//! 2. The leader responds with a **summary** of its log: its lineage and its last committed entry (`on_history_request`).
//! 3. The replica compares that summary with its own (`on_history_summary`, [`super::lineage`]).
//! 4. If they match, the leader is **verified**. The replica handles the deferred messages, and adopts the leader's lineage.
//! 5. If they differ, the leader is a **rival**, and the replica ignores its messages ([`super::conflict`]).
//!
//! A new leader saves that round trip by sending its summary ahead of its first append. A check is valid for one term and one
//! connection.
//!
//! A voter checks only some candidates (`needs_check`). A response, such as a vote, needs no check: its sender has already applied
//! these rules to the request.
//!
//! A peer is identified by its node id and its [**incarnation**](super::incarnation), the random id of its data directory. The
//! membership records each member's incarnation.
//!
//! This file has the state, and decides which messages need a check. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `history/pending.rs` | The deferred messages, and the requests for summaries (step 1) |
//! | `history/report.rs` | The summary that a replica sends (step 2) |
//! | `history/verdict.rs` | The comparison, and the reaction to its result (steps 3 to 5) |
//! | `history/marks.rs` | The creation, storage and adoption of the lineage |
//! | `history/export.rs` | A backup of the replica's state, for the case that a peer has dropped the marks that a check needs |

mod export;
mod marks;
mod pending;
mod report;
mod verdict;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::export::Export;
use super::conflict::Conflict;
use super::lineage::Lineage;
use crate::raft::Group;
use crate::raft::membership::Membership;
use crate::raft::message::{Message, Scope, Sender};
use crate::types::{NodeId, Term};

/// A replica's lineage, and the state of its checks of peers.
#[derive(Debug)]
pub(in crate::raft) struct History {
    pub(in crate::raft) lineage: Lineage,
    /// The leader's lineage, while this log still ends in entries that the leader will overwrite. It replaces `lineage` afterwards.
    lineage_to_adopt: Option<Box<Lineage>>,
    /// Whether the replica's description in the log ([`Group::description`], which includes the lineage) is out of date.
    pub(in crate::raft) needs_write: bool,
    /// A number that differs at each start of the replica. It identifies the responses to its requests, and seeds its marks.
    pub(in crate::raft) nonce: u64,
    /// The term and incarnation of the leader that the replica follows, if that leader is verified. A verified leader that the
    /// replica does not follow yet is in `PendingChecks::verified_leader` instead.
    verified_term_and_incarnation: Option<(Term, u64)>,
    /// The checks in progress, if any.
    pending: Option<Box<PendingChecks>>,
    /// The list of rivals, if there are any. The replica is then said to have a *conflict*.
    pub(in crate::raft) conflict: Option<Box<Conflict>>,
    /// Whether the node must back up this replica's state before the replica accepts a peer that it cannot check.
    export: Export,
}

/// The checks that are in progress.
#[derive(Debug, Default)]
struct PendingChecks {
    /// The messages that wait for their sender's summary.
    deferred: Vec<Deferred>,
    /// The peers that were asked for their summaries in this tick, and have not responded.
    requested_peers: Vec<NodeId>,
    /// A leader that has passed its check and is not followed yet.
    verified_leader: Option<VerifiedLeader>,
    /// Ticks since the last request or summary.
    idle_ticks: u32,
}

/// A message that waits for its sender's summary.
#[derive(Debug)]
struct Deferred {
    sender: Sender,
    message: Message,
}

/// A leader that has passed its check.
#[derive(Debug)]
struct VerifiedLeader {
    sender: Sender,
    lineage: Lineage,
}

impl History {
    /// Creates the state at the replica's start, from the stored lineage and membership.
    pub(in crate::raft) fn restore(
        lineage: Lineage,
        stored: &Membership,
        seed: u64,
        incarnation: u64,
    ) -> Self {
        Self {
            lineage,
            lineage_to_adopt: None,
            needs_write: false,
            // The top bit keeps the nonce from being 0, which stands for a summary that responds to no request.
            nonce: mix(mix(seed, incarnation), stored.index.0) | 1 << 63,
            verified_term_and_incarnation: None,
            pending: None,
            conflict: None,
            export: Export::Disabled,
        }
    }

    /// Whether a check or a conflict needs ticks.
    pub(in crate::raft) fn needs_ticks(&self) -> bool {
        self.pending.is_some() || self.conflict.is_some()
    }

    /// Returns the state of the checks in progress, which it creates if necessary, and restarts their timeout.
    fn touch_pending(&mut self) -> &mut PendingChecks {
        let pending = self.pending.get_or_insert_default();
        pending.idle_ticks = 0;
        pending
    }

    fn set_lineage(&mut self, lineage: Lineage) {
        self.needs_write |= self.lineage != lineage;
        self.lineage = lineage;
        self.lineage_to_adopt = None;
    }

    /// Adopts the leader's lineage, once an append or a snapshot has replaced the end of the log.
    pub(in crate::raft) fn on_tail_replaced(&mut self) {
        if let Some(lineage) = self.lineage_to_adopt.take() {
            self.set_lineage(*lineage);
        }
    }
}

/// Combines two numbers into a pseudo-random one.
fn mix(seed: u64, number: u64) -> u64 {
    let draw = |seed| SmallRng::seed_from_u64(seed).random::<u64>();
    draw(draw(seed) ^ number)
}

/// Whether only a leader sends this kind of message.
fn is_from_leader(message: &Message) -> bool {
    message.scope() == Scope::Leader || matches!(message, Message::TimeoutNow)
}

fn is_from_candidate(message: &Message) -> bool {
    matches!(message, Message::PreVote(_) | Message::RequestVote(_))
}

impl Group {
    /// Handles the messages of the history check. Passes any other message on to Raft once its sender is known to have this
    /// replica's history.
    pub(in crate::raft) fn check_history(&mut self, sender: Sender, message: Message) {
        match message {
            Message::HistoryRequest { nonce } => self.on_history_request(sender, nonce),
            // Each of these reports holds the sender's summary and its membership.
            Message::HistoryResponse(report)
            | Message::RemovalNotice(report)
            | Message::CommitNotice(report) => self.on_history_summary(sender, report),
            _ if self.is_rival(sender) => {} // A rival's messages are ignored.
            _ if self.needs_check(sender, &message) => self.defer_until_checked(sender, message),
            _ => self.on_history_checked_message(sender, message),
        }
    }

    /// Whether the message must wait until the sender's history has been checked.
    ///
    /// Each leader needs a check. A candidate needs one only in the two cases below, and only if this replica's history is *established*:
    /// its membership records any incarnation, or it has both a lineage and a committed entry.
    fn needs_check(&self, sender: Sender, message: &Message) -> bool {
        if is_from_leader(message) {
            return !self.is_verified_leader(sender);
        }
        let (Message::PreVote(request) | Message::RequestVote(request)) = message else {
            return false;
        };
        let is_incarnation_recorded =
            self.membership.incarnations.get(&sender.node) == Some(&sender.incarnation);
        // A candidate is checked in two cases:
        // - The membership has not recorded the candidate's incarnation.
        // - This replica has skipped the term of the candidate's last entry. For example, the candidate's log ends in term 5. This
        //   replica is in term 5 or later, but its log ends in term 4. It may have refused the leader of term 5 as a rival.
        // Without the second case, the group could elect the same rival forever:
        // 1. This replica votes for candidate C, whose history lacks entries that this replica has committed.
        // 2. C leads, and appends an entry to its own log. This replica refuses to follow C, so C steps down.
        // 3. C's log now ends in a newer term, so C wins the next election too.
        let has_skipped_term =
            self.log.last_term() < request.last_term && request.last_term <= self.term();
        // A new replica belongs to no particular history yet, so it has nothing to check.
        (!is_incarnation_recorded || has_skipped_term)
            && self
                .evidence(&self.history_summary())
                .has_established_history()
    }

    /// Whether this leader has passed its check, in this term and incarnation.
    fn is_verified_leader(&self, leader: Sender) -> bool {
        let is_followed = self.leader == Some(leader.node)
            && self.history.verified_term_and_incarnation
                == Some((leader.term, leader.incarnation));
        let pending = self.history.pending.as_ref();
        let verified_leader = pending.and_then(|pending| pending.verified_leader.as_ref());
        is_followed || verified_leader.is_some_and(|verified| verified.sender == leader)
    }
}

#[cfg(test)]
mod tests;
