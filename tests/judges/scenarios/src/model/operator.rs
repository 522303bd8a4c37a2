//! What clients and operators ask of a node.

use multiraft_engine::description::Standing;
use multiraft_engine::raft::conf_change::{Change, ConfChange};
use multiraft_engine::raft::effects::Input;
use multiraft_engine::raft::joining::Wish;
use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::types::Index;

use super::{Changes, World};
use crate::judge::{Node, Nodes, Verdict, node_of};

impl World {
    pub(super) fn propose(&mut self, node: Node) -> Verdict {
        let (request, payload) = self.judge.on_proposal();
        self.input(node, Input::Propose { request, payload })
    }

    pub(super) fn read(&mut self, node: Node) -> Verdict {
        let request = self.judge.on_read(self.steps);
        self.input(node, Input::Read { request })
    }

    pub(super) fn compact(&mut self, node: Node, kept: u64) -> Verdict<bool> {
        let Some(index) = self.replicas[node].save() else {
            return Ok(false);
        };
        self.input(node, Input::Compact(Index(index.0.saturating_sub(kept))))?;
        self.settle(node).map(|()| true)
    }

    /// A node is a witness in all its lives or in none. A change that says otherwise is proposed only where the core must
    /// refuse it, which is while the node is a member.
    pub(super) fn change(&mut self, node: Node, changes: Changes) -> Verdict<bool> {
        let raft = self.replicas[node]
            .raft
            .as_ref()
            .expect("the caller has looked");
        let members = changes.members.iter().flatten().copied();
        let mut change = ConfChange::new(changes.transition, members.clone().collect());
        for member in members {
            let (id, other) = (member.node(), node_of(member.node()));
            let is_witness = match member {
                _ if other > self.setup.nodes => return Ok(false),
                Change::Remove(_) => continue,
                _ if self.replicas[other].is_dead => return Ok(false),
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
            if is_witness != self.setup.witnesses.contains(other) {
                if raft.is_joining() || !raft.membership().members.contains_key(&id) {
                    return Ok(false);
                }
                change.expected = Some(raft.membership().index);
            }
            let place = self.setup.member(other, MemberRole::Voter);
            change.addresses.insert(id, place.address);
        }
        self.has_changed_members = true;
        let (request, change) = (0, Box::new(change));
        self.input(node, Input::ProposeConfChange { request, change })?;
        self.settle(node).map(|()| true)
    }

    /// The node asks for a role. If it has no replica, it creates one, and is told the group's present members.
    pub(super) fn join(&mut self, node: Node, role: MemberRole) -> Verdict<bool> {
        let replica = &mut self.replicas[node];
        let place = self.setup.member(node, role);
        if !replica.exists() && !replica.is_dead {
            let (members, own) = (self.judge.configuration(), Nodes::of(node));
            let mut told = self
                .setup
                .membership(members.voters - own, members.learners - own);
            told.members
                .insert(crate::judge::id_of(node), place.clone());
            told.index = replica.disk.membership.index;
            (replica.disk.standing, replica.disk.membership) = (Standing::Joining, told);
            self.start(node)?;
        }
        if self.replicas[node].raft.is_none() {
            return Ok(false);
        }
        self.has_changed_members |= !self.setup.voters.contains(node);
        self.input(node, Input::Wish(Some(Wish::Join(place))))?;
        self.settle(node).map(|()| true)
    }

    pub(super) fn leave(&mut self, node: Node) -> Verdict {
        self.has_changed_members = true;
        self.input(node, Input::Wish(Some(Wish::Leave)))
    }
}
