//! Handles this node's requests to join or leave a running group, and decides when the callers get their responses.
//!
//! The shard passes the desired membership to the core as a [`Wish`], and the core sends the requests to the leader.
//!
//! Two kinds of replica are deleted and then rejoin automatically. A **quarantined** replica has lost log entries that it may
//! have acknowledged (the core's `is_lost`). An **uncounted** replica has another data directory than its group has recorded
//! ([`super::rejoining`]).
//!
//! The **core** is the replica's Raft state machine. Its API calls a member's role and address its "place". A **witness** is a
//! voter without data.

use super::replica::Replica;
use super::turn::Turn;
use super::{Answer, JoinReply, LeaveReply, Shard};
use crate::description::{Description, Standing};
use crate::error::{JoinError, LeaveError};
use crate::raft::effects::Input;
use crate::raft::extensions::joining::Wish;
use crate::raft::lifecycle::Deletion;
use crate::raft::membership::{Member, MemberRole, Membership};
use crate::raft::message::JoinRefusal;
use crate::traits::LogError;
use crate::types::{GroupId, NodeId};

/// The pending rejoin of a quarantined or uncounted replica. It starts when the old replica has been deleted.
pub(super) struct Rejoin {
    /// The role and address to request.
    place: Member,
    /// Callers that wait for the join.
    joiners: Vec<(Member, JoinReply)>,
    /// Callers that wait for the node to leave after it has rejoined. `Some` only for an uncounted replica.
    leavers: Option<Vec<LeaveReply>>,
}

impl Rejoin {
    /// Resumes the rejoin of an uncounted replica after a restart.
    pub(super) fn resumed(place: Member) -> Self {
        Self {
            place,
            joiners: Vec::new(),
            leavers: Some(Vec::new()),
        }
    }

    /// Returns the role and address to store in the log. Only an uncounted replica stores them.
    pub(super) fn stored_place(&self) -> Option<&Member> {
        self.leavers.as_ref().map(|_| &self.place)
    }

    /// Returns an error for each waiting caller, after the log has failed.
    pub(super) fn fence(self, error: &LogError) -> impl Iterator<Item = Answer> {
        let join = |(_, reply)| Answer::Join(reply, Err(JoinError::Fenced(error.clone())));
        let leave = |reply| Answer::Leave(reply, Err(LeaveError::Fenced(error.clone())));
        let leavers = self.leavers.into_iter().flatten().map(leave);
        self.joiners.into_iter().map(join).chain(leavers)
    }
}

impl<P, R> Replica<P, R> {
    /// Takes the rejoin that must follow this replica's deletion, if any.
    pub(super) fn take_rejoin(&mut self) -> Option<Rejoin> {
        let stored = self.raft.rejoins_as().cloned();
        let leavers = stored
            .as_ref()
            .map(|_| std::mem::take(&mut self.transitions().leavers));
        let place = stored.or_else(|| self.raft.wished_place().filter(|_| self.raft.is_lost()))?;
        let joiners = std::mem::take(&mut self.transitions().joiners);
        Some(Rejoin {
            place,
            joiners,
            leavers,
        })
    }

    /// Whether the replica is still joining, and can be deleted without its group's consent. That excludes two cases:
    /// - It knows a leader. It is then already a member, so the group must remove it first.
    /// - It is a witness that may already count towards a quorum.
    fn may_leave_unilaterally(&self) -> bool {
        let is_needed = self.is_witness && self.raft.is_counted();
        let is_allowed = self.phase().rights().deletion == Deletion::OnRequest;
        is_allowed && !is_needed && self.raft.leader().is_none()
    }

    /// Returns an error if the remaining members would include no voter with data.
    fn leave_error(&self) -> Option<LeaveError> {
        let membership = self.raft.membership();
        let own = self.raft.node();
        let mut others = membership.members.iter().filter(|(id, _)| **id != own);
        let is_alone = others.clone().next().is_none();
        let has_other_voter = others.any(|(_, member)| member.role == MemberRole::Voter);
        (!is_alone && !has_other_voter).then_some(LeaveError::LastVoter)
    }

    /// Returns the desired membership of a quarantined replica: its former role and address, if they are known.
    pub(super) fn desired_after_quarantine(&self) -> Option<Wish> {
        let members = &self.raft.membership().members;
        let place = members.get(&self.raft.node());
        place
            .filter(|_| self.raft.is_lost())
            .cloned()
            .map(Wish::Join)
    }

    /// Starts to leave the group. The caller gets its response when the replica has been deleted.
    fn on_leave(&mut self, turn: &mut Turn<P, R>, reply: LeaveReply) {
        if self.leaves_alone(turn) {
            self.transitions().leavers.push(reply);
            return self.mark_dirty(turn);
        }
        if let Some(error) = self.leave_error() {
            turn.answer(Answer::Leave(reply, Err(error)));
            return;
        }
        self.transitions().leavers.push(reply);
        if self.may_leave_unilaterally() {
            self.abandon_join(turn);
        } else if self.raft.rejoins_as().is_none() {
            self.step(turn, Input::Wish(Some(Wish::Leave)));
        }
    }

    /// Cancels the pending requests to join or leave. A joining replica that no leader has contacted is deleted. A replica that
    /// is already a member continues to catch up.
    pub(super) fn on_give_up(&mut self, turn: &mut Turn<P, R>) {
        self.transitions().joiners.clear();
        self.transitions().leavers.clear();
        let is_abandoned = self.may_leave_unilaterally();
        // An automatic rejoin continues.
        let own = self.raft.rejoins_as().cloned().map(Wish::Join);
        self.step(
            turn,
            Input::Wish(own.or_else(|| self.desired_after_quarantine())),
        );
        if is_abandoned {
            self.abandon_join(turn);
        }
    }

    /// Deletes a joining replica. That is safe, because it has acknowledged no entries, and the log keeps its vote.
    fn abandon_join(&mut self, turn: &mut Turn<P, R>) {
        let membership = self.raft.membership().clone();
        self.end(turn, membership);
    }

    /// Responds to the callers whose join has succeeded or has been refused.
    pub(super) fn respond_to_joiners(
        &mut self,
        turn: &mut Turn<P, R>,
        refused: Option<JoinRefusal>,
    ) {
        if let Some(reason) = refused {
            let refused = self.transitions().joiners.drain(..);
            let refused = refused.map(|(_, reply)| Answer::Join(reply, Err(reason.into())));
            turn.out.answers.extend(refused);
            if self.raft.rejoins_as().is_some() {
                self.on_rejoin_refused(turn, reason);
            } else if self.transitions().leavers.is_empty() {
                self.on_give_up(turn);
            } else {
                self.step(turn, Input::Wish(Some(Wish::Leave)));
            }
            return;
        }
        let raft = &self.raft;
        let Some(transitions) = &mut self.transitions else {
            return;
        };
        // The core sends only the last caller's request. Once that has succeeded, callers that want another role are refused.
        let last = transitions.joiners.last().map(|(place, _)| place);
        let reached = last
            .filter(|place| raft.has_place(place))
            .map(|place| place.role);
        let is_overruled = |place: &Member| reached.is_some_and(|role| role != place.role);
        let overruled = (transitions.joiners).extract_if(.., |(place, _)| is_overruled(place));
        let refusal = || Err(JoinRefusal::OtherRole.into());
        turn.out
            .answers
            .extend(overruled.map(|(_, reply)| Answer::Join(reply, refusal())));
        let joined = (transitions.joiners).extract_if(.., |(place, _)| raft.has_place(place));
        let joined = joined.map(|(_, reply)| Answer::Join(reply, Ok(())));
        turn.out.answers.extend(joined);
    }
}

impl<P, R> Shard<P, R> {
    /// Starts to join a running group. `membership` gives this node's role, and the peers to contact.
    pub(super) fn on_join(&mut self, group: GroupId, membership: Membership, reply: JoinReply) {
        let member = match self.check_join(group, &membership) {
            Ok(member) => member,
            Err(error) => {
                self.turn.answer(Answer::Join(reply, Err(error)));
                return;
            }
        };
        if let Some(rejoin) = self.pending_rejoin(group) {
            rejoin.joiners.push((member, reply));
            return;
        }
        let named: Vec<NodeId> = membership.members.keys().copied().collect();
        let peers = self.turn.peers_in(&membership);
        if !self.groups.contains_key(&group) {
            self.create_joining(group, membership, member.role, None);
        } else if self.groups.get(&group).is_some_and(|r| r.raft.is_joining()) {
            self.turn.out.peers.push((group, peers)); // the caller may have newer addresses
        }
        self.with(group, |replica, turn| {
            replica.raft.add_contacts(named);
            replica.transitions().joiners.push((member.clone(), reply));
            replica.request_join(turn, member);
        });
    }

    /// Validates a request to join. Returns the role and address that it names for this node.
    fn check_join(&self, group: GroupId, membership: &Membership) -> Result<Member, JoinError> {
        if let Some(error) = &self.turn.fenced {
            return Err(JoinError::Fenced(error.clone()));
        }
        membership.check()?;
        let own = membership.members.get(&self.turn.config.node);
        let own = own.ok_or(JoinError::NotAMember)?;
        if membership.members.len() == 1 {
            return Err(JoinError::NobodyToAsk);
        }
        if self.is_being_removed(group) && self.returning(group).is_none() {
            return Err(JoinError::Leaving(group));
        }
        let present = self.groups.get(&group).filter(|r| !r.raft.is_joining());
        let present = present.and_then(|r| r.raft.membership().members.get(&self.turn.config.node));
        match present.map(|member| member.role) {
            Some(role) if role == own.role => {} // already a member in this role
            // Not a member yet. Only a new replica needs free disk space.
            None if self.turn.log.has_room() || self.groups.contains_key(&group) => {}
            None => return Err(JoinError::DiskFull),
            Some(MemberRole::Learner) if own.role == MemberRole::Voter => {} // a promotion
            Some(_) => return Err(JoinError::Refused(JoinRefusal::OtherRole)),
        }
        Ok(own.clone())
    }

    /// Creates a replica that waits for the group's state. It inherits the term and vote of this node's earlier replica, if any.
    /// It also inherits the index of the membership that removed that replica, so that no older membership can remove it.
    pub(super) fn create_joining(
        &mut self,
        group: GroupId,
        mut membership: Membership,
        role: MemberRole,
        rejoins_as: Option<&Member>,
    ) {
        let (hard_state, gone) = self.left.remove(&group).unwrap_or_default();
        membership.index = gone.index;
        membership.forget_account(); // drops the log history that another replica has attached
        let description = Description {
            standing: Standing::Joining,
            is_witness: role == MemberRole::Witness,
            membership,
        };
        self.create(group, description, hard_state, rejoins_as, None);
    }

    /// Creates a new replica in place of a deleted one that was quarantined or uncounted, and starts its join.
    pub(super) fn rejoin(&mut self, group: GroupId, rejoin: Rejoin, mut reported: Membership) {
        let own = reported.members.entry(self.turn.config.node);
        own.or_insert_with(|| rejoin.place.clone());
        self.create_joining(group, reported, rejoin.place.role, rejoin.stored_place());
        let Rejoin {
            place,
            joiners,
            leavers,
        } = rejoin;
        let place = joiners.last().map_or(place, |(asked, _)| asked.clone());
        self.with(group, |replica, turn| {
            replica.transitions().joiners = joiners;
            replica.transitions().leavers = leavers.unwrap_or_default();
            replica.request_join(turn, place);
        });
    }

    /// Handles a request to leave a group.
    pub(super) fn on_leave(&mut self, group: GroupId, reply: LeaveReply) {
        if let Some(Rejoin {
            leavers: Some(leavers),
            ..
        }) = self.pending_rejoin(group)
        {
            leavers.push(reply);
            return;
        }
        let turn = &mut self.turn;
        let result = if let Some(error) = &turn.fenced {
            Err(LeaveError::Fenced(error.clone()))
        } else if let Some(removing) = self.removing.get_mut(&group) {
            if !removing.is_stuck {
                removing.leavers.push(reply);
                return;
            }
            Ok(()) // the replica is already removed from the log
        } else if let Some(replica) = self.groups.get_mut(&group) {
            return replica.on_leave(turn, reply);
        } else {
            let has_left = self.left.contains_key(&group);
            has_left.then_some(()).ok_or(LeaveError::NotAMember(group))
        };
        turn.answer(Answer::Leave(reply, result));
    }
}
