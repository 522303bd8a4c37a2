//! Joining running groups, and the wish to leave them: who asked, and when it is answered.

use super::replica::Replica;
use super::turn::Turn;
use super::{Answer, JoinReply, LeaveReply, Shard};
use crate::description::{Description, Standing};
use crate::error::{JoinError, LeaveError};
use crate::raft::effects::Input;
use crate::raft::joining::Wish;
use crate::raft::membership::{Member, MemberRole, Membership};
use crate::raft::message::JoinRefusal;
use crate::types::{GroupId, NodeId};

/// A lost replica comes back as soon as it is gone.
pub(super) struct Rejoin {
    /// What it is to be.
    place: Member,
    /// Who waits for that.
    joiners: Vec<(Member, JoinReply)>,
}

impl Rejoin {
    /// Who waits, if nothing comes of it.
    pub(super) fn into_joiners(self) -> impl Iterator<Item = JoinReply> {
        self.joiners.into_iter().map(|(_, reply)| reply)
    }
}

impl<P, R> Replica<P, R> {
    /// What is left to do for this replica when it is gone.
    pub(super) fn take_rejoin(&mut self) -> Option<Rejoin> {
        let place = self.raft.wished_place().filter(|_| self.raft.is_lost())?;
        let joiners = std::mem::take(&mut self.changing().joiners);
        Some(Rejoin { place, joiners })
    }

    /// Whether it waits for its state, and nobody misses it. Whom a leader speaks to is a member already: the group has to
    /// go on without it first. A witness is needed for a quorum even where the leader has fallen silent since.
    fn may_just_go(&self) -> bool {
        let is_needed = self.is_witness && self.raft.is_counted();
        let is_waiting = self.raft.is_joining() && !self.raft.is_lost();
        is_waiting && !is_needed && self.raft.leader().is_none()
    }

    /// Why this replica's node cannot leave, if so: somebody with data and a vote must stay.
    fn why_not_leave(&self) -> Option<LeaveError> {
        let membership = self.raft.membership();
        let own = self.raft.node();
        let mut others = membership.members.iter().filter(|(id, _)| **id != own);
        let is_alone = others.clone().next().is_none();
        let has_heir = others.any(|(_, member)| member.role == MemberRole::Voter);
        (!is_alone && !has_heir).then_some(LeaveError::LastVoter)
    }

    /// What a lost replica wants by itself: the place that it had, as far as it is known.
    pub(super) fn wish_of_lost(&self) -> Option<Wish> {
        let members = &self.raft.membership().members;
        let place = members.get(&self.raft.node());
        place
            .filter(|_| self.raft.is_lost())
            .cloned()
            .map(Wish::Join)
    }

    /// Its node wants to leave. Answered when nothing of it is left here.
    fn on_leave(&mut self, turn: &mut Turn<P, R>, reply: LeaveReply) {
        if let Some(error) = self.why_not_leave() {
            turn.answer(Answer::Leave(reply, Err(error)));
            return;
        }
        self.changing().leavers.push(reply);
        if self.may_just_go() {
            self.go(turn);
        } else {
            self.step(turn, Input::Wish(Some(Wish::Leave)));
        }
    }

    /// Nobody waits any more for this node's joining or leaving. A replica that no leader has spoken to
    /// yet goes; one that is a member already goes on catching up.
    pub(super) fn on_give_up(&mut self, turn: &mut Turn<P, R>) {
        self.changing().joiners.clear();
        self.changing().leavers.clear();
        let is_forlorn = self.may_just_go();
        self.step(turn, Input::Wish(self.wish_of_lost()));
        if is_forlorn {
            self.go(turn);
        }
    }

    /// A replica that waits for its state has promised nothing but its vote: it may go at any time.
    fn go(&mut self, turn: &mut Turn<P, R>) {
        let membership = self.raft.membership().clone();
        turn.leaving.insert(self.group, membership);
        turn.out.wants_turn = true;
    }

    /// Tells those who wait for this node to have its place.
    pub(super) fn answer_joiners(&mut self, turn: &mut Turn<P, R>, refused: Option<JoinRefusal>) {
        if let Some(reason) = refused {
            let refused = self.changing().joiners.drain(..);
            let refused = refused.map(|(_, reply)| Answer::Join(reply, Err(reason.into())));
            turn.out.answers.extend(refused);
            if self.changing().leavers.is_empty() {
                self.on_give_up(turn);
            } else {
                self.step(turn, Input::Wish(Some(Wish::Leave)));
            }
            return;
        }
        let raft = &self.raft;
        let Some(changing) = &mut self.changing else {
            return;
        };
        // The last caller's wish is the one that is pursued. Once it holds, nothing leads to another role.
        let last = changing.joiners.last().map(|(place, _)| place);
        let reached = last
            .filter(|place| raft.has_place(place))
            .map(|place| place.role);
        let is_overruled = |place: &Member| reached.is_some_and(|role| role != place.role);
        let overruled = (changing.joiners).extract_if(.., |(place, _)| is_overruled(place));
        let refusal = || Err(JoinRefusal::OtherRole.into());
        turn.out
            .answers
            .extend(overruled.map(|(_, reply)| Answer::Join(reply, refusal())));
        let joined = (changing.joiners).extract_if(.., |(place, _)| raft.has_place(place));
        let joined = joined.map(|(_, reply)| Answer::Join(reply, Ok(())));
        turn.out.answers.extend(joined);
    }
}

impl<P, R> Shard<P, R> {
    /// This node wants to be a member of a running group, in the role it has in this membership; the
    /// others in it are those to ask.
    pub(super) fn on_join(&mut self, group: GroupId, membership: Membership, reply: JoinReply) {
        let member = match self.check_join(group, &membership) {
            Ok(member) => member,
            Err(error) => {
                self.turn.answer(Answer::Join(reply, Err(error)));
                return;
            }
        };
        let named: Vec<NodeId> = membership.members.keys().copied().collect();
        let peers = self.turn.peers_in(&membership);
        if !self.groups.contains_key(&group) {
            self.create_joining(group, membership, member.role);
        } else if self.groups.get(&group).is_some_and(|r| r.raft.is_joining()) {
            self.turn.out.peers.push((group, peers)); // the caller may know better now
        }
        self.with(group, |replica, turn| {
            replica.raft.hear_of(named);
            replica.changing().joiners.push((member.clone(), reply));
            replica.step(turn, Input::Wish(Some(Wish::Join(member))));
        });
    }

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
        if self.is_being_removed(group) {
            return Err(JoinError::Leaving(group));
        }
        let present = self.groups.get(&group).filter(|r| !r.raft.is_joining());
        let present = present.and_then(|r| r.raft.membership().members.get(&self.turn.config.node));
        match present.map(|member| member.role) {
            Some(role) if role == own.role => {}
            None if self.turn.log.has_room() || self.groups.contains_key(&group) => {}
            None => return Err(JoinError::DiskFull),
            Some(MemberRole::Learner) if own.role == MemberRole::Voter => {}
            Some(_) => return Err(JoinError::Refused(JoinRefusal::OtherRole)),
        }
        Ok(own.clone())
    }

    /// A replica that waits for the group's state. If it was here before, its term and vote still
    /// count, and the configuration by which it left.
    pub(super) fn create_joining(
        &mut self,
        group: GroupId,
        mut membership: Membership,
        role: MemberRole,
    ) {
        let (hard_state, gone) = self.left.remove(&group).unwrap_or_default();
        membership.index = gone.index;
        let description = Description {
            standing: Standing::Joining,
            is_witness: role == MemberRole::Witness,
            membership,
        };
        self.create(group, description, hard_state, None);
    }

    /// The group goes on without the lost replica that was here: it joins anew.
    pub(super) fn rejoin(&mut self, group: GroupId, rejoin: Rejoin, mut told: Membership) {
        let Rejoin { place, joiners } = rejoin;
        told.members.insert(self.turn.config.node, place.clone());
        self.create_joining(group, told, place.role);
        self.with(group, |replica, turn| {
            replica.changing().joiners = joiners;
            replica.step(turn, Input::Wish(Some(Wish::Join(place))));
        });
    }

    /// This node wants to leave a group.
    pub(super) fn on_leave(&mut self, group: GroupId, reply: LeaveReply) {
        let turn = &mut self.turn;
        let result = if let Some(error) = &turn.fenced {
            Err(LeaveError::Fenced(error.clone()))
        } else if let Some(removing) = self.removing.get_mut(&group) {
            if !removing.is_stuck {
                removing.leavers.push(reply);
                return;
            }
            Ok(()) // the log has forgotten it
        } else if let Some(replica) = self.groups.get_mut(&group) {
            return replica.on_leave(turn, reply);
        } else {
            let has_left = self.left.contains_key(&group);
            has_left.then_some(()).ok_or(LeaveError::NotAMember(group))
        };
        turn.answer(Answer::Leave(reply, result));
    }
}
