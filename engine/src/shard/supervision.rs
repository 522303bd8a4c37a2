//! The state through which a node's control plane changes the behaviour of its shards.
//!
//! With a control plane, an **outcast** (a replica that a quorum recovery has left out) is kept until it has been exported. An etcd
//! member also uses this to keep its outcast. Other nodes keep the defaults.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::traits::{Log, Room};
use crate::types::GroupId;

/// The state that all shards of a node share with its control plane.
#[derive(Debug, Default)]
pub struct Supervision {
    pub(super) writers: super::pacing::Writers,
    first_own: OnceLock<GroupId>,
    pub(super) outcasts: Mutex<BTreeSet<GroupId>>,
    /// Replicas other than outcasts that wait for an export ([`super::exports`]).
    pub(super) unexported: Mutex<BTreeSet<GroupId>>,
    has_exports: AtomicBool,
}

impl Supervision {
    /// Announces a control plane whose own groups have the ids from `first_own` on.
    pub fn begin(&self, first_own: GroupId) {
        self.first_own.get_or_init(|| first_own);
    }

    /// Whether a replica has stopped because of a recovery. It stays until the control plane discards it.
    pub fn is_outcast(&self, group: GroupId) -> bool {
        self.outcasts.lock().contains(&group)
    }

    /// Announces that the node exports each replica of [`Self::unexported`], and then discards it.
    pub fn begin_exports(&self) {
        self.has_exports.store(true, Ordering::Relaxed);
    }

    /// The replicas that stay until they are discarded, because they may hold the last copy of a write.
    pub fn unexported(&self) -> Vec<GroupId> {
        self.unexported.lock().iter().copied().collect()
    }

    pub(super) fn has_exports(&self) -> bool {
        self.has_exports.load(Ordering::Relaxed)
    }

    pub(super) fn has_begun(&self) -> bool {
        self.first_own.get().is_some()
    }

    /// Returns the log's free-space state for one group. On a full disk, the control plane's groups may use the log's reserve,
    /// because their commands free space. So may a group for which [`Log::has_reserve_for`] is true.
    pub(crate) fn room_of(&self, group: GroupId, room: Room, log: &dyn Log) -> Room {
        let is_own = || self.first_own.get().is_some_and(|first| *first <= group);
        match room {
            Room::Full if is_own() && log.has_reserve() => Room::Free,
            Room::Full if log.has_reserve_for(group) => Room::Free,
            Room::Free | Room::Busy | Room::Full => room,
        }
    }
}
