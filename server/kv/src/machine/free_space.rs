//! The machine's view of free disk space and of disk failures. The public names call free space "room".

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use multiraft_engine::space::{Account, Priority};
use multiraft_engine::types::{GroupId, NodeId};

use super::KvMachine;
use crate::error::KvError;

impl KvMachine {
    /// Returns the account that tracks the free space of the store's volume.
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

    /// Whether the disk is full or nearly so. Only a group that depends on this node may then still log commands that free space.
    /// The condition clears by itself once there is free space.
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

    /// Whether half of the reserve for deletions is used.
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

    /// Waits until the disk has its reserve again.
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
