//! An idle group rests: its leader falls silent for some time, and says so before.
//!
//! ```text
//! leader     a heartbeat is due, nothing is under way, all peers have all and answer ── Rest ──▶ no heartbeats
//! follower   ◀── Rest ── does not count how long it hears nothing
//! both       until the time is over, or a request, a message or evidence comes: then as ever
//! ```
//! Else thousands of groups that nobody uses would send ten heartbeats a second each, and a node would do little else.
//! Nothing rests but clocks: who is asked for a vote, or for anything else, answers as ever. So no rule of safety depends on
//! a rest, and leases, which live on heartbeats, allow none.
//!
//! Who wakes wakes its leader as well. Else: 1. a removed member comes back, does not know the leader, and asks the others for
//! their votes; 2. they refuse, and count from then on; 3. they hear nothing, and elect one of them, though nothing is wrong.
//!
//! A rest lasts for hours, so the liveness of nodes stands in for the heartbeats:
//! - The leader's node dies, restarts or is cut off: the connection ends, and the transport tells at both ends
//!   ([`Input::PeerDown`]). A `Rest` that arrives after this evidence is refused.
//! - A leadership ends, but not the node's connections: the leader sends each peer one wake-up call. It does so when it steps down,
//!   when its replica is deleted, and when it removes that peer. Each replica of a node whose log fails does so too.
//! - A node loses its power: the transport tells within seconds (its `silence_timeout`). Until then the node counts as there, also
//!   where a change of the membership depends on it; in a group that does not rest it counts for an election timeout only.
//!   A group with a request does not wait for the transport (`quiescence.rs`).
//! - A voter was away before the rest, for an election timeout at least, and comes back: it hears nothing, and asks for votes.
//!   A wiped one may know no present member, so the leader also wakes when its node connects.
//! - The `Rest` is lost: the follower hears nothing, and asks the others whether it should campaign. That wakes the leader.
//! - A process hangs while its connections live: the first request wakes its replica, and so does the end of the rest.
//!
//! A wake-up call is not repeated. It arrives behind the last `Rest`, or else the connection ends: a full queue of the transport
//! and a full inbox of a shard both keep it.
//!
//! # The election timer
//!
//! The election timer of a quiesced follower.
//!
//! A quiesced follower counts no ticks, so its node counts the silence of the leader's node instead (`shard/silence.rs`).
//! That count wakes no group: a pause of a few seconds causes elections only in the groups that have requests. A follower that
//! wakes under a silent leader does not wait for another election timeout.
//!
//! The evidence leads to a pre-vote, as the end of a connection does. A voter whose node still hears the leader ignores it.

use crate::raft::effects::Input;
use crate::raft::message::{Envelope, Message};
use crate::raft::progress::{Progress, ProgressState};
use crate::raft::quorum::{VoteResult, joint_vote};
use crate::raft::read_index::ReadMode;
use crate::raft::rpc::Rpc;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

/// The longest that somebody rests by the word of another one.
const MOST_TICKS: u32 = 1 << 20;

/// The state of a replica's quiescence.
#[derive(Debug, Default)]
pub(in crate::raft) struct Quiescence {
    /// Ticks until the quiescence ends by itself. It is 0 while the replica is awake.
    pub remaining_ticks: u32,
    /// The leader whose last message quiesced this follower. The election timer has not counted the time since.
    pub leader: Option<NodeId>,
    /// Ticks that a leader has had without a request or a message.
    pub idle_ticks: u32,
}

impl Group {
    /// For how many ticks nothing happens here if nothing comes but these: they need not be told.
    pub fn rest(&self) -> u32 {
        if self.has_own_business() {
            0
        } else {
            self.quiescence.remaining_ticks
        }
    }

    /// Whether the replica expects no heartbeats, or sends none.
    pub fn is_resting(&self) -> bool {
        self.quiescence.remaining_ticks > 0
    }

    /// Of the ticks of [`Self::rest`] so many are left. The others have passed for the leader too; who was there when they began
    /// has been silent because it was told to.
    pub fn go_on_resting(&mut self, left: u32) {
        let passed = self.quiescence.remaining_ticks.saturating_sub(left);
        self.quiescence.remaining_ticks -= passed;
        if let Role::Leader(leader) = &mut self.role {
            leader.ticks += u64::from(passed);
            for (_, peer) in &mut leader.peers {
                peer.on_rested(passed);
            }
        }
    }

    /// Gives back the room of empty queues: a resting replica needs none.
    pub(crate) fn shrink_queues(&mut self) {
        self.writes.pending.shrink_to_fit();
        self.log.shrink_queues();
        if let Role::Leader(leader) = &mut self.role {
            leader.shrink_queues();
        }
    }

    /// Whether it counts ticks for something else than its leader.
    fn has_own_business(&self) -> bool {
        !self.writes.pending.is_empty()
            || self.election.promise_elapsed < self.limits.election_ticks
            || self.lifecycle.pursuit().is_some()
            || self.has_news_of_format()
            || self.disowned_by().is_some()
            || self.history.is_busy()
            || self.log.applying() < self.log.commit()
    }

    /// Something comes: unless it belongs to what is done already, the group has work again.
    pub(in crate::raft) fn wake_for(&mut self, input: &Input) {
        let is_quiet = match input {
            Input::Tick
            | Input::Time(_)
            | Input::Durable(_)
            | Input::Applied(_)
            | Input::Compact(_) => true,
            Input::Message(envelope) => matches!(
                envelope.message,
                Message::HeartbeatResponse { .. } | Message::Rest { .. }
            ),
            // A follower only has to know of its leader's end.
            Input::PeerDown(node) => {
                !matches!(self.role, Role::Leader(_)) && self.leader != Some(*node)
            }
            _ => false,
        };
        if !is_quiet {
            let leader = self.leader.filter(|&leader| !is_from(leader, input));
            self.wake(leader);
        }
    }

    /// Ends a rest, and that of a leader that does not know the cause.
    pub(in crate::raft) fn wake(&mut self, unaware: Option<NodeId>) {
        self.quiescence.idle_ticks = 0;
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.on_work();
        }
        if std::mem::take(&mut self.quiescence.remaining_ticks) > 0
            && let Some(leader) = unaware.filter(|&leader| leader != self.node)
        {
            self.send(leader, Rpc::WakeUp); // a member gets no answer, but for a heartbeat
        }
    }

    /// Whether this leader takes the node for absent.
    pub(crate) fn misses(&self, node: NodeId) -> bool {
        self.progress()
            .any(|(id, peer)| id == node && peer.is_away())
    }

    /// The node of an absent peer has connected: the leader sends heartbeats until its replica responds.
    pub(crate) fn on_peer_up(&mut self, node: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&node)
        {
            peer.on_reconnected();
            self.wake(None);
        }
    }

    /// This node serves nothing any more, though its connections live. Its followers have to look for another leader,
    /// and its leader must not count on it for the rest of a rest.
    pub fn last_call(&self) -> Vec<Envelope> {
        let mut others = self.configuration.all();
        others.extend(self.unsent_calls().map(|call| call.to)); // it may just have removed them
        others.remove(&self.node);
        others
            .into_iter()
            .map(|peer| self.envelope(peer, self.term(), Rpc::WakeUp))
            .collect()
    }

    /// The wake-up calls of a replica that is being deleted.
    pub(crate) fn calls_at_deletion(&mut self) -> Vec<Envelope> {
        self.wake_peers(|_, _| true);
        self.unsent_calls().cloned().collect()
    }

    fn unsent_calls(&self) -> impl Iterator<Item = &Envelope> {
        let unsent = self.effects.iter().flat_map(|effects| &effects.send);
        unsent.filter(|envelope| envelope.message.is_wake_up_call())
    }

    /// A leader wakes the peers that it is about to forget: it sends them nothing more.
    pub(in crate::raft) fn wake_removed(&mut self) {
        self.wake_peers(|group, id| !group.configuration.contains(id));
    }

    pub(in crate::raft) fn wake_peers(&mut self, is_meant: impl Fn(&Self, NodeId) -> bool) {
        let peers = self.progress().map(|(id, _)| id);
        let may_sleep = |id: &NodeId| self.limits.rest_ticks > 0 && is_meant(self, *id);
        for peer in peers.filter(may_sleep).collect::<Vec<_>>() {
            self.send(peer, Rpc::WakeUp);
        }
    }

    /// A leader whose heartbeats are due falls silent instead, if it can. Returns whether it does.
    pub(in crate::raft) fn maybe_rest(&mut self) -> bool {
        if !self.may_rest() {
            return false;
        }
        let (commit, ticks) = (self.log.commit(), self.limits.rest_ticks.min(MOST_TICKS));
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        for (_, peer) in &mut leader.peers {
            peer.recent_active = false; // asked anew after the rest
        }
        let peers = leader.peers.iter().filter(|(_, peer)| !peer.is_cut_off());
        let peers: Vec<NodeId> = peers.map(|(&id, _)| id).collect();
        self.election.elapsed = 0;
        self.quiescence.remaining_ticks = ticks - ticks / 4; // the others may count faster
        for to in peers {
            self.send(to, Rpc::Quiesce { commit, ticks });
        }
        true
    }

    fn may_rest(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let last = self.log.last();
        let is_settled = self.limits.rest_ticks > 0
            && self.limits.reads == ReadMode::Index
            && self.log.applied() == last
            && !self.has_own_business()
            && !self.configuration.is_joint()
            && self.configuration.votes(self.node)
            && self.has_met_all()
            && !self.is_stateless();
        let has_nothing_to_do =
            leader.transferee.is_none() && leader.survivors.is_none() && !leader.is_leaving;
        if !is_settled || !has_nothing_to_do {
            return false;
        }
        let answers = |id: NodeId, peer: &Progress| {
            peer.has_all(last) && leader.reads.is_settled_with(id) && !peer.is_cut_off()
        };
        // A voter that is away wakes the others when it is back: it hears nothing, and asks for their votes. But it may only have
        // missed a message, and be there: then it answers a heartbeat.
        let is_calm = self.quiescence.idle_ticks >= self.limits.election_ticks;
        let is_away =
            |id, peer: &Progress| is_calm && peer.is_away() && self.configuration.may_lead(id);
        let rests = |(&id, peer)| answers(id, peer) || is_away(id, peer);
        let speaks =
            |id| Some(id == self.node || leader.peers.get(&id).is_some_and(|p| answers(id, p)));
        leader.peers.iter().all(rests)
            && joint_vote(self.configuration.halves(), speaks) == VoteResult::Won
    }

    /// The leader will be silent, for a shorter time than it says. Who does not have all that it thinks says so, which wakes it.
    pub(in crate::raft) fn on_rest(&mut self, from: NodeId, commit: Index, ticks: u32) {
        // Else: 1. the leader's node dies; 2. the evidence overtakes its last message; 3. no more evidence comes.
        let is_doubted = self.leader != Some(from) || self.election.is_leader_down;
        // Newer entries have overtaken it. One may have removed this replica, which no leader would wake again.
        let is_stale = commit < self.log.last();
        self.quiescence.remaining_ticks = 0;
        if !self.follow(from) {
            return;
        }
        let end = self.trusted_end();
        self.log.commit_to(commit.min(end));
        if self.log.is_state_missing() && !self.log.is_halted() {
            self.ask_for_state(from);
        } else if commit > end {
            let last = self.log.commit();
            self.accept_up_to(from, last);
        } else if is_doubted || is_stale {
            self.send(from, Rpc::WakeUp);
        } else {
            self.quiescence.remaining_ticks = ticks.max(self.limits.rest_ticks).min(MOST_TICKS);
            self.quiescence.leader = Some(from);
        }
    }
}

/// Whether it is a word from this leader, or of its end.
fn is_from(leader: NodeId, input: &Input) -> bool {
    match input {
        Input::Message(envelope) => envelope.from == leader && !envelope.message.is_wake_up_call(),
        Input::PeerDown(_) => true,
        _ => false,
    }
}

impl Progress {
    /// Whether it holds the log up to `last`, answers, and lacks nothing.
    fn has_all(&self, last: Index) -> bool {
        self.state == ProgressState::Replicate
            && self.matched == last
            && self.recent_active
            && self.state_missing.is_none()
    }
}

impl Group {
    /// Acts on the nodes that have been silent for an election timeout, if the replica is awake or this input wakes it.
    pub(crate) fn heed_silence(&mut self, silent: &[NodeId], input: &Input) {
        let Some(leader) = self
            .quiescence
            .leader
            .filter(|leader| silent.contains(leader))
        else {
            return;
        };
        let is_asked_to_vote = match input {
            Input::Message(envelope) if envelope.from == leader => return,
            Input::Message(envelope) => envelope.term > self.term(),
            _ => false,
        };
        self.wake_for(input);
        if self.is_resting() || !self.limits.pre_vote || self.limits.reads != ReadMode::Index {
            return;
        }
        // A replica whose own timer has expired asks again, because the others ignored it then.
        self.quiescence.leader = None;
        self.election.is_leader_down = self.leader.is_some();
        self.election.elapsed = 0;
        self.election.timeout = self.grace_after(leader);
        if is_asked_to_vote {
            self.election.timeout += 1; // a campaign within this tick would split the votes
        } else if self.election.timeout == 1 {
            self.on_election_timeout();
            self.election.timeout = 1; // the other nodes may have heard the leader a moment longer
        } else {
            self.wake_voters(leader);
        }
    }

    /// Another voter has the first turn, and may still be quiesced.
    fn wake_voters(&mut self, leader: NodeId) {
        for peer in self.configuration.all() {
            if peer != self.node && peer != leader && self.configuration.may_lead(peer) {
                self.send(peer, Rpc::WakeUp);
            }
        }
    }
}
