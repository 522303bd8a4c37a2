//! Reports the free space ("room") and the failures of the disk that holds the store. The node uses these reports to refuse writes
//! before the disk is completely full, and to move leadership away from a failing disk.
//!
//! A group is *dependent* if it cannot commit without this node. For example, a group of three voters is dependent if the disk of
//! another voter is full. The node keeps its last free space for dependent groups, so that they can still commit deletions.
//!
//! The *reserve* is the disk space that ordinary log entries must leave free. As the disk fills, these conditions become true one
//! after another:
//!
//! | Condition | Free space is below | Refused from then on |
//! |---|---|---|
//! | [`KvMachine::lacks_room_to_grow`] | 1.25 reserves | Requests that add data, such as puts |
//! | [`KvMachine::lacks_room_for_shared_entries`] | 1.125 reserves | The log entries of groups that are not dependent |
//! | [`KvMachine::lacks_room`] | 1 reserve | The log entries of dependent groups, except those that may free space |
//! | [`KvMachine::lacks_room_for_group`], for a dependent group | 0.125 reserves | All log entries of that group |

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use multiraft_engine::space::{Account, Priority};
use multiraft_engine::types::{GroupId, NodeId};

use super::KvMachine;
use crate::error::KvError;

impl KvMachine {
    /// Returns the tracker of the free space on the store's file system. Each [`Priority`] of writes must leave a different amount
    /// free.
    pub fn account(&self) -> &Arc<Account> {
        &self.inner.store.space.account
    }

    /// Whether the disk is too full for any command of this group, even a deletion. For most groups this equals `Self::lacks_room`.
    /// A dependent group may use more of the disk, for commands that free space.
    pub fn lacks_room_for_group(&self, group: GroupId) -> bool {
        let admits_freeing_commands = || self.inner.store.space.admits(Priority::Freeing);
        let may_use_more = || self.account().is_needed_by(group) && admits_freeing_commands();
        self.lacks_room() && !may_use_more()
    }

    /// Whether the disk is too full for ordinary log entries. The condition clears by itself once there is free space.
    ///
    /// Commands that free space are still accepted in a dependent group.
    pub fn lacks_room(&self) -> bool {
        !self.inner.store.space.admits(Priority::Entries)
    }

    /// Whether the disk has too little free space for requests that add data.
    pub fn lacks_room_to_grow(&self) -> bool {
        !self.inner.store.space.admits(Priority::Puts)
    }

    /// Returns the bytes that can be written before [`Self::lacks_room_to_grow`] becomes true.
    pub fn room_to_grow(&self) -> u64 {
        self.account().room(Priority::Puts)
    }

    /// Whether the disk is too full for *shared* entries: those of groups whose other voters can form a quorum without this node.
    pub fn lacks_room_for_shared_entries(&self) -> bool {
        !self.account().admits(Priority::SharedEntries)
    }

    /// Whether the last checkpoint (a write of applied changes to the store) failed for lack of disk space. The changes stay in
    /// memory meanwhile.
    pub fn is_store_full(&self) -> bool {
        self.inner.store.space.is_full()
    }

    /// Measures the free disk space, and tests whether a failing disk works again. Call this a few times a second. It makes system
    /// calls.
    pub fn refresh_disk_state(&self) {
        let space = &self.inner.store.space;
        // The changes that are only in memory will need disk space too.
        let unstored = self.inner.unstored_bytes.load(Ordering::Relaxed);
        space.measure(unstored as u64);
        self.inner.store.device().probe_for_recovery();
    }

    /// Checks for reads that hang or fail, and returns the groups whose leadership should move to another member. Call it every
    /// 200 ms.
    ///
    /// `other_leader` returns a group's leader, or `None` if the group has no leader other than this node.
    pub fn poll_failing_reads(
        &self,
        other_leader: impl Fn(GroupId) -> Option<NodeId>,
    ) -> Vec<GroupId> {
        let device = self.inner.store.device();
        device.poll();
        device.record_leaders(Instant::now(), other_leader)
    }

    /// Whether the disk returns errors, or its reads take too long. `refresh_disk_state` detects when the disk works again.
    pub fn has_failing_disk(&self) -> bool {
        self.inner.store.device().is_failing()
    }

    /// Repeats `call` for as long as it fails with a transient error, such as a lack of file descriptors. This is meant for calls
    /// whose error would stop the node.
    pub(crate) fn retry_transient<T>(
        &self,
        call: impl FnMut() -> Result<T, KvError>,
    ) -> Result<T, KvError> {
        self.inner.store.space.retry_transient(call)
    }

    /// Waits until at least half of the reserve is free.
    pub(crate) fn wait_for_reserve(&self) -> Result<(), KvError> {
        let space = &self.inner.store.space;
        Ok(space.retry_while_full(|| space.check_reserve())?)
    }

    /// Sleeps for the period between retries, and returns true. Returns false at once if the node is stopping.
    pub(crate) fn sleep_before_retry(&self) -> bool {
        self.inner.store.space.sleep_before_retry()
    }

    /// Makes all calls that wait for disk space fail from now on, because the node is stopping. No change is lost, because the Raft
    /// log still has the entries of the changes that are only in memory.
    pub fn stop_waiting(&self) {
        self.inner.store.space.stop_waiting();
    }
}
