//! The start of a quiescence, in which an idle group stops its heartbeats and its election timers.
//!
//! 1. Whenever its heartbeats are due, the leader checks whether the group is idle (`maybe_quiesce`).
//! 2. If so, the leader sends `Quiesce` instead of the heartbeats. The message names a period in ticks (the setting `rest_ticks`).
//! 3. A follower quiesces too, without a response (`on_quiesce`). A follower that cannot quiesce responds, which wakes the leader.

use crate::raft::message::Message;
use crate::raft::progress::{Progress, ProgressState};
use crate::raft::read_index::ReadMode;
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId};

/// The upper bound for a quiescence period, which limits what a leader can request.
const MAX_QUIESCENCE_TICKS: u32 = 1 << 20;

impl Group {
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
            self.send(to, Message::Quiesce { commit, ticks });
        }
        true
    }

    /// Whether this leader may quiesce. It must have no pending work, a quorum must be up to date, and each peer must allow it.
    ///
    /// A peer is *up to date* if it is reachable, has the whole log, and has responded to a heartbeat sent after the group's last activity.
    /// Whether a peer allows quiescence depends on its state:
    ///
    /// | The peer's state | Meaning | The peer allows quiescence |
    /// |---|---|---|
    /// | Reachable | The leader does not suspect that it has missed a message. | If it is up to date. |
    /// | Disconnected | It may have missed a message, as when its connection closes. | After a delay, if it may campaign (`may_lead`). |
    /// | Reconnected | Its node has connected again, but it has not responded yet. | No. The heartbeats continue until it responds. |
    ///
    /// A peer in one of the last two states is *cut off*.
    fn may_quiesce(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let last = self.log.last();
        // Quiescence is off if reads use leases. `ReadMode::Index` is the mode without leases.
        let is_enabled = self.limits.rest_ticks > 0 && self.limits.reads == ReadMode::Index;
        // `survivors` is set during a forced recovery from the loss of a quorum. `is_leaving` is set while a pending change takes this
        // leader's vote away.
        let keeps_leadership =
            leader.transferee.is_none() && leader.survivors.is_none() && !leader.is_leaving;
        if !(is_enabled && self.has_no_pending_work() && keeps_leadership) {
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
        // - The peer may campaign: it is a voter with data. Only such a peer sends a pre-vote when it returns, which wakes the group.
        let has_waited_for_peers = self.quiescence.idle_ticks >= self.limits.election_ticks;
        let may_stay_absent = |id, peer: &Progress| {
            has_waited_for_peers && peer.is_disconnected() && self.configuration.may_lead(id)
        };
        let allows_quiescence = |(&id, peer)| is_up_to_date(id, peer) || may_stay_absent(id, peer);
        let counts_for_quorum = |id| {
            let peer = leader.peers.get(&id);
            id == self.node || peer.is_some_and(|peer| is_up_to_date(id, peer))
        };
        leader.peers.iter().all(allows_quiescence)
            && self.configuration.has_quorum_of(counts_for_quorum)
    }

    /// Whether this leader has applied its whole log, and neither its membership nor its own state calls for further work.
    fn has_no_pending_work(&self) -> bool {
        self.log.applied() == self.log.last()
            && !self.needs_ticks()
            && !self.configuration.is_joint()
            && self.configuration.votes(self.node)
            && self.has_all_incarnations() // the id of each member's data directory is recorded
            && !self.cannot_apply()
    }

    /// Handles the leader's `Quiesce`. `commit` is the leader's commit index, and `ticks` is the length of the quiescence.
    ///
    /// A follower that cannot quiesce responds, which wakes the leader.
    pub(in crate::raft) fn on_quiesce(&mut self, from: NodeId, commit: Index, ticks: u32) {
        // The follower stays awake if it did not follow the sender before, or if the sender was reported down. That prevents this sequence:
        // 1. The leader sends `Quiesce`, and its node dies.
        // 2. The transport's report of the broken connection (`PeerDown`) reaches the follower before that `Quiesce`.
        // 3. The follower quiesces, and gets no second `PeerDown`.
        let is_leader_unconfirmed = self.leader != Some(from) || self.election.is_leader_down;
        // The leader's log ended at `commit` when it quiesced. If the follower's log is longer, newer entries have overtaken the
        // `Quiesce`, and the follower stays awake. One of those entries may remove it from the group, and no leader would then wake it.
        let is_stale = commit < self.log.last();
        self.quiescence.remaining_ticks = 0;
        if !self.follow(from) {
            return;
        }
        // The follower commits only as far as its log is known to match the leader's.
        let commit_limit = self.heartbeat_commit_limit();
        self.log.commit_to(commit.min(commit_limit));
        // A replica is halted if its state machine cannot apply the next entry. It then requests no snapshot, even if it needs one.
        let wants_snapshot = self.log.needs_snapshot() && !self.log.is_halted();
        let may_lack_committed_entries = commit > commit_limit;
        // In the first three cases, the follower stays awake, and its response wakes the leader.
        if wants_snapshot {
            self.request_snapshot(from);
        } else if may_lack_committed_entries {
            let own_commit = self.log.commit();
            self.acknowledge_up_to(from, own_commit);
        } else if is_leader_unconfirmed || is_stale || self.doubt.is_some() {
            self.send(from, Message::WakeUp);
        } else {
            // The follower takes the longer of the leader's period and its own, so that the leader wakes first.
            self.quiescence.remaining_ticks =
                ticks.max(self.limits.rest_ticks).min(MAX_QUIESCENCE_TICKS);
            self.quiescence.leader = Some(from);
        }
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
