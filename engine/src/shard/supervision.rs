//! The state that a node's shards (the event loops that run its Raft groups) share with the server that embeds the engine.
//!
//! The server's **control plane** creates and deletes groups, and stores its own data in Raft groups too. This module lets the
//! shards cooperate with it in two ways:
//!
//! 1. A replica that must be deleted may hold the last copy of a write. The shard then stops the replica, and lists it here. The
//!    server polls the list, **exports** each replica (saves its data to a file), and then tells the shard to delete the replica.
//! 2. The control plane's own groups may still write when the disk is nearly full, because their commands free space.
//!
//! An application that uses neither feature leaves this state at its default.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::pacing::LogWriters;
use crate::meetings::Meetings;
use crate::traits::{Log, Room};
use crate::types::GroupId;

/// The state that all shards of a node share with the server.
#[derive(Debug, Default)]
pub struct Supervision {
    /// The node's record of its peers. It is here because all shards of the node need the same instance.
    pub meetings: Meetings,
    /// Whether the server exports replicas.
    exports_enabled: AtomicBool,
    /// The groups whose local replica waits for its export ([`super::exports`]). Outcasts are not included.
    pub(super) pending_exports: Mutex<BTreeSet<GroupId>>,
    /// The groups whose local replica is an **outcast**: an operator left it out when recovering the group from a loss of quorum.
    /// The control plane exports these replicas too.
    pub(super) outcasts: Mutex<BTreeSet<GroupId>>,
    /// The control plane's own groups have this id and all higher ones. Unset if the node has no control plane.
    first_control_group: OnceLock<GroupId>,
    /// Tracks whether several groups compete for the log ([`super::pacing`]). Only the shards use it. It is here because all shards
    /// of the node need the same instance.
    pub(super) log_writers: LogWriters,
    /// The groups that already had data in the state machine at their last bootstrap call. `Host`, the engine's API, records them before it
    /// passes the call to a shard, because a shard must not wait for the state machine.
    groups_with_state: Mutex<BTreeSet<GroupId>>,
}

impl Supervision {
    /// Records that the node has a control plane, whose own groups have the ids from `first_control_group` upwards.
    pub fn set_first_control_group(&self, first_control_group: GroupId) {
        self.first_control_group.get_or_init(|| first_control_group);
    }

    /// Whether the group's local replica is an outcast. Such a replica is stopped, and stays until the control plane discards it.
    pub fn is_outcast(&self, group: GroupId) -> bool {
        self.outcasts.lock().contains(&group)
    }

    /// Enables exports. The caller must then poll [`Self::pending_exports`], and export and discard each replica that it lists.
    pub fn enable_exports(&self) {
        self.exports_enabled.store(true, Ordering::Relaxed);
    }

    /// Returns the groups whose local replica waits for its export.
    pub fn pending_exports(&self) -> Vec<GroupId> {
        self.pending_exports.lock().iter().copied().collect()
    }

    /// Records whether the state machine already has data of a group that is about to be bootstrapped.
    pub(crate) fn set_has_state(&self, group: GroupId, has_state: bool) {
        let mut groups = self.groups_with_state.lock();
        if has_state {
            groups.insert(group);
        } else {
            groups.remove(&group);
        }
    }

    pub(super) fn has_state(&self, group: GroupId) -> bool {
        self.groups_with_state.lock().contains(&group)
    }

    pub(super) fn exports_enabled(&self) -> bool {
        self.exports_enabled.load(Ordering::Relaxed)
    }

    pub(super) fn has_control_plane(&self) -> bool {
        self.first_control_group.get().is_some()
    }

    fn is_control_group(&self, group: GroupId) -> bool {
        self.first_control_group
            .get()
            .is_some_and(|first| group >= *first)
    }

    /// Returns whether the log has room for this group's new entries. `log_space` is the log's own report, which holds for most groups.
    ///
    /// The log already reports `Full` when only a reserve of disk space is left. Two kinds of group may use that reserve:
    ///
    /// - The control plane's groups.
    /// - A group in which every quorum needs this node (`has_reserve_for`). It could otherwise not even commit the entries that free space.
    pub(crate) fn log_space_for(&self, group: GroupId, log_space: Room, log: &dyn Log) -> Room {
        match log_space {
            Room::Full if self.is_control_group(group) && log.has_reserve() => Room::Free,
            Room::Full if log.has_reserve_for(group) => Room::Free,
            Room::Free | Room::Busy | Room::Full => log_space,
        }
    }
}
