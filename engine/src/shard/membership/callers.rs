//! Proposes membership changes for callers on this node, and responds to those callers.
//!
//! A caller's request goes through these stages:
//!
//! 1. `on_change_membership` passes the change to the replica's Raft logic, its *core*. The caller waits as a `ProposedChange`.
//! 2. The leader appends the change, and reports its log index. The caller waits as an `AppendedChange` (`record_appended_change`).
//! 3. The entry commits. [The parent module](super) passes the change to the core, where the new membership *takes effect*.
//! 4. The entry is applied, and the caller gets a success (`respond_to_changes`).
//!
//! The waiting callers are stored in the replica's `transitions`. `turn` is the state that the replicas of one shard (event loop) share.

use crate::error::ChangeMembershipError;
use crate::raft::conf_change::ConfChange;
use crate::raft::effects::Input;
use crate::raft::membership::Membership;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::shard::{AdminResponse, MembershipReply, Shard};
use crate::types::{GroupId, Index, NodeId, Term};

/// A caller that waits for a change whose log index is not known yet.
pub(in crate::shard) struct ProposedChange {
    /// The tick in which the request arrived.
    pub requested_at: u64,
    /// The leader that the replica knew at that time.
    pub sent_to: Option<NodeId>,
    pub reply: MembershipReply,
}

impl ProposedChange {
    /// Returns the response for a caller that stops waiting. The outcome is unknown, because the change may still commit.
    pub(in crate::shard) fn into_response(self) -> AdminResponse {
        AdminResponse::Membership(self.reply, Err(ChangeMembershipError::Unknown))
    }
}

/// A caller that waits for a change whose log index is known.
pub(in crate::shard) struct AppendedChange {
    reply: MembershipReply,
    /// The tick in which the request arrived.
    pub requested_at: u64,
    /// The term of the change's entry. Another leader may have put a different entry at that index.
    pub(super) term: Term,
    /// The resulting membership, or `None` while the change is not in effect. The response also waits until the entry is applied,
    /// because the leader would refuse the caller's next change before that.
    pub(super) membership: Option<Membership>,
}

impl AppendedChange {
    pub(in crate::shard) fn new(reply: MembershipReply, requested_at: u64, term: Term) -> Self {
        Self {
            reply,
            requested_at,
            term,
            membership: None,
        }
    }

    /// Returns the response for the caller: the resulting membership, or an unknown outcome if the change is not in effect.
    pub(in crate::shard) fn into_response(self) -> AdminResponse {
        let result = self.membership.ok_or(ChangeMembershipError::Unknown);
        AdminResponse::Membership(self.reply, result)
    }
}

impl<P, R> Shard<P, R> {
    /// Proposes a membership change for a caller on this node. The leader may refuse it.
    pub(in crate::shard) fn on_change_membership(
        &mut self,
        group: GroupId,
        change: ConfChange,
        reply: MembershipReply,
    ) {
        let turn = &mut self.turn;
        let error = match (&turn.fatal_error, self.groups.get_mut(&group)) {
            (Some(error), _) => ChangeMembershipError::Fenced(error.clone()),
            (None, None) => ChangeMembershipError::UnknownGroup(group),
            (None, Some(replica)) => return replica.on_change_membership(turn, change, reply),
        };
        turn.respond(AdminResponse::Membership(reply, Err(error)));
    }
}

impl<P, R> Replica<P, R> {
    fn on_change_membership(
        &mut self,
        turn: &mut Turn<P, R>,
        change: ConfChange,
        reply: MembershipReply,
    ) {
        let (request, sent_to) = (turn.next_request_number(), self.raft.leader());
        self.transitions().proposed_changes.insert(
            request,
            ProposedChange {
                requested_at: turn.ticks,
                sent_to,
                reply,
            },
        );
        let change = Box::new(change);
        self.step(turn, Input::ProposeConfChange { request, change });
    }

    /// Records the index at which the leader has appended a change, so that the caller can wait for that entry.
    ///
    /// The result is a waiting caller that must get its response at once:
    ///
    /// - `None` in the normal case, in which `appended` starts to wait at `index`.
    /// - An earlier change that was waiting at the same index, and that `appended` replaces.
    /// - `appended` itself, if it is too late to wait, because the replica has already begun to apply the entry at `index`.
    pub(in crate::shard) fn record_appended_change(
        &mut self,
        index: Index,
        mut appended: AppendedChange,
    ) -> Option<AppendedChange> {
        // `submitted_index` is the last committed entry that the core has handed over for applying.
        if index > self.submitted_index.max(self.raft.membership().index) {
            return self.transitions().appended_changes.insert(index, appended);
        }
        // The leader's report of the index is late. The caller gets a success only if its own entry is applied, and has produced the
        // current membership. Otherwise the outcome is unknown.
        let membership = self.raft.membership();
        let is_applied = index <= self.raft.log().applied();
        let is_same_entry =
            membership.index == index && self.raft.log().term(index) == Some(appended.term);
        appended.membership = (is_applied && is_same_entry).then(|| membership.clone());
        Some(appended)
    }

    /// Fails the callers whose changes have an index up to `last_index`, but have not taken effect. All committed changes up to that
    /// index must be in effect already. A change that is not among them was refused: the leader appends an empty entry in its place.
    pub(super) fn fail_refused_changes(&mut self, turn: &mut Turn<P, R>, last_index: Index) {
        let refused = self.take_changes(last_index, |appended| appended.membership.is_none());
        let refused = refused.into_iter().map(|appended| {
            AdminResponse::Membership(appended.reply, Err(ChangeMembershipError::Refused))
        });
        turn.out.answers.extend(refused);
    }

    /// Responds to the callers whose changes are in effect and applied.
    pub(in crate::shard) fn respond_to_changes(&mut self, turn: &mut Turn<P, R>, applied: Index) {
        if self.transitions.is_none() {
            return;
        }
        let is_in_effect = |appended: &AppendedChange| appended.membership.is_some();
        let changes = self.take_changes(applied, is_in_effect);
        let answers = changes.into_iter().map(AppendedChange::into_response);
        turn.out.answers.extend(answers);
    }

    /// Takes the waiting changes at indexes up to `last_index` that satisfy `predicate`.
    pub(in crate::shard) fn take_changes(
        &mut self,
        last_index: Index,
        predicate: impl Fn(&AppendedChange) -> bool,
    ) -> Vec<AppendedChange> {
        let Some(transitions) = &mut self.transitions else {
            return Vec::new();
        };
        let appended = transitions.appended_changes.range(..=last_index);
        let indexes: Vec<Index> = appended
            .filter(|(_, change)| predicate(change))
            .map(|(&index, _)| index)
            .collect();
        let indexes = indexes.iter();
        indexes
            .filter_map(|index| transitions.appended_changes.remove(index))
            .collect()
    }
}
