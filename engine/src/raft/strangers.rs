//! What a replica takes from a stranger: a node that is not in its configuration.
//!
//! A stranger proposes nothing, moves no leadership, and asks to join only for itself. It cannot always be refused as a
//! leader or a candidate, because it may have been added while this replica was behind (thesis §4.1). So the replica
//! hears it only when it has a reason to doubt its own configuration.
//!
//! A dropped message is always safe. The group also stays live: 1. a majority elects a leader that this replica does not
//! know; 2. the former leader loses its quorum and steps down; 3. the replica hears no leader, and follows the new one.
//! Step 2 needs check-quorum, so a group without it hears every leader.

use super::Group;
use super::effects::Refusal;
use super::message::{Message, Scope};
use super::recovery::epoch;
use crate::types::{NodeId, Term};

/// Election timeouts without a leader after which a stranger is heard. An election among the members begins earlier.
const LEADERLESS_TIMEOUTS: u32 = 2;

impl Group {
    /// Returns whether the message is dropped. A sender that waits for an answer gets a refusal.
    pub(super) fn refuses_stranger(&mut self, from: NodeId, term: Term, message: &Message) -> bool {
        let may_be_member = self.leader == Some(from) || self.may_lack_members();
        let is_left_out = epoch(term) < epoch(self.term());
        match message {
            Message::Propose {
                first_request,
                payloads,
            } => self.refuse_forwarded(from, *first_request, payloads.len(), Refusal::NoLeader),
            Message::ProposeConfChange { request, .. } => {
                self.refuse_forwarded(from, *request, 1, Refusal::NoLeader);
            }
            Message::TransferLeadership { .. } => {}
            Message::TimeoutNow if self.leader != Some(from) => {}
            Message::Join(request) if request.node != from => {}
            Message::JoinRefused(_) if !may_be_member => {}
            // A member that a recovery has left out must not learn the term. Else: 1. it is elected in a higher one by others
            // like it; 2. a survivor restarts, and follows it; 3. two histories are mixed.
            _ if is_left_out && message.scope() != Scope::AnyTerm => {}
            // A message of an older term changes nothing, and its sender is told the newer one.
            _ if may_be_member || message.scope() == Scope::AnyTerm || term < self.term() => {
                return false;
            }
            // The question keeps a true leader from resting before this replica follows it.
            Message::Heartbeat { .. } | Message::Rest { .. } => self.send(from, Message::AmIMember),
            _ => {}
        }
        tracing::debug!(group = %self.id, %from, "refused a message from a node that is no member");
        true
    }

    /// Whether the group may have members that this replica does not know and has to hear.
    fn may_lack_members(&self) -> bool {
        self.is_joining()
            || self.log.may_hold_conf_change()
            || !self.limits.check_quorum
            || self.silence >= LEADERLESS_TIMEOUTS * self.limits.election_ticks
    }
}
