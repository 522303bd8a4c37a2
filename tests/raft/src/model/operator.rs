//! What an operator asks of a node.

use multiraft_engine::raft::conf_change::{Change, ConfChange};
use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::Index;

use super::setup::{member, membership_of};
use super::{Changes, World};
use crate::judge::{Node, Situation, Verdict, id_of, node_of};

impl World {
    /// The log goes only as far as a snapshot or a flush has ended.
    pub(super) fn compact(&mut self, node: Node, kept: u64) -> Verdict<bool> {
        let group = self.setup.group();
        let core = self.replicas[node].core();
        let index = core.map_or(Index::ZERO, |core| core.log().applying());
        if index == Index::ZERO {
            return Ok(false);
        }
        self.input(node, ShardInput::MakeSnapshot(group))?;
        let end = Index(index.0.saturating_sub(kept));
        self.process(node).push(ShardInput::Compact(group, end));
        Ok(true)
    }

    /// A change that gives a node the other kind of role is proposed only where the core must refuse it, which is while the
    /// node is a member. [`Self::switch_role`] allows it for a former member.
    pub(super) fn change(&mut self, node: Node, changes: Changes) -> bool {
        let core = self.replicas[node].core().expect("the caller has looked");
        let members = changes.members.iter().flatten().copied();
        let mut change = ConfChange::new(changes.transition, members.clone().collect());
        for named in members {
            let (id, other) = (named.node(), node_of(named.node()));
            let is_witness = match named {
                _ if other > self.setup.nodes => return false,
                Change::Remove(_) => continue,
                Change::Replace(_) => return false, // only a leader proposes this
                _ if self.replicas[other].is_dead => return false,
                Change::Update(_) => {
                    let incarnation = self.replicas[other].incarnation(&self.setup);
                    change
                        .incarnations
                        .extend((incarnation != 0).then_some((id, incarnation)));
                    continue;
                }
                Change::Voter(_) | Change::Learner(_) => false,
                Change::Witness(_) => true,
            };
            if is_witness != self.replicas[other].is_witness {
                if core.is_joining() || !core.membership().members.contains_key(&id) {
                    return false;
                }
                change.expected = Some(core.membership().index);
            }
            let place = member(other, MemberRole::Voter);
            change.addresses.insert(id, place.address);
        }
        let client = self.judge.on_client_change();
        self.pending(node, |it| it.changes.push((client, change.clone())));
        let (group, reply) = (self.setup.group(), self.calls.reply_to(client));
        let request = ShardInput::ChangeMembership(group, change, reply);
        self.process(node).push(request);
        true
    }

    /// The node asks for a role, and is told the group's present members. A witness can have no other role.
    pub(super) fn join(&mut self, node: Node, mut role: MemberRole) {
        let (members, replica) = (self.judge.configuration(), &mut self.replicas[node]);
        if members.all().contains(node) {
            replica.is_witness = members.witnesses.contains(node);
        }
        if replica.is_witness {
            role = MemberRole::Witness;
        }
        let mut told = membership_of(members);
        told.members.insert(id_of(node), member(node, role));
        let request = ShardInput::Join(self.setup.group(), told, Box::new(drop));
        let process = self.process(node);
        process.calls += 1;
        process.push(request);
    }

    pub(super) fn leave(&mut self, node: Node) {
        let request = ShardInput::Leave(self.setup.group(), Box::new(drop));
        let process = self.process(node);
        process.calls += 1;
        process.push(request);
    }

    /// A former member returns as a witness, or a former witness with data.
    pub(super) fn switch_role(&mut self, node: Node) -> bool {
        let is_former = self.judge.is_former_member(node);
        let replica = &mut self.replicas[node];
        replica.is_witness ^= is_former;
        replica.is_former_witness |= is_former && replica.disk.description.is_witness;
        is_former
    }

    /// The replica goes as soon as its removal is committed. The other voters may still need its vote to learn that.
    pub(super) fn discard(&mut self, node: Node) -> Verdict<bool> {
        if !self.judge.is_former_member(node) || self.replicas[node].is_stalled() {
            return Ok(false);
        }
        self.count_loss(node);
        self.judge.tally.count(Situation::Discarded);
        let group = self.setup.group();
        self.process(node).is_discarding = true;
        self.watched(|it| it.process(node).shard().discard(group))?;
        Ok(true)
    }

    /// A control plane exports a replica that has applied its whole log, and deletes it.
    pub(super) fn export(&mut self, node: Node) -> Verdict<bool> {
        let group = self.setup.group();
        let process = self.process(node);
        let is_outcast = process.supervision.is_outcast(group);
        let waits = is_outcast || !process.supervision.pending_exports().is_empty();
        if !waits || process.is_stalled || process.is_fenced || !process.is_idle() {
            return Ok(false);
        }
        process.is_discarding = true;
        self.watched(|it| {
            let shard = it.process(node).shard();
            if is_outcast {
                shard.discard(group);
            } else {
                shard.discard_exported(group);
            }
        })?;
        Ok(true)
    }
}
