//! How a replica learns of its removal, and when it may be deleted.
//!
//! A removed replica may never get the entry that removes it, because the leader stops replicating to it. It asks its peers instead:
//!
//! 1. The replica sends [`Rpc::MembershipRequest`] when it has no leader, or is not in its own configuration (`maybe_request_membership`).
//! 2. A peer that has applied a configuration without the replica responds with [`Rpc::RemovalNotice`] (`on_membership_request`).
//! 3. The replica collects the notices that are not outdated (`on_membership_report`).
//! 4. When a quorum has sent notices, the replica tells its node to delete it (`maybe_finish_removal`).
//!
//! A notice holds a **report**: the sender's membership, its applied index, and a summary of its log. A **membership** is a configuration
//! with the members' addresses and the index of its last change. Two other messages hold a report too, `CommitNotice` and
//! `HistoryResponse`. Any report whose membership lacks the replica counts as a removal notice.
//!
//! A removed replica keeps responding to its peers until it may be deleted. Otherwise:
//!
//! 1. Leader 1 of {1, 2} removes itself. Both nodes have the entry, so node 1 commits and applies it.
//! 2. Node 1 deletes its replica. Node 2 does not know that the entry is committed.
//! 3. Node 2 campaigns in {1, 2}, and never gets the vote of node 1.
//!
//! The replica may be deleted when a quorum of the remaining members has sent notices with the same, newest configuration. These
//! members have durably applied the removal, and can continue alone. They have all entries that were committed before it, so no
//! data is lost.
//!
//! A notice may be outdated. For example, the replica is removed at index 10 and added again at index 20, but the sender has applied
//! only index 15. The replica therefore ignores a sender that has not applied the last configuration change in the replica's own log.
//! That check suffices, because a replica must have the change that added it before it acknowledges any later entry. After a restart,
//! the replica must first **scan** its unapplied entries to find that change.
//!
//! # Voters that lack the commit index
//!
//! A group could stay without a leader after a change:
//!
//! 1. The leader commits a change that removes or demotes node 3. It fails when only node 3 has learned the commit index.
//! 2. The remaining voters have not applied the change, so they still need the vote of node 3.
//! 3. Node 3 refuses its vote, because their logs are shorter than its own.
//!
//! Node 3 therefore sends [`Rpc::CommitNotice`] with its refusal. The notice has the index and term of its last committed
//! entry. A voter whose log has that entry commits it too (Raft §5.3), and applies the change.
//!
//! The only replica that knows the commit index may also be a voter that cannot win, because it has a shorter log or is a witness (a
//! voter without data). A voter without a leader therefore responds to a member's `MembershipRequest` with a `CommitNotice`.
//!
//! # Other reasons for a removal
//!
//! A removal notice also tells a replica that the group continues without it in these cases:
//!
//! - The replica is [**quarantined**](super::quarantine): it may have lost votes or entries, and has asked for its own removal.
//! - The node's disk was **wiped**. Each data directory has a random id, its [**incarnation**](super::incarnation), which the
//!   membership records. After a wipe, the membership has an **other incarnation** of the node: the id of the earlier directory.
//! - An operator has forced a minority of the group to continue alone, which is a [**quorum recovery**](super::recovery). Each
//!   recovery raises the term by a large, fixed amount, so [`recovery_count`] can derive the number of recoveries from a term.
//!
//! # Joining replicas
//!
//! A new replica is not in the configuration either, but must not conclude that it was removed. Two independent conditions both hold
//! for a new replica:
//!
//! | Condition | Meaning | Also holds for |
//! |---|---|---|
//! | `is_joining` | The replica accepts no entries until it has installed a first snapshot | A quarantined replica |
//! | `is_join_pending` | The node has asked for a role that it does not have yet | A learner that waits for its promotion |

use std::collections::{BTreeMap, BTreeSet};

use super::lineage::HistorySummary;
use super::recovery::recovery_count;
use crate::raft::membership::Membership;
use crate::raft::quorum::{VoteResult, joint_vote};
use crate::raft::rpc::{Report, Rpc};
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// Election timeouts without a leader after which a member asks whether it was removed.
const MEMBERSHIP_REQUEST_TIMEOUTS: u32 = 3;

/// Whether the peer that has sent a report has all entries that this replica knows to be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum PeerLog {
    /// The summary of the peer's log, which the report includes, shows that it has them.
    HasCommittedEntries,
    /// The peer may lack some of them.
    MayLackCommittedEntries,
}

/// The removal notices that a replica has accepted.
#[derive(Debug, Default)]
pub(in crate::raft) struct RemovalNotices {
    /// The newest reported membership that lacks this replica.
    newest: Membership,
    /// The peers that have reported `newest`.
    pub(in crate::raft) senders: BTreeMap<NodeId, PeerLog>,
    /// The highest term in the notices of those peers.
    pub(in crate::raft) term: Term,
    /// Whether a notice was ignored because the replica must first scan its log for configuration changes.
    needs_log_scan: bool,
}

impl RemovalNotices {
    /// Whether the replica must scan its log for configuration changes before it can accept a notice.
    pub(in crate::raft) fn needs_log_scan(&self) -> bool {
        self.needs_log_scan
    }

    /// Whether any removal notice was accepted.
    pub(in crate::raft) fn has_senders(&self) -> bool {
        !self.senders.is_empty()
    }

    pub(in crate::raft) fn newest(&self) -> &Membership {
        &self.newest
    }

    /// Whether the senders of the notices are a quorum of the `newest` membership.
    pub(in crate::raft) fn has_quorum(&self) -> bool {
        self.has_quorum_of(|_| true)
    }

    /// Like [`Self::has_quorum`], but counts only the senders whose log satisfies `is_counted`.
    fn has_quorum_of(&self, is_counted: impl Fn(PeerLog) -> bool) -> bool {
        let has_reported = |id| self.senders.get(&id).copied().map(&is_counted);
        joint_vote(self.newest.configuration().halves(), has_reported) == VoteResult::Won
    }
}

impl Group {
    /// Asks the peers for the membership if this replica may have been removed, and a request is due. Called at each tick.
    pub(in crate::raft) fn maybe_request_membership(&mut self) {
        let election_ticks = self.limits.election_ticks;
        // A non-member asks three times per election timeout, so that it is deleted soon.
        let period = if self.is_non_member() {
            (election_ticks / 3).max(1)
        } else {
            MEMBERSHIP_REQUEST_TIMEOUTS * election_ticks
        };
        let is_period_over = self.election.leaderless_ticks > 0
            && self.election.leaderless_ticks.is_multiple_of(period);
        // A new replica that waits to be added does not ask. A learner that waits for its promotion does ask: the promotion may be
        // committed without its knowledge, and the group may have no other possible leader.
        let is_new_replica = self.is_joining() && self.is_join_pending();
        let is_exempt = self.is_quarantined() || is_new_replica; // `quarantine.rs` sends the requests of a quarantined replica.
        // A replica also asks periodically while the group has not recorded its incarnation.
        let is_incarnation_check_due = self.tick_incarnation_check();
        if is_exempt || !(is_period_over || is_incarnation_check_due) {
            return;
        }
        for to in self.known_peers() {
            self.send(to, Rpc::MembershipRequest);
        }
    }

    /// Returns all other nodes in the applied membership, in the newest reported one, and among the contacts given for a join.
    pub(in crate::raft) fn known_peers(&self) -> BTreeSet<NodeId> {
        let mut peers = self.configuration.all();
        if let Some(removal_notices) = self.lifecycle.removal_notices() {
            peers.extend(removal_notices.newest.configuration().all());
        }
        peers.extend(self.lifecycle.contacts());
        peers.remove(&self.node);
        peers
    }

    /// Whether this replica is joining or quarantined, or is missing from its own configuration.
    fn is_non_member(&self) -> bool {
        self.is_joining() || !self.configuration.contains(self.node)
    }

    /// Responds to a `MembershipRequest`. A sender outside the configuration gets a removal notice. A member gets a commit notice if
    /// this replica is a voter without a leader, and no response otherwise.
    pub(in crate::raft) fn on_membership_request(&mut self, from: NodeId) {
        if let Role::Leader(leader) = &mut self.role {
            // This request may mean that the sender is failing: a failing peer sends `WakeUp`, and both messages have the same encoding.
            // The leader of an idle group must therefore get a new response from the sender before it stops its heartbeats
            // (`quiescence.rs`).
            leader.reads.forget_heartbeat_response(from);
        }
        if !self.configuration.contains(from) {
            self.send_report(from, Rpc::RemovalNotice);
        } else if self.is_leaderless_voter() {
            self.send_report(from, Rpc::CommitNotice);
        }
    }

    /// Sends this replica's report once the reported state is durable. `to_rpc` wraps the report in a message. A joining replica
    /// sends nothing.
    pub(in crate::raft) fn send_report(&mut self, to: NodeId, to_rpc: fn(Report) -> Rpc) {
        if self.is_joining() {
            return;
        }
        self.send_when_durable(to, to_rpc(self.report(self.history_summary())));
    }

    /// Passes the addresses in a peer's membership to the transport.
    pub(in crate::raft) fn learn_addresses(&mut self, reported: &Membership) {
        let addresses = reported
            .addresses()
            .map(|(id, address)| (id, address.clone()));
        self.effects().learned.extend(addresses);
    }

    /// Handles a peer's report of its membership and its `applied` index. The report counts as a removal notice if it is current
    /// and its membership lacks this replica.
    pub(in crate::raft) fn on_membership_report(
        &mut self,
        from: NodeId,
        term: Term,
        membership: &Membership,
        applied: Index,
        peer_log: PeerLog,
    ) {
        let is_known_sender = self.leader == Some(from) || self.known_peers().contains(&from);
        // A *founder* is an initial member of the group. After a wipe, it knows only the other founders, which may all have left. It
        // therefore also trusts an unknown sender whose membership has the same founders as its own.
        if !is_known_sender && !self.is_wiped_founder_of(membership) {
            return; // An unknown sender could report a membership in which it alone is the quorum.
        }
        // A report from before a quorum recovery is ignored. A wiped replica accepts it, however: that replica has no data to lose,
        // and its own term may come from a recovery that has failed.
        let is_wiped = self.log.last() == Index::ZERO
            && membership.has_other_incarnation(self.node, self.incarnation);
        if recovery_count(term) < recovery_count(self.term()) && !is_wiped {
            return; // A quorum recovery has excluded the sender, and may have undone its changes.
        }
        if self.joins_as_witness() && self.awaits_barrier() {
            // Before a new witness joins, it must ask the leader for a *barrier*: a commit index that a quorum has confirmed. Any of the
            // reported members may be that leader.
            self.add_contacts(membership.configuration().all());
            self.learn_addresses(membership);
        }
        if !self.shows_own_removal(membership, applied) {
            return;
        }
        // The sender must have applied the last configuration change in this log. After a restart, that change is unknown until the
        // log has been scanned. The scan is possible only if all unapplied entries are readable.
        let last_unreadable = self.log.unreadable(); // zero for none
        let can_scan = last_unreadable <= self.log.applied();
        let needs_log_scan = can_scan && self.log.has_unscanned_entries();
        self.lifecycle.removal_notices_mut().needs_log_scan = needs_log_scan;
        let last_change = if can_scan {
            self.log.last_conf_change()
        } else {
            self.log.last() // Any unreadable entry may be a change.
        };
        if needs_log_scan || last_change > applied {
            return; // The replica repeats its request later.
        }
        self.learn_addresses(membership);
        let removal_notices = self.lifecycle.removal_notices_mut();
        // Only notices with the same, newest membership count together. A newer one restarts the count, and an older one is ignored.
        if removal_notices.senders.is_empty() || membership.index > removal_notices.newest.index {
            *removal_notices = RemovalNotices {
                newest: membership.clone(),
                senders: BTreeMap::from([(from, peer_log)]),
                term,
                ..RemovalNotices::default()
            };
        } else if membership.index == removal_notices.newest.index {
            removal_notices.senders.insert(from, peer_log);
            removal_notices.term = removal_notices.term.max(term);
        }
        self.maybe_finish_removal();
    }

    /// Whether a peer's membership lacks this replica, and is recent enough to show a removal. `applied` is the peer's applied index.
    fn shows_own_removal(&self, membership: &Membership, applied: Index) -> bool {
        // A regular member is listed in its own membership, so only a strictly newer one can show its removal. For any other replica,
        // a membership with the same index can show it too.
        let is_regular_member = !self.is_non_member() && !self.group_has_other_incarnation();
        let is_outdated = if is_regular_member {
            membership.index <= self.membership.index
        } else {
            membership.index < self.membership.index
        };
        let configuration = membership.configuration();
        // A real membership has voters, and its sender has applied it.
        let is_valid = !configuration.voters.is_empty() && membership.index <= applied;
        let reports_other_incarnation =
            membership.has_other_incarnation(self.node, self.incarnation);
        // A membership that lists this node with another incarnation means another replica, and so lacks this one too.
        let lacks_this_replica =
            is_valid && (reports_other_incarnation || !configuration.contains(self.node));
        // A joining replica on a wiped disk may learn from this report that the group still lists its earlier incarnation. That
        // news overrides the next two reasons to ignore a report.
        let reveals_old_incarnation =
            reports_other_incarnation && self.is_joining() && !self.group_has_other_incarnation();
        // Reason 1: A replica that waits to be added expects to be missing from the membership.
        let awaits_addition =
            self.is_join_pending() && !self.is_quarantined() && !reveals_old_incarnation;
        // Reason 2: The sender has applied less than a leader has reported to this replica, so it may not know of the addition yet.
        // `leader_reported_index` is `None` until a leader has sent a message, and the comparison is then false.
        let sender_is_behind = self.is_joining()
            && !reveals_old_incarnation
            && Some(applied) < self.lifecycle.leader_reported_index();
        // A quarantined replica may have forgotten that it was removed and added again. `notice_may_predate_rejoin` keeps it from
        // accepting a notice of that old removal.
        if is_outdated
            || sender_is_behind
            || awaits_addition
            || self.notice_may_predate_rejoin(applied)
        {
            return false;
        }
        lacks_this_replica
    }

    /// Whether a [quorum recovery](super::recovery) lies between this replica's last entry and the term of the removal notices.
    ///
    /// The senders of the notices may then lack some of its entries. The result is always false for a joining or quarantined replica.
    pub(crate) fn is_excluded_by_recovery(&self) -> bool {
        let spans_recovery = |notices: &RemovalNotices| {
            recovery_count(notices.term) != recovery_count(self.log.last_term())
        };
        let removal_notices = self
            .lifecycle
            .removal_notices()
            .filter(|notices| notices.has_senders());
        !self.is_joining() && !self.is_quarantined() && removal_notices.is_some_and(spans_recovery)
    }

    /// Whether the quorum that continues without this replica may lack some of its data. The node then writes that data to a backup
    /// file before it deletes the replica.
    ///
    /// The result depends on the reason for the removal:
    /// - An ordinary removal loses no data.
    /// - A quorum recovery may always lose some.
    /// - A quarantined or wiped replica leaves on its own initiative. Its data is safe only if the reports of a quorum show that their
    ///   senders have its committed entries.
    pub(crate) fn may_hold_last_copy(&self) -> bool {
        let Some(notices) = self.lifecycle.removal_notices() else {
            return false;
        };
        let is_log_empty = self.log.last() == Index::ZERO;
        let has_lost_term = self.log.last_term() > self.term(); // An intact replica has no entry from a later term than its own.
        if is_log_empty || has_lost_term {
            // The log is empty or damaged, so only the state machine of a quarantined replica may still have data. That data is at
            // risk if a quorum recovery lies between the replica's term and that of the notices.
            let has_term_to_compare = self.term() > Term::ZERO;
            return self.is_quarantined()
                && has_term_to_compare
                && recovery_count(notices.term) != recovery_count(self.term());
        }
        let leaves_on_own_initiative =
            self.is_quarantined() || self.report_of_other_incarnation().is_some();
        let spans_recovery = recovery_count(notices.term) != recovery_count(self.log.last_term());
        let quorum_has_committed_entries =
            || notices.has_quorum_of(|peer_log| peer_log == PeerLog::HasCommittedEntries);
        spans_recovery || (leaves_on_own_initiative && !quorum_has_committed_entries())
    }

    /// Requests the replica's deletion once a quorum has reported the removal.
    ///
    /// If the group has recorded another incarnation of this node, the replica only steps down. The node deletes such a replica
    /// later, when it joins the group again.
    fn maybe_finish_removal(&mut self) {
        if self.report_of_other_incarnation().is_some() {
            return self.end_campaign_or_leadership();
        }
        let notices = self.lifecycle.removal_notices();
        let Some(notices) = notices.filter(|notices| notices.has_quorum()) else {
            return;
        };
        let newest = notices.newest.clone();
        if matches!(self.role, Role::Leader(_)) {
            self.become_follower(self.hard_state.term, None);
        }
        // Setting `left` makes the node delete this replica.
        self.effects().left = Some(Box::new(newest));
    }
}

// Commit notices, for voters that lack the commit index.
impl Group {
    /// Sends a commit notice to a candidate whose vote request was refused, if the candidate has missed a change and this replica is
    /// no longer a voter. `candidate_configuration` is the index of the candidate's configuration.
    pub(in crate::raft) fn maybe_send_commit_notice(
        &mut self,
        to: NodeId,
        candidate_configuration: Index,
    ) {
        if candidate_configuration < self.membership.index && !self.configuration.votes(self.node) {
            self.send_report(to, Rpc::CommitNotice);
        }
    }

    /// Whether this replica is a voter that has had no leader for an election timeout.
    pub(in crate::raft) fn is_leaderless_voter(&self) -> bool {
        let is_leaderless = self.election.leaderless_ticks >= self.limits.election_ticks;
        is_leaderless && self.configuration.votes(self.node)
    }

    /// Adopts a voter's commit index, if this log has the same entry there and may hold an unapplied configuration change. A group
    /// without a leader thus learns that the change is committed.
    pub(in crate::raft) fn adopt_peer_commit(&mut self, from: NodeId, summary: &HistorySummary) {
        let (index, term) = summary.commit;
        let is_needed = self.log.commit() < index && self.log.may_hold_conf_change();
        // A joining replica accepts no entries. A candidate in a quorum recovery would step down below, which would end the recovery.
        let may_adopt = !self.is_joining() && !self.is_recovery_candidate();
        // A leader's commit index arrives with its appends and heartbeats instead.
        let is_from_non_leading_voter = self.configuration.votes(from) && !summary.leads;
        let has_same_entry = || self.log.term(index) == Some(term);
        if !(is_needed && may_adopt && is_from_non_leading_voter && has_same_entry()) {
            return;
        }
        if matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_)) {
            self.become_follower(self.term(), None); // A candidate must have applied all committed changes.
        }
        self.log.commit_to(index);
    }
}
