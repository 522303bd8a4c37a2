//! The model of the network, of elections and of appends.

use multiraft_engine::space::Priority;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_cluster::internal::health::Standing;
use rand::prelude::*;

use crate::faults::Ailment;
use crate::world::{Entry, SECOND, World};

/// The largest message that a lossy path carries.
const PACKET_BYTES: usize = 1450;

impl World {
    pub fn carries(&self, from: NodeId, to: NodeId, bytes: usize) -> bool {
        [from, to].iter().all(|end| match self.nodes[end].ailment {
            Some(Ailment::Down) => false,
            Some(Ailment::CutOff) => from == to,
            Some(Ailment::Lossy) => from == to || bytes <= PACKET_BYTES,
            Some(Ailment::Hung) | None => true,
        })
    }

    pub fn is_connected(&self, from: NodeId, to: NodeId) -> bool {
        self.carries(from, to, 0)
    }

    pub fn carries_data(&self, from: NodeId, to: NodeId) -> bool {
        self.carries(from, to, usize::MAX)
    }

    pub fn has_all_entries(&self, node: NodeId, group: GroupId) -> bool {
        let replica = self.nodes[&node].replicas.get(&group);
        replica.is_some_and(|replica| replica.last == self.groups[&group].commit())
    }

    pub fn needs_snapshot(&self, leader: NodeId, node: NodeId, group: GroupId) -> bool {
        self.nodes[&node].replicas[&group].last < self.nodes[&leader].replicas[&group].compacted
    }

    fn reaches_quorum(&self, node: NodeId, group: GroupId) -> bool {
        self.groups[&group].has_quorum(|voter| self.carries_data(node, voter))
    }

    pub fn can_lead(&self, node: NodeId, group: GroupId) -> bool {
        self.writes(node, group)
            && self.has_all_entries(node, group)
            && self.reaches_quorum(node, group)
    }

    /// Whether a replica would write, if its disk had room.
    pub fn writes(&self, node: NodeId, group: GroupId) -> bool {
        let node = &self.nodes[&node];
        node.ailment != Some(Ailment::Hung) && !node.replicas[&group].is_deaf
    }

    pub fn has_room_for_entries(&self, node: NodeId, group: GroupId) -> bool {
        let node = &self.nodes[&node];
        let account = &node.volume.account;
        let may_free = || account.is_needed_by(group) && account.admits(Priority::Freeing);
        !node.process.declined.contains(&group) && (account.admits(Priority::Entries) || may_free())
    }

    fn takes_entries(&self, leader: NodeId, node: NodeId, group: GroupId) -> bool {
        self.carries_data(leader, node)
            && self.writes(node, group)
            && self.has_room_for_entries(node, group)
    }

    pub fn set_leader(&mut self, group: GroupId, leader: Option<NodeId>) {
        let group = self.groups.get_mut(&group).unwrap();
        group.leader = leader;
        group.leader_changed_at = self.now;
    }

    pub fn elect(&mut self, id: GroupId) {
        let group = &self.groups[&id];
        let (preferred, age) = (
            group.voters[0],
            self.now.saturating_sub(group.leader_changed_at),
        );
        let mut candidates = group.voters.clone();
        match group.leader {
            None if age <= SECOND => return,
            None => {}
            Some(leader) if !self.reaches_quorum(leader, id) => return self.set_leader(id, None),
            Some(leader) => {
                let hand_over = self.nodes[&leader].process.hand_over.as_ref();
                let is_heir = |node| {
                    hand_over.is_some_and(|(heirs, end)| self.now < *end && heirs.contains(&node))
                };
                let asks = |node| {
                    node == preferred
                        && age > 5 * SECOND
                        && !self.nodes[&node].process.gives_way
                        && self.has_room_for_entries(node, id)
                };
                candidates.retain(|&node| node != leader && (is_heir(node) || asks(node)));
            }
        }
        candidates.retain(|&node| self.can_lead(node, id));
        if let Some(&leader) = candidates.choose(&mut self.rng) {
            self.set_leader(id, Some(leader));
        }
    }

    /// Sends heartbeats, and whatever the followers lack.
    pub fn replicate(&mut self, group: GroupId) {
        for node in self.groups[&group].voters.clone() {
            let leader = self.groups[&group]
                .leader
                .filter(|leader| self.is_connected(*leader, node));
            self.replica(node, group).leader = leader;
            let Some(leader) = leader else {
                continue;
            };
            if self.needs_snapshot(leader, node, group) {
                self.begin_transfer(group, leader, node);
                continue;
            }
            while !self.has_all_entries(node, group)
                && self.nodes[&node].link_budget > 0
                && self.takes_entries(leader, node, group)
            {
                let bytes = self.append_next(node, group);
                let budget = &mut self.node(node).link_budget;
                *budget = budget.saturating_sub(bytes);
            }
            if self.has_all_entries(node, group) && self.carries_data(leader, node) {
                self.replica(node, group).standing = Standing::Current;
            }
        }
    }

    /// The voters that would acknowledge a new entry, if they are a quorum with the leader.
    pub fn acceptors(&self, id: GroupId) -> Option<Vec<NodeId>> {
        let group = &self.groups[&id];
        let leader = group.leader?;
        let mut voters = group.voters.clone();
        voters
            .retain(|&node| self.has_all_entries(node, id) && self.takes_entries(leader, node, id));
        (voters.contains(&leader) && group.has_quorum(|node| voters.contains(&node)))
            .then_some(voters)
    }

    pub fn commit_pending(&mut self, id: GroupId) {
        let is_blocked = self.acceptors(id).is_none();
        let group = self.groups.get_mut(&id).unwrap();
        if std::mem::replace(&mut group.has_pending, is_blocked) && !is_blocked {
            self.commit_empty(id);
        }
    }

    pub fn commit_empty(&mut self, group: GroupId) {
        let state_bytes = self.groups[&group].state_bytes();
        self.commit(
            group,
            Entry {
                bytes: 0,
                state_bytes,
            },
        );
    }

    /// The last entry that a follower has acknowledged.
    pub fn matched(&self, leader: NodeId, node: NodeId, group: GroupId) -> u64 {
        let has_pending = self.groups[&group].has_pending
            && self.has_all_entries(node, group)
            && self.takes_entries(leader, node, group);
        self.nodes[&node].replicas[&group].last as u64 + u64::from(has_pending)
    }

    pub fn commit(&mut self, group: GroupId, entry: Entry) {
        let acceptors = self.acceptors(group).unwrap();
        self.groups.get_mut(&group).unwrap().entries.push(entry);
        for node in acceptors {
            self.append_next(node, group);
        }
    }

    /// Logs and applies one entry, and returns its size.
    fn append_next(&mut self, id: NodeId, group: GroupId) -> u64 {
        let node = self.nodes.get_mut(&id).unwrap();
        let replica = node.replicas.get_mut(&group).unwrap();
        let entry = self.groups[&group].entries[replica.last];
        replica.last += 1;
        replica.log.grow(entry.bytes);
        replica.store.resize(entry.state_bytes);
        node.process.logged_entries += 1;
        node.volume.account.measure();
        entry.bytes
    }
}
