//! The machine while its disk is full or fails.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use multiraft_engine::space::{Account, Priority};
use multiraft_engine::types::{GroupId, NodeId};

use super::KvMachine;
use crate::error::KvError;

impl KvMachine {
    /// The account of the store's volume.
    #[doc(hidden)]
    pub fn account(&self) -> &Arc<Account> {
        &self.inner.store.space.account
    }

    /// Whether the disk takes no command of this group, not even a deletion.
    #[doc(hidden)]
    pub fn lacks_room_for(&self, group: GroupId) -> bool {
        let may_free = || self.inner.store.space.admits(Priority::Freeing);
        self.lacks_room() && !(self.account().is_needed_by(group) && may_free())
    }

    /// Whether the disk is full or nearly so: only a group that needs this node may still free space. That ends by itself.
    pub fn lacks_room(&self) -> bool {
        !self.inner.store.space.admits(Priority::Entries)
    }

    /// Whether there is only room for requests that bring nothing new, or not even for those.
    pub fn lacks_room_to_grow(&self) -> bool {
        !self.inner.store.space.admits(Priority::Puts)
    }

    /// The bytes that the disk takes before [`Self::lacks_room_to_grow`].
    #[doc(hidden)]
    pub fn room_to_grow(&self) -> u64 {
        self.account().room(Priority::Puts)
    }

    /// Whether half of the reserve for deletions is used.
    #[doc(hidden)]
    pub fn lacks_room_to_share(&self) -> bool {
        !self.account().admits(Priority::SharedEntries)
    }

    /// Whether the last checkpoint found no room: what is applied stays in memory meanwhile.
    pub fn is_stopped(&self) -> bool {
        self.inner.store.space.is_full()
    }

    /// Looks how much the disk has left; to be called a few times a second. Asks the file system.
    pub fn look_for_room(&self) {
        let space = &self.inner.store.space;
        let unstored = self.inner.unstored_bytes.load(Ordering::Relaxed);
        space.measure(unstored as u64);
        self.inner.store.device().check_again();
    }

    /// Looks for reads that hang or fail; to be called every 200 ms. Returns the groups that another member is to lead.
    #[doc(hidden)]
    pub fn look_at_reads(&self, other_leader: impl Fn(GroupId) -> Option<NodeId>) -> Vec<GroupId> {
        let device = self.inner.store.device();
        device.poll();
        device.record_leaders(Instant::now(), other_leader)
    }

    /// Whether the disk returns errors, or its reads take too long. [`Self::look_for_room`] notices the end.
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

    /// Waits before another attempt. False: the node stops.
    pub(crate) fn pause(&self) -> bool {
        self.inner.store.space.pause()
    }

    /// Calls that wait for room fail from now on: the node stops. The log has what is missing here.
    pub fn stop_waiting(&self) {
        self.inner.store.space.stop_waiting();
    }
}
