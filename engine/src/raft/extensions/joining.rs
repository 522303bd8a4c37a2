//! Joining a running group, and the wish to leave it.
//!
//! ```text
//! joiner ─ Join ─▶ any member ─▶ leader: logs it as a learner, or as a witness
//! leader ─ appends ─▶ joiner, which has no state: StateMissing ─▶ a snapshot, and with it the membership
//! joiner ─ Join ─▶ leader: it keeps up, so its vote is logged (thesis §4.2.1)
//! ```
//! A joining replica takes no entries before the snapshot, and never campaigns. It counts for no quorum until the group has
//! named its barrier (`barrier.rs`). Its node keeps the term and vote of an earlier replica, if it can.
//!
//! Requests are repeated until the membership is as wished, and each is safe to take twice.
//!
//! Requests can also be delayed. Three rules keep a stale request from changing the membership:
//! - A request to leave names the configuration that its sender knew, so it cannot remove a node that has since returned.
//! - The leader ignores a request of another incarnation while it hears the recorded one.
//! - A witness must ask twice. It votes as soon as it is added, so the leader needs evidence that it still runs.
//!   For the same reason it asks only when it has stored its barrier.
//!
//! A node that has left a group returns only by joining: the shard refuses to bootstrap that group id again. A witness may
//! return as a member with data before its old replica is deleted. Its log has no payloads, so it gets the state from a peer
//! (`shard/refill.rs`).

use std::collections::BTreeSet;

use crate::raft::conf_change::{Change, ChangeError, ConfChange, Transition};
use crate::raft::membership::{Member, MemberRole};
use crate::raft::message::{JoinRefusal, JoinRequest};
use crate::raft::rpc::Rpc;
use crate::raft::{Group, Joins, Role};
use crate::types::{Index, NodeId};

/// The ticks between two requests that count as a repetition, and not as one burst.
const REPEAT_TICKS: u64 = 2;

/// What this node wants of its membership, until it is so or the caller drops it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wish {
    /// To be a member in this role, reached at this address.
    Join(Member),
    /// To be none any more.
    Leave,
}

/// A wish being pursued.
#[derive(Debug)]
pub(in crate::raft) struct Pursuit {
    wish: Wish,
    /// Ticks until the next request.
    wait: u32,
    /// Who was asked last.
    asked: Option<NodeId>,
    /// Leadership was offered to somebody else already.
    has_offered: bool,
}

/// What a leader remembers of a node that wants a vote: how far the log went when it asked, and when.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct Round {
    incarnation: u64,
    target: Index,
    pub(in crate::raft) tick: u64,
}

impl Group {
    /// What this node wants; `None`: nothing any more.
    pub(in crate::raft) fn on_wish(&mut self, wish: Option<Wish>) {
        // Who wishes again and again asks one after the other all the same.
        let asked = self.lifecycle.pursuit().and_then(|pursuit| pursuit.asked);
        self.lifecycle.set_pursuit(wish.map(|wish| Pursuit {
            wish,
            wait: 0,
            asked,
            has_offered: false,
        }));
        self.pursue();
    }

    /// Renews a refused wish. The next request waits for an election timeout.
    pub(crate) fn wish_later(&mut self, wish: Wish) {
        self.lifecycle.set_pursuit(Some(Pursuit {
            wish,
            wait: self.limits.election_ticks,
            asked: None,
            has_offered: false,
        }));
    }

    /// The place that this node wants to have, if it wants one.
    pub fn wished_place(&self) -> Option<Member> {
        match &self.lifecycle.pursuit()?.wish {
            Wish::Join(member) => Some(member.clone()),
            Wish::Leave => None,
        }
    }

    /// Whether this node is such a member, for good, as far as is applied here: role and address. Not where the group knows
    /// a former life of it: it listens to nobody else under that name.
    pub fn has_place(&self, place: &Member) -> bool {
        let member = self.membership.members.get(&self.node);
        !self.is_joining()
            && self.is_confirmed()
            && !self.is_in_conflict()
            && self.membership.joint.is_none()
            && member == Some(place)
    }

    /// Whether this node wants to join, and does not have its place yet.
    pub(in crate::raft) fn wants_to_join(&self) -> bool {
        let wish = self.lifecycle.pursuit().map(|pursuit| &pursuit.wish);
        matches!(wish, Some(Wish::Join(member)) if !self.has_place(member))
    }

    /// One step towards what is wished, at most two in an election timeout unless an event ends the pause.
    pub(in crate::raft) fn pursue(&mut self) {
        let pause = (self.limits.election_ticks / 2).max(1);
        let Some(pursuit) = self.lifecycle.pursuit_mut() else {
            return;
        };
        if pursuit.wait > 0 {
            pursuit.wait -= 1;
            return;
        }
        pursuit.wait = pause;
        if self.is_lost() {
            self.ask_for_removal();
            return;
        }
        let Some(pursuit) = self.lifecycle.pursuit() else {
            return;
        };
        match pursuit.wish.clone() {
            Wish::Join(member) if self.has_place(&member) => self.lifecycle.set_pursuit(None),
            Wish::Join(member) => self.ask_to_join(member),
            Wish::Leave => self.leave(),
        }
    }

    /// The replica has its group's state, or the group has logged its format. Its vote has waited for both.
    ///
    /// Otherwise: 1. the join ends, and the node stops; 2. the group has a voter of unknown format; 3. it refuses newer commands.
    pub(in crate::raft) fn advance_join(&mut self) {
        if !self.wants_to_join() {
            return;
        }
        if self.has_news_of_format() {
            self.tell_format();
        } else {
            self.pursue_now();
        }
    }

    /// Ends the pause before the next request.
    pub(in crate::raft) fn pursue_now(&mut self) {
        if let Some(pursuit) = self.lifecycle.pursuit_mut() {
            pursuit.wait = 0;
            self.pursue();
        }
    }

    /// Whether this is a new witness. The group does not respond to the questions of one whose former incarnation it counts.
    pub(in crate::raft) fn joins_as_witness(&self) -> bool {
        let role = self.wished_place().map(|place| place.role);
        role == Some(MemberRole::Witness) && self.is_joining() && !self.is_amnesiac()
    }

    /// A leader whose address is another now has nobody to ask.
    fn ask_to_join(&mut self, member: Member) {
        let request = JoinRequest {
            node: self.node,
            incarnation: self.incarnation,
            member,
        };
        if matches!(self.role, Role::Leader(_)) {
            if let Err(reason) = self.admit(&request) {
                self.on_join_refused(reason);
            }
            return;
        }
        let mut others = self.configuration.all();
        others.extend(self.lifecycle.named());
        others.remove(&self.node);
        if self.awaits_barrier() && !self.is_amnesiac() {
            self.ask_for_barrier(others.clone());
        }
        let Some(to) = self.next_to_ask(self.leader, &others) else {
            return;
        };
        let request = Rpc::Join(Box::new(request));
        if !self.joins_as_witness() {
            self.send(to, request);
        } else if self.awaits_barrier() {
            self.send(to, Rpc::MembershipRequest); // the response names the members, of which one leads
        } else {
            self.promise(to, request);
        }
    }

    /// The leader if it is known, else one of the others after the other.
    pub(in crate::raft) fn next_to_ask(
        &mut self,
        leader: Option<NodeId>,
        others: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let pursuit = self.lifecycle.pursuit_mut()?;
        let others = || others.iter().copied().filter(|&id| id != self.node);
        let leader = leader.filter(|&id| id != self.node);
        let next = || others().find(|&id| Some(id) > pursuit.asked);
        pursuit.asked = leader.or_else(next).or_else(|| others().next());
        pursuit.asked
    }

    /// Hands leadership over if there is somebody to take it, then asks to be removed. The last member
    /// ends the group.
    fn leave(&mut self) {
        if !self.configuration.contains(self.node) {
            return; // it is done: the others tell so
        }
        let known = if self.is_joining() {
            self.lifecycle.told().unwrap_or_default() // its membership is that of its former life
        } else {
            self.membership.index
        };
        let change = ConfChange {
            expected: Some(known),
            ..ConfChange::new(Transition::Auto, vec![Change::Remove(self.node)])
        };
        if !matches!(self.role, Role::Leader(_)) {
            if let Some(leader) = self.leader {
                let request = 0; // nobody waits for this number
                self.forward_conf_change(leader, request, change);
            }
            return;
        }
        if self.membership.joint.is_none() && self.membership.members.len() == 1 {
            self.effects().left = Some(Box::new(self.membership().clone()));
            return;
        }
        let Role::Leader(leader) = &self.role else {
            return;
        };
        if leader.transferee.is_some() || !self.may_change() {
            return;
        }
        let heir = self.heir(0, |_| true).map(|(id, _)| id);
        let has_offered = self
            .lifecycle
            .pursuit_mut()
            .is_none_or(|pursuit| std::mem::replace(&mut pursuit.has_offered, true));
        match heir {
            Some(heir) if !has_offered => self.on_transfer(heir),
            Some(_) | None => self.log_change(&change),
        }
    }

    /// Somebody asks to become a member, or to get another role; perhaps through another member.
    pub(in crate::raft) fn on_join(&mut self, from: NodeId, request: JoinRequest) {
        if self.is_joining() || request.node == self.node {
            return;
        }
        let address = request.member.address.clone();
        if matches!(self.role, Role::Leader(_)) {
            // Its answers and our appends need the way, before the change is applied.
            self.effects().learned.push((request.node, address));
            if let Err(reason) = self.admit(&request) {
                self.send(request.node, Rpc::JoinRefused(reason));
            }
        } else if from == request.node
            && let Some(leader) = self.leader.filter(|&id| id != request.node)
        {
            self.effects().learned.push((request.node, address));
            self.send(leader, Rpc::Join(Box::new(request)));
        }
    }

    /// Logs the next step of somebody's way into the group, if now is the time for one.
    fn admit(&mut self, request: &JoinRequest) -> Result<(), JoinRefusal> {
        if !self.may_change() || self.configuration.is_joint() {
            return Ok(());
        }
        let Some(change) = self.next_step(request)? else {
            return Ok(());
        };
        let mut change = ConfChange {
            expected: Some(self.membership.index),
            ..ConfChange::new(Transition::Auto, vec![change])
        };
        let address = request.member.address.clone();
        change.addresses.insert(request.node, address);
        if request.incarnation != 0 && !matches!(change.changes[..], [Change::Remove(_)]) {
            change
                .incarnations
                .insert(request.node, request.incarnation);
        }
        let next = self.membership.changed(&change, self.log.last().next());
        next.map_err(JoinRefusal::from)?;
        self.log_change(&change);
        if let (Role::Leader(leader), [Change::Remove(_)]) = (&mut self.role, &change.changes[..]) {
            leader.returning = Some(Box::new(request.clone()));
        }
        Ok(())
    }

    /// Adds a wiped node as soon as its former incarnation is removed. If it were wiped again in between, it would count as
    /// a member that has left.
    pub(in crate::raft) fn readmit(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let is_applied = leader.pending_conf_change <= self.log.applied();
        if let Some(request) = leader.returning.take_if(|_| is_applied)
            && !self.configuration.contains(request.node)
            && let Err(reason) = self.admit(&request)
        {
            self.send(request.node, Rpc::JoinRefused(reason));
        }
    }

    /// `None`: there is nothing to do, or not yet.
    fn next_step(&mut self, request: &JoinRequest) -> Result<Option<Change>, JoinRefusal> {
        let (node, member) = (request.node, &request.member);
        let others = self.membership.members.iter();
        let mut others = others.filter(|(id, _)| **id != node);
        if others.any(|(_, other)| other.address == member.address) {
            return Err(JoinRefusal::AddressTaken);
        }
        let Some(present) = self.membership.members.get(&node) else {
            if self.limits.joins == Joins::Invited {
                return Err(JoinRefusal::NotInvited);
            }
            return Ok(Some(match member.role {
                MemberRole::Voter | MemberRole::Learner => {
                    self.note_round(request); // its snapshot is its first round
                    Change::Learner(node)
                }
                MemberRole::Witness if self.asks_again(request) => Change::Witness(node),
                MemberRole::Witness => return Ok(None),
            }));
        };
        let known = self.membership.incarnations.get(&node).copied();
        if request.incarnation != 0 && known.is_some_and(|known| known != request.incarnation) {
            // Its former life has the membership. If that one speaks the request is older than it, and comes late.
            // A first request only gets the membership, from which its sender learns where a twin would run.
            let is_due = self.asks_again(request) && !self.is_heard(node);
            return Ok(is_due.then_some(Change::Remove(node)));
        }
        if present.role == member.role {
            let has_moved = present.address != member.address;
            return Ok(has_moved.then_some(Change::Update(node)));
        }
        match (present.role, member.role) {
            (MemberRole::Learner, MemberRole::Voter) => {
                Ok(self.keeps_up(request).then_some(Change::Voter(node)))
            }
            _ => Err(JoinRefusal::OtherRole),
        }
    }

    /// Whether the member that the group knows under this name has spoken lately.
    fn is_heard(&self, node: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let Some(since) = leader.ticks.checked_sub(self.limits.election_ticks.into()) else {
            return true; // it may not have had the time to
        };
        let peer = leader.peers.get(&node);
        peer.is_some_and(|peer| peer.is_heard_since(since))
    }

    /// Whether a learner has in little time got all that there was when it asked last: a vote that is
    /// far behind would only make quorums slower (thesis §4.2.1).
    fn keeps_up(&mut self, request: &JoinRequest) -> bool {
        let before = self.note_round(request);
        let patience = u64::from(2 * self.limits.election_ticks);
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let matched = leader
            .peers
            .get(&request.node)
            .map_or(Index::ZERO, |p| p.matched);
        let is_recent = |round: &Round| leader.ticks - round.tick <= patience;
        before.is_some_and(|round| matched >= round.target && is_recent(&round))
    }

    /// Whether a node has asked before, a little while ago. A witness has a vote at once, and nobody
    /// would know whether it is there. Else: 1. its request is late, in a process that stood still; 2. its caller gives up,
    /// and nothing is left of it; 3. the request arrives, and the group counts on a vote that nobody gives.
    fn asks_again(&mut self, request: &JoinRequest) -> bool {
        let before = self.note_round(request);
        let patience = u64::from(4 * self.limits.election_ticks);
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let pause = before.map(|round| leader.ticks - round.tick);
        pause.is_some_and(|pause| (REPEAT_TICKS..=patience).contains(&pause))
    }

    /// The node and the incarnation for which this leader is removing a former incarnation.
    pub(crate) fn successor(&self) -> Option<(NodeId, u64)> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let request = leader.returning.as_ref()?;
        Some((request.node, request.incarnation))
    }

    /// Lets the node's next request count as a repetition, however soon it follows. Only for a node that replaces a former
    /// incarnation here, and has done so in another group.
    pub(crate) fn waive_pause(&mut self, node: NodeId, incarnation: u64) {
        if self.membership.disowns(node, incarnation)
            && let Role::Leader(leader) = &mut self.role
            && let Some(round) = leader.rounds.get_mut(&node)
        {
            round.tick = round.tick.min(leader.ticks.saturating_sub(REPEAT_TICKS));
        }
    }

    /// Somebody asks for a vote now. Gives when the same incarnation asked last.
    fn note_round(&mut self, request: &JoinRequest) -> Option<Round> {
        let target = self.log.commit();
        let Role::Leader(leader) = &mut self.role else {
            return None;
        };
        let round = Round {
            incarnation: request.incarnation,
            target,
            tick: leader.ticks,
        };
        let before = leader.rounds.insert(request.node, round);
        before.filter(|before| before.incarnation == round.incarnation)
    }

    /// The leader says that this node cannot be what it asked for.
    pub(in crate::raft) fn on_join_refused(&mut self, reason: JoinRefusal) {
        if self.wants_to_join() {
            self.lifecycle.set_pursuit(None);
            self.effects().join_refused = Some(reason);
        }
    }
}

impl From<ChangeError> for JoinRefusal {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::TooManyMembers(_) => Self::TooManyMembers,
            ChangeError::NoVoter => Self::LastVoter,
            ChangeError::Overtaken { .. }
            | ChangeError::AlreadyJoint
            | ChangeError::NotJoint
            | ChangeError::NothingToLeave
            | ChangeError::TooManyVoters
            | ChangeError::WitnessStays(_) => Self::OtherRole,
        }
    }
}
