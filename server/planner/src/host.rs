//! A node as the planner sees it: its description and its load.

use rustc_hash::FxHashSet;

use crate::config::MAX_SHARED_VOTERS;
use crate::{Health, Node, Wish};

/// The zone of a node that is not described.
const NO_ZONE: usize = usize::MAX;

/// A node with its load.
#[derive(Debug, Clone, Default)]
pub(crate) struct Host {
    pub node: Node,
    pub zone: usize,
    /// Its capacity, or the mean of its cell if that is unknown.
    pub weight: f64,
    /// The groups that name it in any way.
    pub groups: FxHashSet<u32>,
    /// Its replicas now.
    pub voters: usize,
    /// Its replicas after the moves under way.
    pub replicas: usize,
    /// The same replicas by their group's number of voters. Index 0 has those that balancing never moves.
    pub replicas_by_size: [usize; MAX_SHARED_VOTERS + 1],
    /// The size of the same replicas.
    pub bytes: i128,
    pub receiving: usize,
    pub receiving_bytes: i128,
    pub leaving_bytes: i128,
    pub sending: usize,
    /// The groups whose preferred leader it is.
    pub leads: usize,
    /// The hysteresis of balancing, for each [`Measure`](crate::shares::Measure).
    pub is_uneven: [bool; 2],
}

impl Host {
    /// A node that a group names, and that is not described, is dead.
    pub fn unknown() -> Self {
        Self {
            node: Node {
                health: Health::Dead,
                ..Node::default()
            },
            zone: NO_ZONE,
            weight: 1.0,
            ..Self::default()
        }
    }

    pub fn is_known(&self) -> bool {
        self.zone != NO_ZONE
    }

    pub fn cell(&self) -> Option<u32> {
        self.is_known().then_some(self.node.cell)
    }

    /// It counts for a quorum.
    pub fn is_live(&self) -> bool {
        self.node.health == Health::Up && self.node.wish != Wish::Retired
    }

    /// It may take a replica.
    pub fn is_receiver(&self) -> bool {
        self.node.health == Health::Up && self.node.wish == Wish::Active
    }

    /// Its replicas need healing.
    pub fn is_lost(&self) -> bool {
        match self.node.wish {
            Wish::Retired => true,
            Wish::Maintenance => false,
            Wish::Active | Wish::Leaving => self.node.health == Health::Dead,
        }
    }

    /// The operator wants it to stay.
    pub fn is_wanted(&self) -> bool {
        matches!(self.node.wish, Wish::Active | Wish::Maintenance)
    }

    /// It keeps its replicas, although it may be down for now.
    pub fn is_staying(&self) -> bool {
        self.is_wanted() && !self.is_lost()
    }
}
