//! Where the voters of each group belong.
//!
//! The planner has no clock, no I/O and no randomness. Its caller describes the cluster with [`Planner::set_node`] and
//! [`Planner::set_group`], and carries out the [`Step`]s of each [`Planner::round`].

#![forbid(unsafe_code)]

mod model;

pub use model::{
    Blocked, CELL_NODES, Group, Health, Hold, Move, Node, Obstacle, PlaceError, Plan, Reason, Step,
    WhatIf, Wish,
};

/// The cluster as the caller has described it, with indexes.
#[derive(Debug, Clone, Default)]
pub struct Planner {}

#[allow(unused_variables, clippy::needless_pass_by_value, clippy::unused_self)]
impl Planner {
    /// Adds a node, or replaces its description.
    pub fn set_node(&mut self, id: u32, node: Node) {}

    /// Adds a group, or replaces its description.
    pub fn set_group(&mut self, id: u32, group: Group) {}

    /// Forgets a group.
    pub fn remove_group(&mut self, id: u32) {}

    /// A paused planner starts no move. It still undoes moves.
    pub fn set_paused(&mut self, is_paused: bool) {}

    /// Chooses the voters of a new group, and adds the group with [`Hold::Creating`].
    pub fn place(&mut self, id: u32, voters: usize) -> Result<Vec<u32>, PlaceError> {
        Err(PlaceError::TooFewNodes {
            wanted: voters,
            usable: 0,
        })
    }

    /// The steps that are due. The planner assumes that they are taken, until `set_group` says otherwise.
    pub fn round(&mut self) -> Vec<Step> {
        Vec::new()
    }

    /// All steps until the cluster is at rest, if each move succeeds, and what is left blocked then.
    pub fn plan(&self, what_if: &WhatIf) -> Plan {
        Plan::default()
    }

    /// The groups that need a move now and cannot get one.
    pub fn blocked(&self) -> Vec<Blocked> {
        Vec::new()
    }

    /// The cells in which a mass failure has stopped healing and balancing.
    pub fn guarded_cells(&self) -> Vec<u32> {
        Vec::new()
    }
}
