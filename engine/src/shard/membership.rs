//! Configuration changes on their way from the log into the core, the log's description and events.
//!
//! A change counts from the moment when the apply stage comes to it. In this order:
//! 1. the core hands its entry out: it and everything behind it is held back;
//! 2. the next turn tells the core, and writes the new membership to the log;
//! 3. that is durable: the held entries go to the state machine.
//!
//! Were they applied earlier, a crash could leave a machine that has applied the change beside a
//! description without it, and the change would be lost: nobody applies it again.

use super::changing::Changing;
use super::replica::Replica;
use super::turn::Turn;
use super::{Answer, ApplyTask, MembershipReply, Shard};
use crate::block::{Block, EntryKind};
use crate::error::ChangeMembershipError;
use crate::events::GroupEvent;
use crate::raft::conf_change::ConfChange;
use crate::raft::effects::Input;
use crate::raft::membership::Membership;
use crate::types::{GroupId, Index, NodeId, Term};

impl<P, R> Shard<P, R> {
    /// Somebody here wants another membership: the leader logs it, or not.
    pub(super) fn on_change_membership(
        &mut self,
        group: GroupId,
        change: ConfChange,
        reply: MembershipReply,
    ) {
        let turn = &mut self.turn;
        let error = match (&turn.fenced, self.groups.get_mut(&group)) {
            (Some(error), _) => ChangeMembershipError::Fenced(error.clone()),
            (None, None) => ChangeMembershipError::UnknownGroup(group),
            (None, Some(replica)) => return replica.on_change_membership(turn, change, reply),
        };
        turn.answer(Answer::Membership(reply, Err(error)));
    }

    /// Step 2, for all groups that came to a change in the last turn.
    pub(super) fn change_memberships(&mut self) {
        for group in std::mem::take(&mut self.turn.changing) {
            self.with(group, Replica::change_membership);
        }
    }
}

/// Somebody wants to know what became of a change whose place in the log is known.
pub(super) struct PlacedChange {
    reply: MembershipReply,
    /// In which tick it was asked for.
    pub(super) asked: u64,
    /// Of its entry: another leader may have put another one in its place.
    term: Term,
    /// The membership since the change is in force. It is told when the change is applied: the leader takes no
    /// other one before, so that whoever goes on at once would be refused.
    membership: Option<Membership>,
}

impl PlacedChange {
    pub(super) fn new(reply: MembershipReply, asked: u64, term: Term) -> Self {
        Self {
            reply,
            asked,
            term,
            membership: None,
        }
    }

    pub(super) fn answer(self) -> Answer {
        let result = self.membership.ok_or(ChangeMembershipError::Unknown);
        Answer::Membership(self.reply, result)
    }
}

impl<P, R> Replica<P, R> {
    fn on_change_membership(
        &mut self,
        turn: &mut Turn<P, R>,
        change: ConfChange,
        reply: MembershipReply,
    ) {
        let request = turn.number_request();
        self.changing().changes.insert(request, (turn.ticks, reply));
        let change = Box::new(change);
        self.step(turn, Input::ProposeConfChange { request, change });
    }

    /// Hands committed blocks to the apply stage, but holds back those behind a change.
    pub(super) fn apply(&mut self, turn: &mut Turn<P, R>, blocks: Vec<Block>) {
        let Some(end) = blocks.last().map(Block::last) else {
            return;
        };
        self.handed_out = end;
        if !self.is_witness && blocks.iter().any(Block::is_headers_only) {
            return self.give_up_state(turn);
        }
        if blocks.iter().any(Block::has_conf_change) {
            self.changing().due.extend(changes(&blocks));
            turn.changing.insert(self.group); // also with none that decodes: what is held has to go on
            self.changing().held.get_or_insert_default();
            turn.out.wants_turn = true;
        } else if self.changing.is_some() {
            // An empty command in a change's place: the leader refused it.
            self.refuse_changes(turn, end);
        }
        let bytes = blocks.iter().map(|block| block.bytes().len()).sum();
        let entries = blocks.iter().map(Block::count).sum();
        self.work.add(turn.ticks, entries);
        let task = if self.is_witness {
            ApplyTask::Pass(self.group, end)
        } else {
            ApplyTask::Apply(self.group, blocks)
        };
        match self
            .changing
            .as_mut()
            .and_then(|changing| changing.held.as_mut())
        {
            Some(held) => held.push(task),
            None => turn.out.apply.push(task),
        }
        self.note_applying(turn, bytes);
    }

    /// No apply stage comes to the changes of a replica that cannot apply: they count as soon as they are committed. Else: 1. it has the group's newest entry, so that nobody else can be elected; 2. it may not campaign with a
    /// committed change that does not count; 3. nobody leads, and nobody sends it the state.
    pub(super) fn follow_without_state(&mut self, turn: &mut Turn<P, R>) {
        let cannot_apply = self.awaits_state() || self.raft.log().is_halted();
        if !cannot_apply || self.is_changing(Changing::is_reconfiguring) {
            return;
        }
        self.changing().due = self.raft.waiting_conf_changes();
        if !self.changing().due.is_empty() {
            turn.changing.insert(self.group);
            turn.out.wants_turn = true;
        }
    }

    /// Step 2.
    fn change_membership(&mut self, turn: &mut Turn<P, R>) {
        let before = self.raft.membership().index;
        let mut lacks_data = false;
        for (index, change) in std::mem::take(&mut self.changing().due) {
            let old = self.raft.shared_membership();
            self.tell(turn, Input::ConfChange(index, Box::new(change)));
            turn.memberships.share(&mut self.raft);
            lacks_data |= self.follow_role();
            let membership = self.raft.membership();
            if *membership != *old {
                turn.tell(GroupEvent::MembershipChanged {
                    group: self.group,
                    membership: self.raft.shared_membership(),
                    changed: changed_nodes(&old, membership),
                });
                let term = self.raft.log().term(index);
                if let Some(changing) = &mut self.changing
                    && let Some(placed) = changing.placed_changes.get_mut(&index)
                    && term == Some(placed.term)
                {
                    placed.membership = Some(membership.clone());
                }
            }
        }
        self.refuse_reads_as_witness(turn);
        // An empty command behind these changes stands for a refused one.
        let end = self.handed_out;
        if self.raft.membership().index == before {
            self.release_applies(turn);
        } else {
            self.describe(turn);
        }
        if lacks_data {
            self.begin_with_data(turn);
        }
        self.touch(turn);
        self.on_membership(turn);
        self.maybe_want_lead(turn);
        self.refuse_changes(turn, end);
    }

    /// What the log says of this replica is to change with this turn.
    pub(super) fn describe(&mut self, turn: &mut Turn<P, R>) {
        self.changing().meta_writes += 1;
        let description = self.description().encode_rejoining(self.raft.rejoins_as());
        turn.descriptions.insert(self.group, description);
    }

    /// The membership is another: so may be where its members are reached.
    pub(super) fn on_membership(&mut self, turn: &mut Turn<P, R>) {
        turn.memberships.share(&mut self.raft);
        self.note_stake(turn);
        let peers = turn.peers_in(self.raft.membership());
        turn.out.peers.push((self.group, peers));
    }

    /// Changes placed up to `end` that did not take effect by now never will.
    fn refuse_changes(&mut self, turn: &mut Turn<P, R>, end: Index) {
        let refused = self.take_changes(end, |placed| placed.membership.is_none());
        let refused = refused
            .into_iter()
            .map(|placed| Answer::Membership(placed.reply, Err(ChangeMembershipError::Refused)));
        turn.out.answers.extend(refused);
    }

    /// Tells of changes that are in force and applied.
    pub(super) fn answer_changes(&mut self, turn: &mut Turn<P, R>, applied: Index) {
        if self.changing.is_none() {
            return;
        }
        let in_force = |placed: &PlacedChange| placed.membership.is_some();
        let changes = self.take_changes(applied, in_force);
        let answers = changes.into_iter().map(PlacedChange::answer);
        turn.out.answers.extend(answers);
    }

    /// A description of this replica is durable.
    pub(super) fn on_description_durable(&mut self, turn: &mut Turn<P, R>) {
        self.changing().meta_writes -= 1;
        self.release_applies(turn);
    }

    /// Step 3, once no change before the held entries is on its way.
    fn release_applies(&mut self, turn: &mut Turn<P, R>) {
        if !self.is_changing(Changing::is_reconfiguring) {
            let held = self.changing().held.take().unwrap_or_default();
            turn.out.apply.extend(held);
            self.maybe_save(turn);
        }
    }

    /// The leader says where a change lies. Gives what is to be told at once: who waited for another one there, or this
    /// one, if that entry was handed out before the leader's word came. A replica without state puts a change in force even earlier.
    pub(super) fn place_change(
        &mut self,
        index: Index,
        mut placed: PlacedChange,
    ) -> Option<PlacedChange> {
        if index > self.handed_out.max(self.raft.membership().index) {
            return self.changing().placed_changes.insert(index, placed);
        }
        let membership = self.raft.membership();
        let is_applied = index <= self.raft.log().applied();
        let is_it = membership.index == index && self.raft.log().term(index) == Some(placed.term);
        placed.membership = (is_applied && is_it).then(|| membership.clone());
        Some(placed)
    }

    /// Takes out what was placed up to `end` and is `due`.
    pub(super) fn take_changes(
        &mut self,
        end: Index,
        due: impl Fn(&PlacedChange) -> bool,
    ) -> Vec<PlacedChange> {
        let Some(changing) = &mut self.changing else {
            return Vec::new();
        };
        let placed = changing.placed_changes.range(..=end);
        let due: Vec<Index> = placed.filter(|(_, p)| due(p)).map(|(&at, _)| at).collect();
        let due = due.iter();
        due.filter_map(|at| changing.placed_changes.remove(at))
            .collect()
    }
}

/// The changes in these blocks. One that does not decode has no effect, on any replica.
fn changes(blocks: &[Block]) -> Vec<(Index, ConfChange)> {
    let blocks = blocks.iter().filter(|block| block.has_conf_change());
    let entries = blocks.flat_map(|block| block.entries().collect::<Vec<_>>());
    let changes = entries.filter(|entry| entry.kind == EntryKind::ConfChange);
    changes
        .filter_map(|entry| Some((entry.index, ConfChange::decode(&entry.payload).ok()?)))
        .collect()
}

/// Who came, went, or has another role or address.
pub(super) fn changed_nodes(old: &Membership, new: &Membership) -> Vec<NodeId> {
    let all = old.members.keys().chain(new.members.keys());
    let mut changed: Vec<NodeId> = all
        .copied()
        .filter(|id| old.members.get(id) != new.members.get(id))
        .collect();
    changed.sort_unstable();
    changed.dedup();
    changed
}
