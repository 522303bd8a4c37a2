//! Tenants write through any node, by name or by certificate.

use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::fence;
use multiraft_proto::admin::NodeCondition;
use multiraft_server_cluster::internal::names;
use multiraft_server_cluster::internal::route::{self, Fitness, MemberFacts, Round};
use multiraft_server_cluster::internal::steward::Replicas;
use multiraft_server_cluster::position;
use prost::Message;

use crate::engine::Command;
use crate::world::World;

/// How a client chooses its group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Choice {
    Name(String),
    Tenant(u32),
}

#[derive(Debug, Clone)]
pub struct Call {
    pub choice: Choice,
    pub value: u64,
    pub began: u64,
    /// The node that the client has called, and the position of its copy then.
    pub entry: NodeId,
    pub copy: (u32, u64),
}

/// A call on its way from member to member.
struct Offer {
    call: Call,
    group: GroupId,
    round: Round,
    /// The next member comes first.
    members: Vec<NodeId>,
    declined: Vec<(NodeId, Fitness)>,
}

impl World {
    /// Returns the value that is written.
    pub fn put(&mut self, entry: NodeId, choice: Choice) -> u64 {
        let (value, copy) = (self.serial(), position(&self.nodes[&entry].cluster()));
        let call = Call {
            choice,
            value,
            began: self.tick,
            entry,
            copy,
        };
        self.at(entry, 0, |world| world.route(call));
        value
    }

    fn find(&self, id: NodeId, choice: &Choice) -> Option<GroupId> {
        let node = &self.nodes[&id];
        match choice {
            Choice::Tenant(tenant) => node
                .catalog
                .of_tenant_from(node.catalog.cluster()?.directory_id, *tenant)
                .map(|record| GroupId(record.group_id)),
            Choice::Name(name) => {
                let local = node
                    .engine
                    .replicas
                    .keys()
                    .copied()
                    .filter(|group| node.engine.logged(*group).name == *name);
                let groups = names::named(&node.catalog, name, id, local.collect());
                groups.first().copied().filter(|_| groups.len() == 1)
            }
        }
    }

    fn fitness(&self, id: NodeId, group: GroupId) -> Fitness {
        let node = &self.nodes[&id];
        match node
            .engine
            .replicas
            .get(&group)
            .filter(|replica| replica.is_ready && !names::is_stopped(&node.catalog, group, id))
        {
            None => Fitness::Unable,
            Some(_) if node.condition != NodeCondition::Serving => Fitness::Sick,
            Some(replica) if replica.leader.is_none() => Fitness::Waiting,
            Some(_) => Fitness::Fit,
        }
    }

    fn route(&mut self, call: Call) {
        let (id, node) = (call.entry, &self.nodes[&call.entry]);
        let Some(group) = self.find(id, &call.choice) else {
            return;
        };
        let record = node.catalog.group(group.0);
        if route::serves_here(id, self.fitness(id, group), record) {
            return self.serve(id, group, call);
        }
        let mut members: Vec<NodeId> = record
            .into_iter()
            .flat_map(|record| route::other_voters(record, id))
            .collect();
        members.sort_by_key(|&member| {
            route::rank(
                MemberFacts {
                    node: member,
                    is_down: !node.engine.is_connected(member),
                    was_recently_slow: false,
                    is_near: true,
                },
                record,
            )
        });
        self.offer(Offer {
            call,
            group,
            round: Round::First,
            members,
            declined: Vec::new(),
        });
    }

    fn offer(&mut self, mut offer: Offer) {
        let id = offer.call.entry;
        let own = self.fitness(id, offer.group);
        offer
            .members
            .retain(|member| self.nodes.contains_key(member));
        if offer.members.is_empty() && offer.round == Round::First {
            (offer.round, offer.members) = (
                Round::LastResort,
                route::last_resorts(own, std::mem::take(&mut offer.declined)),
            );
        }
        if offer.members.is_empty() {
            if own != Fitness::Unable {
                self.serve(id, offer.group, offer.call);
            }
            return;
        }
        let member = offer.members.remove(0);
        self.send(id, member, move |world| {
            let group = world.find(member, &offer.call.choice);
            let fitness = group.map_or(Fitness::Unable, |group| world.fitness(member, group));
            if let Some(group) = group.filter(|_| route::accepts_call(fitness, offer.round)) {
                return world.serve(member, group, offer.call);
            }
            offer.declined.push((member, fitness));
            world.send(member, id, |world| world.offer(offer));
        });
    }

    fn serve(&mut self, id: NodeId, group: GroupId, call: Call) {
        let command = Command {
            value: call.value,
            ..Command::default()
        }
        .encode_to_vec();
        let command = match &call.choice {
            Choice::Name(name) => fence::addressed(&command, name, 0),
            Choice::Tenant(_) => command.into(),
        };
        let then = move |world: &mut Self, outcome| match outcome {
            Some(true) => world.judge_write(id, group, &call),
            Some(false) => world.note(
                "fenced write",
                format_args!("node {id}, group {group}: {call:?}"),
            ),
            None => {}
        };
        self.node(id)
            .engine
            .inbox
            .push(ShardInput::Propose(group, command, Box::new(then)));
    }
}
