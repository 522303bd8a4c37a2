//! The tenants' calls, which take the routes that the verdicts give them.

use multiraft_engine::space::Priority;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_cluster::internal::health::Lookups;
use multiraft_server_cluster::internal::route::{
    Fitness, Round, accepts_call, last_resorts, serves_here,
};
use rand::prelude::*;

use crate::driver::View;
use crate::world::{Entry, World};

const DELETION_BYTES: u64 = 100;

/// What the tenants do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    Idle,
    /// They overwrite their keys, and delete what they have added.
    Steady,
    /// They add keys.
    Growing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Read,
    Put,
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Served,
    NoSpace,
    TimedOut,
}

impl World {
    pub fn run_clients(&mut self) {
        let calls = match self.load {
            Load::Idle => 0,
            Load::Steady => 1,
            Load::Growing => 4,
        };
        // A load balancer follows readiness.
        let mut ready = self.running();
        ready.retain(|id| self.nodes[id].process.verdicts.unready.is_none());
        if self.load != Load::Idle && self.now.subsec_nanos() == 0 {
            for &node in &ready {
                self.read_all(node);
            }
        }
        for _ in 0..calls {
            if let Some(&node) = ready.choose(&mut self.rng) {
                let group = *self.group_ids().choose(&mut self.rng).unwrap();
                self.write(node, group);
            }
        }
    }

    fn read_all(&mut self, node: NodeId) {
        let now = self.now;
        for group in self.group_ids() {
            let (member, round) = self.route(node, group);
            if round == Round::LastResort && member != node {
                self.count("last resort");
            }
            let is_served = self.applies_read_index(member, group);
            for end in [node, member] {
                let calls = &mut self.node(end).process.calls;
                if is_served {
                    calls.on_success(group);
                } else {
                    calls.on_failure(now, group, member);
                }
            }
        }
    }

    fn write(&mut self, node: NodeId, id: GroupId) {
        let group = &self.groups[&id];
        let (usual, present) = (group.entries[0].state_bytes, group.state_bytes());
        let (call, bytes, state_bytes) = match self.load {
            Load::Growing => (Call::Put, self.put_bytes, present + self.put_bytes),
            Load::Idle | Load::Steady if present > usual => (Call::Delete, DELETION_BYTES, usual),
            Load::Idle | Load::Steady => (Call::Put, self.put_bytes / 4, present),
        };
        let (member, _) = self.route(node, id);
        match self.outcome(node, id, call) {
            Outcome::Served => {
                if call == Call::Put {
                    self.count("put");
                } else if self.refuses_puts(member, id) {
                    self.count("deletion on a full disk");
                }
                self.commit(id, Entry { bytes, state_bytes });
            }
            Outcome::NoSpace => self.count("refused put"),
            Outcome::TimedOut => self.count("lost write"),
        }
    }

    /// What a call at this node would give.
    pub fn outcome(&self, node: NodeId, group: GroupId, call: Call) -> Outcome {
        let (member, _) = self.route(node, group);
        if self.fitness(member, group) == Fitness::Unable {
            return Outcome::TimedOut;
        }
        let is_refused = match call {
            Call::Read => false,
            Call::Put => self.refuses_puts(member, group),
            Call::Delete => !self.has_room_for_entries(member, group),
        };
        let commits = || {
            self.acceptors(group)
                .is_some_and(|voters| voters.contains(&member))
        };
        if is_refused {
            Outcome::NoSpace
        } else if self.applies_read_index(member, group) && (call == Call::Read || commits()) {
            Outcome::Served
        } else {
            Outcome::TimedOut
        }
    }

    pub fn applies_read_index(&self, node: NodeId, group: GroupId) -> bool {
        let leader = self.groups[&group].leader;
        leader.is_some_and(|leader| self.carries_data(leader, node))
            && self.has_all_entries(node, group)
    }

    fn refuses_puts(&self, member: NodeId, group: GroupId) -> bool {
        let (node, view) = (&self.nodes[&member], View(self, member));
        let replica = || Some((view.members(group)?, view.replica(group).leader));
        !node.volume.account.admits(Priority::Puts)
            || node.process.verdicts.needs_full_voter(group, replica)
    }

    fn fitness(&self, node: NodeId, group: GroupId) -> Fitness {
        let view = View(self, node);
        self.nodes[&node]
            .process
            .verdicts
            .fitness(group, view.replica(group), || view.members(group))
    }

    /// The node that serves a call.
    pub fn route(&self, node: NodeId, group: GroupId) -> (NodeId, Round) {
        let own = self.fitness(node, group);
        if serves_here(node, own, None) {
            return (node, Round::First);
        }
        let mut members = self.groups[&group].voters.clone();
        members.retain(|&member| member != node && self.carries_data(node, member));
        members.sort_by_key(|member| self.groups[&group].leader != Some(*member));
        let offers: Vec<_> = members
            .into_iter()
            .map(|member| (member, self.fitness(member, group)))
            .collect();
        if let Some((member, _)) = offers
            .iter()
            .find(|(_, fitness)| accepts_call(*fitness, Round::First))
        {
            return (*member, Round::First);
        }
        (
            last_resorts(own, offers).first().copied().unwrap_or(node),
            Round::LastResort,
        )
    }
}
