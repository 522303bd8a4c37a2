//! Lets a caller wait until a replica has applied an index.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::watch;

use super::Host;
use crate::error::ReadError;
use crate::state_machine::StateMachine;
use crate::types::{GroupId, Index};

/// The time after which a waiting caller reads the replica's status again. The status reveals the changes that apply no entry: a
/// restored snapshot, the deletion of the replica, and a failure.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);

/// The newly applied indexes of the groups for which a caller waits.
#[derive(Default)]
pub(super) struct AppliedIndexes {
    channels: Mutex<FxHashMap<GroupId, watch::Sender<Index>>>,
    /// Whether `channels` is non-empty. While no caller waits, this flag saves the lock when entries are applied.
    is_watched: AtomicBool,
}

/// One caller's subscription. Dropping a group's last subscription removes the group's channel.
struct Subscription<'a> {
    indexes: &'a AppliedIndexes,
    group: GroupId,
    /// `None` only during the drop.
    receiver: Option<watch::Receiver<Index>>,
}

impl AppliedIndexes {
    /// Returns a copy of `applied` if any caller waits, and otherwise an empty list. A caller that subscribes later finds its index in
    /// the replica's status.
    pub fn select_watched(&self, applied: &[(GroupId, Index)]) -> Vec<(GroupId, Index)> {
        if self.is_watched.load(Ordering::SeqCst) {
            applied.to_vec()
        } else {
            Vec::new()
        }
    }

    /// Wakes the callers that wait for these indexes. The indexes must already have been sent to the group's shard (its event loop), so
    /// that a woken caller sees them in the status.
    pub fn publish(&self, applied: &[(GroupId, Index)]) {
        if applied.is_empty() {
            return;
        }
        let channels = self.channels.lock();
        for (group, index) in applied {
            if let Some(channel) = channels.get(group) {
                channel.send_replace(*index);
            }
        }
    }

    fn subscribe(&self, group: GroupId) -> Subscription<'_> {
        let mut channels = self.channels.lock();
        self.is_watched.store(true, Ordering::SeqCst);
        let receiver = channels.entry(group).or_default().subscribe();
        Subscription {
            indexes: self,
            group,
            receiver: Some(receiver),
        }
    }
}

impl Subscription<'_> {
    /// Waits until an index of at least `min_index` is published, and returns it.
    async fn wait_for(&mut self, min_index: Index) -> Option<Index> {
        let receiver = self.receiver.as_mut()?;
        // A value from before the subscription does not count, because it may come from an earlier replica of the group on this node.
        loop {
            receiver.changed().await.ok()?;
            let index = *receiver.borrow_and_update();
            if index >= min_index {
                return Some(index);
            }
        }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut channels = self.indexes.channels.lock();
        self.receiver = None;
        if channels
            .get(&self.group)
            .is_some_and(watch::Sender::is_closed)
        {
            channels.remove(&self.group);
        }
        (self.indexes.is_watched).store(!channels.is_empty(), Ordering::SeqCst);
    }
}

impl<M: StateMachine> Host<M> {
    /// Waits until the local replica has applied the entry at `index`, without a time limit. Returns its applied index.
    ///
    /// # Errors
    /// Those of [`Self::serving_status`].
    #[doc(hidden)]
    pub async fn wait_applied(&self, group: GroupId, index: Index) -> Result<Index, ReadError> {
        let mut subscription = self.inner.applied_indexes.subscribe(group);
        loop {
            let status = self.serving_status(group).await?;
            if status.applied >= index {
                return Ok(status.applied);
            }
            if status.commit < index && index <= status.last {
                // A follower without clients learns of a commit only with a later heartbeat. A read makes the leader report it now.
                drop(self.read_index(group));
            }
            let published = tokio::time::timeout(STATUS_INTERVAL, subscription.wait_for(index));
            if let Ok(Some(applied)) = published.await {
                return Ok(applied);
            }
        }
    }
}
