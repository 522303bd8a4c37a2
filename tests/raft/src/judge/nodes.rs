//! Nodes as small numbers, and sets of them as bits.

use std::fmt;
use std::ops::{BitAnd, BitOr, Sub};

use multiraft_engine::types::NodeId;

/// A node's id.
pub type Node = usize;

/// The largest id in a run of the search.
pub const MAX_NODE: Node = 7;

/// The engine's name for a node.
pub fn id_of(node: Node) -> NodeId {
    let id = u32::try_from(node).ok().and_then(NodeId::new);
    id.expect("nodes count from 1")
}

/// The counterpart of [`id_of`].
pub fn node_of(id: NodeId) -> Node {
    id.get() as Node
}

/// A set of nodes with ids below 32.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Nodes(u32);

impl Nodes {
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// The set with only this node.
    pub fn of(node: Node) -> Self {
        Self(1 << node)
    }

    /// Whether the node is in the set.
    pub fn contains(self, node: Node) -> bool {
        self.0 & 1 << node != 0
    }

    /// Whether the set has no node.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The number of nodes.
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// By rising id.
    pub fn iter(self) -> impl Iterator<Item = Node> + Clone {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let node = (rest != 0).then(|| rest.trailing_zeros() as Node);
            rest &= rest.wrapping_sub(1);
            node
        })
    }
}

impl FromIterator<Node> for Nodes {
    fn from_iter<I: IntoIterator<Item = Node>>(nodes: I) -> Self {
        nodes.into_iter().map(Self::of).fold(Self(0), BitOr::bitor)
    }
}

impl<'a> FromIterator<&'a NodeId> for Nodes {
    fn from_iter<I: IntoIterator<Item = &'a NodeId>>(ids: I) -> Self {
        ids.into_iter().map(|id| node_of(*id)).collect()
    }
}

impl BitOr for Nodes {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Nodes {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Nodes {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes: Vec<String> = self.iter().map(|node| node.to_string()).collect();
        write!(f, "({})", nodes.join(","))
    }
}
