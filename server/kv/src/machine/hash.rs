//! Hashes a group's history (its puts and deletions, called *changes*), or a part of it. The members of a group compare these
//! hashes to detect corruption.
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

/// A part of a group's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// The first revision.
    pub first: i64,
    /// The last revision.
    pub last: i64,
    /// The revision at which the group is compacted. An older change is hashed only if it holds its key's value at that revision.
    pub compacted: i64,
}

/// The result of [`KvMachine::next_part`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashedPart {
    /// The revisions that were hashed.
    pub part: Part,
    /// The hash of the part.
    pub hash: u32,
    /// Whether the part ends at the newest revision.
    pub is_end: bool,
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
            let whole_history = Part {
                first: 0,
                last,
                compacted: state.compacted,
            };
            // If the group was compacted or replaced meanwhile, the loop starts again.
            if let Some(hash) = self.hash_of(id, whole_history)? {
                return Ok(Hash {
                    hash,
                    revision: last,
                    compacted: state.compacted,
                    header,
                });
            }
        }
    }

    /// Hashes a part of a group's history; the result is the same on all members. Returns `None` if the group has not reached the
    /// part's end, or is compacted at another revision.
    pub fn hash_of(&self, id: GroupId, part: Part) -> Result<Option<u32>, KvError> {
        let hashed = self.hash_up_to(id, part, usize::MAX)?;
        Ok(hashed.map(|(hash, _)| hash))
    }

    /// Hashes about `max_bytes` of a group's history, from the revision `first` on. Returns `None` if the group was compacted
    /// meanwhile.
    pub fn next_part(
        &self,
        id: GroupId,
        first: i64,
        max_bytes: usize,
    ) -> Result<Option<HashedPart>, KvError> {
        let state = self.inner.read_with_index(id, |group| group.state)?;
        let remainder = Part {
            first,
            last: state.revision,
            compacted: state.compacted,
        };
        let hashed = self.hash_up_to(id, remainder, max_bytes)?;
        Ok(hashed.map(|(hash, last)| HashedPart {
            part: Part { last, ..remainder },
            hash,
            is_end: last == remainder.last,
        }))
    }

    /// Hashes a part, but stops at the first revision boundary after about `max_bytes`. Returns the hash and the last revision that
    /// it covers, or `None` in the same cases as `hash_of`.
    fn hash_up_to(
        &self,
        id: GroupId,
        part: Part,
        max_bytes: usize,
    ) -> Result<Option<(u32, i64)>, KvError> {
        let Some(history) = self.view_history(id, part)? else {
            return Ok(None);
        };
        let first = Revision {
            main: part.first,
            sub: 0,
        };
        let stored = history.view.changes(first, history.first_unstored);
        let changes = stored.chain(history.unstored.into_iter().map(Ok));
        let is_within = |change: &Arc<Change>| change.revision.main <= part.last;
        // A read error is passed on, so that `next_batch` returns it.
        let mut changes = changes
            .take_while(|read| read.as_ref().map_or(true, is_within))
            .peekable();
        let (mut hasher, mut bytes) = (crc32fast::Hasher::new(), 0_usize);
        loop {
            let batch = next_batch(&mut changes)?;
            let Some(newest) = batch.last() else {
                return Ok(Some((hasher.finalize(), part.last)));
            };
            let last = newest.revision.main;
            bytes = batch
                .iter()
                .fold(bytes, |sum, change| sum.saturating_add(change.bytes()));
            if !self.hash_visible_changes(id, part, history.instance_id, &batch, &mut hasher)? {
                return Ok(None);
            }
            let continues_revision = |next: &Result<Arc<Change>, _>| {
                next.as_ref().is_ok_and(|next| next.revision.main == last)
            };
            if bytes >= max_bytes && !changes.peek().is_some_and(continues_revision) {
                return Ok(Some((hasher.finalize(), last)));
            }
        }
    }

    /// Takes a view for hashing a part. Returns `None` if the group has not reached the part's end, or is compacted at another
    /// revision.
    fn view_history(&self, id: GroupId, part: Part) -> Result<Option<HistoryView>, KvError> {
        self.inner.read_with_index(id, |group| {
            let state = group.state;
            let has_part = state.compacted == part.compacted && state.revision >= part.last;
            if !has_part {
                return Ok(None);
            }
            Ok(Some(HistoryView {
                view: self.inner.store.view(id)?,
                unstored: group
                    .recent
                    .unstored()
                    .filter(|change| change.revision.main >= part.first)
                    .cloned()
                    .collect(),
                first_unstored: group.first_unstored(),
                instance_id: group.instance_id,
            }))
        })?
    }

    /// Adds the changes to the hash, except for the obsolete ones. Returns false if the group was compacted or replaced meanwhile.
    fn hash_visible_changes(
        &self,
        id: GroupId,
        part: Part,
        instance_id: u64,
        changes: &[Arc<Change>],
        hasher: &mut crc32fast::Hasher,
    ) -> Result<bool, KvError> {
        let visible = self.inner.read_with_index(id, |group| {
            let is_unchanged =
                group.instance_id == instance_id && group.state.compacted == part.compacted;
            is_unchanged.then(|| {
                let is_visible_change = |change: &&Arc<Change>| {
                    let key = group.keys.get(&change.kv.key);
                    key.is_some_and(|key| key.survives_compaction(change.revision, part.compacted))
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
