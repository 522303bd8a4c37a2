//! The end of a quiescence: the inputs that wake an idle replica, and the `WakeUp` messages that it sends to its peers.
//!
//! An idle group *quiesces*: its leader sends `Quiesce` and pauses its heartbeats, and the followers suspend their election timers. The
//! quiescence times out after `Limits::rest_ticks`. The replica passes each input to `Group::wake_for`, which may end it earlier.
//!
//! Without heartbeats, a failure needs another signal. `failover.rs` covers the failure of the leader's node. The table lists the
//! other cases. `PeerDown` is the input that reports a lost connection to a node.
//!
//! | Failure | Reaction |
//! |---|---|
//! | A leader steps down, is deleted, or removes a peer. | The leader sends a `WakeUp` to each affected peer. |
//! | A node's log fails while its connections stay open. | Each of the node's replicas sends a `WakeUp` to its peers. |
//! | A follower's node fails. | `PeerDown` wakes the leader. Until then, the leader assumes that the node is up. |
//! | A voter returns after the group has quiesced without it. | The leader wakes at its pre-vote, or when its node connects. |
//! | A `Quiesce` message is lost. | That follower's election timer expires, and its pre-vote wakes the leader. |
//! | A process hangs while its connections stay open. | A replica wakes at its next request, or when the quiescence times out. |
//!
//! A `WakeUp` is sent only once. The transport's queue and the receiver's inbox both accept it even when they are full, so it arrives, in
//! order, after any earlier `Quiesce`. It is lost only if the connection closes, and that also wakes the follower.

use crate::raft::effects::Input;
use crate::raft::message::{Envelope, Message};
use crate::raft::{Group, Role};
use crate::types::NodeId;

impl Group {
    /// Wakes the replica if `input` requires it. Ticks, completions of earlier work, heartbeat responses and `Quiesce` do not.
    pub(in crate::raft) fn wake_for(&mut self, input: &Input) {
        let stays_quiesced = match input {
            Input::Tick
            | Input::Time(_)
            | Input::Durable(_)
            | Input::Applied(_)
            | Input::Compact(_) => true,
            Input::Message(envelope) => matches!(
                envelope.message,
                Message::HeartbeatResponse { .. } | Message::Quiesce { .. }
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
            leader.reads.on_activity(); // postpones the next quiescence
        }
        let was_quiesced = std::mem::take(&mut self.quiescence.remaining_ticks) > 0;
        if was_quiesced && let Some(leader) = leader_to_wake.filter(|&leader| leader != self.node) {
            self.send(leader, Message::WakeUp); // The leader's next heartbeat serves as the response.
        }
    }

    /// Handles a `WakeUp`, after `wake_for` has woken this replica.
    ///
    /// A node also sends that message when it stops serving. A leader quiesces once its peers have responded to a heartbeat, so it must
    /// not rely on an earlier response of this peer.
    pub(in crate::raft) fn on_wake_up(&mut self, from: NodeId) {
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.forget_heartbeat_response(from);
        }
    }

    /// Whether this leader has lost contact with the node, and the node has not connected again.
    pub(crate) fn is_peer_disconnected(&self, node: NodeId) -> bool {
        self.progress()
            .any(|(id, peer)| id == node && peer.is_disconnected())
    }

    /// Wakes the leader when a disconnected peer's node connects. The leader sends heartbeats until that peer responds.
    ///
    /// The leader cannot wait for the peer's pre-vote instead: a voter whose disk was wiped may know no current member to send it to.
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
            .map(|peer| self.envelope(peer, self.term(), Message::WakeUp))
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
        unsent.filter(|envelope| envelope.message == Message::WakeUp)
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
            self.send(peer, Message::WakeUp);
        }
    }
}

/// Whether a follower that this input wakes should send a `WakeUp` to its leader.
///
/// The follower sends one, except in two cases:
///
/// - The input is a `PeerDown`, so the leader is unreachable.
/// - The input is a message from the leader other than `WakeUp`, which shows that the leader is awake. A `WakeUp` does not show that,
///   because a leader also sends one when it stops leading.
fn should_wake_leader(leader: NodeId, input: &Input) -> bool {
    match input {
        Input::Message(envelope) => envelope.from != leader || envelope.message == Message::WakeUp,
        Input::PeerDown(_) => false,
        _ => true,
    }
}
