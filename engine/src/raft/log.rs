//! A replica's in-memory view of its log (Raft §5.3): the terms of all entries, the commit index, and a cache of recent entries.
//!
//! ```text
//!   compacted │ on stable storage │ sealed, not durable yet │ staged │
//!               ▲ first         ▲ durable                          ▲ last
//! ```
//!
//! A leader **stages** new entries one by one, and then **seals** them into a block. A [`Block`] is a run of entries of one term,
//! encoded once for both the disk and the peers. Entries that have left the cache are read from storage, through a [`Source`].
//!
//! This type writes nothing itself. It collects its changes, and the caller takes them for the **next write** to storage.
//!
//! A restart loads only the terms of the stored entries, and so does not show which ones are configuration changes. These entries are
//! **unscanned** until [`RaftLog::scan_for_conf_changes`] has read them, or they are applied.
//!
//! # Invariants
//!
//! - `applied <= applying <= commit <= last`, where `applying` is the last index that was queued for the state machine.
//! - Terms never decrease along the log.
//! - The cache has no gaps, ends at the last sealed entry, and holds all sealed entries that are not durable yet.

mod apply;
mod cache;

use std::collections::VecDeque;

use bytes::Bytes;
use smallvec::SmallVec;

pub use self::cache::cut;

use self::cache::{Cache, blocks_before, push_block};
use super::conf_change::ConfChange;
use super::effects::Source;
use crate::block::{Block, EntryKind};
use crate::small_queue::SmallQueue;
use crate::traits::{GroupWrite, LogError, StoredGroup};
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

/// The payload size at which the staged entries are sealed into a block.
const SEAL_BYTES: usize = 1 << 20;
/// The size of one read in the scan for configuration changes.
const SCAN_READ_BYTES: usize = 1 << 20;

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
    staged: SmallVec<[(EntryKind, Bytes); 1]>,
    staged_bytes: usize,
    /// The sealed blocks for the next write.
    unwritten: Vec<Block>,
    /// For the next write: the first index to delete, after a conflict with the leader's log.
    truncate_from: Option<Index>,
    /// For the next write: the last index to compact.
    compact_to: Option<Index>,
    /// For the next write: the index and term of an installed snapshot. The stored log is discarded, and begins anew after it.
    restart_after: Option<(Index, Term)>,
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
    /// The unapplied configuration changes, except for those in unscanned entries.
    conf_changes: VecDeque<(Index, ConfChange)>,
    /// The pair `(last_scanned, scan_end)`. The unapplied entries after `last_scanned` and up to `scan_end` are unscanned.
    /// `scan_end` starts as the last index that was restored from storage.
    unscanned: (Index, Index),
    /// The number of truncations and snapshot installations.
    rewrites: u64,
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
            conf_changes: VecDeque::new(),
            unscanned: (Index::ZERO, last),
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

    /// Appends one entry on a leader, and returns its index.
    pub fn stage(&mut self, term: Term, kind: EntryKind, payload: Bytes) -> Index {
        self.last = self.last.next();
        self.record_term(self.last, term);
        self.staged_bytes += payload.len();
        self.staged.push((kind, payload));
        if self.staged_bytes >= SEAL_BYTES {
            self.seal();
        }
        self.last
    }

    /// Encodes the staged entries into one block, which both the disk and the peers receive.
    pub fn seal(&mut self) {
        if self.staged.is_empty() {
            return;
        }
        let staged = std::mem::take(&mut self.staged);
        self.staged_bytes = 0;
        let first = Index(self.last.0 + 1 - staged.len() as u64);
        let block = Block::encode(first, self.last_term(), &staged);
        self.push(block);
    }

    /// Appends a leader's blocks on a follower, after the consistency check has passed (Raft §5.3).
    ///
    /// Entries that are already present are skipped, and the log is truncated at the first conflict. Returns the first truncated
    /// index, or `None` if nothing was truncated.
    ///
    /// A conflict with a committed entry means that the sender violates Raft. The call then returns an error, and changes nothing.
    pub fn accept(&mut self, blocks: &[Block]) -> Result<Option<Index>, CommittedConflict> {
        self.seal();
        let Some(from) = blocks
            .iter()
            .find_map(|block| self.first_missing_index(block))
        else {
            return Ok(None);
        };
        if from <= self.commit {
            return Err(CommittedConflict(from));
        }
        let first_truncated = (from <= self.last).then_some(from);
        if first_truncated.is_some() {
            self.truncate(from);
        }
        for block in blocks.iter().filter(|block| block.last() >= from) {
            let new = block.slice(block.first().max(from), block.last());
            self.record_term(new.first(), new.term());
            self.last = new.last();
            self.push(new);
        }
        Ok(first_truncated)
    }

    /// Whether an append disagrees with this log about the term of a committed entry. The sender's log has then diverged.
    /// `prev` is the index and term of the entry before `blocks`. The check covers `prev` and the last committed entry of each block.
    pub(super) fn is_contradicted(&self, prev: (Index, Term), blocks: &[Block]) -> bool {
        let differs = |(index, term): (Index, Term)| {
            index <= self.commit && self.term(index).is_some_and(|own| own != term)
        };
        let committed_blocks = blocks
            .iter()
            .take_while(|block| block.first() <= self.commit);
        let ends = committed_blocks.map(|block| (block.last().min(self.commit), block.term()));
        std::iter::once(prev).chain(ends).any(differs)
    }

    /// Returns the first index in the block at which this log has no entry, or an entry of another term. Compacted entries
    /// are committed, so they count as present.
    fn first_missing_index(&self, block: &Block) -> Option<Index> {
        let mut at = block.first();
        while at <= block.last() {
            if at > self.compacted.0 && self.term(at) != Some(block.term()) {
                return Some(at);
            }
            at = at.next();
        }
        None
    }

    /// Deletes the entries from index `from` on. The caller must also call `Group::on_truncate`. A pending write of the deleted entries
    /// would otherwise complete, and mark the new entries at the same indexes as durable.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(
            from > self.commit,
            "cut at {from}, committed up to {}",
            self.commit
        ); // Raft §5.4
        self.last = from.prev();
        self.durable = self.durable.min(self.last);
        while self.terms.back().is_some_and(|run| run.0 >= from) {
            self.terms.pop_back();
        }
        self.rewrites += 1;
        self.cache.truncate(from);
        self.unwritten = blocks_before(&self.unwritten, from);
        self.conf_changes.retain(|(index, _)| *index < from);
        if from <= self.unreadable {
            self.unreadable = Index::ZERO; // that entry is deleted
        }
        let (_, scan_end) = &mut self.unscanned;
        *scan_end = self.last.min(*scan_end);
        self.truncate_from = Some(self.truncate_from.map_or(from, |earlier| earlier.min(from)));
    }

    /// Starts a new run in `terms` if the entry at `index` begins a term, or is the only entry in the log.
    fn record_term(&mut self, index: Index, term: Term) {
        assert!(self.last_term() <= term, "terms in a log never fall"); // Raft §5.3
        if self.last_term() != term || self.terms.is_empty() {
            self.terms.push_back((index, term));
        }
    }

    /// Adds a sealed block to the cache and to the next write, and records its configuration changes.
    fn push(&mut self, block: Block) {
        self.conf_changes.extend(changes_in(&block));
        self.cache.push(block.clone());
        push_block(&mut self.unwritten, block);
    }

    /// Moves all unwritten changes into `write`.
    pub fn take_unwritten(&mut self, write: &mut GroupWrite) {
        self.seal();
        write.restart_after = self.restart_after.take();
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

    /// Whether a committed configuration change may not have taken effect yet. Any unscanned entry may be such a change.
    ///
    /// `in_force` is the index of the last change that has taken effect. The applied index may be lower, for example after the
    /// state machine has lost its data.
    pub fn has_waiting_conf_change(&self, in_force: Index) -> bool {
        // A waiting change lies in the range `(in_force, commit]`. The result is true in either of two cases:
        // 1. That range overlaps the unscanned entries, which are `(max(applied, unscanned.0), unscanned.1]`.
        // 2. That range holds a known change.
        let mut changes = self.conf_changes.iter();
        self.applied.max(self.unscanned.0).max(in_force) < self.commit.min(self.unscanned.1)
            || changes.any(|&(index, _)| in_force < index && index <= self.commit)
    }

    /// Whether any unapplied entries from before the restart still have to be scanned for configuration changes.
    pub(crate) fn has_unscanned_entries(&self) -> bool {
        self.has_unscanned_after(self.applied)
    }

    /// Whether an uncommitted entry from before the restart still has to be scanned for a configuration change.
    pub(crate) fn has_unscanned_uncommitted(&self) -> bool {
        self.has_unscanned_after(self.commit)
    }

    fn has_unscanned_after(&self, index: Index) -> bool {
        let (last_scanned, scan_end) = self.unscanned;
        index.max(last_scanned) < scan_end.min(self.last)
    }

    /// Scans the entries from before the restart for configuration changes, as far as they can be read without waiting.
    ///
    /// # Errors
    /// Returns the source's error if a read fails.
    pub(crate) fn scan_for_conf_changes(
        &mut self,
        source: &mut dyn Source,
    ) -> Result<(), LogError> {
        let (mut last_scanned, scan_end) = self.unscanned;
        let end = scan_end.min(self.last);
        while self.has_unscanned_entries() {
            let last_skipped = self.applied.max(self.compacted_index()).max(last_scanned);
            let blocks = self.blocks(last_skipped.next(), end, SCAN_READ_BYTES, source)?;
            let Some(last_read) = blocks.last().map(Block::last) else {
                break; // a read is in progress, and the caller calls again when it completes
            };
            for (index, change) in blocks.iter().flat_map(changes_in) {
                let at = self
                    .conf_changes
                    .partition_point(|(known, _)| *known < index);
                self.conf_changes.insert(at, (index, change));
            }
            last_scanned = last_read;
            self.unscanned = (last_scanned, scan_end);
        }
        Ok(())
    }

    /// Returns the known configuration changes that are not applied yet.
    pub fn unapplied_conf_changes(&self) -> impl Iterator<Item = &(Index, ConfChange)> {
        let applied = self.applied;
        self.conf_changes
            .iter()
            .filter(move |(index, _)| *index > applied)
    }

    /// Whether the unapplied entries may include a configuration change, committed or not.
    pub fn may_hold_conf_change(&self) -> bool {
        self.has_unscanned_entries() || !self.conf_changes.is_empty()
    }

    /// Returns the index of the last known unapplied configuration change, or zero.
    pub fn last_conf_change(&self) -> Index {
        self.conf_changes
            .back()
            .map_or(Index::ZERO, |(index, _)| *index)
    }

    /// Discards the whole log, and continues after a snapshot whose last entry has this index and term (Raft §7). The log must not
    /// hold that entry. The durable index is zero until the next write has replaced the stored log.
    pub fn restart_after(&mut self, index: Index, term: Term) {
        assert!(index > self.commit, "a snapshot below the commit index");
        self.compacted = (index, term);
        self.terms.clear();
        self.last = index;
        self.durable = Index::ZERO;
        self.commit = index;
        self.applying = index;
        self.rewrites += 1;
        self.cache = Cache::default();
        self.staged.clear();
        self.staged_bytes = 0;
        self.unwritten.clear();
        self.truncate_from = None;
        self.compact_to = None;
        self.restart_after = Some(self.compacted);
        self.restoring_snapshot = Some(index);
        self.is_state_lost = false;
        self.is_halted = false;
        self.unreadable = Index::ZERO;
        self.apply_batches.clear();
        self.conf_changes.clear();
        self.unscanned = (Index::ZERO, Index::ZERO);
    }

    /// Discards the entries up to `index`, which must be applied (Raft §7). Returns whether any entry was discarded.
    pub fn compact(&mut self, index: Index) -> bool {
        assert!(
            index <= self.applied,
            "compacted {index} before it is applied"
        ); // Raft §7
        let Some(term) = self.term(index).filter(|_| index > self.compacted_index()) else {
            return false;
        };
        self.compacted = (index, term);
        if self.unreadable <= index {
            self.unreadable = Index::ZERO;
        }
        // The first run in `terms` is fully compacted if the second run starts at or before the first remaining entry.
        while self
            .terms
            .get(1)
            .is_some_and(|&(first, _)| first <= index.next())
        {
            self.terms.pop_front();
        }
        if self.last == index {
            self.terms.clear();
        }
        self.compact_to = Some(index);
        true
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

    /// Returns entries from `first` up to at most `last`, from the cache or else from `source`.
    /// The result is limited by `max_bytes`, and is empty while a read from storage is in progress. See [`Source::blocks`].
    pub fn blocks(
        &mut self,
        first: Index,
        last: Index,
        max_bytes: usize,
        source: &mut dyn Source,
    ) -> Result<Vec<Block>, LogError> {
        self.seal();
        let first_cached = self.cache.first().unwrap_or(self.last.next());
        if first < first_cached {
            return source.blocks(first, last.min(first_cached.prev()), max_bytes);
        }
        Ok(self.cache.read(first, last, max_bytes))
    }

    /// Returns the number of truncations and snapshot installations. If it has changed during a read, the entries may be stale.
    pub fn rewrites(&self) -> u64 {
        self.rewrites
    }

    /// Drops the oldest blocks while the cache exceeds its limit. Blocks stay until they are durable and queued for applying.
    fn trim_cache(&mut self) {
        let last_droppable = self.durable.min(self.applying);
        while self.cache.bytes() > self.cache_limit && self.cache.drop_first(last_droppable) {}
    }

    /// Drops the cached entries up to `acknowledged` that are durable and queued for applying. Returns the bytes still cached.
    /// A leader uses `acknowledged` to keep the entries that its peers still need.
    ///
    /// An idle group would otherwise keep its last entries in memory forever. Later reads use the storage layer's shared cache.
    pub fn release(&mut self, acknowledged: Index) -> usize {
        let last_droppable = self.durable.min(self.applying).min(acknowledged);
        while self.cache.drop_first(last_droppable) {}
        self.cache.bytes()
    }

    /// Loads the start of the first cached block into the CPU cache, so that a later read does not stall.
    pub(super) fn prefetch(&self) {
        self.cache.prefetch();
    }

    /// Frees the memory of empty queues.
    pub(super) fn shrink_queues(&mut self) {
        self.cache.shrink_to_fit();
        self.apply_batches.shrink_to_fit();
        self.conf_changes.shrink_to_fit();
    }

    /// Drops all durable entries from the cache, so that later reads go to the source. Returns the bytes still cached.
    pub fn evict(&mut self) -> usize {
        while self.cache.drop_first(self.durable) {}
        self.cache.bytes()
    }
}

/// Returns the configuration changes in a block.
fn changes_in(block: &Block) -> Vec<(Index, ConfChange)> {
    if !block.has_conf_change() {
        return Vec::new();
    }
    let changes = block
        .entries()
        .filter(|entry| entry.kind == EntryKind::ConfChange);
    // A change that fails to decode has no effect when it is applied. The default value stands in for it, so it counts as pending.
    let changes = changes.map(|entry| {
        (
            entry.index,
            ConfChange::decode(&entry.payload).unwrap_or_default(),
        )
    });
    changes.collect()
}

#[cfg(test)]
mod tests;
