//! The planner, which decides on which nodes the voters of each group belong.
//!
//! This crate is internal to the `multiraft` program. Its released items keep working, and new ones are hidden.
//!
//! The planner has no clock, no I/O and no randomness. Its caller describes the cluster with [`Planner::set_node`] and
//! [`Planner::set_group`], and carries out the [`Step`]s of each [`Planner::round`].
//!
//! A *cell* is a set of nodes that share groups, and a node's *share* is its fair part of the cell's load.
//!
//! ```text
//! set_node, set_group ─▶ index: loads of nodes, and the groups and cells that have changed
//! round ─▶ verdict: each changed group, the most urgent first; `needs` finds the required move, and `choice` its node
//!       ─▶ disk:    each changed cell
//!       ─▶ balance: each changed cell in which no other move waits, towards its shares
//! ```
//!
//! Invariants:
//! - A move starts only if a majority of the old voters and a majority of the new voters are up.
//! - A group has one move at most.
//! - A new planner with the same description can replace the old one. Only the hysteresis of balancing is lost.

#![forbid(unsafe_code)]
#![expect(clippy::cast_precision_loss, reason = "loads are compared as ratios")]

mod balance;
mod cell;
mod choice;
mod config;
mod disk;
mod host;
mod index;
mod model;
mod needs;
mod place;
mod round;
mod shares;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::{FxHashMap, FxHashSet};

pub use config::{RECEIVING_BYTES, RECEIVING_MOVES, SENDING_MOVES};
pub use model::{
    Blocked, CELL_NODES, Group, Health, Hold, Move, Node, Obstacle, PlaceError, Plan, Reason, Step,
    WhatIf, Wish,
};

/// The cluster as the caller has described it, with indexes.
#[derive(Debug, Clone, Default)]
pub struct Planner {
    /// Every node that is described, or that a group refers to.
    hosts: FxHashMap<u32, host::Host>,
    groups: FxHashMap<u32, index::Entry>,
    cells: BTreeMap<u32, cell::Cell>,
    /// A number for each zone name.
    zones: BTreeMap<String, usize>,
    /// The number of zones with a node that is not retired.
    zone_count: usize,
    /// The groups that the next round examines.
    queued: FxHashSet<u32>,
    /// The blocked groups. They are examined again only when the group, a node or the pause changes.
    blocked_groups: FxHashSet<u32>,
    /// The groups that a restore waits for.
    needed_by_restore: FxHashSet<u32>,
    /// The (group, node) pairs in which the replica does not work.
    failed: BTreeSet<(u32, u32)>,
    /// Whether anything has changed since the last round.
    needs_round: bool,
    is_paused: bool,
}
