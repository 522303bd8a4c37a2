//! How a replica checks a peer's history before it follows that peer or votes for it.
//!
//! A group that was bootstrapped twice, or restored from old disks, can have two logs with different entries at the same index and
//! term. Raft's log matching cannot distinguish these two **histories**.
//!
//! Each leader therefore draws a random number for its term, the term's **mark**. Every replica stores the marks of the terms in
//! its log. That list is its **lineage**. For example, two logs that give term 3 different marks belong to different histories.
//!
//! The lineage also keeps the **founding**: the random number of the leader that wrote entry 1. Two bootstraps of a group thus have
//! different foundings.
//!
//! A replica checks a leader before it follows it:
//!
//! 1. The replica defers the leader's messages, and sends `HistoryRequest` (`check_history`, the entry point).
//! 2. The leader responds with a **summary** of its log: its lineage and its last committed entry (`on_history_request`).
//! 3. The replica compares that summary with its own (`on_history_summary`, [`super::lineage`]).
//! 4. If they match, the leader is **verified**. The replica handles the deferred messages, and adopts the leader's lineage.
//! 5. If they differ, the leader is a **rival**, and its messages are ignored. That state is a **conflict** ([`super::conflict`]).
//!
//! A new leader saves that round trip by sending its summary ahead of its first append. A check is valid for one term and one
//! connection.
//!
//! A voter checks only some candidates (`needs_check`). A response, such as a vote, needs no check: its sender has already applied
//! these rules to the request.
//!
//! The code uses these further terms:
//!
//! - A node's [**incarnation**](super::incarnation) is the random id of its data directory. The membership records it for each member.
//! - A [**quarantined**](super::quarantine) replica may have lost votes or entries. It neither follows nor votes.
//! - A **joining** replica has no log yet, and waits for its first snapshot. `is_joining` is true for a quarantined replica too.
//! - A summary travels in a **report**, together with the sender's membership. A **removal notice** is a report whose membership
//!   shows that the receiver is not a member.

use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::conflict::Conflict;
use super::lineage::{Evidence, HistorySummary, Lineage, Mark, Relation};
use super::recovery::recovery_count;
use super::removal::PeerLog;
use crate::raft::membership::{MemberRole, Membership};
use crate::raft::message::{Scope, blocks_bytes};
use crate::raft::rpc::{Incoming, Report, Rpc, Sender};
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// The maximum number of messages that wait for summaries. Beyond it, the oldest is dropped, and its sender repeats it.
const MAX_DEFERRED_MESSAGES: usize = 8;
/// The maximum payload of a deferred message. The limit is low, because thousands of groups run a check at once after a restart.
const MAX_DEFERRED_BYTES: usize = 1 << 10;

/// A replica's lineage, and the state of its checks of peers.
#[derive(Debug)]
pub(in crate::raft) struct History {
    pub(in crate::raft) lineage: Lineage,
    /// The leader's lineage, if its adoption must wait until the leader has replaced the conflicting entries at the end of this log.
    lineage_to_adopt: Option<Box<Lineage>>,
    /// Whether the replica's metadata in the log ([`Group::stored_membership`], which includes the lineage) is out of date.
    pub(in crate::raft) needs_write: bool,
    /// A number that differs at each start of the replica. It identifies the responses to its requests, and seeds its marks.
    nonce: u64,
    /// The term and incarnation of the leader that the replica follows, if that leader is verified. A verified leader that the
    /// replica does not follow yet is in `PendingChecks::verified_leader` instead.
    verified_term_and_incarnation: Option<(Term, u64)>,
    /// The checks in progress, if any.
    pending: Option<Box<PendingChecks>>,
    /// The rivals, if any.
    pub(in crate::raft) conflict: Option<Box<Conflict>>,
    /// Whether the node must back up this replica's state before the replica accepts a peer.
    export: Export,
}

/// The progress of an *export*, which is a backup of the replica's state in a file.
///
/// A lineage keeps a limited number of marks, so a peer may have dropped those that the check needs
/// (`HistorySummary::has_dropped_marks_needed_by`). The replica then ignores that peer until the export is written, and accepts it
/// unchecked afterwards. Without the export, this sequence would lose data:
///
/// 1. All nodes are started on earlier copies of their disks, and elect so many leaders that the old marks are dropped.
/// 2. The original disks return one at a time.
/// 3. No mark shows that the histories differ, so a snapshot overwrites the data on each original disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Export {
    /// The caller of the Raft core has not enabled exports.
    Disabled,
    /// No peer requires an export.
    Unneeded,
    /// The replica ignores a peer until the export is written.
    Needed,
    /// The export is written. It stays valid until the replica has adopted a leader's lineage.
    Done,
}

/// The checks that are in progress.
#[derive(Debug, Default)]
struct PendingChecks {
    /// The messages that wait for their sender's summary.
    deferred: Vec<Incoming>,
    /// The peers that were asked for their summaries in this tick, and have not responded.
    requested_peers: Vec<NodeId>,
    /// A leader that has passed its check and is not followed yet.
    verified_leader: Option<VerifiedLeader>,
    /// Ticks since the last request or summary.
    idle_ticks: u32,
}

/// A leader that has passed its check.
#[derive(Debug)]
struct VerifiedLeader {
    sender: Sender,
    /// `None` for a leader of an earlier release, which sends no summary.
    lineage: Option<Lineage>,
}

impl History {
    /// Creates the state at the replica's start. The log stores the lineage inside the membership, so this takes it out of `stored`.
    pub(in crate::raft) fn restore(stored: &mut Membership, seed: u64, incarnation: u64) -> Self {
        Self {
            lineage: stored.take_history_summary().unwrap_or_default().lineage,
            lineage_to_adopt: None,
            needs_write: false,
            // The nonce is sent in a message field that normally holds a log index. Its top bit is set, unlike that of a real index.
            nonce: mix(mix(seed, incarnation), stored.index.0) | 1 << 63,
            verified_term_and_incarnation: None,
            pending: None,
            conflict: None,
            export: Export::Disabled,
        }
    }

    pub(in crate::raft) fn nonce(&self) -> u64 {
        self.nonce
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
fn is_from_leader(rpc: &Rpc) -> bool {
    rpc.scope() == Scope::Leader || matches!(rpc, Rpc::TimeoutNow)
}

fn is_from_candidate(rpc: &Rpc) -> bool {
    matches!(rpc, Rpc::PreVote(_) | Rpc::RequestVote(_))
}

impl Group {
    /// Returns the membership as the log stores it, with a summary attached that holds the lineage.
    ///
    /// The summary's `commit` field has another meaning in the log. A joining witness (a voter without data) stores its
    /// [barrier](super::barrier) there: the log index that a candidate must have reached to get the witness's vote.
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

    /// Enables exports. The caller must then call [`Self::on_exported`] whenever [`Self::needs_export`] holds.
    pub(crate) fn enable_exports(&mut self) {
        self.history.export = Export::Unneeded;
    }

    /// Whether the replica ignores a peer until its node has exported its state.
    pub(crate) fn needs_export(&self) -> bool {
        self.history.export == Export::Needed
    }

    /// Records that the node has exported the state with all committed entries, or cannot export this replica at all.
    pub(crate) fn on_exported(&mut self) {
        self.history.export = Export::Done;
    }

    /// Handles the messages of the history check. Passes any other message on to Raft once its sender is known to have this
    /// replica's history.
    pub(in crate::raft) fn check_history(&mut self, sender: Sender, rpc: Rpc) {
        match rpc {
            Rpc::HistoryRequest { nonce } => self.on_history_request(sender, nonce),
            Rpc::HistoryUnsupported => self.on_history_unsupported(sender),
            Rpc::HistoryResponse(report)
            | Rpc::RemovalNotice(report)
            | Rpc::CommitNotice(report) => self.on_history_summary(sender, report),
            _ if self.is_rival(sender) => {} // A rival's messages are ignored.
            _ if self.needs_check(sender, &rpc) => self.defer_until_checked(sender, rpc),
            _ => self.on_history_checked_message(sender, rpc),
        }
    }

    /// Whether the message must wait until the sender's history has been checked.
    ///
    /// Only a replica with an *established* history checks candidates. The history is established once the replica's membership records
    /// any incarnation, or once the replica has both a lineage and a committed entry.
    fn needs_check(&self, sender: Sender, rpc: &Rpc) -> bool {
        if self.is_quarantined() {
            return false; // Such a replica neither follows nor votes.
        }
        if is_from_leader(rpc) {
            return !self.is_verified_leader(sender);
        }
        let (Rpc::PreVote(request) | Rpc::RequestVote(request)) = rpc else {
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

    /// Requests the sender's summary, and defers the message until the summary arrives. Snapshots and large appends are dropped.
    fn defer_until_checked(&mut self, sender: Sender, rpc: Rpc) {
        self.request_history(sender.node);
        let may_defer = match &rpc {
            // The node acts on a snapshot's file as soon as it arrives, so the message cannot be handled later.
            Rpc::InstallSnapshot { .. } => false,
            Rpc::AppendEntries { blocks, .. } => blocks_bytes(blocks) <= MAX_DEFERRED_BYTES,
            _ => true,
        };
        if may_defer {
            let deferred = &mut self.history.touch_pending().deferred;
            if deferred.len() == MAX_DEFERRED_MESSAGES {
                deferred.remove(0);
            }
            deferred.push(Incoming { sender, rpc });
        }
    }

    /// Requests a peer's summary, unless a request of this tick is still unanswered. A node with incarnation 0 requests none, because
    /// that value disables the history check.
    pub(in crate::raft) fn request_history(&mut self, peer: NodeId) {
        if self.incarnation == 0 || self.history.touch_pending().requested_peers.contains(&peer) {
            return;
        }
        self.history.touch_pending().requested_peers.push(peer);
        let nonce = self.history.nonce;
        self.send(peer, Rpc::HistoryRequest { nonce });
    }

    /// Responds to a `HistoryRequest`. If the requester's incarnation is not a member, it gets the summary in a removal notice.
    ///
    /// A leader adds its match index for the requester (`acknowledged`). A requester with a shorter log then knows that its disk was
    /// *rolled back*, that is, replaced by an earlier copy.
    fn on_history_request(&mut self, sender: Sender, nonce: u64) {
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
            self.send(sender.node, Rpc::HistoryResponse(report));
        } else {
            self.send_when_durable(sender.node, Rpc::RemovalNotice(report));
        }
    }

    /// Returns the summary of this replica's history.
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
        if self.is_joining() {
            // A joining replica has only the membership that it was created with, which may be outdated. It reports all members as
            // learners without incarnations, so that no peer concludes from the report that it was removed.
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

    /// Collects the facts about this replica that [`Self::relation`] compares with those of a peer. `summary` is the replica's own.
    fn evidence<'a>(&'a self, summary: &'a HistorySummary) -> Evidence<'a> {
        // A recorded incarnation that two replicas have in common shows that they belong to the same group. A removed replica also
        // uses the incarnations in its removal notices, to recognize its group after further membership changes.
        let from_notices = self
            .lifecycle
            .removal_notices()
            .map(|notices| &notices.newest().incarnations);
        let from_membership = &self.membership.incarnations;
        // The evidence has no incarnations at all if the membership has none, or if the replica is new. A new replica has only the
        // membership that it was created with, which proves nothing.
        let is_new_replica = self.is_joining() && !self.is_quarantined();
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

    /// Compares a peer's summary with this replica's, and then handles or drops the messages that have waited for it.
    fn on_history_summary(&mut self, sender: Sender, report: Report) {
        let (reported, applied) = (Arc::unwrap_or_clone(report.membership), report.applied);
        let (mut own, mut theirs) = (self.history_summary(), *report.history.unwrap_or_default());
        // The comparison normally ignores uncommitted entries, because they may still be replaced. A summary with the flag `leads` is
        // compared in full, because a current leader's log must hold all committed entries (Raft §5.4). A leader with an older term
        // than the other side has been deposed, and loses the flag.
        own.leads &= self.term() >= sender.term;
        theirs.leads &= sender.term >= self.term();
        // A conflict may show only in a leader's uncommitted entries, and must not be forgotten when that leader steps down. Between
        // two rivals without a leader, the log that would win an election (the one with the later last term) therefore gets `leads`.
        let relation = if self.is_leaderless_conflict(sender, &theirs) {
            let (own, theirs) = (
                own.as_leader_if_electable_by(&theirs),
                theirs.as_leader_if_electable_by(&own),
            );
            self.relation(&own, sender, &reported, &theirs)
        } else {
            self.relation(&own, sender, &reported, &theirs)
        };
        let deferred = self.take_deferred(sender);
        // In a *quorum recovery*, an operator makes a group continue without its lost members. The group keeps those members listed
        // for a while, but sends them nothing. This replica therefore counts as an *active member* only if both of these hold:
        // - The peer's membership lists this replica.
        // - The peer has sent this replica a leader's message, or is already a rival.
        let is_from_rival_or_leader =
            self.is_rival(sender) || deferred.iter().any(|message| is_from_leader(&message.rpc));
        let is_active_member =
            is_from_rival_or_leader && reported.lists_incarnation(self.node, self.incarnation);
        match relation {
            // The summaries agree, but the peer has earlier sent an append that differed from a committed entry of this replica.
            Relation::Same if self.is_still_contradicting(sender, &theirs) => {
                self.on_rival(sender, reported);
            }
            Relation::Same => {
                self.remove_rival(sender.node);
                // A replica whose disk was rolled back is quarantined (`on_rollback`). It must leave the group and join again.
                if self.lacks_acknowledged_entry(sender.term, &theirs) {
                    self.history.needs_write = true; // The quarantine is stored with the membership.
                    return self.on_rollback(&reported);
                }
                // `Same` is unproven if the peer has dropped marks that the check needs. The peer is then ignored until an export is
                // written. A joining replica has no state to export.
                let lacks_export = matches!(self.history.export, Export::Unneeded | Export::Needed);
                if lacks_export && !self.is_joining() && theirs.has_dropped_marks_needed_by(&own) {
                    self.history.export = Export::Needed;
                    return;
                }
                // The peer's membership may show that this replica was removed. The handling of that depends on whether the peer
                // provably has all of this replica's committed entries.
                let peer_log = if theirs.covers(&own) {
                    PeerLog::HasCommittedEntries
                } else {
                    PeerLog::MayLackCommittedEntries
                };
                self.adopt_peer_commit(sender.node, &theirs);
                self.on_membership_report(sender.node, sender.term, &reported, applied, peer_log);
                self.accept_peer(sender, &own, theirs, deferred);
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
            Relation::Diverged | Relation::FoundedTwice => self.on_rival(sender, reported),
        }
    }

    /// Handles the deferred messages of a peer that has passed its check. If the peer leads, the replica may follow it from now on.
    fn accept_peer(
        &mut self,
        sender: Sender,
        own: &HistorySummary,
        theirs: HistorySummary,
        mut deferred: Vec<Incoming>,
    ) {
        // A vote request is dropped if the candidate's log, with its uncommitted entries, contradicts a committed entry of this
        // replica. Within one history, such a candidate could not win (Raft §5.4.1).
        let would_contradict = || theirs.as_leader_if_electable_by(own).contradicts(own);
        deferred.retain(|message| !(is_from_candidate(&message.rpc) && would_contradict()));
        if theirs.leads {
            self.history.touch_pending().verified_leader = Some(VerifiedLeader {
                sender,
                lineage: Some(theirs.lineage),
            });
        }
        self.handle_deferred(deferred);
    }

    /// Handles a peer whose first entry differs from this replica's, but which has committed nothing. Such a peer is no rival.
    ///
    /// If the group has recorded another incarnation of the peer's node, the peer's disk was wiped. The peer only gets a removal notice.
    ///
    /// Otherwise one kind of deferred message is handled, and the rest are dropped: a vote request whose log is behind this replica's.
    /// Raft refuses that vote, but adopts the request's term. If the request were dropped, this replica could stay a term behind the
    /// peer in each of its own campaigns.
    fn on_uncommitted_founding(&mut self, sender: Sender, mut deferred: Vec<Incoming>) {
        self.remove_rival(sender.node);
        if self
            .membership
            .has_other_incarnation(sender.node, sender.incarnation)
        {
            return self.send_report(sender.node, Rpc::RemovalNotice);
        }
        let own_last = (self.log.last_term(), self.log.last());
        deferred.retain(|message| match message.rpc {
            Rpc::RequestVote(request) => (request.last_term, request.last_index) < own_last,
            _ => false,
        });
        self.handle_deferred(deferred);
    }

    /// Whether the histories differ because a [quorum recovery](super::recovery) has excluded one of the two replicas.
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
    /// - The nonce shows that the summary was sent after this replica's start.
    /// - A follower never removes an acknowledged entry within the term in which it has acknowledged that entry.
    fn lacks_acknowledged_entry(&self, term: Term, leader: &HistorySummary) -> bool {
        // `acknowledged` is valid only in a leader's response to a request that this replica has sent since its start.
        let has_current_nonce = leader.leads && leader.nonce == self.history.nonce;
        let leader_mark = leader.lineage.mark_of(term);
        // This log must reach the acknowledged index. If the entry at that index is of the leader's term, the log must also end in
        // that term.
        let is_acknowledged_in_term =
            leader_mark.is_some_and(|mark| mark.first_index <= leader.acknowledged);
        let lacks_entry = self.log.last() < leader.acknowledged
            || (is_acknowledged_in_term && self.log.last_term() != term);
        has_current_nonce && lacks_entry && !self.is_joining()
    }

    /// Handles a peer of an earlier release, which has no summary. The peer is trusted, unless it is a rival or the group has
    /// recorded another incarnation of its node.
    fn on_history_unsupported(&mut self, sender: Sender) {
        let deferred = self.take_deferred(sender);
        let has_other_incarnation = !self.is_joining()
            && self
                .membership
                .has_other_incarnation(sender.node, sender.incarnation);
        if has_other_incarnation || self.is_rival(sender) {
            // The deferred messages are dropped. The two replicas exchange their memberships instead, which such a peer understands.
            self.send_report(sender.node, Rpc::RemovalNotice);
            self.send(sender.node, Rpc::MembershipRequest);
            return;
        }
        // The response does not say whether the peer leads, so the peer is recorded as a verified leader in case it does.
        self.history.touch_pending().verified_leader = Some(VerifiedLeader {
            sender,
            lineage: None,
        });
        self.handle_deferred(deferred);
    }

    /// Takes the deferred messages of a peer that has responded, and allows another request to that peer in this tick.
    ///
    /// A strict limit of one request per tick could block elections:
    ///
    /// 1. A candidate's pre-vote causes this tick's only `HistoryRequest`.
    /// 2. Its vote request arrives in the same tick, and waits for a summary that is never requested.
    /// 3. Each later campaign ends the same way, and the group has no leader.
    fn take_deferred(&mut self, sender: Sender) -> Vec<Incoming> {
        let is_from_sender = |message: &mut Incoming| {
            (message.sender.node, message.sender.incarnation) == (sender.node, sender.incarnation)
        };
        match &mut self.history.pending {
            Some(pending) => {
                pending.requested_peers.retain(|&node| node != sender.node);
                pending.deferred.extract_if(.., is_from_sender).collect()
            }
            None => Vec::new(),
        }
    }

    /// Handles deferred messages. A message that would make the replica follow an unverified leader is dropped.
    fn handle_deferred(&mut self, deferred: Vec<Incoming>) {
        for Incoming { sender, rpc } in deferred {
            let would_follow = is_from_leader(&rpc) && sender.term >= self.term();
            if !would_follow || self.is_verified_leader(sender) {
                self.on_history_checked_message(sender, rpc);
            }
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

    /// Discards the result of a node's check, and its deferred messages. The node has become a rival, or its connection has ended.
    /// Its next connection may come from another copy of its disk.
    pub(in crate::raft) fn discard_history_checks(&mut self, node: NodeId) {
        if self.leader == Some(node) {
            self.history.verified_term_and_incarnation = None;
        }
        if let Some(pending) = &mut self.history.pending {
            pending
                .deferred
                .retain(|message| message.sender.node != node);
            pending
                .verified_leader
                .take_if(|verified| verified.sender.node == node);
        }
    }

    /// Counts a tick, and abandons the pending checks after an election timeout without a request or a summary.
    pub(in crate::raft) fn tick_history_checks(&mut self) {
        self.history.pending.take_if(|pending| {
            pending.requested_peers.clear();
            pending.idle_ticks += 1;
            pending.idle_ticks > self.limits.election_ticks
        });
    }
}

#[cfg(test)]
mod tests;
