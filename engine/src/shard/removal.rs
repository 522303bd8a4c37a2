//! The end of a replica: what waits for it is answered, and what is stored of it is deleted.
//!
//! ```text
//! the core says so ─▶ the log forgets the group but its term and vote ─ durable ─▶ apply stage: behind
//! all that it still has of the group ─▶ state and snapshots are deleted ─▶ gone: who waits is told
//! ```
//! Until then the group cannot be created again here: late completions of the old replica would count
//! for the new one. A crash on the way leaves a log that knows no replica; the next start deletes the
//! rest.

use std::sync::Arc;

use super::joining::Rejoin;
use super::membership::changed_nodes;
use super::replica::Replica;
use super::turn::Turn;
use super::{Answer, ApplyTask, BatchInFlight, LeaveReply, Shard};
use crate::description::{Description, Standing};
use crate::error::{JoinError, LeaveError, ReadError};
use crate::events::GroupEvent;
use crate::raft::lifecycle::Phase;
use crate::raft::membership::Membership;
use crate::raft::message::Envelope;
use crate::raft::rpc::{Report, Rpc};
use crate::snapshot::{SnapshotDone, SnapshotTask};
use crate::traits::{GroupWrite, StoredGroup};
use crate::types::{GroupId, HardState, Index, Term};

/// A replica that is being deleted.
pub(super) struct Removing {
    /// Who waits for its end.
    pub leavers: Vec<LeaveReply>,
    /// It was lost, and joins anew then.
    rejoin: Option<Rejoin>,
    /// What is kept of it.
    kept: (HardState, Membership),
    /// It was quarantined, so it may have promised more than is kept, and may have a state without a term.
    was_lost: bool,
    /// The log has forgotten it.
    is_durable: bool,
    /// Work on its snapshots that has not ended yet.
    works: u32,
    /// Its state could not be deleted: the next start of the node does it.
    pub is_stuck: bool,
}

/// Snapshots of a group that is not here, on their way to be deleted.
#[derive(Default)]
pub(super) struct Forgetting {
    count: u32,
    /// A lost replica that joins anew when they are gone, and the membership that it was told.
    rejoin: Option<(Rejoin, Membership)>,
}

impl Removing {
    /// Whether there is anything that must not be forgotten.
    fn has_promised(&self) -> bool {
        let (hard_state, membership) = &self.kept;
        hard_state.term > Term::ZERO || membership.index > Index::ZERO || self.was_lost
    }
}

impl<P, R> Replica<P, R> {
    pub(super) fn cast_out(&mut self, turn: &mut Turn<P, R>) {
        tracing::warn!(group = %self.group, "a recovery has cast this replica out: it stays until its export succeeds");
        self.raft.become_outcast();
        turn.supervision.outcasts.lock().insert(self.group);
        self.touch(turn);
    }

    /// An operator has chosen this replica as the survivor, so it is no outcast of an earlier recovery any more.
    pub(super) fn readmit(&mut self, turn: &mut Turn<P, R>) {
        if turn.supervision.outcasts.lock().remove(&self.group) {
            self.raft.end_outcast();
        }
    }

    fn tell_removal(&self, turn: &mut Turn<P, R>, membership: &Membership) {
        let (group, old) = (self.group, self.raft.membership());
        if !self.raft.is_joining() && old != membership {
            turn.tell(GroupEvent::MembershipChanged {
                group,
                membership: membership.clone().into(),
                changed: changed_nodes(old, membership),
            });
        }
        turn.tell(GroupEvent::Left { group });
        turn.out.peers.push((group, Vec::new()));
    }

    /// Whoever waits for something of this replica waits in vain.
    fn refuse_all(mut self, turn: &mut Turn<P, R>) {
        let group = self.group;
        self.give_up_requests(turn, &ReadError::UnknownGroup(group));
        for (_, reply) in self.changing().joiners.drain(..) {
            let removed = Err(JoinError::Removed(group));
            turn.answer(Answer::Join(reply, removed));
        }
    }
}

impl<P, R> Shard<P, R> {
    /// A group that this node has left, as the log holds it.
    pub fn restore_left(&mut self, stored: &StoredGroup, membership: Membership) {
        let kept = (stored.hard_state, membership.clone().into());
        self.left.insert(stored.group, kept);
        if let Some(place) = Description::rejoins_as(&stored.meta) {
            self.rejoin(stored.group, Rejoin::resumed(place), membership);
        }
    }

    /// The membership that a replica was told, between its deletion and its return.
    pub(super) fn returning(&self, group: GroupId) -> Option<&Membership> {
        match self.removing.get(&group) {
            Some(removing) if removing.is_stuck => None,
            Some(removing) => removing.rejoin.as_ref().map(|_| &removing.kept.1),
            None => Some(&self.forgetting.get(&group)?.rejoin.as_ref()?.1),
        }
    }

    /// The return of that replica.
    pub(super) fn pending_rejoin(&mut self, group: GroupId) -> Option<&mut Rejoin> {
        match self.removing.get_mut(&group) {
            Some(removing) => removing.rejoin.as_mut().filter(|_| !removing.is_stuck),
            None => Some(&mut self.forgetting.get_mut(&group)?.rejoin.as_mut()?.0),
        }
    }

    /// Stops a replica that is about to be exported and discarded.
    #[doc(hidden)]
    pub fn cast_out(&mut self, group: GroupId) {
        self.with(group, Replica::cast_out);
    }

    /// Deletes the replica without the consent of its group. Its term and vote stay, as after any removal.
    pub fn discard(&mut self, group: GroupId) {
        self.with(group, |replica, turn| {
            replica.raft.set_rejoins_as(None);
            let membership = replica.raft.membership().clone();
            turn.leaving.insert(group, membership);
        });
    }

    /// Whether something of an earlier replica of the group is still being deleted: what a new one puts in its place would
    /// go too.
    pub(super) fn is_being_removed(&self, group: GroupId) -> bool {
        match self.phase_of(group) {
            Some(Phase::Deleting | Phase::Outcast) => true,
            // A replica that rejoins after its export accepts a call to join.
            Some(Phase::Exporting) => {
                (self.groups.get(&group)).is_some_and(|replica| replica.raft.rejoins_as().is_none())
            }
            _ => false,
        }
    }

    /// The phase of this node's replica of a group, or `None` if the node has no trace of one.
    pub(super) fn phase_of(&self, group: GroupId) -> Option<Phase> {
        let is_deleting = self.turn.leaving.contains_key(&group)
            || self.removing.contains_key(&group)
            || self.forgetting.contains_key(&group);
        if is_deleting {
            return Some(Phase::Deleting);
        }
        let left = || self.left.contains_key(&group).then_some(Phase::Left);
        self.groups.get(&group).map(Replica::phase).or_else(left)
    }

    /// A snapshot came of a group that is not here: away with it.
    pub(super) fn forget_snapshot(&mut self, group: GroupId) {
        if self.removing.get(&group).is_some_and(|it| !it.is_durable) {
            return; // a crash would bring back a replica that needs its files, and the removal deletes them all
        }
        self.forgetting.entry(group).or_default().count += 1;
        let forget = SnapshotTask::Forget(group);
        self.turn.out.snapshot_tasks.push(forget);
    }

    /// It is gone.
    pub(super) fn on_forgotten(&mut self, group: GroupId) {
        let Some(forgetting) = self.forgetting.get_mut(&group) else {
            return;
        };
        forgetting.count -= 1;
        if forgetting.count > 0 {
            return;
        }
        let forgetting = self.forgetting.remove(&group);
        if let Some((rejoin, told)) = forgetting.and_then(|forgetting| forgetting.rejoin) {
            self.rejoin(group, rejoin, told);
        }
    }

    /// Ends the replicas of which the last turn said that they may go.
    pub(super) fn remove_leaving(&mut self) {
        if self.turn.fenced.is_some() {
            return;
        }
        let leaving = std::mem::take(&mut self.turn.leaving);
        if leaving.is_empty() {
            return; // as in nearly every turn
        }
        // One walk for all: with one for each, thousands of groups that leave at once would hold up the shard.
        (self.turn.fetches).forget(|group| leaving.contains_key(&group));
        for batch in &mut self.in_flight {
            // What they promise to hold is about to go.
            let stays = |envelope: &Envelope| !leaving.contains_key(&envelope.group);
            batch.messages.retain(stays);
        }
        for (group, membership) in leaving {
            if let Some(replica) = self.groups.remove(&group) {
                self.remove(group, replica, membership);
            }
        }
    }

    fn remove(&mut self, group: GroupId, mut replica: Replica<P, R>, membership: Membership) {
        replica.leave_budgets(&mut self.turn);
        self.turn.spread.lock().set(group, None);
        self.turn.supervision.outcasts.lock().remove(&group);
        self.turn.supervision.unexported.lock().remove(&group);
        if replica.raft.rejoins_as().is_none() {
            replica.tell_removal(&mut self.turn, &membership);
        }
        let was_lost = replica.raft.is_lost();
        let works = replica.snapshots.works();
        let rejoin = replica.take_rejoin();
        let leavers = std::mem::take(&mut replica.changing().leavers);
        let hard_state = replica.raft.lasting_state();
        self.turn.out.send.extend(replica.raft.calls_at_deletion());
        replica.refuse_all(&mut self.turn);
        let removing = Removing {
            leavers,
            rejoin,
            kept: (hard_state, membership),
            was_lost,
            is_durable: false,
            works,
            is_stuck: false,
        };
        let has_promised = removing.has_promised();
        let left = Description {
            standing: Standing::Left,
            is_witness: false,
            membership: removing.kept.1.clone(),
        };
        let place = removing.rejoin.as_ref().and_then(Rejoin::stored_place);
        self.removals.push(GroupWrite {
            remove: true,
            meta: has_promised.then(|| left.encode_rejoining(place)),
            hard_state: has_promised.then_some(hard_state),
            ..GroupWrite::new(group)
        });
        self.removing.insert(group, removing);
    }

    /// The log has forgotten these groups.
    pub(super) fn on_removals_durable(&mut self, groups: Vec<GroupId>) {
        for group in groups {
            if let Some(removing) = self.removing.get_mut(&group) {
                removing.is_durable = true;
                self.delete_state(group);
            }
        }
    }

    fn delete_state(&mut self, group: GroupId) {
        let removing = self.removing.get(&group);
        if removing.is_some_and(|removing| removing.is_durable && removing.works == 0) {
            self.turn.out.apply.push(ApplyTask::Remove(group));
        }
    }

    /// Work on a snapshot of a group that is being removed has ended. False: it is not.
    pub(super) fn on_removing_done(&mut self, group: GroupId, done: &SnapshotDone) -> bool {
        let Some(removing) = self.removing.get_mut(&group) else {
            return false;
        };
        match done {
            SnapshotDone::Saved { .. }
            | SnapshotDone::Kept { .. }
            | SnapshotDone::NotSaved
            | SnapshotDone::Postponed
            | SnapshotDone::Restored { .. }
            | SnapshotDone::Unsound(..)
            | SnapshotDone::NotTaken(..)
            | SnapshotDone::Lost(_) => {
                removing.works = removing.works.saturating_sub(1);
                self.delete_state(group);
            }
            SnapshotDone::Removed(removed) => {
                self.turn.tell_removed(group, removed);
                self.end_removal(group);
            }
            SnapshotDone::NotRemoved => {
                removing.is_stuck = true;
                let leavers = removing.leavers.drain(..); // the log has forgotten it
                let left = leavers.map(|reply| Answer::Leave(reply, Ok(())));
                self.turn.out.answers.extend(left);
            }
            SnapshotDone::Verified | SnapshotDone::Unusable(_) | SnapshotDone::Forgotten => {}
        }
        true
    }

    fn end_removal(&mut self, group: GroupId) {
        let Some(removing) = self.removing.remove(&group) else {
            return;
        };
        let (_, told) = &removing.kept;
        let told = told.clone();
        if removing.has_promised() {
            let (hard_state, membership) = removing.kept;
            self.left.insert(group, (hard_state, membership.into()));
        }
        let leavers = removing.leavers.into_iter();
        let done = leavers.map(|reply| Answer::Leave(reply, Ok(())));
        self.turn.out.answers.extend(done);
        match (removing.rejoin, self.forgetting.get_mut(&group)) {
            (Some(rejoin), Some(forgetting)) => forgetting.rejoin = Some((rejoin, told)),
            (Some(rejoin), None) => self.rejoin(group, rejoin, told),
            (None, _) => {}
        }
    }

    /// Somebody asks, of a group that is not here any more, whether it is a member: who has left tells
    /// by which configuration, for it may be all that the other one can reach.
    pub(super) fn answer_for_left(&mut self, envelope: &Envelope) {
        let Some((kept, membership)) = self.left.get(&envelope.group) else {
            return;
        };
        let is_asked = envelope.message.is_membership_request();
        // A replica that has given up its join leaves its caller's list of members, which no entry has made.
        let members = &membership.members;
        let is_hearsay = members.len() > 1 && members.contains_key(&self.turn.config.node);
        if is_asked && !is_hearsay && !membership.configuration().contains(envelope.from) {
            let notice = Rpc::RemovalNotice(Report {
                membership: Arc::clone(membership),
                applied: membership.index,
                history: None,
            });
            // The term tells whether a recovery separates the two.
            self.turn.out.send.push(envelope.reply(notice, kept.term));
        }
    }

    /// The log failed: nothing more is deleted, and nobody may wait for it.
    pub(super) fn fence_removals(&mut self, error: &crate::traits::LogError) {
        for removing in self.removing.values_mut() {
            let leavers = removing.leavers.drain(..);
            let fenced = || Err(LeaveError::Fenced(error.clone()));
            let fenced = leavers.map(|reply| Answer::Leave(reply, fenced()));
            self.turn.out.answers.extend(fenced);
        }
        let removing = self.removing.values_mut();
        let removing = removing.filter_map(|removing| removing.rejoin.take());
        let forgetting = self.forgetting.values_mut();
        let forgetting = forgetting.filter_map(|forgetting| Some(forgetting.rejoin.take()?.0));
        let fenced = removing
            .chain(forgetting)
            .flat_map(|rejoin| rejoin.fence(error));
        self.turn.out.answers.extend(fenced);
    }

    /// What the log is to forget in this turn.
    pub(super) fn take_removals(
        &mut self,
        batch: &mut BatchInFlight,
        writes: &mut Vec<GroupWrite>,
    ) {
        let removals = std::mem::take(&mut self.removals);
        batch
            .removals
            .extend(removals.iter().map(|write| write.group));
        writes.extend(removals);
    }
}
