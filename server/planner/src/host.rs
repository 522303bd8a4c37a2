//! The planner's state for one node: the caller's description of it, and the load of its replicas.
//!
//! The planner decides which replicas move to which nodes. A node's `Wish` is the state that the operator has requested for it,
//! such as maintenance. The nodes are divided into *cells*: sets of nodes that share groups.

use rustc_hash::FxHashSet;

use crate::config::MAX_REDISTRIBUTED_VOTERS;
use crate::{Health, Node, Wish};

/// The zone of a node that the caller has not described.
const NO_ZONE: usize = usize::MAX;

/// A node with its load.
#[derive(Debug, Clone, Default)]
pub(crate) struct Host {
    pub node: Node,
    /// The index of the node's availability zone.
    pub zone: usize,
    /// The node's load should be in proportion to this value: its disk capacity, or the mean of its cell if that is unknown.
    pub weight: f64,
    /// The groups that refer to this node as a voter, in a move, or as a requested destination.
    pub groups: FxHashSet<u32>,
    /// The number of groups in which the node is a voter now.
    pub current_replicas: usize,
    /// The number of groups in which the node will be a voter after the moves in progress. The planner compares loads by this number.
    pub replicas: usize,
    /// `replicas`, split by the groups' numbers of voters, from which balancing derives each zone's share. Index 3, for example, counts
    /// the replicas of groups with three voters. Index 0 is special: it counts the replicas that must stay in their zone, such as
    /// those that the operator has placed.
    pub replicas_by_size: [usize; MAX_REDISTRIBUTED_VOTERS + 1],
    /// The total size of the replicas that `replicas` counts.
    pub bytes: i128,
    /// The number of moves to this node that are in progress.
    pub receiving: usize,
    /// The total size of the replicas that are moving to this node.
    pub receiving_bytes: i128,
    /// The total size of the replicas that are moving off this node.
    pub leaving_bytes: i128,
    /// The number of moves whose snapshots this node probably sends. The planner assumes that each group's preferred leader sends them.
    pub sending: usize,
    /// The number of groups whose preferred leader (the voter that should lead the group) is this node.
    pub leads: usize,
    /// Whether the node's load is too far from its fair share, for each [`Measure`](crate::shares::Measure): replicas, then bytes.
    /// The flag is stored for hysteresis: it is set at a larger deviation than the one at which it is cleared.
    pub is_uneven: [bool; 2],
}

impl Host {
    /// Returns the placeholder for a node that a group refers to but that is not described. Such a node counts as dead.
    pub fn unknown() -> Self {
        Self {
            node: Node {
                health: Health::Dead,
                ..Node::default()
            },
            zone: NO_ZONE,
            // Loads are divided by the weight, so it must not be 0.
            weight: 1.0,
            ..Self::default()
        }
    }

    /// Whether the caller has described the node.
    pub fn is_known(&self) -> bool {
        self.zone != NO_ZONE
    }

    /// Returns the node's cell, or `None` if the node is not described.
    pub fn cell(&self) -> Option<u32> {
        self.is_known().then_some(self.node.cell)
    }

    /// Whether the node counts towards a quorum.
    pub fn is_live(&self) -> bool {
        self.node.health == Health::Up && self.node.wish != Wish::Retired
    }

    /// Whether the node may take a new replica.
    pub fn accepts_replicas(&self) -> bool {
        self.node.health == Health::Up && self.node.wish == Wish::Active
    }

    /// Whether the node's replicas count as lost, and must be replaced. A node in maintenance is expected to return, even if it is dead.
    pub fn needs_replacement(&self) -> bool {
        match self.node.wish {
            Wish::Retired => true,
            Wish::Maintenance => false,
            Wish::Active | Wish::Leaving => self.node.health == Health::Dead,
        }
    }

    /// Whether the operator wants the node to stay in the cluster, whatever its health.
    pub fn is_meant_to_stay(&self) -> bool {
        matches!(self.node.wish, Wish::Active | Wish::Maintenance)
    }

    /// Whether the node is expected to keep its replicas, although it may be temporarily down. This is `is_meant_to_stay` without
    /// the active nodes that are dead.
    pub fn is_staying(&self) -> bool {
        self.is_meant_to_stay() && !self.needs_replacement()
    }
}
