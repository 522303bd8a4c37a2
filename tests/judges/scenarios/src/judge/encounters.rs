//! The rare situations in which a message can reach a replica. No rule is checked here.

use multiraft_engine::description::Standing;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::types::Term;

use super::{Judge, Node, Situation};

impl Judge {
    pub(super) fn count_encounter(&mut self, node: Node, envelope: &Envelope, now: u64) {
        let record = self.records[node];
        let (own, is_current) = (record.memory, envelope.term >= record.memory.term);
        match &envelope.message {
            Message::RequestVote(_) if is_current && envelope.term > Term::ZERO => {
                let has_vote = self
                    .configuration_at(own.membership)
                    .voting()
                    .contains(node);
                let is_ahead = own.standing == Standing::Member && own.end.1 > own.membership;
                self.tally
                    .count_if(!has_vote && is_ahead, Situation::NonVoterAsked);
                self.tally
                    .count_if(self.is_bound(node, now), Situation::BoundVoterAsked);
                self.tally.count_if(
                    record.is_wiped && !self.counts(node),
                    Situation::AmnesiacAsked,
                );
            }
            Message::InstallSnapshot { snapshot } if is_current => {
                let has_tail = own.end.1 > snapshot.index && snapshot.index > own.commit;
                self.tally.count_if(has_tail, Situation::SnapshotOverTail);
                self.tally
                    .count_if(own.end != record.disk.end, Situation::SnapshotDuringWrite);
            }
            Message::Removed { membership, .. } => {
                let is_out = |index| !self.configuration_at(index).all().contains(node);
                let is_undone = is_out(membership.index) && !is_out(self.commit());
                self.tally.count_if(is_undone, Situation::StaleRemoval);
            }
            _ => {}
        }
    }
}
