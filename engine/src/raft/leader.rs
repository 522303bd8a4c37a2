//! The leader's state, the start of its term, and its periodic work (Raft §5.2).
//!
//! A leader sends heartbeats to prevent elections. With check-quorum, it steps down if no quorum has responded for an election
//! timeout (thesis §6.2). Log replication is in [`super::replicate`].
//!
//! [`Group`] is one replica of a Raft group. It holds a [`Leader`] while it leads. "Raft §" cites the Raft paper, and "thesis §"
//! cites Ongaro's dissertation. An **append** is an `AppendEntries` message.
//!
//! A configuration change takes effect when it is applied. From its append until then, it is **pending**.
//! `pending_configuration` returns the index of that change, and the configuration that will result (`next`).
//!
//! These extensions of Raft appear in this file:
//!
//! - A **witness** is a voter that stores only entry headers. All other voters are voters **with data**.
//! - Each group has a **preferred leader**, so that the leaders spread evenly over the nodes ([`super::extensions::placement`]).
//! - A **quorum recovery** lets an operator shrink a group that has lost its quorum to the members that remain, which are the
//!   **survivors** ([`super::extensions::recovery`]).
//! - An idle group **quiesces**: its leader stops sending heartbeats ([`super::extensions::quiescence`]).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use litemap::LiteMap;

use super::effects::{Refusal, Source};
use super::extensions::joining::JoinRound;
use super::extensions::removal::RemovalNotices;
use super::message::JoinRequest;
use super::progress::{Progress, Wanted};
use super::quorum::{VoteResult, joint_vote};
use super::read_index::{ReadMode, ReadRounds};
use super::rpc::Rpc;
use super::{Group, Limits, OnRemoval, Role};
use crate::block::EntryKind;
use crate::small_queue::SmallQueue;
use crate::types::{Index, NodeId};

/// The time for which appends to witnesses wait for a lagging voter. The actual wait is between one and two times this value.
///
/// A witness stores no payload, so it cannot pass an entry on. It is therefore sent an entry only after the voters with data have it.
pub(super) const WITNESS_DELAY_TICKS: u64 = 2;

/// The volatile state of a leader (Raft Figure 2). Each election starts with a new one.
#[derive(Debug)]
pub struct Leader {
    /// The replication progress of every other member, including learners and witnesses.
    pub(super) peers: LiteMap<NodeId, Progress>,
    /// The heartbeat rounds, and the reads that wait for them.
    pub(super) reads: ReadRounds,
    /// Ticks since the election.
    pub(super) ticks: u64,
    /// The incarnations that peers have reported, but that the membership does not record yet. An incarnation is the random id of a
    /// node's data directory, which reveals a wiped disk.
    pub(super) unrecorded_incarnations: LiteMap<NodeId, u64>,
    /// Two samples of the log's last index, the older one first. A sample is taken every [`WITNESS_DELAY_TICKS`] ticks. A voter
    /// that has not reached the older sample is lagging, so appends to witnesses do not wait for it.
    pub(super) recent_last_indexes: [Index; 2],
    /// The catch-up rounds of the nodes that have asked to become voters (thesis §4.2.1).
    pub(super) join_rounds: BTreeMap<NodeId, JoinRound>,
    /// The join request of a node whose disk was wiped. It waits until the group has removed that node's former replica.
    pub(super) pending_rejoin: Option<Box<JoinRequest>>,
    /// An upper bound for the index of any unapplied configuration change in the log.
    pub(super) pending_conf_change: Index,
    /// The survivors of a quorum recovery, until all other members are removed.
    pub(super) survivors: Option<BTreeSet<NodeId>>,
    /// The target of the leadership transfer in progress.
    pub(super) transferee: Option<NodeId>,
    /// The same node as `transferee` if that node has requested the transfer itself, in order to spread the leaders. Only the preferred
    /// leader and the node in `offered_to` may make that request.
    pub(super) preferred_transferee: Option<NodeId>,
    /// The voter that was offered the leadership, because this node leads too many groups. It accepts by requesting a transfer.
    pub(super) offered_to: Option<NodeId>,
    /// Whether the log has a change that removes or demotes this leader. The leader then appends nothing more. Otherwise:
    ///
    /// 1. The leader commits and applies the change, and steps down with further entries in its log.
    /// 2. The remaining voters do not know that the change is committed, so they still need the former leader's vote.
    /// 3. The former leader refuses its vote because its log is longer, and the group never elects a leader.
    ///
    /// The rule also applies if an earlier leader appended the change. This leader then appends only the empty entry of its term.
    pub(super) is_leaving: bool,
    /// Whether to send `TimeoutNow` after the next appends, because the transferee has the whole log.
    pub(super) timeout_now_due: bool,
    /// Whether a `TimeoutNow` was sent in this term, whatever its outcome.
    pub(super) timeout_now_sent: bool,
    /// The voter that was the first to acknowledge the last entry or heartbeat round. It is used to choose `spare`.
    pub(super) fastest_voter: Option<NodeId>,
    /// The follower that the current quorum does not need, and whose messages may therefore be delayed. See
    /// [`super::extensions::spare_follower`].
    pub(super) spare: Option<NodeId>,
    /// Ticks since heartbeats were last due.
    heartbeat_elapsed: u32,
    /// The log's last index when heartbeats were last due.
    last_at_heartbeat: Index,
    /// The consecutive ticks for which appends have replaced heartbeats.
    skipped_heartbeat_ticks: u32,
    /// The index and size of each unapplied proposal. Their total size is limited. A proposal therefore reserves its bytes before it
    /// is appended (`reserve_bytes`), and the reservation gets its index afterwards (`assign_reservation`).
    reservations: SmallQueue<(Index, usize)>,
    /// The total size of the unapplied proposals.
    reserved_bytes: usize,
    /// The size of the last reservation, until [`Self::assign_reservation`] gives it the index of its entry.
    unassigned_bytes: usize,
}

impl Leader {
    /// Reserves `bytes` of the limit for unapplied proposals, after releasing the applied ones.
    ///
    /// Any proposal fits while nothing is reserved, so that a proposal larger than the limit is not refused forever.
    /// An empty proposal always fits.
    pub(super) fn reserve_bytes(
        &mut self,
        applied: Index,
        bytes: usize,
        limit: usize,
    ) -> Result<(), Refusal> {
        self.release_reservations(applied);
        if self.reserved_bytes > 0 && bytes > 0 && self.reserved_bytes + bytes > limit {
            return Err(Refusal::Busy);
        }
        self.reserved_bytes += bytes;
        self.unassigned_bytes = bytes;
        Ok(())
    }

    /// Releases the reservations of the proposals up to `applied`.
    pub(super) fn release_reservations(&mut self, applied: Index) {
        while let Some(&(_, bytes)) = self
            .reservations
            .front()
            .filter(|(index, _)| *index <= applied)
        {
            self.reservations.pop_front();
            self.reserved_bytes -= bytes;
        }
    }

    /// Returns the total size of the unapplied proposals.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    /// Assigns the last reservation to the entry at `index`.
    pub(super) fn assign_reservation(&mut self, index: Index) {
        let bytes = std::mem::take(&mut self.unassigned_bytes);
        self.reservations.push_back((index, bytes));
    }

    /// Schedules an append for each of these peers. It is sent only if the peer lacks entries.
    pub(super) fn schedule_entries(&mut self, peers: &BTreeSet<NodeId>) {
        for id in peers {
            if let Some(peer) = self.peers.get_mut(id) {
                peer.schedule(Wanted::Entries);
            }
        }
    }

    /// Returns whether appends can replace the heartbeats that are due. `last` is the log's last index. All of these must hold:
    ///
    /// - The log has grown since heartbeats were last due, and each peer was sent all of it.
    /// - Heartbeats are skipped for at most a quarter of an election timeout. An append is a slower sign of life: it may queue behind
    ///   other data, and its response waits for a disk.
    /// - No read waits, and reads use no lease (`ReadMode::Index`). Waiting reads and leases both need heartbeat responses.
    fn try_skip_heartbeats(&mut self, last: Index, limits: &Limits) -> bool {
        let has_grown = std::mem::replace(&mut self.last_at_heartbeat, last) < last;
        // The count restarts from zero unless these heartbeats are skipped too.
        let skipped_ticks =
            std::mem::take(&mut self.skipped_heartbeat_ticks) + limits.heartbeat_ticks;
        let was_sent_whole_log = |peer: &Progress| peer.next > last && !peer.is_paused();
        let is_skipped = has_grown
            && skipped_ticks <= limits.election_ticks / 4
            && limits.reads == ReadMode::Index
            && !self.reads.has_open_round()
            && self.peers.values().all(was_sent_whole_log);
        if is_skipped {
            self.skipped_heartbeat_ticks = skipped_ticks;
        }
        is_skipped
    }

    /// Frees the memory of empty queues.
    pub(super) fn shrink_queues(&mut self) {
        self.reservations.shrink_to_fit();
        self.reads.shrink_queues();
        for (_, peer) in &mut self.peers {
            peer.shrink_queues();
        }
    }

    /// Schedules an append for every peer. With `Wanted::Append`, even a peer that has all entries is sent one.
    pub(super) fn schedule_for_all(&mut self, wanted: Wanted) {
        for (_, peer) in &mut self.peers {
            peer.schedule(wanted);
        }
    }
}

impl Group {
    /// Becomes the leader after winning an election. The leader also draws a random number for its term, called the *term mark*.
    /// Replicas compare these numbers to detect logs that have diverged ([`super::extensions::lineage`]).
    pub(super) fn become_leader(&mut self) {
        self.start_leading();
        self.create_term_mark();
    }

    /// Initialises the leader's state, and appends an empty entry.
    ///
    /// A leader commits entries of earlier terms only by committing one of its own term (Raft §5.4.2). The empty entry does that
    /// without waiting for a client (Raft §8).
    pub(super) fn start_leading(&mut self) {
        assert!(
            matches!(self.role, Role::Candidate(_)),
            "only a candidate wins an election"
        );
        assert_eq!(self.vote(), Some(self.node), "a leader has its own vote");
        let last = self.log.last();
        let mut peers = self.configuration.all();
        peers.remove(&self.node);
        let mut progress = LiteMap::with_capacity(peers.len());
        for id in peers {
            // The index of the change that added the peer is unknown. The index of the latest change serves as an upper bound.
            progress.insert(id, Progress::new(last).with_added_by(self.membership.index));
        }
        let mut leader = Leader {
            peers: progress,
            reads: ReadRounds::default(),
            ticks: 0,
            unrecorded_incarnations: LiteMap::new(),
            recent_last_indexes: [Index::ZERO; 2],
            join_rounds: BTreeMap::new(),
            pending_rejoin: None,
            // Any entry may be a configuration change, so the next change waits until the whole log is applied. That includes
            // the empty entry of this term. Until that entry commits, an earlier leader's uncommitted change could still win.
            pending_conf_change: last.next(),
            survivors: None,
            transferee: None,
            preferred_transferee: None,
            offered_to: None,
            is_leaving: false,
            timeout_now_due: false,
            timeout_now_sent: false,
            fastest_voter: None,
            spare: None,
            heartbeat_elapsed: 0,
            last_at_heartbeat: last,
            skipped_heartbeat_ticks: 0,
            reservations: SmallQueue::default(),
            reserved_bytes: 0,
            unassigned_bytes: 0,
        };
        leader.schedule_for_all(Wanted::Append);
        let term = self.hard_state.term;
        self.log.stage(term, EntryKind::Noop, Bytes::new());
        self.role = Role::Leader(Box::new(leader));
        self.update_is_leaving();
        self.election.campaigns_first = false; // a preferred leader campaigns before the others only until it has led once
        // A replica that has transferred the leadership away does not ask for it back. Winning an election lifts that restriction.
        self.clear_transfer_record();
        self.reset_election_timer();
        self.set_leader(Some(self.node));
    }

    /// Sets `is_leaving` if the pending configuration change removes this leader's vote, and the settings make it step down then.
    fn update_is_leaving(&mut self) {
        let pending = self.pending_configuration();
        let loses_vote = pending.is_some_and(|(_, next)| !next.votes(self.node));
        if let Role::Leader(leader) = &mut self.role {
            leader.is_leaving = loses_vote && self.limits.on_removal == OnRemoval::StepDown;
        }
    }

    /// Scans the log for pending configuration changes after a restart. `source` reads the entries from the disk.
    ///
    /// A restarted replica does not know which of its unapplied entries are configuration changes. Most replicas find out as they apply
    /// the entries. These five need to know earlier, and run the scan:
    ///
    /// - A leader. It accepts no proposal and commits nothing until the scan is complete.
    /// - A replica that a peer has notified of its removal.
    /// - A replica whose state machine cannot apply entries, but which may have to lead for a while ([`super::extensions::refill`]).
    /// - A replica that must acknowledge entries, and whose log may hold an uncommitted change. Its acknowledgement could commit the
    ///   removal of the last voter that has the state machine's data.
    /// - A voter that may have to issue a *barrier* in place of the leader ([`super::extensions::barrier`]).
    ///
    /// A barrier is a committed index that a new replica requests. The replica's log is empty, so it uses the barrier instead to judge
    /// whether a candidate is up to date.
    pub(super) fn scan_for_conf_changes(&mut self, source: &mut dyn Source) {
        if !self.log.has_unscanned_entries() {
            return;
        }
        let is_leader = matches!(self.role, Role::Leader(_));
        // A barrier normally comes from the leader, and needs the confirmation of a quorum that excludes the new replica. There may be no
        // such quorum if the group has no leader, or if the leader is *demoted* (is no longer a voter). A voter that belongs to every
        // quorum then issues the barrier. It needs no confirmation, because nothing can have been committed without it.
        let has_demoted_leader = self.leader.is_some_and(|id| !self.configuration.votes(id));
        let may_issue_barrier = (self.is_leaderless_voter() || has_demoted_leader)
            && self.configuration.is_in_every_quorum(self.node);
        let has_unchecked_removal_notice = self
            .lifecycle
            .removal_notices()
            .is_some_and(RemovalNotices::needs_log_scan);
        let may_lead_without_state = self.cannot_apply() && self.may_lead();
        let is_needed = is_leader
            || has_unchecked_removal_notice
            || may_lead_without_state
            || self.must_scan_before_acknowledging()
            || may_issue_barrier;
        // The scan reads all unapplied entries, so they must all be readable. `unreadable` is the last index whose read has failed.
        let can_scan = self.log.unreadable() <= self.log.applied();
        if !is_needed || !can_scan {
            return;
        }
        if let Err(error) = self.log.scan_for_conf_changes(source) {
            self.on_read_error(&error, self.log.applied().next());
            return;
        }
        self.update_is_leaving();
        self.maybe_commit(); // a leader's commits have waited for the scan
    }

    /// Runs the leader's timers: the quorum check once per election timeout, and the heartbeats. The leader also steps down if its
    /// disk is stuck, which means that a log write has been pending for too long.
    pub(super) fn on_leader_tick(&mut self) {
        self.election.leaderless_ticks = 0;
        self.quiescence.idle_ticks = self.quiescence.idle_ticks.saturating_add(1);
        self.election.elapsed += 1;
        if self.election.elapsed >= self.limits.election_ticks {
            self.election.elapsed = 0;
            let lacks_quorum = self.needs_quorum_check() && !self.check_quorum_active();
            // A recovery has no quorum to check. It needs every survivor instead.
            let steps_down = if self.is_recovering() {
                self.has_silent_survivor()
            } else {
                lacks_quorum
            };
            if steps_down {
                self.become_follower(self.hard_state.term, None); // thesis §6.2
                return;
            }
            if let Role::Leader(leader) = &mut self.role {
                leader.transferee = None; // the transfer has timed out (thesis §3.10)
            }
        }
        if self.has_stuck_disk() {
            self.become_follower(self.hard_state.term, None);
            return;
        }
        // After a quorum recovery, commits wait until the read lease of any former leader has ended.
        let was_waiting_for_lease_end = self.awaits_lease_end();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.ticks += 1;
        if leader.ticks.is_multiple_of(WITNESS_DELAY_TICKS) {
            // The older sample advances, so witnesses may now be sent entries that have waited for a lagging voter.
            leader.recent_last_indexes = [leader.recent_last_indexes[1], self.log.last()];
            leader.schedule_entries(&self.configuration.witnesses);
        }
        leader.heartbeat_elapsed += 1;
        if leader.heartbeat_elapsed >= self.limits.heartbeat_ticks {
            leader.heartbeat_elapsed = 0;
            let is_skipped = leader.try_skip_heartbeats(self.log.last(), &self.limits);
            if self.maybe_quiesce() {
                return;
            }
            if !is_skipped {
                self.send_heartbeats();
            }
        }
        if was_waiting_for_lease_end {
            self.maybe_commit(); // the lease may have just ended, and no other input may come to trigger the commit
        }
        // The periodic work of the extensions.
        self.prune_term_marks();
        self.record_incarnations();
        self.maybe_leave_joint();
        self.advance_recovery();
        self.transfer_if_unable_to_apply();
    }

    /// Whether this leader commits with the survivors of a quorum recovery, in place of a quorum.
    ///
    /// The leader removes the other members one by one. The result turns false as soon as the survivors are a quorum of the members
    /// that are left (`recovery_commit_limit` is then `None`). Check-quorum must apply again from then on. A leader that lost a survivor
    /// would otherwise never step down, and would prevent another recovery.
    pub(super) fn is_recovering(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let survivors = leader.survivors.as_ref();
        survivors.is_some_and(|survivors| self.recovery_commit_limit(survivors).is_some())
    }

    /// Whether check-quorum applies. Even if the settings disable it, it applies while a configuration change is pending. Without
    /// that rule, this could happen:
    ///
    /// 1. An earlier leader has committed that change, and the voters that it removes are deleted.
    /// 2. This leader waits for those voters forever, and its heartbeats prevent an election.
    fn needs_quorum_check(&self) -> bool {
        self.limits.check_quorum || self.pending_configuration().is_some()
    }

    /// Returns whether a quorum has responded since the last check, and starts the next period (thesis §6.2).
    ///
    /// A voter's responses do not count if a pending change takes its vote away, and it has also declined this leader's snapshot.
    /// Its node may then have replaced the replica with an empty one already. An empty replica responds, but acknowledges no entries.
    fn check_quorum_active(&mut self) -> bool {
        let pending = self.pending_configuration();
        let is_losing_vote = |id| pending.as_ref().is_some_and(|(_, next)| !next.votes(id));
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        let node = self.node;
        // The check is tallied like an election: an active member votes `Some(true)`, and any other member `Some(false)`.
        let is_active = |id| {
            let peer = leader.peers.get(&id);
            let counted = peer.filter(|peer| !(peer.has_declined_snapshot && is_losing_vote(id)));
            Some(id == node || counted.is_some_and(|peer| peer.recent_active))
        };
        let has_quorum = joint_vote(self.configuration.halves(), is_active) == VoteResult::Won;
        for (_, peer) in &mut leader.peers {
            peer.recent_active = false;
        }
        has_quorum
    }

    /// Sends a round of heartbeats. Each commit index is capped at the peer's match index, beyond which the logs may differ.
    pub(super) fn send_heartbeats(&mut self) {
        let commit = self.log.commit();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let read_round = leader.reads.next_round();
        if self.limits.reads != ReadMode::Index {
            // A read lease is measured from the time at which its heartbeat round was sent.
            leader
                .reads
                .note_time(self.driver.now, self.limits.election_ticks);
        }
        let mut peers = std::mem::take(&mut leader.peers); // moved out for the loop, because `send` borrows all of `self`
        for (&to, peer) in &mut peers {
            let commit = commit.min(peer.matched);
            peer.on_commit_sent(commit);
            self.send(to, Rpc::Heartbeat { commit, read_round });
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.peers = peers;
        }
    }

    /// Records that the peer is alive, and counts its response for the pending reads.
    pub(super) fn on_heartbeat_response(&mut self, from: NodeId, read_round: u64) {
        if self.is_quiesced() {
            return; // a late response: the peer gets a new heartbeat when the group wakes
        }
        let last = self.log.last();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        peer.on_response(leader.ticks); // marks the peer as active
        peer.on_heartbeat_response(last);
        // A heartbeat round closes once a quorum has responded. A voter that responds to an open round is thus among the fastest.
        if leader.reads.counts_for_oldest_round(read_round) && self.configuration.votes(from) {
            leader.fastest_voter = Some(from);
        }
        leader.reads.on_heartbeat_response(from, read_round);
        self.advance_reads();
    }
}
