//! Hashes a group's history (its puts and deletions, called *changes*), for etcd's calls `Hash` and `HashKV`.
//!
//! The history is read from the store in revision order, while the group keeps applying entries. The store may still have changes
//! that a compaction has made obsolete, because each member deletes them at its own pace. The hash skips those changes. It finds
//! them with the group's index, which is the in-memory map from keys to revisions.
//!
//! A revision's `main` part numbers a write request, and its `sub` part numbers the changes within that request.

use std::sync::Arc;

use multiraft_engine::types::GroupId;
use multiraft_proto::etcdserverpb::ResponseHeader;

use super::KvMachine;
use super::reads::STEP_KEYS;
use crate::change::Change;
use crate::error::{KvError, Refusal, StoreError};
use crate::rows::Revision;
use crate::store::View;

/// The approximate size of one batch of changes, in bytes. Only one batch is in memory at a time.
const BATCH_BYTES: usize = 1 << 20;

/// The result of [`KvMachine::hash`].
#[derive(Debug, Clone, PartialEq)]
pub struct Hash {
    /// The hash of the history.
    pub hash: u32,
    /// The last revision that the hash covers.
    pub revision: i64,
    /// The compacted revision, at which readable history begins.
    pub compacted: i64,
    /// The response header, as a read would return it.
    pub header: ResponseHeader,
}

/// The bounds of the history that is hashed.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    /// The last revision.
    last: i64,
    /// The revision at which the group is compacted. An older change is hashed only if it holds its key's value at that revision.
    compacted: i64,
}

/// A point-in-time view of a group's changes.
struct HistoryView {
    /// A view of the on-disk store.
    view: View,
    /// The changes that were only in memory when the view was taken.
    unstored: Vec<Arc<Change>>,
    /// The revision from which the changes are read from `unstored` instead of `view`.
    first_unstored: Revision,
    /// The group's `instance_id` when the view was taken. The group gets a new one if a snapshot replaces its state.
    instance_id: u64,
}

impl KvMachine {
    /// Hashes a group's history up to `revision`, or up to the newest revision for 0. Members with the same keys and the same
    /// compacted revision get the same hash. The call reads all values.
    pub fn hash(&self, id: GroupId, revision: i64) -> Result<Hash, KvError> {
        // The pin keeps the group's index in memory.
        let _pin = self.pin(id);
        loop {
            let (state, header) = self
                .inner
                .read_with_index(id, |group| (group.state, group.header()))?;
            let last = match revision {
                i64::MIN..=0 => state.revision,
                _ if revision > state.revision => return Err(Refusal::FutureRevision.into()),
                _ if revision < state.compacted => return Err(Refusal::Compacted.into()),
                _ => revision,
            };
            let bounds = Bounds {
                last,
                compacted: state.compacted,
            };
            // If the group was compacted or replaced meanwhile, the loop starts again.
            if let Some(hash) = self.hash_within(id, bounds)? {
                return Ok(Hash {
                    hash,
                    revision: last,
                    compacted: state.compacted,
                    header,
                });
            }
        }
    }

    /// Hashes a group's history. Returns `None` if the group has not reached the last revision, or is compacted at another one.
    fn hash_within(&self, id: GroupId, bounds: Bounds) -> Result<Option<u32>, KvError> {
        let Some(history) = self.view_history(id, bounds)? else {
            return Ok(None);
        };
        let stored = history
            .view
            .changes(Revision::default(), history.first_unstored);
        let changes = stored.chain(history.unstored.into_iter().map(Ok));
        let is_within = |change: &Arc<Change>| change.revision.main <= bounds.last;
        // A read error is passed on, so that `next_batch` returns it.
        let mut changes = changes.take_while(|read| read.as_ref().map_or(true, is_within));
        let mut hasher = crc32fast::Hasher::new();
        loop {
            let batch = next_batch(&mut changes)?;
            if batch.is_empty() {
                return Ok(Some(hasher.finalize()));
            }
            if !self.hash_visible_changes(id, bounds, history.instance_id, &batch, &mut hasher)? {
                return Ok(None);
            }
        }
    }

    /// Takes a view of the history. Returns `None` in the same cases as [`Self::hash_within`].
    fn view_history(&self, id: GroupId, bounds: Bounds) -> Result<Option<HistoryView>, KvError> {
        self.inner.read_with_index(id, |group| {
            let state = group.state;
            let has_history = state.compacted == bounds.compacted && state.revision >= bounds.last;
            if !has_history {
                return Ok(None);
            }
            Ok(Some(HistoryView {
                view: self.inner.store.view(id)?,
                unstored: group.recent.unstored().cloned().collect(),
                first_unstored: group.first_unstored(),
                instance_id: group.instance_id,
            }))
        })?
    }

    /// Adds the changes to the hash, except for the obsolete ones. Returns false if the group was compacted or replaced meanwhile.
    fn hash_visible_changes(
        &self,
        id: GroupId,
        bounds: Bounds,
        instance_id: u64,
        changes: &[Arc<Change>],
        hasher: &mut crc32fast::Hasher,
    ) -> Result<bool, KvError> {
        let visible = self.inner.read_with_index(id, |group| {
            let is_unchanged =
                group.instance_id == instance_id && group.state.compacted == bounds.compacted;
            is_unchanged.then(|| {
                let is_visible_change = |change: &&Arc<Change>| {
                    let key = group.keys.get(&change.kv.key);
                    key.is_some_and(|key| {
                        key.survives_compaction(change.revision, bounds.compacted)
                    })
                };
                changes.iter().filter(is_visible_change).collect::<Vec<_>>()
            })
        })?;
        for change in visible.iter().flatten() {
            hasher.update(&change.revision.main.to_le_bytes());
            // The row is the change's encoding in the store.
            hasher.update(change.row());
        }
        Ok(visible.is_some())
    }
}

/// Reads the next batch of changes, which is empty at the end.
fn next_batch(
    changes: &mut impl Iterator<Item = Result<Arc<Change>, StoreError>>,
) -> Result<Vec<Arc<Change>>, StoreError> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < STEP_KEYS
        && bytes < BATCH_BYTES
        && let Some(change) = changes.next().transpose()?
    {
        bytes += change.bytes();
        batch.push(change);
    }
    Ok(batch)
}
