//! The state through which a node's control plane changes the behaviour of its shards.
//!
//! The **control plane** is the part of a server that manages its groups. It stores its own data in Raft groups too.
//!
//! An **outcast** is a replica that a quorum recovery has left out. A node with a control plane keeps it until it is **exported**,
//! which saves its data to a file. A server in etcd mode also keeps its outcast in this way. Other nodes use the default values.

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
    pub(super) writers: super::pacing::Writers,
    /// The lowest id of the control plane's own groups. Unset if the node has no control plane.
    first_control_group: OnceLock<GroupId>,
    pub(super) outcasts: Mutex<BTreeSet<GroupId>>,
    /// Replicas other than outcasts that wait for an export ([`super::exports`]).
    pub(super) unexported: Mutex<BTreeSet<GroupId>>,
    /// Whether the node exports replicas.
    has_exports: AtomicBool,
}

impl Supervision {
    /// Announces that the node has a control plane. Its own groups have the id `first_control_group` and all higher ids.
    pub fn begin(&self, first_control_group: GroupId) {
        self.first_control_group.get_or_init(|| first_control_group);
    }

    /// Whether a replica has stopped because of a recovery. It stays until the control plane discards it.
    pub fn is_outcast(&self, group: GroupId) -> bool {
        self.outcasts.lock().contains(&group)
    }

    /// Announces that the node exports each replica of [`Self::unexported`], and then discards it.
    pub fn begin_exports(&self) {
        self.has_exports.store(true, Ordering::Relaxed);
    }

    /// Returns the replicas that wait for an export, because they may hold the last copy of a write.
    pub fn unexported(&self) -> Vec<GroupId> {
        self.unexported.lock().iter().copied().collect()
    }

    pub(super) fn has_exports(&self) -> bool {
        self.has_exports.load(Ordering::Relaxed)
    }

    pub(super) fn has_control_plane(&self) -> bool {
        self.first_control_group.get().is_some()
    }

    /// Returns whether the log has space ("room") for a group's new entries, given the general answer `room`.
    ///
    /// The log sets some space aside for a full disk. The control plane's groups may use that reserve, because their commands free
    /// space. A group for which [`Log::has_reserve_for`] is true may use it too.
    pub(crate) fn room_of(&self, group: GroupId, room: Room, log: &dyn Log) -> Room {
        let is_control_group = || {
            self.first_control_group
                .get()
                .is_some_and(|first| *first <= group)
        };
        match room {
            Room::Full if is_control_group() && log.has_reserve() => Room::Free,
            Room::Full if log.has_reserve_for(group) => Room::Free,
            Room::Free | Room::Busy | Room::Full => room,
        }
    }
}
