//! What a leader does besides replicating: heartbeats, staying leader only while it is one, handing
//! over, following its own configuration.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use litemap::LiteMap;

use super::effects::{Refusal, Source};
use super::extensions::joining::Round;
use super::extensions::removal::Farewell;
use super::message::JoinRequest;
use super::progress::{Progress, Wanted};
use super::quorum::{VoteResult, joint_vote};
use super::read_index::{ReadMode, ReadRounds};
use super::rpc::Rpc;
use super::{Group, Limits, OnRemoval, Role};
use crate::block::EntryKind;
use crate::small_queue::SmallQueue;
use crate::types::{Index, NodeId};

/// For so many ticks the witnesses wait for a voter with data that is late, and for twice as many at most.
pub(super) const WITNESS_PATIENCE: u64 = 2;

/// What only a leader has.
#[derive(Debug)]
pub struct Leader {
    /// Every other member, learners and witnesses included.
    pub(super) peers: LiteMap<NodeId, Progress>,
    pub(super) reads: ReadRounds,
    /// Ticks since it was elected.
    pub(super) ticks: u64,
    /// The incarnations of peers that the configuration lacks yet.
    pub(super) met: LiteMap<NodeId, u64>,
    /// Where the log ended, at most twice [`WITNESS_PATIENCE`] and at least once ago.
    pub(super) past_ends: [Index; 2],
    /// Nodes that want a vote.
    pub(super) rounds: BTreeMap<NodeId, Round>,
    /// The request of a wiped node whose former incarnation is being removed.
    pub(super) returning: Option<Box<JoinRequest>>,
    /// At least the index of every configuration change in the log that is not applied.
    pub(super) pending_conf_change: Index,
    /// Who is left of a group that has lost its quorum, until the others are removed.
    pub(super) survivors: Option<BTreeSet<NodeId>>,
    /// Whom leadership is being handed to.
    pub(super) transferee: Option<NodeId>,
    /// The transferee, if it has asked for the place, which is its own.
    pub(super) claimant: Option<NodeId>,
    /// The voter that was offered the leadership, and may ask for it.
    pub(super) offered: Option<NodeId>,
    /// A change that takes our vote is logged: nothing may come behind it. Else: 1. we commit and
    /// apply it with more entries behind it, and step down; 2. those who stay do not know that it is
    /// committed and need our vote; 3. we refuse it, because our log is longer: the group is dead. The
    /// same when it was logged by an earlier leader: then only the empty entry of our term is behind.
    pub(super) is_leaving: bool,
    /// The transferee has everything: tell it to campaign after the appends.
    pub(super) timeout_now_due: bool,
    /// Somebody was told to campaign in this term, whatever became of it.
    pub(super) timeout_now_sent: bool,
    /// The voter that was the first to acknowledge the last entry or read round.
    pub(super) fastest: Option<NodeId>,
    /// The follower that this turn's quorum does without: see [`super::extensions::spare_follower`].
    pub(super) spare: Option<NodeId>,
    heartbeat_elapsed: u32,
    /// Where the log ended when heartbeats were last due.
    last_at_heartbeat: Index,
    /// Ticks of heartbeats in a row that appends have stood in for.
    spared_ticks: u32,
    /// Last index and bytes of proposals that are not applied yet.
    room: SmallQueue<(Index, usize)>,
    room_bytes: usize,
    room_taken: usize,
}

impl Leader {
    /// Takes `bytes` of the group's limit, after giving back what was applied. An empty limit takes
    /// any proposal, so that one larger than the limit is not stuck for ever; and an empty proposal
    /// is never refused, so that a joint configuration can always be left.
    pub(super) fn take_room(
        &mut self,
        applied: Index,
        bytes: usize,
        limit: usize,
    ) -> Result<(), Refusal> {
        self.give_back_room(applied);
        if self.room_bytes > 0 && bytes > 0 && self.room_bytes + bytes > limit {
            return Err(Refusal::Busy);
        }
        self.room_bytes += bytes;
        self.room_taken = bytes;
        Ok(())
    }

    /// Proposals up to `applied` are done.
    pub(super) fn give_back_room(&mut self, applied: Index) {
        while let Some(&(_, bytes)) = self.room.front().filter(|r| r.0 <= applied) {
            self.room.pop_front();
            self.room_bytes -= bytes;
        }
    }

    /// Bytes of proposals that are not applied yet.
    pub(super) fn room_bytes(&self) -> usize {
        self.room_bytes
    }

    /// The bytes just taken belong to the entry at `index`.
    pub(super) fn note_room(&mut self, index: Index) {
        let bytes = std::mem::take(&mut self.room_taken);
        self.room.push_back((index, bytes));
    }

    /// These peers may be sent more entries than before.
    pub(super) fn want_entries(&mut self, peers: &BTreeSet<NodeId>) {
        for id in peers {
            if let Some(peer) = self.peers.get_mut(id) {
                peer.want(Wanted::Entries);
            }
        }
    }

    /// Heartbeats are due. Returns whether new entries have gone to all peers since the last time, and say as much. They
    /// stand in for a quarter of an election timeout at most: appends may wait behind other data, and their answers for
    /// a disk. Reads and leases need the echoes.
    fn spares_heartbeats(&mut self, last: Index, limits: &Limits) -> bool {
        let has_grown = std::mem::replace(&mut self.last_at_heartbeat, last) < last;
        let ticks = std::mem::take(&mut self.spared_ticks) + limits.heartbeat_ticks;
        let is_spared = has_grown
            && ticks <= limits.election_ticks / 4
            && limits.reads == ReadMode::Index
            && !self.reads.is_open()
            && self
                .peers
                .values()
                .all(|peer| peer.next > last && !peer.is_paused());
        if is_spared {
            self.spared_ticks = ticks;
        }
        is_spared
    }

    /// Gives back the room of empty queues.
    pub(super) fn shrink_queues(&mut self) {
        self.room.shrink_to_fit();
        self.reads.shrink_queues();
        for (_, peer) in &mut self.peers {
            peer.shrink_queues();
        }
    }

    /// Every peer is to be told something.
    pub(super) fn want_all(&mut self, wanted: Wanted) {
        for (_, peer) in &mut self.peers {
            peer.want(wanted);
        }
    }
}

impl Group {
    pub(super) fn become_leader(&mut self) {
        self.take_office();
        self.mark_term();
    }

    /// Won: assume nothing of the peers, and append an empty entry, since entries of earlier terms
    /// commit only under one of ours (Raft §5.4.2).
    pub(super) fn take_office(&mut self) {
        let last = self.log.last();
        let peers = self.configuration.all().into_iter();
        let peers = peers.filter(|&id| id != self.node);
        let peers: Vec<NodeId> = peers.collect();
        let mut progress = LiteMap::with_capacity(peers.len());
        for id in peers {
            progress.insert(
                id,
                Progress::new(last).in_configuration(self.membership.index),
            );
        }
        let mut leader = Leader {
            peers: progress,
            reads: ReadRounds::default(),
            ticks: 0,
            met: LiteMap::new(),
            past_ends: [Index::ZERO; 2],
            rounds: BTreeMap::new(),
            returning: None,
            // There may be a change anywhere in the log: wait until all of it is applied, and the empty
            // entry of our own term, without which an earlier leader's change could still win.
            pending_conf_change: last.next(),
            survivors: None,
            transferee: None,
            claimant: None,
            offered: None,
            is_leaving: false,
            timeout_now_due: false,
            timeout_now_sent: false,
            fastest: None,
            spare: None,
            heartbeat_elapsed: 0,
            last_at_heartbeat: last,
            spared_ticks: 0,
            room: SmallQueue::default(),
            room_bytes: 0,
            room_taken: 0,
        };
        leader.want_all(Wanted::Append);
        let term = self.hard_state.term;
        self.log.stage(term, EntryKind::Noop, Bytes::new());
        self.role = Role::Leader(Box::new(leader));
        self.note_own_leave();
        self.election.is_first_candidate = false;
        self.forget_hand_over();
        self.reset_election_timer();
        self.set_leader(Some(self.node));
    }

    fn note_own_leave(&mut self) {
        let next = self.pending_configuration();
        let loses_vote = next.is_some_and(|(_, next)| !next.votes(self.node));
        if let Role::Leader(leader) = &mut self.role {
            leader.is_leaving = loses_vote && self.limits.on_removal == OnRemoval::StepDown;
        }
    }

    /// A leader must know of the changes in its log, also of those that were there when its process
    /// started: before, it takes no proposal, and with witnesses it commits nothing. So must a replica
    /// that is told to go; one that stands in without its state, which applies nothing; and a voter without
    /// a leader that may have to name a barrier by itself (`barrier.rs`).
    pub(super) fn learn_kinds(&mut self, source: &mut dyn Source) {
        let is_leader = matches!(self.role, Role::Leader(_));
        let may_be_asked = self.is_leaderless_voter() && self.configuration.needs(self.node);
        let is_told_to_go = self.lifecycle.farewell().is_some_and(Farewell::needs_kinds);
        let stands_in = self.is_stateless() && self.may_lead();
        let is_needed = is_leader || is_told_to_go || stands_in || may_be_asked;
        let is_readable = self.log.unreadable() <= self.log.applied();
        if !is_needed || !is_readable || !self.log.has_unknown_kinds() {
            return;
        }
        if let Err(error) = self.log.learn_kinds(source) {
            self.on_read_error(&error, self.log.applied().next());
            return;
        }
        self.note_own_leave();
        self.maybe_commit();
    }

    pub(super) fn on_leader_tick(&mut self) {
        self.election.leaderless_ticks = 0;
        self.quiescence.idle_ticks = self.quiescence.idle_ticks.saturating_add(1);
        self.election.elapsed += 1;
        if self.election.elapsed >= self.limits.election_ticks {
            self.election.elapsed = 0;
            let lacks_quorum = self.checks_quorum() && !self.has_live_quorum();
            let steps_down = if self.is_recovering() {
                self.has_lost_survivor()
            } else {
                lacks_quorum
            };
            if steps_down {
                self.become_follower(self.hard_state.term, None); // thesis §6.2
                return;
            }
            if let Role::Leader(leader) = &mut self.role {
                leader.transferee = None; // it took too long: go on leading (thesis §3.10)
            }
        }
        if self.has_stuck_disk() {
            self.become_follower(self.hard_state.term, None);
            return;
        }
        let has_waited = self.awaits_lease_end();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.ticks += 1;
        if leader.ticks.is_multiple_of(WITNESS_PATIENCE) {
            leader.past_ends = [leader.past_ends[1], self.log.last()];
            leader.want_entries(&self.configuration.witnesses);
        }
        leader.heartbeat_elapsed += 1;
        if leader.heartbeat_elapsed >= self.limits.heartbeat_ticks {
            leader.heartbeat_elapsed = 0;
            let is_spared = leader.spares_heartbeats(self.log.last(), &self.limits);
            if self.maybe_rest() {
                return;
            }
            if !is_spared {
                self.send_heartbeats();
            }
        }
        if has_waited {
            self.maybe_commit(); // no further write or response may follow
        }
        self.prune_lineage();
        self.admit_members();
        self.maybe_leave_joint();
        self.shrink();
        self.give_way();
    }

    /// Whether it leads only survivors, without a quorum. Where they have become one it has to have their word as any leader:
    /// if one of them is lost as well, nobody else could ask for another recovery.
    pub(super) fn is_recovering(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let survivors = leader.survivors.as_ref();
        survivors.is_some_and(|survivors| self.last_decided_alone(survivors).is_some())
    }

    /// A leader with a pending change always checks its quorum. Otherwise: 1. an earlier leader has committed that change;
    /// 2. the voters that it removes are deleted; 3. this leader needs them for ever, and its heartbeats prevent an election.
    fn checks_quorum(&self) -> bool {
        self.limits.check_quorum || self.pending_configuration().is_some()
    }

    /// Whether a quorum spoke since the last time we asked.
    ///
    /// A voter that a pending change removes does not count once it has declined this leader's state. It may have been deleted
    /// by that change and be joining again, so it responds for ever and acknowledges nothing.
    fn has_live_quorum(&mut self) -> bool {
        let next = self.pending_configuration();
        let is_leaving = |id| next.as_ref().is_some_and(|(_, next)| !next.votes(id));
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        let node = self.node;
        let active = |id| {
            let peer = leader.peers.get(&id);
            let peer = peer.filter(|peer| !(peer.has_declined && is_leaving(id)));
            Some(id == node || peer.is_some_and(|p| p.recent_active))
        };
        let live = joint_vote(self.configuration.halves(), active) == VoteResult::Won;
        for (_, peer) in &mut leader.peers {
            peer.recent_active = false;
        }
        live
    }

    /// Each names at most what its receiver is known to hold.
    pub(super) fn send_heartbeats(&mut self) {
        let commit = self.log.commit();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let read_round = leader.reads.next_round();
        if self.limits.reads != ReadMode::Index {
            leader
                .reads
                .note_time(self.driver.now, self.limits.election_ticks);
        }
        let mut peers = std::mem::take(&mut leader.peers);
        for (&to, peer) in &mut peers {
            let commit = commit.min(peer.matched);
            peer.on_commit_sent(commit);
            self.send(to, Rpc::Heartbeat { commit, read_round });
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.peers = peers;
        }
    }

    pub(super) fn on_heartbeat_response(&mut self, from: NodeId, read_round: u64) {
        if self.is_resting() {
            return; // a late echo: the peer is asked anew after the rest
        }
        let last = self.log.last();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        peer.on_word(leader.ticks);
        peer.on_heartbeat_response(last);
        if leader.reads.awaits(read_round) && self.configuration.votes(from) {
            leader.fastest = Some(from);
        }
        leader.reads.on_echo(from, read_round);
        self.advance_reads();
    }
}
