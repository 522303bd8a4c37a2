//! The operator's commands. Each comes at any node and at any time, whether it makes sense or not.

use std::collections::BTreeSet;

use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    Changed, CreateGroupsRequest, DeleteGroupRequest, Description, GroupRecord,
    ReplaceGroupRequest, RestoreGroupRequest, Sighting, UndeleteGroupRequest, UpdateClusterRequest,
    UpdateGroupRequest, UpdateNodeRequest,
};
use multiraft_server_cluster::internal::recovery::{Next, Recovery, check_survivor};
use multiraft_server_cluster::{address, is_live};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::deadlines::MAINTENANCE_MILLIS;
use crate::judge::OWNER;
use crate::node::own_record;
use crate::world::{SECOND, World};

/// Few names, so that each goes from group to group.
pub const NAMES: [&str; 4] = ["ann", "bea", "cat", "dot"];

impl World {
    pub fn any_name(&mut self) -> String {
        (*NAMES.choose(&mut self.rng).unwrap()).to_owned()
    }

    /// A live group, or the directory.
    pub fn any_group(&mut self) -> GroupRecord {
        self.judge
            .newest
            .groups()
            .filter(|group| is_live(group))
            .choose(&mut self.rng)
            .unwrap()
            .clone()
    }

    pub fn create(&mut self, at: NodeId, name: &str) {
        self.create_all(at, &[name]);
    }

    pub fn create_all(&mut self, at: NodeId, names: &[&str]) {
        let voters = *[1, 3, 3, 3, 3, 3, 5].choose(&mut self.rng).unwrap();
        self.create_with_voters(at, names, voters);
    }

    pub fn create_with_voters(&mut self, at: NodeId, names: &[&str], voters: u32) {
        let request = CreateGroupsRequest {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            voters,
            labels: [(OWNER.to_owned(), self.serial().to_string())].into(),
            ..CreateGroupsRequest::default()
        };
        self.submit(at, Order::CreateGroups(request), |_, _| {});
    }

    pub fn any_command(&mut self, at: NodeId) {
        let (name, record, is_forced) = (
            self.any_name(),
            self.any_group(),
            self.rng.random_ratio(1, 8),
        );
        let (group, coin) = (record.group_id.to_string(), self.rng.random());
        let update = UpdateGroupRequest {
            group: group.clone(),
            ..UpdateGroupRequest::default()
        };
        let nodes: Vec<u32> = self.judge.newest.nodes().map(|node| node.node_id).collect();
        let nodes = nodes.into_iter();
        let order = match self.rng.random_range(0..27) {
            0..4 => return self.create(at, &name),
            4..7 => Order::DeleteGroup(DeleteGroupRequest {
                group,
                is_immediate: coin,
                is_forced,
            }),
            7..10 => Order::UpdateGroup(UpdateGroupRequest {
                name: Some(name),
                is_forced,
                ..update
            }),
            10..12 => Order::UndeleteGroup(UndeleteGroupRequest {
                group: name,
                name: self.any_name(),
            }),
            12..14 => Order::UpdateGroup(UpdateGroupRequest {
                destination: nodes.sample(&mut self.rng, 3),
                ..update
            }),
            14 => Order::UpdateGroup(UpdateGroupRequest {
                voters: self.rng.random_range(1..=5),
                ..update
            }),
            15 => Order::UpdateGroup(UpdateGroupRequest {
                is_pinned: Some(coin),
                ..update
            }),
            16..18 => Order::UpdateNode(UpdateNodeRequest {
                node_id: nodes.choose(&mut self.rng).unwrap(),
                wish: self.rng.random_range(0..4),
                maintenance_millis: MAINTENANCE_MILLIS,
            }),
            18 => Order::UpdateCluster(UpdateClusterRequest {
                is_paused: Some(is_forced),
                confirms_failures: coin,
                ..UpdateClusterRequest::default()
            }),
            19..22 => {
                return self.replace(
                    at,
                    ReplaceGroupRequest {
                        group_id: record.group_id,
                        is_forced,
                        ..ReplaceGroupRequest::default()
                    },
                );
            }
            24.. => return self.restore(at, name),
            22 => return self.recover_quorum(at, GroupId(record.group_id)),
            _ => return self.recover_directory(at),
        };
        // A successor wants the name as soon as it may be free.
        self.submit(at, order, move |world, _| {
            for wait in [0, SECOND].into_iter().filter(|_| coin) {
                let name = record.name.clone();
                world.after(wait, move |world| world.create(at, &name));
            }
        });
    }

    /// `group import --replace`. Its second step is tried too early, in time, and once more.
    fn replace(&mut self, at: NodeId, request: ReplaceGroupRequest) {
        let importer = at.get();
        self.submit(
            at,
            Order::ReplaceGroup(ReplaceGroupRequest {
                importer,
                ..request
            }),
            move |world, changed| {
                let successor = changed.groups[0].group_id;
                world.import(at, successor);
                for seconds in [1, 5, 9] {
                    let order = Order::ReplaceGroup(ReplaceGroupRequest {
                        successor,
                        ..request
                    });
                    let done = move |world: &mut Self, _| {
                        world.note("replacement", format_args!("group {successor}"));
                    };
                    world.after(seconds * SECOND, move |world| world.submit(at, order, done));
                }
            },
        );
    }

    fn import(&mut self, at: NodeId, group: u32) {
        self.at(at, SECOND / 2, move |world| {
            let (role, address) = (
                MemberRole::Voter,
                address(&own_record(at).raft_address).unwrap(),
            );
            let alone = Membership::new([(at, Member { role, address })].into());
            let input = ShardInput::Bootstrap(GroupId(group), alone, Box::new(drop));
            world.node(at).engine.inbox.push(input);
        });
    }

    /// `group restore`: any tenant that the cluster has ever had comes back, or a clone gets a name. The steps are as above.
    pub fn restore(&mut self, at: NodeId, name: String) {
        let former = self.judge.archived.values().choose(&mut self.rng).cloned();
        let clone = GroupRecord {
            name,
            ..GroupRecord::default()
        };
        let wanted = former.filter(|_| self.rng.random_ratio(3, 4));
        let wanted = wanted.unwrap_or(clone);
        let request = RestoreGroupRequest {
            wanted: Some(wanted),
            ..RestoreGroupRequest::default()
        };
        let first = RestoreGroupRequest {
            importer: at.get(),
            ..request.clone()
        };
        self.submit(at, Order::RestoreGroup(first), move |world, changed| {
            let import_id = changed.groups[0].group_id;
            world.import(at, import_id);
            for seconds in [1, 5, 9] {
                let order = Order::RestoreGroup(RestoreGroupRequest {
                    import_id,
                    ..request.clone()
                });
                let done = move |world: &mut Self, changed: Changed| {
                    let new = &changed.groups[0];
                    let is_short = new.nodes.len() < new.voters as usize;
                    let event = if is_short {
                        "restoration at a quorum"
                    } else {
                        "restoration"
                    };
                    world.note(event, format_args!("group {import_id}"));
                };
                world.after(seconds * SECOND, move |world| world.submit(at, order, done));
            }
        });
    }

    /// `group recover-quorum`, with the members that answer as the survivors. The others may only be cut off.
    pub fn recover_quorum(&mut self, at: NodeId, group: GroupId) {
        let reached: Vec<NodeId> = self
            .nodes
            .keys()
            .copied()
            .filter(|node| self.connects(at, *node))
            .collect();
        let tick = self.tick;
        let replicas: Vec<_> = reached
            .iter()
            .filter_map(|id| Some((*id, self.node(*id).engine.status(group, tick)?)))
            .collect();
        let best = replicas
            .iter()
            .filter(|(_, status)| !status.is_joining)
            .max_by_key(|(_, status)| (status.seen.last.1, status.seen.last.0));
        let Some((id, status)) =
            best.filter(|_| replicas.iter().all(|(_, status)| status.leader.is_none()))
        else {
            return;
        };
        let survivors: BTreeSet<NodeId> = replicas
            .iter()
            .map(|(id, _)| *id)
            .filter(|id| status.membership.members.contains_key(id))
            .collect();
        if self.refuses_recovery(*id, group, &survivors) {
            return self.note("refused recovery", format_args!("node {id}, group {group}"));
        }
        let node = self.node(*id);
        let input = |reply| ShardInput::Recover(group, survivors.clone(), status.seen, reply);
        if check_survivor(&node.catalog, *id, status, &survivors).is_ok()
            && matches!(node.engine.ask(tick, input), Some(Ok(())))
        {
            self.note(
                "quorum recovery",
                format_args!("node {id}, group {group}, {survivors:?}"),
            );
            if status.seen.last.0 == Index::ZERO {
                self.judge.refounded.insert(group);
            }
            // The writes may now be in an export instead, which `judge_copies` checks.
            self.judge.kept.remove(&group);
            let all = self
                .judge
                .newest
                .nodes()
                .filter_map(|node| NodeId::new(node.node_id));
            let recovery = self.judge.recovered.entry(group).or_default();
            recovery
                .lost
                .extend(all.filter(|node| !survivors.contains(node)));
            (recovery.survivors, recovery.recorded) = (survivors, None);
            recovery.is_finished = false;
        }
    }

    fn refuses_recovery(&self, at: NodeId, group: GroupId, survivors: &BTreeSet<NodeId>) -> bool {
        let asked = Sighting {
            group_id: group.0,
            nodes: survivors.iter().map(|id| id.get()).collect(),
            ..Sighting::default()
        };
        let leader = self.nodes[&at]
            .leader(self.now())
            .filter(|id| self.reaches(at, *id) && self.is_open(*id));
        let office = leader.and_then(|id| self.nodes[&id].office.as_ref());
        let refusal = office.and_then(|it| it.leader.directory().check_recovery(&asked).err());
        refusal.is_some_and(|status| status.code() == tonic::Code::FailedPrecondition)
    }

    /// `cluster recover`, with the nodes that do not answer as the lost ones.
    pub fn recover_directory(&mut self, at: NodeId) {
        let Some(node) = self.nodes.get(&at).filter(|node| {
            self.is_awake(at)
                && node.catalog.cluster().is_some()
                && node.leader(self.now()).is_none()
        }) else {
            return;
        };
        let answering = |id| {
            NodeId::new(id)
                .filter(|id| self.reaches(at, *id) && self.nodes[id].catalog.cluster().is_some())
        };
        let lost = self
            .judge
            .newest
            .nodes()
            .map(|node| node.node_id)
            .filter(|id| answering(*id).is_none() && node.catalog.node(*id).is_some());
        let mut recovery = Recovery::new(at, node.catalog.since(0), lost.collect());
        let (records, survivors) = loop {
            match recovery.next() {
                Ok(Next::Claim(other) | Next::Probe(other)) => recovery.on_copy(
                    &other,
                    answering(other.node_id).map(|id| Description {
                        records: Some(self.nodes[&id].catalog.since(0)),
                        hears_leader: self.nodes[&id].leader(self.now()).is_some(),
                        ..Description::default()
                    }),
                ),
                Ok(Next::CreateDirectory(records, survivors)) => break (records, survivors),
                Err(status) => return self.trace(format_args!("node {at}: {}", status.message())),
            }
        };
        self.note(
            "directory recovery",
            format_args!("node {at}, {survivors:?}"),
        );
        self.judge_recovery(&records, survivors.iter().chain([&at]));
        self.judge.last_split = self.tick;
        for id in survivors.into_iter().chain([at]) {
            self.absorb(id, records.clone());
            self.save(id);
        }
    }
}
