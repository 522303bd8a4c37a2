//! What the planner is told, and what it returns. Nodes and groups are known by their ids.

/// The most nodes of a cell.
pub const CELL_NODES: usize = 30;

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node {
    /// Its failure domain. All nodes without one share the empty zone.
    pub zone: String,
    /// A group's voters are all in one cell.
    pub cell: u32,
    /// The size of its disk; 0: unknown.
    pub capacity_bytes: u64,
    /// The used part of that disk, other programs' files included.
    pub used_bytes: u64,
    /// What the operator wants of it.
    pub wish: Wish,
    /// What is observed of it.
    pub health: Health,
    /// The operator has confirmed its failure, so it does not count towards a mass failure.
    pub is_confirmed_down: bool,
    /// A node that had its address before. A group with that voter may get this node only in its place.
    pub predecessor: Option<u32>,
}

/// What the operator wants of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Wish {
    /// It takes replicas.
    #[default]
    Active,
    /// It keeps its replicas while it is down, and takes no new ones.
    Maintenance,
    /// Its replicas move away.
    Leaving,
    /// It is gone for good: its replicas are replaced at once.
    Retired,
}

/// What is observed of a node, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Health {
    /// It reports.
    #[default]
    Up,
    /// It has missed its last reports, or has not yet reported to this leader. It takes no replicas, and counts for no quorum.
    Late,
    /// It also counts towards a mass failure.
    Silent,
    /// Moves to it are also undone.
    Absent,
    /// Its replicas are also replaced.
    Dead,
}

/// A group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Group {
    /// The number of voters that it should have.
    pub wanted: usize,
    /// Its voters now.
    pub voters: Vec<u32>,
    /// The move that is under way.
    pub moving: Option<Move>,
    /// The voters that the operator has asked for. Balance, zones and disks do not move such a group. Empty: none in particular.
    pub destination: Vec<u32>,
    /// The size of its state.
    pub bytes: u64,
    /// Why it must not move.
    pub hold: Option<Hold>,
    /// It is served before all others, and no limit, cell or mass failure binds it. The directory is such a group.
    pub is_essential: bool,
}

/// Why a group must not move. Its replicas still count as load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// Its founders have not all started it.
    Creating,
    /// The operator chooses its members.
    Pinned,
    /// Its last move made no progress, and it waits for another try.
    Stalled,
}

/// A change of one voter. At least one of its nodes is given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The voter that goes. `None`: the group grows.
    pub from: Option<u32>,
    /// The voter that comes. `None`: the group shrinks.
    pub to: Option<u32>,
    /// Why.
    pub reason: Reason,
}

/// Why a group moves, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// A voter is dead or retired.
    Heal,
    /// The group has more or fewer voters than it should.
    Resize,
    /// The operator has named its voters.
    Requested,
    /// Its voters can be spread over more zones.
    Zones,
    /// A voter's node is leaving.
    Drain,
    /// A voter's disk is nearly full.
    Disk,
    /// Replicas or bytes are uneven.
    Balance,
}

/// What the caller is to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Start a move of this group.
    Start(u32, Move),
    /// Undo the move of this group. It stays under way, and gets no second `Undo`, until `set_group` ends it.
    Undo(u32),
}

/// Assumptions for [`Planner::plan`](crate::Planner::plan).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WhatIf {
    /// These nodes are dead.
    pub without_nodes: Vec<u32>,
}

/// What the planner will do, and what it cannot.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// In order. The moves under way are not among them.
    pub steps: Vec<Step>,
    /// What remains.
    pub blocked: Vec<Blocked>,
}

/// A group that needs a move and does not get it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blocked {
    /// The group.
    pub group: u32,
    /// Why it should move.
    pub reason: Reason,
    /// The voter that should go, if one should.
    pub from: Option<u32>,
    /// Why it does not.
    pub obstacle: Obstacle,
}

/// What prevents a move. Its `Display` tells the operator the cause and the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// No majority of the voters is up.
    #[error("the group has no quorum: start its nodes, or run `multiraft group recover-quorum`")]
    NoQuorum,
    /// Another voter is down, and the move is not urgent enough for the risk.
    #[error("another voter of the group is down")]
    VoterDown,
    /// No node can take the replica.
    #[error("no other active node is up and has room: add a node")]
    NoNode,
    /// A node that the operator has chosen cannot take the replica.
    #[error(
        "a requested node is down or has no room: start it, or change the request with `multiraft group move` or `group manage`"
    )]
    Destination,
    /// The group's voters share a zone, and no other zone can take one.
    #[error("no further zone has a node that is up and has room: add a node in another zone")]
    NoZone,
    /// See [`Planner::guarded_cells`](crate::Planner::guarded_cells).
    #[error("many nodes are silent at once: start them, or run `multiraft cluster confirm`")]
    MassFailure,
    /// See [`Planner::set_paused`](crate::Planner::set_paused).
    #[error("the planner is paused: run `multiraft cluster resume`")]
    Paused,
    /// See [`Hold::Pinned`].
    #[error("the group is pinned: run `multiraft group manage`")]
    Pinned,
    /// See [`Hold::Stalled`].
    #[error("the last move made no progress, and is tried again later")]
    Stalled,
}

/// Why a new group has no place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PlaceError {
    /// No cell has enough nodes.
    #[error(
        "a group of {wanted} voters needs {wanted} active nodes that are up and have room, and the cluster has {usable}: add nodes, \
         or ask for fewer --voters"
    )]
    TooFewNodes {
        /// The voters.
        wanted: usize,
        /// The most nodes that any cell offers.
        usable: usize,
    },
}
