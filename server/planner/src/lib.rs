//! The planner, which decides on which nodes the voters of each group belong.
//!
//! This crate is internal to the `multiraft` program, and promises no stable API.
//!
//! The planner has no clock, no I/O and no randomness. Its caller is the *directory*, the Raft group that records the cluster's
//! nodes and groups. The caller describes the cluster with [`Planner::set_node`] and [`Planner::set_group`], and carries out the
//! [`Step`]s of each [`Planner::round`].
//!
//! A *move* adds, removes or replaces one voter of a group. A *cell* is a set of nodes that share groups.
//!
//! The module `index` stores the description, and marks the groups and cells that have changed. A round then has three phases:
//!
//! 1. `verdict` examines each changed group, the most urgent first. `needs` finds the required move, and `choice` picks its node.
//! 2. `disk` moves replicas off the nearly full disks in each changed cell.
//! 3. `balance` evens out the load of the nodes in each changed cell in which no other move waits.
//!
//! Invariants:
//! - A move starts only if a majority of the old voters and a majority of the new voters are up.
//! - A group has one move at most.
//! - A new planner with the same description can replace the old one. Only the hysteresis of balancing is lost: the record of
//!   which nodes were already being balanced.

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
    /// The description and load of each node, by node id. This includes nodes that are not described, but that a group refers to.
    hosts: FxHashMap<u32, host::Host>,
    groups: FxHashMap<u32, index::Entry>,
    cells: BTreeMap<u32, cell::Cell>,
    /// A number for each zone name.
    zones: BTreeMap<String, usize>,
    /// The number of zones with a node that is not retired.
    zone_count: usize,
    /// The groups that the next round examines.
    queued: FxHashSet<u32>,
    /// The groups whose needed move cannot start. Such a group is examined again only when it changes, or a node or `is_paused` does.
    blocked_groups: FxHashSet<u32>,
    /// The groups that a restore from a backup waits for. Their moves can start even while the planner is paused.
    needed_by_restore: FxHashSet<u32>,
    /// The replicas that have failed, each as (group id, node id).
    failed: BTreeSet<(u32, u32)>,
    /// Whether anything has changed since the last round.
    needs_round: bool,
    is_paused: bool,
}
