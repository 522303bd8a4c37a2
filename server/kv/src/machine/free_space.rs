//! The machine's view of free disk space and of disk failures. The public names call free space "room".
//!
//! A *checkpoint* writes a group's in-memory changes to the on-disk store; until then they are *unstored*.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use multiraft_engine::space::{Account, Priority};
use multiraft_engine::types::{GroupId, NodeId};

use super::KvMachine;
use crate::error::KvError;

impl KvMachine {
    /// Returns the bookkeeping ("account") of the free space on the store's file system. Each [`Priority`] of writes must leave a
    /// different amount free.
    #[doc(hidden)]
    pub fn account(&self) -> &Arc<Account> {
        &self.inner.store.space.account
    }

    /// Whether the disk is too full for any command of this group, even a deletion.
    #[doc(hidden)]
    pub fn lacks_room_for(&self, group: GroupId) -> bool {
        let admits_freeing_commands = || self.inner.store.space.admits(Priority::Freeing);
        self.lacks_room() && !(self.account().is_needed_by(group) && admits_freeing_commands())
    }

    /// Whether the disk is full or nearly so. Commands that free space are then still accepted, but only in a group in which every
    /// quorum includes a voter with a full disk. The condition clears by itself once there is free space.
    pub fn lacks_room(&self) -> bool {
        !self.inner.store.space.admits(Priority::Entries)
    }

    /// Whether the disk has too little free space for requests that add data.
    pub fn lacks_room_to_grow(&self) -> bool {
        !self.inner.store.space.admits(Priority::Puts)
    }

    /// Returns the bytes that can be written before [`Self::lacks_room_to_grow`] becomes true.
    #[doc(hidden)]
    pub fn room_to_grow(&self) -> u64 {
        self.account().room(Priority::Puts)
    }

    /// Whether half of the disk space that is set aside for deletions is used.
    #[doc(hidden)]
    pub fn lacks_room_to_share(&self) -> bool {
        !self.account().admits(Priority::SharedEntries)
    }

    /// Whether the last checkpoint failed for lack of disk space. Applied changes stay in memory meanwhile.
    pub fn is_stopped(&self) -> bool {
        self.inner.store.space.is_full()
    }

    /// Measures the free disk space, and probes a failing disk again. Call it a few times a second. It makes system calls.
    pub fn look_for_room(&self) {
        let space = &self.inner.store.space;
        let unstored = self.inner.unstored_bytes.load(Ordering::Relaxed);
        space.measure(unstored as u64);
        self.inner.store.device().check_again();
    }

    /// Checks for reads that hang or fail; call it every 200 ms. Returns the groups whose leadership should move to another
    /// member.
    #[doc(hidden)]
    pub fn look_at_reads(&self, other_leader: impl Fn(GroupId) -> Option<NodeId>) -> Vec<GroupId> {
        let device = self.inner.store.device();
        device.poll();
        device.record_leaders(Instant::now(), other_leader)
    }

    /// Whether the disk returns errors, or its reads take too long. [`Self::look_for_room`] detects its recovery.
    #[doc(hidden)]
    pub fn has_failing_disk(&self) -> bool {
        self.inner.store.device().is_failing()
    }

    /// Repeats a call whose error would stop the node, while that error is transient.
    pub(crate) fn retry_on_shortage<T>(
        &self,
        call: impl FnMut() -> Result<T, KvError>,
    ) -> Result<T, KvError> {
        self.inner.store.space.retry_on_shortage(call)
    }

    /// Waits until at least half of the safety margin is free. That margin is the disk space that ordinary log entries must leave
    /// free.
    pub(crate) fn wait_for_reserve(&self) -> Result<(), KvError> {
        let space = &self.inner.store.space;
        Ok(space.retry_while_full(|| space.check_reserve())?)
    }

    /// Sleeps before a retry. Returns false if the node is stopping.
    pub(crate) fn pause(&self) -> bool {
        self.inner.store.space.pause()
    }

    /// Makes all calls that wait for disk space fail from now on, because the node is stopping. The Raft log has the unstored
    /// entries.
    pub fn stop_waiting(&self) {
        self.inner.store.space.stop_waiting();
    }
}
