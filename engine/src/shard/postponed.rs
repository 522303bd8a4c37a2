//! Postpones a replica's non-urgent inputs until the shard (its event loop) has another reason to run that replica.
//!
//! A **visit** loads a replica into the CPU cache, passes it its inputs, and collects its output. With thousands of groups, the
//! visits take most of a shard's time. Two frequent inputs usually only update a replica's bookkeeping:
//!
//! - The report that the state machine has applied entries. The clients of those entries already have their responses.
//! - A follower's acknowledgement of entries that the other replicas have already committed.
//!
//! Such an input waits beside the replica's pointer in the shard's table, and the replica receives it at the start of its next visit.
//! Each visit ends by deciding which of the two kinds may wait. To Raft, a postponed report looks like a slow state machine, and a
//! postponed acknowledgement like a reordered message.
//!
//! Three rules keep the delay harmless:
//!
//! 1. Only a replica that receives ticks postpones anything, so a next visit always comes.
//! 2. A rare input, such as a status request or the result of a snapshot, first releases the postponed inputs of all replicas. It
//!    therefore overtakes none of them.
//! 3. Applied entries count towards the shard's memory budgets until their report arrives. Reports therefore wait only while less than
//!    an eighth of each budget is in use.

use super::Shard;
use super::replica::Replica;
use super::run_queue::Step;
use super::turn::Turn;
use crate::raft::message::{AppendResponse, Envelope, Message};
use crate::types::{GroupId, Index, NodeId, Term};

/// The inputs that wait for one replica's next visit.
#[derive(Debug, Default)]
pub(super) struct Postponed {
    /// The newest applied index that the replica has not received.
    pub(super) applied: Option<Index>,
    acknowledgement: Option<Acknowledgement>,
    may_postpone_applied: bool,
    may_postpone_acknowledgement: bool,
    /// Whether the group is in `Shard::postponing`.
    is_listed: bool,
}

/// The compact form of a message with [`AppendResponse::Accepted`].
#[derive(Debug)]
struct Acknowledgement {
    from: NodeId,
    incarnation: u64,
    term: Term,
    last: Index,
}

impl Postponed {
    fn is_empty(&self) -> bool {
        self.applied.is_none() && self.acknowledgement.is_none()
    }

    /// Passes the postponed inputs to their replica, before it does anything else.
    pub(super) fn deliver<P, R>(&mut self, replica: &mut Replica<P, R>, turn: &mut Turn<P, R>) {
        if let Some(index) = self.applied.take() {
            replica.on_applied(turn, index);
        }
        if let Some(Acknowledgement {
            from,
            incarnation,
            term,
            last,
        }) = self.acknowledgement.take()
            && turn.fatal_error.is_none()
        {
            let envelope = Envelope {
                group: replica.group,
                from,
                to: turn.config.node,
                term,
                incarnation,
                message: Message::AppendEntriesResponse(AppendResponse::Accepted { last }),
            };
            replica.on_message(turn, envelope);
        }
    }

    /// Decides at the end of a visit which inputs may wait for the next one.
    pub(super) fn plan<P, R>(&mut self, replica: &Replica<P, R>) {
        // A dirty replica still has output to collect. A transition is a membership change, a repair, or a move to another shard.
        let is_routine =
            replica.receives_ticks() && !replica.is_dirty && replica.transitions.is_none();
        let has_waiting_requests =
            !replica.reads_awaiting_apply.is_empty() || replica.held_proposals.is_some();
        self.may_postpone_applied =
            is_routine && !has_waiting_requests && !replica.raft.awaits_applied();
        self.may_postpone_acknowledgement = is_routine && replica.raft.has_replicated_all();
    }

    /// Adds the group to the list of those with postponed inputs, unless it is there.
    fn list(&mut self, group: GroupId, postponing: &mut Vec<GroupId>) {
        if !std::mem::replace(&mut self.is_listed, true) {
            postponing.push(group);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Records the state machine's new applied indexes, and queues a visit for each replica that waits for its index.
    pub(super) fn on_applied(&mut self, applied_indexes: Vec<(GroupId, Index)>) {
        let has_ample_budgets = self.turn.has_ample_budgets();
        for (group, index) in applied_indexes {
            let Some(postponed) = self.groups.postponed_mut(group) else {
                continue;
            };
            postponed.applied = Some(index);
            if postponed.may_postpone_applied && has_ample_budgets {
                postponed.list(group, &mut self.postponing);
            } else {
                self.queue.push(group, Step::Visit);
            }
        }
    }

    /// Queues a message for its replica, or postpones it if it is an acknowledgement for which nothing waits.
    pub(super) fn queue_or_postpone(&mut self, envelope: Envelope) {
        if let Message::AppendEntriesResponse(AppendResponse::Accepted { last }) = envelope.message
            && envelope.to == self.turn.config.node
            && let Some(postponed) = self.groups.postponed_mut(envelope.group)
            && postponed.may_postpone_acknowledgement
            && postponed.acknowledgement.is_none()
        {
            postponed.acknowledgement = Some(Acknowledgement {
                from: envelope.from,
                incarnation: envelope.incarnation,
                term: envelope.term,
                last,
            });
            postponed.list(envelope.group, &mut self.postponing);
        } else {
            self.queue.push(envelope.group, Step::Message(envelope));
        }
    }

    /// Queues a visit for each replica that has postponed inputs.
    pub(super) fn release_postponed(&mut self) {
        for group in std::mem::take(&mut self.postponing) {
            if let Some(postponed) = self.groups.postponed_mut(group) {
                postponed.is_listed = false;
                if !postponed.is_empty() {
                    self.queue.push(group, Step::Visit);
                }
            }
        }
    }
}
