//! The controller's record of one group.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::node::member_config::Role;

/// A group never has fewer voters with data, so it survives the loss of any node.
const VOTERS: u32 = 3;

pub type Members = BTreeMap<u32, Role>;

pub struct Placement {
    pub founders: Members,
    pub members: Members,
    /// The members that came by Join. They include founders that have left and returned.
    pub joined: BTreeSet<u32>,
    /// The nodes that have left, and whose volume still records that.
    pub left: BTreeSet<u32>,
}

impl Placement {
    pub fn round_robin(group: u32, nodes: u32) -> Self {
        let founder = |at| ((group * VOTERS + at) % nodes + 1, Role::Member);
        let founders: Members = (0..VOTERS).map(founder).collect();
        Self {
            members: founders.clone(),
            founders,
            joined: BTreeSet::new(),
            left: BTreeSet::new(),
        }
    }

    pub fn add(&mut self, node: u32, role: Role) {
        self.members.insert(node, role);
        self.joined.insert(node);
        self.left.remove(&node);
    }

    pub fn remove(&mut self, node: u32) {
        self.members.remove(&node);
        self.joined.remove(&node);
        self.left.insert(node);
    }

    /// The members that serve clients.
    pub fn with_data(&self) -> Vec<u32> {
        self.select(|role| role != Role::Witness)
    }

    /// Whether most voters, witnesses included, meet a condition.
    pub fn has_majority(&self, holds: impl Fn(u32) -> bool) -> bool {
        let voters = self.select(|role| role != Role::Observer);
        2 * voters.iter().filter(|&&node| holds(node)).count() > voters.len()
    }

    /// The members that may leave.
    pub fn dispensable(&self) -> Vec<u32> {
        let has_spare = self.select(|role| role == Role::Member).len() > VOTERS as usize;
        self.select(|role| has_spare || role != Role::Member)
    }

    fn select(&self, is_wanted: impl Fn(Role) -> bool) -> Vec<u32> {
        let wanted = self.members.iter().filter(|(_, role)| is_wanted(**role));
        wanted.map(|(&node, _)| node).collect()
    }
}
