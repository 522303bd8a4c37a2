//! The election timer of a quiesced follower.
//!
//! A quiesced follower counts no ticks, so its node counts the silence of the leader's node instead (`shard/silence.rs`).
//! That count wakes no group: a pause of a few seconds causes elections only in the groups that have requests. A follower that
//! wakes under a silent leader does not wait for another election timeout.
//!
//! The evidence leads to a pre-vote, as the end of a connection does. A voter whose node still hears the leader ignores it.

use super::Group;
use super::effects::Input;
use super::message::Message;
use super::read_index::ReadMode;
use crate::types::NodeId;

impl Group {
    /// Acts on the nodes that have been silent for an election timeout, if the replica is awake or this input wakes it.
    pub(crate) fn heed_silence(&mut self, silent: &[NodeId], input: &Input) {
        let Some(leader) = self.rested_under.filter(|leader| silent.contains(leader)) else {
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
        self.rested_under = None;
        self.leader_lost = self.leader.is_some();
        self.election_elapsed = 0;
        self.election_timeout = self.grace_after(leader);
        if is_asked_to_vote {
            self.election_timeout += 1; // a campaign within this tick would split the votes
        } else if self.election_timeout == 1 {
            self.on_election_timeout();
            self.election_timeout = 1; // the other nodes may have heard the leader a moment longer
        } else {
            self.wake_voters(leader);
        }
    }

    /// Another voter has the first turn, and may still be quiesced.
    fn wake_voters(&mut self, leader: NodeId) {
        for peer in self.configuration.all() {
            if peer != self.node && peer != leader && self.configuration.may_lead(peer) {
                self.send(peer, Message::AmIMember);
            }
        }
    }
}
