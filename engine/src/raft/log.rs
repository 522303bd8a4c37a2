//! A replica's in-memory view of its log (Raft §5.3): the terms of all entries, the commit index, and a cache of recent entries.
//!
//! ```text
//!   compacted │ on stable storage │ sealed, not durable yet │ staged │
//!               ▲ first         ▲ durable                          ▲ last
//! ```
//!
//! A leader **stages** new entries one by one, and then **seals** them into a block. A [`Block`] is a run of entries of one term,
//! encoded once for both the disk and the peers. Entries that have left the cache are read from storage, through a
//! [`Source`](super::effects::Source).
//!
//! This type writes nothing itself. It collects its changes, and the caller takes them for the **next write** to storage.
//!
//! This file has the state, the indexes and the terms. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `log/append.rs` | New entries on a leader and on a follower, and truncation |
//! | `log/read.rs` | Reads, and the eviction of entries from the cache (`log/cache.rs`) |
//! | `log/apply.rs` | The entries that go to the state machine |
//! | `log/conf_changes.rs` | The configuration changes among the unapplied entries |
//! | `log/compaction.rs` | Compaction, and the installation of a snapshot |
//!
//! # Invariants
//!
//! - `applied <= applying <= commit <= last`, where `applying` is the last index that was queued for the state machine.
//! - Terms never decrease along the log.
//! - The cache has no gaps, ends at the last sealed entry, and holds all sealed entries that are not durable yet.

mod append;
mod apply;
mod cache;
mod compaction;
mod conf_changes;
mod read;

use bytes::Bytes;
use smallvec::SmallVec;

pub use self::cache::cut;

use self::cache::Cache;
use super::conf_change::ConfChange;
use crate::block::{Block, EntryKind};
use crate::small_queue::SmallQueue;
use crate::traits::{GroupWrite, StoredGroup};
use crate::types::{Index, Term};

/// The condition under which a committed entry may be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ApplyRule {
    /// The entry must be durable on this replica. Otherwise:
    ///
    /// 1. The peers' disks commit an entry that this replica has only in memory.
    /// 2. The state machine applies the entry and persists its state.
    /// 3. After a crash, the state is ahead of the log.
    #[default]
    Durable,
    /// The entry need not be durable yet. It may be returned for applying in the same [`super::effects::Effects`] as the write that
    /// stores it. The caller must complete that write before it applies the entry.
    WithWrite,
}

/// The error for an append that conflicts with the committed entry at this index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommittedConflict(pub Index);

/// The log of one replica. The [module documentation](self) describes its layout.
#[derive(Debug)]
pub struct RaftLog {
    /// The index and term of the last compacted entry, which the consistency check still needs (Raft §7).
    compacted: (Index, Term),
    /// The first index and the term of each run of entries with the same term.
    terms: SmallQueue<(Index, Term)>,
    last: Index,
    durable: Index,
    commit: Index,
    /// The last index that was queued for the state machine.
    applying: Index,
    /// The last index that the state machine has reported as applied.
    applied: Index,
    cache: Cache,
    /// The size in bytes above which the cache is trimmed.
    cache_limit: usize,
    /// The entries that are not sealed into a block yet.
    staged: SmallVec<(EntryKind, Bytes), 1>,
    staged_bytes: usize,
    /// The sealed blocks for the next write.
    unwritten: Vec<Block>,
    /// For the next write: the first index to delete, after a conflict with the leader's log.
    truncate_from: Option<Index>,
    /// For the next write: the last index to compact.
    compact_to: Option<Index>,
    /// For the next write: the index and term of an installed snapshot. The stored log is discarded, and begins anew after it.
    restart_after: Option<Box<(Index, Term)>>,
    /// The index of an installed snapshot that the state machine has not restored yet.
    restoring_snapshot: Option<Index>,
    /// Whether the state machine has lost its data. Nothing can be applied until a snapshot replaces that data.
    is_state_lost: bool,
    /// Whether the state machine cannot apply the next entry. Applying resumes after a software upgrade, or with a snapshot.
    is_halted: bool,
    /// The last entry that is known to be unreadable, or zero. Only its bytes are lost. Its index and term are still known, so the
    /// replica's votes and acknowledgements stay valid.
    unreadable: Index,
    apply_rule: ApplyRule,
    /// The last index and the size in bytes of each batch of entries that is queued for the state machine.
    apply_batches: SmallQueue<(Index, usize)>,
    /// The unapplied configuration changes, except for those that `scan` has not found yet.
    conf_changes: Vec<(Index, ConfChange)>,
    /// The progress of the search for configuration changes in the entries from before the restart.
    scan: Scan,
    /// The number of truncations and snapshot installations. If it changes during a read from storage, that read may be stale.
    rewrites: u64,
}

/// The progress of the search for configuration changes after a restart. The unapplied entries after `last_scanned` and up to `end`
/// are *unscanned*: they must still be read from storage and searched.
#[derive(Debug, Default)]
struct Scan {
    last_scanned: Index,
    /// The last entry that was restored from storage, and has not been deleted since.
    end: Index,
}

impl RaftLog {
    /// Creates the log from its stored state.
    ///
    /// `applied` is the state machine's applied index. If it is below the last compacted index, the state machine has lost data
    /// that the log cannot rebuild. A peer must then send a snapshot.
    pub fn restore(
        stored: &StoredGroup,
        applied: Index,
        cache_limit: usize,
        apply_rule: ApplyRule,
    ) -> Self {
        let (compacted_index, _) = stored.compacted;
        let last = stored
            .terms
            .last()
            .map_or(compacted_index, |&(_first, last, _term)| last);
        assert!(
            applied <= last,
            "applied {applied} beyond the durable log's end {last}"
        );
        // Applied and compacted entries are committed, even if the stored commit index is lower.
        let commit = stored
            .hard_state
            .commit
            .min(last)
            .max(applied)
            .max(compacted_index);
        Self {
            compacted: stored.compacted,
            terms: stored
                .terms
                .iter()
                .map(|&(first, _last, term)| (first, term))
                .collect(),
            last,
            durable: last,
            commit,
            applying: applied.max(compacted_index),
            applied: applied.max(compacted_index),
            cache: Cache::default(),
            cache_limit,
            staged: SmallVec::new(),
            staged_bytes: 0,
            unwritten: Vec::new(),
            truncate_from: None,
            compact_to: None,
            restart_after: None,
            restoring_snapshot: None,
            is_state_lost: applied < compacted_index,
            is_halted: false,
            unreadable: Index::ZERO,
            apply_rule,
            apply_batches: SmallQueue::default(),
            conf_changes: Vec::new(),
            scan: Scan {
                last_scanned: Index::ZERO,
                end: last,
            },
            rewrites: 0,
        }
    }

    fn compacted_index(&self) -> Index {
        let (index, _) = self.compacted;
        index
    }

    fn compacted_term(&self) -> Term {
        let (_, term) = self.compacted;
        term
    }

    /// Returns the first index that is not compacted.
    pub fn first(&self) -> Index {
        self.compacted_index().next()
    }

    /// Returns the last index, which may not be written yet.
    pub fn last(&self) -> Index {
        self.last
    }

    /// Returns the term of the last entry.
    pub fn last_term(&self) -> Term {
        self.terms
            .back()
            .map_or(self.compacted_term(), |&(_, term)| term)
    }

    /// Returns the index up to which the log is on stable storage.
    pub fn durable(&self) -> Index {
        self.durable
    }

    /// Returns the commit index.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Returns the last index that was queued for the state machine.
    pub fn applying(&self) -> Index {
        self.applying
    }

    /// Returns the last index that the state machine has applied.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the term of an entry. `None` means that the index is beyond the end, or before the last compacted entry.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.compacted_index() {
            return Some(self.compacted_term());
        }
        if index < self.compacted_index() || index > self.last {
            return None;
        }
        let next_run = self.terms.partition_point(|&(first, _)| first <= index);
        let (_, term) = self.terms[next_run - 1];
        Some(term)
    }

    /// Returns the highest index up to `index` whose term is at most `term`.
    ///
    /// If a peer's entry at `index` has `term`, the two logs cannot match beyond the returned index. The search skips a whole
    /// term at a time (Raft §5.3).
    pub fn find_conflict_by_term(&self, index: Index, term: Term) -> Index {
        let mut at = index.min(self.last);
        while at > self.compacted_index() && self.term(at).is_some_and(|own| own > term) {
            let next_run = self.terms.partition_point(|&(first, _)| first <= at);
            let (run_start, _) = self.terms[next_run - 1];
            at = run_start.prev();
        }
        at
    }

    /// Moves all unwritten changes into `write`.
    pub fn take_unwritten(&mut self, write: &mut GroupWrite) {
        self.seal();
        write.restart_after = self.restart_after.take().map(|position| *position);
        write.compact_to = self.compact_to.take();
        write.truncate_from = self.truncate_from.take();
        write.blocks = std::mem::take(&mut self.unwritten);
    }

    /// Whether [`RaftLog::take_unwritten`] has changes to return.
    pub fn has_unwritten(&self) -> bool {
        let boundaries = [self.truncate_from, self.compact_to];
        !self.staged.is_empty()
            || !self.unwritten.is_empty()
            || boundaries.iter().any(Option::is_some)
            || self.restart_after.is_some()
    }

    /// Records that the log is on stable storage up to `index`.
    pub fn on_durable(&mut self, index: Index) {
        assert!(
            index <= self.last,
            "durable {index} beyond the end {}",
            self.last
        );
        self.durable = self.durable.max(index);
        self.trim_cache();
    }

    /// Raises the commit index to `index`, but never lowers it. Returns whether it has risen.
    pub fn commit_to(&mut self, index: Index) -> bool {
        assert!(
            index <= self.last,
            "commit {index} beyond the end {}",
            self.last
        );
        let has_risen = index > self.commit;
        self.commit = self.commit.max(index);
        has_risen
    }

    /// Frees the memory of empty queues.
    pub(super) fn shrink_queues(&mut self) {
        self.cache.shrink_to_fit();
        self.apply_batches.shrink_to_fit();
        self.conf_changes.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests;
