//! The **failover**: the quick election after the leader of a quiesced group has died.
//!
//! An idle group is **quiesced**: its heartbeats and election timers pause until an input **wakes** its replicas. A quiesced
//! follower therefore learns of a dead leader in other ways:
//!
//! - The transport reports [`Input::PeerDown`]: at once if the connection closes, and within seconds after a power loss or a
//!   partition. That report wakes the follower.
//! - A client's request wakes the follower before that report arrives. The follower then checks whether the leader's node is
//!   **silent**: whether it has sent nothing for an election timeout (`shard/peer_silence.rs`). This file has that check.
//!
//! Silence alone wakes no group, so a short pause of a node causes elections only in groups that have requests.
//!
//! After either signal, the remaining voters begin a pre-vote without waiting for an election timeout. They do so one after the other, so
//! that votes do not split. The group id selects this **failover order** (`Group::failover_delay_ticks`). A voter that still has
//! contact with the leader ignores the pre-vote, so one broken link deposes no leader.

use crate::raft::Group;
use crate::raft::effects::Input;
use crate::raft::message::Message;
use crate::raft::read_index::ReadMode;
use crate::types::NodeId;

/// The election timeout that expires at the next tick. It is the delay of the first voter in the failover order.
const NEXT_TICK: u32 = 1;

impl Group {
    /// Begins the failover if the leader that has quiesced this follower is among the `silent` nodes.
    ///
    /// The shard runs this check before it passes `input` to the replica. Its periodic tick is the exception: the check then runs after
    /// the tick (`shard/ticks.rs`). The replica acts only if it is awake, or if `input` wakes it.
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
        // The silent leader is marked as down, as after a `PeerDown`, so that this replica grants votes at once. `self.leader` is already
        // `None` if the election timer has expired since the replica woke.
        let still_follows_silent_leader = self.leader.is_some();
        self.election.is_leader_down = still_follows_silent_leader;
        // The election timer restarts with this replica's delay in the failover order. It restarts even if the replica has already sent
        // a pre-vote, because the other voters still had a leader then, and ignored that pre-vote.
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

    /// Wakes the other voters that may replace `leader`, because the one that must campaign first may still be quiesced.
    fn wake_voters(&mut self, leader: NodeId) {
        for peer in self.configuration.all() {
            if peer != self.node && peer != leader && self.configuration.may_lead(peer) {
                self.send(peer, Message::WakeUp);
            }
        }
    }
}
