//! The state that a node's control plane shares with its shards, which are the event loops that run the Raft groups.
//!
//! The **control plane** is the part of a server that manages its groups. It stores its own data in Raft groups too.
//!
//! Most of this state concerns replicas that must be deleted, but may hold the last copy of a write. The node keeps such a replica
//! until it is **exported**: saved to a file. A node with a control plane exports replicas, and so does a server in etcd mode.
//! Other nodes leave this state at its default.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::traits::{Log, Room};
use crate::types::GroupId;

/// The state that all shards of a node share with its control plane.
#[derive(Debug, Default)]
pub struct Supervision {
    /// Detects whether several groups write to the log.
    pub(super) log_writers: super::pacing::LogWriters,
    /// The lowest id of the control plane's own groups. Unset if the node has no control plane.
    first_control_group: OnceLock<GroupId>,
    /// The groups whose local replica is an **outcast**: an operator left it out when recovering the group from a loss of quorum.
    pub(super) outcasts: Mutex<BTreeSet<GroupId>>,
    /// Replicas other than outcasts that wait for an export ([`super::exports`]).
    pub(super) pending_exports: Mutex<BTreeSet<GroupId>>,
    /// Whether the node exports replicas.
    exports_enabled: AtomicBool,
}

impl Supervision {
    /// Records that the node has a control plane, whose own groups have the ids from `first_control_group` upwards.
    pub fn begin(&self, first_control_group: GroupId) {
        self.first_control_group.get_or_init(|| first_control_group);
    }

    /// Whether the group's local replica is an outcast. Such a replica is stopped, and stays until the control plane discards it.
    pub fn is_outcast(&self, group: GroupId) -> bool {
        self.outcasts.lock().contains(&group)
    }

    /// Records that the node will export each replica that [`Self::unexported`] lists, and discard it afterwards.
    pub fn begin_exports(&self) {
        self.exports_enabled.store(true, Ordering::Relaxed);
    }

    /// Returns the replicas that wait for an export, because they may hold the last copy of a write.
    pub fn unexported(&self) -> Vec<GroupId> {
        self.pending_exports.lock().iter().copied().collect()
    }

    pub(super) fn exports_enabled(&self) -> bool {
        self.exports_enabled.load(Ordering::Relaxed)
    }

    pub(super) fn has_control_plane(&self) -> bool {
        self.first_control_group.get().is_some()
    }

    /// Returns whether the log has space for a group's new entries. `log_space` is the log's result for an ordinary group.
    ///
    /// The log keeps a reserve of space for the time when the disk is full. The control plane's groups may use it, because their
    /// commands free space. A group for which [`Log::has_reserve_for`] is true may use it too.
    pub(crate) fn log_space_for(&self, group: GroupId, log_space: Room, log: &dyn Log) -> Room {
        let is_control_group = || {
            self.first_control_group
                .get()
                .is_some_and(|first| *first <= group)
        };
        match log_space {
            Room::Full if is_control_group() && log.has_reserve() => Room::Free,
            Room::Full if log.has_reserve_for(group) => Room::Free,
            Room::Free | Room::Busy | Room::Full => log_space,
        }
    }
}
