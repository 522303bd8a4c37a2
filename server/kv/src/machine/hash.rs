//! Numbers by which the members of a group are compared: of its history, or of a part of it.
//!
//! History is read in its order, as the store has it, while the group goes on. A row that compaction has left over, on
//! this member or on another, does not count: the index says which changes can be seen.

use std::sync::Arc;

use multiraft_engine::types::GroupId;
use multiraft_proto::etcdserverpb::ResponseHeader;

use super::KvMachine;
use super::reads::STEP_KEYS;
use crate::change::Change;
use crate::error::{KvError, Refusal, StoreError};
use crate::rows::Revision;
use crate::store::View;

/// Bytes of changes that are in memory at a time, about.
const STEP_BYTES: usize = 1 << 20;

/// See [`KvMachine::hash`].
#[derive(Debug, Clone, PartialEq)]
pub struct Hash {
    /// The number.
    pub hash: u32,
    /// The revision of which it tells.
    pub revision: i64,
    /// The revision at which history begins.
    pub compacted: i64,
    /// As of a read.
    pub header: ResponseHeader,
}

/// A part of a group's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// The first revision.
    pub first: i64,
    /// The last one.
    pub last: i64,
    /// Where readable history begins: what is before it counts as far as it can still be seen.
    pub compacted: i64,
}

/// See [`KvMachine::next_part`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashedPart {
    /// Which one it is.
    pub part: Part,
    /// Its number.
    pub hash: u32,
    /// There is no later revision.
    pub is_end: bool,
}

/// A group's changes at one moment.
struct Source {
    view: View,
    /// What the view may lack: all from the revision `end` on.
    unstored: Vec<Arc<Change>>,
    end: Revision,
    /// The memory whose index says what can be seen.
    instance: u64,
}

impl KvMachine {
    /// A number that is the same on all members whose keys are the same at a revision, and were compacted at the same
    /// one. Gives the revision too: the newest for 0. Reads all values.
    pub fn hash(&self, id: GroupId, revision: i64) -> Result<Hash, KvError> {
        let _pin = self.pin(id);
        loop {
            let (state, header) = self
                .inner
                .read_with_index(id, |group| (group.state, group.header()))?;
            let at = match revision {
                i64::MIN..=0 => state.revision,
                at if at > state.revision => return Err(Refusal::FutureRevision.into()),
                at if at < state.compacted => return Err(Refusal::Compacted.into()),
                at => at,
            };
            let all = Part {
                first: 0,
                last: at,
                compacted: state.compacted,
            };
            // Else the group was compacted meanwhile, or replaced.
            if let Some(hash) = self.hash_of(id, all)? {
                return Ok(Hash {
                    hash,
                    revision: at,
                    compacted: state.compacted,
                    header,
                });
            }
        }
    }

    /// The number of a part of a group's history, the same on all members. `None`: the group has not come that far, or is
    /// compacted at another revision.
    pub fn hash_of(&self, id: GroupId, part: Part) -> Result<Option<u32>, KvError> {
        let hashed = self.hash_up_to(id, part, usize::MAX)?;
        Ok(hashed.map(|(hash, _)| hash))
    }

    /// The part of a group's history that begins at a revision and has about so many bytes. `None`: the group was
    /// compacted meanwhile.
    pub fn next_part(
        &self,
        id: GroupId,
        first: i64,
        max_bytes: usize,
    ) -> Result<Option<HashedPart>, KvError> {
        let state = self.inner.read_with_index(id, |group| group.state)?;
        let rest = Part {
            first,
            last: state.revision,
            compacted: state.compacted,
        };
        let hashed = self.hash_up_to(id, rest, max_bytes)?;
        Ok(hashed.map(|(hash, last)| HashedPart {
            part: Part { last, ..rest },
            hash,
            is_end: last == rest.last,
        }))
    }

    /// The number of a part, or of as many whole revisions from its beginning as have about so many bytes, and the last
    /// of them.
    fn hash_up_to(
        &self,
        id: GroupId,
        part: Part,
        max_bytes: usize,
    ) -> Result<Option<(u32, i64)>, KvError> {
        let Some(source) = self.source(id, part)? else {
            return Ok(None);
        };
        let first = Revision {
            main: part.first,
            sub: 0,
        };
        let stored = source.view.changes(first, source.end);
        let changes = stored.chain(source.unstored.into_iter().map(Ok));
        let is_within = |change: &Arc<Change>| change.revision.main <= part.last;
        let mut changes = changes
            .take_while(|read| read.as_ref().map_or(true, is_within))
            .peekable();
        let (mut hasher, mut bytes) = (crc32fast::Hasher::new(), 0_usize);
        loop {
            let step = next_step(&mut changes)?;
            let Some(newest) = step.last() else {
                return Ok(Some((hasher.finalize(), part.last)));
            };
            let last = newest.revision.main;
            bytes = step
                .iter()
                .fold(bytes, |sum, c| sum.saturating_add(c.bytes()));
            if !self.add(id, part, source.instance, &step, &mut hasher)? {
                return Ok(None);
            }
            let continues_revision = |next: &Result<Arc<Change>, _>| {
                (next.as_ref()).is_ok_and(|next| next.revision.main == last)
            };
            if bytes >= max_bytes && !changes.peek().is_some_and(continues_revision) {
                return Ok(Some((hasher.finalize(), last)));
            }
        }
    }

    /// `None`: the part is not to be had.
    fn source(&self, id: GroupId, part: Part) -> Result<Option<Source>, KvError> {
        self.inner.read_with_index(id, |group| {
            let state = group.state;
            let is_here = state.compacted == part.compacted && state.revision >= part.last;
            if !is_here {
                return Ok(None);
            }
            Ok(Some(Source {
                view: self.inner.store.view(id)?,
                unstored: (group.recent.unstored())
                    .filter(|change| change.revision.main >= part.first)
                    .cloned()
                    .collect(),
                end: group.first_unstored(),
                instance: group.instance,
            }))
        })?
    }

    /// Adds those of some changes that can be seen. False: the group was compacted meanwhile, or replaced.
    fn add(
        &self,
        id: GroupId,
        part: Part,
        instance: u64,
        changes: &[Arc<Change>],
        hasher: &mut crc32fast::Hasher,
    ) -> Result<bool, KvError> {
        let seen = self.inner.read_with_index(id, |group| {
            let is_same = group.instance == instance && group.state.compacted == part.compacted;
            is_same.then(|| {
                let is_seen = |change: &&Arc<Change>| {
                    let key = group.keys.get(&change.kv.key);
                    key.is_some_and(|key| key.is_visible(change.revision, part.compacted))
                };
                changes.iter().filter(is_seen).collect::<Vec<_>>()
            })
        })?;
        for change in seen.iter().flatten() {
            hasher.update(&change.revision.main.to_le_bytes());
            hasher.update(change.row());
        }
        Ok(seen.is_some())
    }
}

/// The changes that are looked at together; none at the end.
fn next_step(
    changes: &mut impl Iterator<Item = Result<Arc<Change>, StoreError>>,
) -> Result<Vec<Arc<Change>>, StoreError> {
    let (mut step, mut bytes) = (Vec::new(), 0);
    while step.len() < STEP_KEYS
        && bytes < STEP_BYTES
        && let Some(change) = changes.next().transpose()?
    {
        bytes += change.bytes();
        step.push(change);
    }
    Ok(step)
}
