//! The queues for outgoing messages. A message leaves at once, or when the writes that it depends on are durable (thesis §3.8).

use crate::raft::Group;
use crate::raft::effects::Effects;
use crate::raft::message::{AppendResponse, Envelope, Message};
use crate::types::{Index, NodeId, Term};

impl Group {
    pub(in crate::raft) fn effects(&mut self) -> &mut Effects {
        self.effects.get_or_insert_default()
    }

    pub(in crate::raft) fn envelope(&self, to: NodeId, term: Term, message: Message) -> Envelope {
        let message = match &self.doubt {
            Some(doubt) => doubt.mark(message),
            None => message,
        };
        Envelope {
            group: self.id,
            from: self.node,
            to,
            term,
            incarnation: 0, // the receiving transport fills this in
            message,
        }
    }

    /// Sends a message without waiting for the disk. The message must not depend on a pending write.
    pub(in crate::raft) fn send(&mut self, to: NodeId, message: Message) {
        self.send_in_term(to, self.hard_state.term, message);
    }

    /// Sends a message with a term other than the current one, as a pre-vote requires.
    pub(in crate::raft) fn send_in_term(&mut self, to: NodeId, term: Term, message: Message) {
        let envelope = self.envelope(to, term, message);
        self.effects().send.push(envelope);
    }

    /// Sends a message once all of this replica's changes so far are durable, including those not yet in a write (thesis §3.8).
    pub(in crate::raft) fn send_when_durable(&mut self, to: NodeId, message: Message) {
        let envelope = self.envelope(to, self.hard_state.term, message);
        self.effects().send_when_durable.push(envelope);
    }

    /// Acknowledges that the log matches the leader's up to `last`.
    pub(in crate::raft) fn acknowledge_up_to(&mut self, leader: NodeId, last: Index) {
        let response = AppendResponse::Accepted { last };
        self.send_when_durable(leader, Message::AppendEntriesResponse(response));
    }
}
