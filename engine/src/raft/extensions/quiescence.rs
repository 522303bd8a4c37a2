//! Quiescence: an idle group stops its heartbeats and its election timers.
//!
//! Thousands of idle groups would otherwise send ten heartbeats a second each, which would take most of a node's time.
//!
//! 1. A heartbeat is due, no work is pending, and all peers have the whole log. The leader sends `Quiesce` and stops its
//!    heartbeats.
//! 2. A follower with the same last entry suspends its election timer. Any other follower responds, which wakes the leader.
//! 3. A replica wakes at a request or a message, or when it loses the connection to its leader or follower. One replica wakes
//!    another with a `WakeUp` message. Without any such event, the quiescence times out after some hours.
//!
//! `Limits::rest_ticks` is the length of a quiescence, and 0 disables it. The public API says "rest" for quiescence, so the `Quiesce`
//! that this module sends as an [`Rpc`] arrives as the [`Message`] variant `Rest`.
//!
//! Only timers are suspended: a quiesced replica handles a vote request or any other message as usual. No safety rule therefore
//! depends on quiescence. A leader that uses read leases never quiesces, because heartbeats renew its lease.
//!
//! # When the leader dies
//!
//! A quiesced follower expects no heartbeats, so it relies on the transport, which monitors each node once for all groups. The
//! transport reports [`Input::PeerDown`] at once if the connection closes, and within seconds after a power loss or a partition.
//!
//! The follower then wakes, and does not wait for an election timeout. The remaining voters begin a pre-vote one after the other,
//! so that votes do not split. The group id selects this **failover order** (`Group::failover_delay_ticks`). A voter that still has
//! contact with the leader ignores the pre-vote, so one broken link deposes no leader.
//!
//! A client's request may wake a follower before the transport has noticed the failure. That follower begins the failover too, if
//! the leader's node is **silent**: it has sent nothing for an election timeout (`shard/peer_silence.rs`). Silence alone wakes no
//! group, so a short pause of a node causes elections only in groups that have requests.
//!
//! # Other failures
//!
//! | Failure | Reaction |
//! |---|---|
//! | A leader steps down, is deleted, or removes a peer. | The leader sends a `WakeUp` to each affected peer. |
//! | A node's log fails while its connections stay open. | Each of the node's replicas sends a `WakeUp` to its peers. |
//! | A follower's node fails. | `PeerDown` wakes the leader. Until then, membership changes assume that the node is up. |
//! | A voter returns after the group has quiesced without it. | The leader wakes at its pre-vote, or when its node connects. |
//! | A `Quiesce` message is lost. | That follower's election timer expires, and its pre-vote wakes the leader. |
//! | A process hangs while its connections stay open. | A replica wakes at its next request, or when the quiescence times out. |
//!
//! A `WakeUp` is not repeated, because it cannot be lost unnoticed. The transport's queue and the receiver's inbox both accept it even
//! when they are full. It therefore arrives after the last `Quiesce`, unless the connection closes, which also wakes the follower.

use crate::raft::effects::Input;
use crate::raft::message::{Envelope, Message};
use crate::raft::progress::{Progress, ProgressState};
use crate::raft::quorum::{VoteResult, joint_vote};
use crate::raft::read_index::ReadMode;
use crate::raft::rpc::Rpc;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

/// The upper bound for a quiescence period, which limits what a leader can request.
const MAX_QUIESCENCE_TICKS: u32 = 1 << 20;

/// The election timeout that expires at the next tick. It is the delay of the first voter in the failover order.
const NEXT_TICK: u32 = 1;

/// The state of a replica's quiescence.
#[derive(Debug, Default)]
pub(in crate::raft) struct Quiescence {
    /// Ticks until the quiescence ends by itself. It is 0 while the replica is awake.
    pub remaining_ticks: u32,
    /// The leader that has quiesced this follower. The field stays set after the follower wakes, so that `check_leader_silence` can
    /// still watch that leader's node. It is cleared when that leader sends another message, or when the election timer restarts.
    pub leader: Option<NodeId>,
    /// On a leader, the ticks since the last input that wakes a replica, such as a client's request.
    pub idle_ticks: u32,
}

impl Group {
    /// Returns the number of ticks for which the replica stays quiesced if no other input arrives.
    ///
    /// The caller may skip these ticks, and report them with [`Self::advance_quiescence`]. The result is 0 if the replica needs each
    /// tick.
    pub(crate) fn skippable_ticks(&self) -> u32 {
        if self.needs_ticks() {
            0
        } else {
            self.quiescence.remaining_ticks
        }
    }

    /// Whether the replica is quiesced: a leader then sends no heartbeats, and a follower expects none.
    pub(crate) fn is_quiesced(&self) -> bool {
        self.quiescence.remaining_ticks > 0
    }

    /// Records the ticks that the caller has skipped. `ticks_left` is the result of `skippable_ticks` minus those ticks.
    ///
    /// A leader adds the skipped ticks to its tick count. For a reachable peer, they do not count as time without a response.
    pub(crate) fn advance_quiescence(&mut self, ticks_left: u32) {
        let skipped = self.quiescence.remaining_ticks.saturating_sub(ticks_left);
        self.quiescence.remaining_ticks -= skipped;
        if let Role::Leader(leader) = &mut self.role {
            leader.ticks += u64::from(skipped);
            for (_, peer) in &mut leader.peers {
                peer.on_ticks_skipped(skipped);
            }
        }
    }

    /// Frees the unused capacity of the queues, which a quiesced replica does not need.
    pub(crate) fn shrink_queues(&mut self) {
        self.writes.pending.shrink_to_fit();
        self.log.shrink_queues();
        if let Role::Leader(leader) = &mut self.role {
            leader.shrink_queues();
        }
    }

    /// Whether the replica needs ticks for work other than heartbeats and the election timer.
    fn needs_ticks(&self) -> bool {
        // With read leases, a follower promises its leader not to vote for one election timeout. The promise is not stored, so a
        // restarted replica assumes that it has made one. The timer therefore runs after a restart even if leases are disabled.
        let is_promise_timer_running = self.election.promise_elapsed < self.limits.election_ticks;
        !self.writes.pending.is_empty()
            || is_promise_timer_running
            || self.lifecycle.membership_goal().is_some() // a request to join or leave is pending
            || self.must_announce_format() // the group has not recorded which version of commands this node supports
            || self.report_of_other_incarnation().is_some() // a peer reports that this node's disk is not the recorded one
            || self.history.needs_ticks() // a comparison of this log with a peer's is in progress
            || self.log.applying() < self.log.commit() // committed entries are not queued for the state machine yet
    }

    /// Wakes the replica if `input` requires it. Ticks, completions of earlier work, heartbeat responses and `Quiesce` (`Rest`) do not.
    pub(in crate::raft) fn wake_for(&mut self, input: &Input) {
        let stays_quiesced = match input {
            Input::Tick
            | Input::Time(_)
            | Input::Durable(_)
            | Input::Applied(_)
            | Input::Compact(_) => true,
            Input::Message(envelope) => matches!(
                envelope.message,
                Message::HeartbeatResponse { .. } | Message::Rest { .. }
            ),
            // Any lost connection wakes a leader. A follower wakes only if it has lost the connection to its leader.
            Input::PeerDown(node) => {
                !matches!(self.role, Role::Leader(_)) && self.leader != Some(*node)
            }
            _ => false,
        };
        if !stays_quiesced {
            let leader_to_wake = self
                .leader
                .filter(|&leader| should_wake_leader(leader, input));
            self.wake(leader_to_wake);
        }
    }

    /// Ends the quiescence. A replica that was quiesced also sends a `WakeUp` to `leader_to_wake`. Without that message:
    ///
    /// 1. A removed member returns, does not know the leader, and asks the followers for their votes.
    /// 2. The followers wake and refuse, and their election timers run again.
    /// 3. The leader is still quiesced and sends no heartbeats, so the followers replace it although it is healthy.
    pub(in crate::raft) fn wake(&mut self, leader_to_wake: Option<NodeId>) {
        self.quiescence.idle_ticks = 0;
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.on_activity();
        }
        let was_quiesced = std::mem::take(&mut self.quiescence.remaining_ticks) > 0;
        if was_quiesced && let Some(leader) = leader_to_wake.filter(|&leader| leader != self.node) {
            self.send(leader, Rpc::WakeUp); // The leader's next heartbeat serves as the response.
        }
    }

    /// Whether this leader has lost contact with the node, and the node has not connected again.
    pub(crate) fn is_peer_disconnected(&self, node: NodeId) -> bool {
        self.progress()
            .any(|(id, peer)| id == node && peer.is_disconnected())
    }

    /// Wakes the leader when a disconnected peer's node connects. The leader sends heartbeats until that peer responds.
    ///
    /// A voter whose disk was wiped may know no current member, so it could not wake the leader with a pre-vote.
    pub(crate) fn on_peer_up(&mut self, node: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&node)
        {
            peer.on_reconnected();
            self.wake(/* leader_to_wake */ None);
        }
    }

    /// Returns a wake-up message for each peer, for a node that stops serving while its connections stay open.
    ///
    /// Quiesced followers must then elect another leader, and a quiesced leader must stop counting on this node.
    pub(crate) fn wake_ups_before_stop(&self) -> Vec<Envelope> {
        let mut others = self.configuration.all();
        others.extend(self.unsent_wake_ups().map(|envelope| envelope.to)); // These peers may just have been removed.
        others.remove(&self.node);
        others
            .into_iter()
            .map(|peer| self.envelope(peer, self.term(), Rpc::WakeUp))
            .collect()
    }

    /// Returns the wake-up messages that a replica must send before it is deleted: those that it has queued and, on a leader, one for
    /// each peer.
    pub(crate) fn wake_ups_at_deletion(&mut self) -> Vec<Envelope> {
        self.wake_peers(|_, _| true);
        self.unsent_wake_ups().cloned().collect()
    }

    /// Returns the wake-up messages that this replica has queued, and that the caller has not taken yet.
    fn unsent_wake_ups(&self) -> impl Iterator<Item = &Envelope> {
        let unsent = self.effects.iter().flat_map(|effects| &effects.send);
        unsent.filter(|envelope| envelope.message.is_wake_up_call())
    }

    /// Wakes the peers that a configuration change has removed. The leader sends them nothing after this.
    pub(in crate::raft) fn wake_removed_peers(&mut self) {
        self.wake_peers(|group, id| !group.configuration.contains(id));
    }

    /// Sends a `WakeUp` to each of a leader's peers for which `is_selected` holds, if quiescence is enabled.
    pub(in crate::raft) fn wake_peers(&mut self, is_selected: impl Fn(&Self, NodeId) -> bool) {
        let peers = self.progress().map(|(id, _)| id);
        let is_enabled = self.limits.rest_ticks > 0;
        let needs_wake_up = |id: &NodeId| is_enabled && is_selected(self, *id);
        for peer in peers.filter(needs_wake_up).collect::<Vec<_>>() {
            self.send(peer, Rpc::WakeUp);
        }
    }

    /// Quiesces a leader whose heartbeats are due, if the group is idle. Returns whether it did.
    pub(in crate::raft) fn maybe_quiesce(&mut self) -> bool {
        if !self.may_quiesce() {
            return false;
        }
        let commit = self.log.commit();
        let ticks = self.limits.rest_ticks.min(MAX_QUIESCENCE_TICKS);
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        for (_, peer) in &mut leader.peers {
            peer.recent_active = false; // Each peer must respond again after the quiescence.
        }
        let reachable = leader.peers.iter().filter(|(_, peer)| !peer.is_cut_off());
        let reachable: Vec<NodeId> = reachable.map(|(&id, _)| id).collect();
        self.election.elapsed = 0; // On a leader, this counter times the next quorum check.
        // The leader wakes after three quarters of the period, so that it wakes first even if a follower's clock is faster.
        self.quiescence.remaining_ticks = ticks - ticks / 4;
        for to in reachable {
            self.send(to, Rpc::Quiesce { commit, ticks });
        }
        true
    }

    /// Whether this leader may quiesce. It must have no pending work, a quorum must be up to date, and each peer must allow it.
    ///
    /// A peer is *up to date* if it is reachable, has the whole log, and has responded to a heartbeat sent after the group's last activity.
    ///
    /// | The peer's state | Meaning | The peer allows quiescence |
    /// |---|---|---|
    /// | Reachable | No message to it is suspected lost. | If it is up to date. |
    /// | Disconnected | It may have missed a message, as when its connection closes. | If it is a voter with data (`may_lead`). |
    /// | Reconnected | Its node has connected again, but it has not responded yet. | No. The heartbeats continue until it responds. |
    ///
    /// `Progress::is_cut_off` is true in the last two states.
    fn may_quiesce(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let last = self.log.last();
        // `ReadMode::Index` means that reads use ReadIndex, and no leases.
        let is_enabled = self.limits.rest_ticks > 0 && self.limits.reads == ReadMode::Index;
        let is_enabled_and_idle = is_enabled
            && self.log.applied() == last
            && !self.needs_ticks()
            && !self.configuration.is_joint()
            && self.configuration.votes(self.node)
            && self.has_all_incarnations() // the id of each member's data directory is recorded
            && !self.cannot_apply();
        // `survivors` is set during a forced recovery from the loss of a quorum. `is_leaving` is set while a pending change takes this
        // leader's vote away.
        let keeps_leadership =
            leader.transferee.is_none() && leader.survivors.is_none() && !leader.is_leaving;
        if !is_enabled_and_idle || !keeps_leadership {
            return false;
        }
        let is_up_to_date = |id: NodeId, peer: &Progress| {
            let is_reachable = !peer.is_cut_off();
            peer.is_active_with_whole_log(last)
                && leader.reads.has_heartbeat_response_after_activity(id)
                && is_reachable
        };
        // The group may quiesce without a disconnected peer under two conditions:
        // - The leader has first sent heartbeats for an election timeout, because the peer may be up and have missed only one message.
        // - The peer may lead. Only such a peer sends a pre-vote when it returns, and that pre-vote is needed to wake the group.
        let has_waited_for_peers = self.quiescence.idle_ticks >= self.limits.election_ticks;
        let may_stay_absent = |id, peer: &Progress| {
            has_waited_for_peers && peer.is_disconnected() && self.configuration.may_lead(id)
        };
        let allows_quiescence = |(&id, peer)| is_up_to_date(id, peer) || may_stay_absent(id, peer);
        let counts_for_quorum = |id| {
            Some(
                id == self.node
                    || leader
                        .peers
                        .get(&id)
                        .is_some_and(|peer| is_up_to_date(id, peer)),
            )
        };
        leader.peers.iter().all(allows_quiescence)
            && joint_vote(self.configuration.halves(), counts_for_quorum) == VoteResult::Won
    }

    /// Handles the leader's `Quiesce`. `commit` is the leader's commit index, and `ticks` is the length of the quiescence.
    ///
    /// A follower that cannot quiesce responds, which wakes the leader.
    pub(in crate::raft) fn on_quiesce(&mut self, from: NodeId, commit: Index, ticks: u32) {
        // The follower stays awake if the sender is a new leader to it, or was reported down. That prevents this sequence:
        // 1. The leader's node dies.
        // 2. `PeerDown` overtakes its last `Quiesce`.
        // 3. The follower quiesces, and gets no second `PeerDown`.
        let is_leader_unconfirmed = self.leader != Some(from) || self.election.is_leader_down;
        // The leader's log ended at `commit` when it quiesced. If this log is longer, newer entries have overtaken the `Quiesce`.
        // One of them may remove this replica, and no leader would wake it after that.
        let is_stale = commit < self.log.last();
        self.quiescence.remaining_ticks = 0;
        if !self.follow(from) {
            return;
        }
        // The follower commits only as far as its log is known to match the leader's.
        let commit_limit = self.heartbeat_commit_limit();
        self.log.commit_to(commit.min(commit_limit));
        // A replica that has halted at an entry that it cannot apply requests no snapshot, even if it needs one.
        let wants_snapshot = self.log.needs_snapshot() && !self.log.is_halted();
        let may_lack_committed_entries = commit > commit_limit;
        // In the first three cases, the follower stays awake, and its response wakes the leader.
        if wants_snapshot {
            self.request_snapshot(from);
        } else if may_lack_committed_entries {
            let own_commit = self.log.commit();
            self.acknowledge_up_to(from, own_commit);
        } else if is_leader_unconfirmed || is_stale {
            self.send(from, Rpc::WakeUp);
        } else {
            // The follower takes the longer of the leader's period and its own, so that the leader wakes first.
            self.quiescence.remaining_ticks =
                ticks.max(self.limits.rest_ticks).min(MAX_QUIESCENCE_TICKS);
            self.quiescence.leader = Some(from);
        }
    }
}

/// Whether a follower that this input wakes should send a `WakeUp` to its leader.
///
/// It should, except in two cases:
///
/// - The input is a `PeerDown`, so the leader is unreachable.
/// - The input is a message from the leader, which shows that the leader is awake. A `WakeUp` does not count, because a leader also
///   sends one when it stops leading.
fn should_wake_leader(leader: NodeId, input: &Input) -> bool {
    match input {
        Input::Message(envelope) => envelope.from != leader || envelope.message.is_wake_up_call(),
        Input::PeerDown(_) => false,
        _ => true,
    }
}

impl Progress {
    /// Whether the peer has the log up to `last`, has responded recently, and needs no snapshot.
    fn is_active_with_whole_log(&self, last: Index) -> bool {
        self.state == ProgressState::Replicate
            && self.matched == last
            && self.recent_active
            && self.state_missing.is_none()
    }
}

// The failover from a silent leader.
impl Group {
    /// Begins the failover if the leader that has quiesced this follower is among the `silent` nodes.
    ///
    /// The replica acts only if it is awake, or if `input` wakes it.
    pub(crate) fn check_leader_silence(&mut self, silent: &[NodeId], input: &Input) {
        let Some(leader) = self
            .quiescence
            .leader
            .filter(|leader| silent.contains(leader))
        else {
            return;
        };
        // A message from the leader disproves the silence. A message with a higher term suggests that another replica is campaigning.
        let is_peer_campaigning = match input {
            Input::Message(envelope) if envelope.from == leader => return,
            Input::Message(envelope) => envelope.term > self.term(),
            _ => false,
        };
        self.wake_for(input);
        // The failover campaigns before the election timeout has passed, which needs two settings:
        // - Pre-votes are enabled. Without them, the campaign could depose a healthy leader.
        // - Read leases are disabled, because a lease relies on the full election timeout.
        let may_campaign_early = self.limits.pre_vote && self.limits.reads == ReadMode::Index;
        if self.is_quiesced() || !may_campaign_early {
            return;
        }
        self.quiescence.leader = None;
        // The silent leader counts as down, as after a `PeerDown`. `self.leader` is already `None` if the election timer has expired
        // since the replica woke.
        let still_follows_silent_leader = self.leader.is_some();
        self.election.is_leader_down = still_follows_silent_leader;
        // The election timer restarts with this replica's delay in the failover order. This also applies if the replica has already sent
        // a pre-vote: the other voters still had a leader then, so they ignored it.
        self.election.elapsed = 0;
        self.election.timeout = self.failover_delay_ticks(leader);
        if is_peer_campaigning {
            self.election.timeout += 1; // A campaign within this tick would split the votes.
        } else if self.election.timeout == NEXT_TICK {
            // This replica is first in the failover order, so it campaigns now.
            self.on_election_timeout();
            // It retries at the next tick, because the other nodes may not regard the leader as silent yet.
            self.election.timeout = NEXT_TICK;
        } else {
            self.wake_voters(leader);
        }
    }

    /// Wakes the other voters that may replace `leader`. One of them is first in the failover order, and may still be quiesced.
    fn wake_voters(&mut self, leader: NodeId) {
        for peer in self.configuration.all() {
            if peer != self.node && peer != leader && self.configuration.may_lead(peer) {
                self.send(peer, Rpc::WakeUp);
            }
        }
    }
}
