//! The input and output types of the planner, which places new groups and moves replicas between nodes. Nodes and groups are
//! identified by their ids.
//!
//! If many nodes stop reporting at once, the planner assumes a *mass failure*, and does not replace their replicas until the
//! operator confirms it.

/// The maximum number of nodes in a cell, which is a set of nodes that share groups.
pub const CELL_NODES: usize = 30;

/// The description of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node {
    /// The node's failure domain. All nodes without one share the empty zone.
    pub zone: String,
    /// The node's cell. A group's voters are all in one cell.
    pub cell: u32,
    /// The size of the node's disk, or 0 if it is unknown.
    pub capacity_bytes: u64,
    /// The used part of that disk, other programs' files included.
    pub used_bytes: u64,
    /// The node's desired state.
    pub wish: Wish,
    /// The node's observed health.
    pub health: Health,
    /// Whether the node's failure is confirmed, by the operator or by a newer node at its address. Such a node does not count towards
    /// a mass failure.
    pub is_confirmed_down: bool,
    /// An earlier node that had the same address. If that node is a voter of a group, this node may join the group only to replace
    /// it.
    pub predecessor: Option<u32>,
}

/// The desired state of a node (the operator's "wish").
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Wish {
    /// The node takes replicas.
    #[default]
    Active,
    /// The node keeps its replicas while it is down, and takes no new ones.
    Maintenance,
    /// The node's replicas are moved away.
    Leaving,
    /// The node is permanently gone, and its replicas are replaced at once.
    Retired,
}

/// The observed health of a node, from best to worst. Each state after `Late` also has the effects of the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Health {
    /// The node reports regularly.
    #[default]
    Up,
    /// The node has missed its last reports, or has not yet reported to the current leader of the directory (the cluster's metadata
    /// group). It takes no replicas, and counts towards no quorum.
    Late,
    /// The node has not reported for so long that it counts towards a mass failure.
    Silent,
    /// The node has not reported for so long that moves to it are undone.
    Absent,
    /// The node has not reported for so long that its replicas are replaced.
    Dead,
}

/// The description of a group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Group {
    /// The number of voters that the group should have, or 0 to keep the current number.
    pub wanted: usize,
    /// The group's current voters.
    pub voters: Vec<u32>,
    /// The move that is in progress.
    pub moving: Option<Move>,
    /// The voters that the operator has requested, or empty if there is no request. A group with a request is not moved for
    /// balance, zones or disk space.
    pub destination: Vec<u32>,
    /// The size of the group's state, or 0 if it is unknown.
    pub bytes: u64,
    /// The reason why the group must not move, if there is one.
    pub hold: Option<Hold>,
    /// Whether the group takes priority over all others. Such a group ignores the limits on concurrent moves, may use nodes of any
    /// cell, and moves even during a mass failure. The directory (the cluster's metadata group) is such a group.
    pub is_essential: bool,
}

/// Why a group must not move. Its replicas still count as load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// Not all initial members have started the group yet.
    Creating,
    /// The operator chooses the group's members.
    Pinned,
    /// The group's last move made no progress, and the group waits for a retry.
    Stalled,
}

/// A change of one voter. At least one of `from` and `to` is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The voter that is removed, or `None` if the group grows.
    pub from: Option<u32>,
    /// The voter that is added, or `None` if the group shrinks.
    pub to: Option<u32>,
    /// The reason for the move.
    pub reason: Reason,
}

/// Why a group moves, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// A voter's node is dead or retired, or its replica has failed.
    Heal,
    /// The group has more or fewer voters than it should.
    Resize,
    /// The operator has chosen the group's voters.
    Requested,
    /// The group's voters can be spread over more zones.
    Zones,
    /// A voter's node is leaving.
    Drain,
    /// A voter's disk is nearly full.
    Disk,
    /// Replicas or bytes are uneven.
    Balance,
}

/// An action for the caller to carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Start a move of the group with this id.
    Start(u32, Move),
    /// Undo the move of the group with this id. The planner asks only once. The move counts as in progress until the caller passes
    /// the group to `set_group` without it.
    Undo(u32),
}

/// Assumptions for [`Planner::plan`](crate::Planner::plan).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WhatIf {
    /// The nodes that are assumed to be dead.
    pub without_nodes: Vec<u32>,
}

/// The steps that the planner will take, and the groups that stay blocked.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// The steps in order, without the moves that are already in progress.
    pub steps: Vec<Step>,
    /// The groups that are still blocked after these steps.
    pub blocked: Vec<Blocked>,
}

/// A group that needs a move and does not get it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blocked {
    /// The group.
    pub group: u32,
    /// The reason why the group should move.
    pub reason: Reason,
    /// The voter that should be removed, if there is one.
    pub from: Option<u32>,
    /// The reason why the group cannot move.
    pub obstacle: Obstacle,
}

/// The reason why a move cannot start. Its `Display` text gives the operator the cause and the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// No majority of the voters is up.
    #[error("the group has no quorum: start its nodes, or run `multiraft group recover-quorum`")]
    NoQuorum,
    /// Another voter is down, and the move is not urgent enough for the risk.
    #[error("another voter of the group is down")]
    VoterDown,
    /// No node can take the replica.
    #[error("no other active node is up and has room: add a node, or end a maintenance")]
    NoNode,
    /// A node that the operator has chosen cannot take the replica.
    #[error(
        "a requested node is down or has no room: start it, or change the request with `multiraft group move` or `group manage`"
    )]
    Destination,
    /// Some of the group's voters share a zone, and no other zone can take a voter.
    #[error("no further zone has a node that is up and has room: add a node in another zone")]
    NoZone,
    /// Many nodes of the group's cell are silent at once. See [`Planner::guarded_cells`](crate::Planner::guarded_cells).
    #[error("many nodes are silent at once: start them, or run `multiraft cluster confirm`")]
    MassFailure,
    /// The planner is paused. See [`Planner::set_paused`](crate::Planner::set_paused).
    #[error("the planner is paused: run `multiraft cluster resume`")]
    Paused,
    /// The operator chooses the group's members. See [`Hold::Pinned`].
    #[error("the group is pinned: run `multiraft group manage`")]
    Pinned,
    /// The group waits to retry a stalled move. See [`Hold::Stalled`].
    #[error("the last move made no progress, and is tried again later")]
    Stalled,
}

/// Why a new group cannot be placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PlaceError {
    /// No cell has enough nodes.
    #[error(
        "a group of {wanted} voters needs {wanted} active nodes that are up and have room, and the cluster has {usable}: add nodes, \
         or ask for fewer --voters"
    )]
    TooFewNodes {
        /// The requested number of voters.
        wanted: usize,
        /// The highest number of usable nodes in any cell.
        usable: usize,
    },
}
