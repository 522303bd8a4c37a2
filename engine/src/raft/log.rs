//! A group's view of its log: what is stored, what is on its way to the disk, what is committed.
//!
//! ```text
//!   compacted │ stored ………… │ in flight ……… │ staged
//!             first     durable        sealed    last
//! ```
//! Invariants: `applied <= applying <= commit <= last`; terms never fall; the cache is a gapless run
//! of blocks that ends at the last sealed entry and holds at least all that is not durable yet.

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

/// When committed entries may be applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ApplyRule {
    /// When they are durable here. Were an entry applied that only our memory holds: 1. it is
    /// committed by others' disks; 2. the machine's state reaches its disk, ours does not; 3. after
    /// a crash the log cannot explain the state.
    #[default]
    Durable,
    /// With the write that holds them: for a caller that finishes [`super::effects::Effects::write`]
    /// before it applies, so that a restart cannot expose the difference.
    WithWrite,
}

/// An append contradicts a committed entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommittedConflict(pub Index);

/// Entries go into a new block once the current one has this many bytes.
const SEAL_BYTES: usize = 1 << 20;
/// Bytes that are read at once to see which entries are configuration changes.
const READ_BYTES: usize = 1 << 20;

/// See the module's documentation.
#[derive(Debug)]
pub struct RaftLog {
    compacted: (Index, Term),
    /// First index and term of each run of one term.
    terms: SmallQueue<(Index, Term)>,
    last: Index,
    durable: Index,
    commit: Index,
    /// Handed to the apply stage.
    applying: Index,
    /// Acknowledged by the apply stage.
    applied: Index,
    cache: Cache,
    cache_limit: usize,
    staged: SmallVec<[(EntryKind, Bytes); 1]>,
    staged_bytes: usize,
    unwritten: Vec<Block>,
    truncate_from: Option<Index>,
    compact_to: Option<Index>,
    restart_after: Option<(Index, Term)>,
    /// An installed snapshot that the state machine has not taken over yet.
    snapshot: Option<Index>,
    /// The state before the log's beginning is lost: until another snapshot comes nothing can be
    /// applied.
    state_missing: bool,
    /// The state machine does not know the next entry: nothing is applied before a newer version runs here.
    is_halted: bool,
    /// The last entry that is known to be unreadable here; zero if there is none. What it promised stays
    /// true, for terms and lengths are known: only its bytes are gone.
    unreadable: Index,
    apply_rule: ApplyRule,
    /// Last index and bytes of what the apply stage has.
    at_apply: SmallQueue<(Index, usize)>,
    /// Configuration changes that are not applied, as far as they came since the start.
    conf_changes: VecDeque<(Index, ConfChange)>,
    /// Behind the first index and up to the second it is not known what kinds of entries the log holds: they
    /// were there at the start.
    unknown: (Index, Index),
    /// How often entries were cut or replaced by a snapshot.
    rewrites: u64,
}

impl RaftLog {
    /// The log of a group as the disk holds it. `applied` comes from the state machine, which is
    /// only given committed and durable entries: it may know a later commit than the hard state. If
    /// it ends before the log begins, the state is lost, and a snapshot has to come from a peer.
    pub fn restore(
        stored: &StoredGroup,
        applied: Index,
        cache_limit: usize,
        apply_rule: ApplyRule,
    ) -> Self {
        let last = stored.terms.last().map_or(stored.compacted.0, |t| t.1);
        assert!(
            applied <= last,
            "applied {applied} beyond the durable log's end {last}"
        );
        let commit = stored
            .hard_state
            .commit
            .min(last)
            .max(applied)
            .max(stored.compacted.0);
        Self {
            compacted: stored.compacted,
            terms: stored.terms.iter().map(|t| (t.0, t.2)).collect(),
            last,
            durable: last,
            commit,
            applying: applied.max(stored.compacted.0),
            applied: applied.max(stored.compacted.0),
            cache: Cache::default(),
            cache_limit,
            staged: SmallVec::new(),
            staged_bytes: 0,
            unwritten: Vec::new(),
            truncate_from: None,
            compact_to: None,
            restart_after: None,
            snapshot: None,
            state_missing: applied < stored.compacted.0,
            is_halted: false,
            unreadable: Index::ZERO,
            apply_rule,
            at_apply: SmallQueue::default(),
            conf_changes: VecDeque::new(),
            unknown: (Index::ZERO, last),
            rewrites: 0,
        }
    }

    /// The first index that can be read.
    pub fn first(&self) -> Index {
        self.compacted.0.next()
    }

    /// The last index, written or not.
    pub fn last(&self) -> Index {
        self.last
    }

    /// The term of the last entry.
    pub fn last_term(&self) -> Term {
        self.terms.back().map_or(self.compacted.1, |t| t.1)
    }

    /// Everything up to here is on stable storage.
    pub fn durable(&self) -> Index {
        self.durable
    }

    /// The commit index.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// What was handed to the apply stage.
    pub fn applying(&self) -> Index {
        self.applying
    }

    /// What the state machine has applied.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The term of an entry; `None` when it is compacted or beyond the end.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.compacted.0 {
            return Some(self.compacted.1);
        }
        if index < self.compacted.0 || index > self.last {
            return None;
        }
        let run = self.terms.partition_point(|t| t.0 <= index);
        Some(self.terms[run - 1].1)
    }

    /// The highest index up to `index` whose term is at most `term`: what a peer whose entry has
    /// that term may agree with. Skips a whole term at a time (Raft §5.3).
    pub fn find_conflict_by_term(&self, index: Index, term: Term) -> Index {
        let mut at = index.min(self.last);
        while at > self.compacted.0 && self.term(at).is_some_and(|t| t > term) {
            let run = self.terms.partition_point(|t| t.0 <= at);
            at = self.terms[run - 1].0.prev();
        }
        at
    }

    /// A leader appends one entry; returns its index.
    pub fn stage(&mut self, term: Term, kind: EntryKind, payload: Bytes) -> Index {
        self.last = self.last.next();
        self.note_term(self.last, term);
        self.staged_bytes += payload.len();
        self.staged.push((kind, payload));
        if self.staged_bytes >= SEAL_BYTES {
            self.seal();
        }
        self.last
    }

    /// Encodes what is staged, once for disk and peers.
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

    /// A follower takes a leader's blocks, which follow an entry that agrees. Skips what is there,
    /// cuts at the first conflict, appends the rest. Returns the first index that was cut; an error,
    /// having changed nothing, when a committed entry would be: the sender breaks Raft.
    pub fn accept(&mut self, blocks: &[Block]) -> Result<Option<Index>, CommittedConflict> {
        self.seal();
        let Some(from) = blocks.iter().find_map(|block| self.first_new(block)) else {
            return Ok(None);
        };
        if from <= self.commit {
            return Err(CommittedConflict(from));
        }
        let cut = (from <= self.last).then_some(from);
        if cut.is_some() {
            self.truncate(from);
        }
        for block in blocks.iter().filter(|b| b.last() >= from) {
            let new = block.slice(block.first().max(from), block.last());
            self.note_term(new.first(), new.term());
            self.last = new.last();
            self.push(new);
        }
        Ok(cut)
    }

    /// Whether an append has another term at a committed entry.
    pub(super) fn is_contradicted(&self, prev: (Index, Term), blocks: &[Block]) -> bool {
        let differs = |(index, term): (Index, Term)| {
            index <= self.commit && self.term(index).is_some_and(|own| own != term)
        };
        let committed = blocks.iter().take_while(|it| it.first() <= self.commit);
        let ends = committed.map(|block| (block.last().min(self.commit), block.term()));
        std::iter::once(prev).chain(ends).any(differs)
    }

    /// The first index of a block that is missing here or of another term.
    fn first_new(&self, block: &Block) -> Option<Index> {
        let mut at = block.first();
        while at <= block.last() {
            if at > self.compacted.0 && self.term(at) != Some(block.term()) {
                return Some(at);
            }
            at = at.next();
        }
        None
    }

    /// Entries from `from` on never happened. The caller lowers what writes in flight may prove.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(
            from > self.commit,
            "cut at {from}, committed up to {}",
            self.commit
        ); // Raft §5.4
        self.last = from.prev();
        self.durable = self.durable.min(self.last);
        while self.terms.back().is_some_and(|t| t.0 >= from) {
            self.terms.pop_back();
        }
        self.rewrites += 1;
        self.cache.truncate(from);
        self.unwritten = blocks_before(&self.unwritten, from);
        self.conf_changes.retain(|change| change.0 < from);
        if from <= self.unreadable {
            self.unreadable = Index::ZERO;
        }
        self.unknown.1 = self.unknown.1.min(self.last);
        self.truncate_from = Some(self.truncate_from.map_or(from, |t| t.min(from)));
    }

    fn note_term(&mut self, index: Index, term: Term) {
        assert!(self.last_term() <= term, "terms in a log never fall"); // Raft §5.3
        if self.last_term() != term || self.terms.is_empty() {
            self.terms.push_back((index, term));
        }
    }

    fn push(&mut self, block: Block) {
        self.conf_changes.extend(changes_in(&block));
        self.cache.push(block.clone());
        push_block(&mut self.unwritten, block);
    }

    /// Moves what is not written yet into `write`.
    pub fn take_unwritten(&mut self, write: &mut GroupWrite) {
        self.seal();
        write.restart_after = self.restart_after.take();
        write.compact_to = self.compact_to.take();
        write.truncate_from = self.truncate_from.take();
        write.blocks = std::mem::take(&mut self.unwritten);
    }

    /// Whether [`RaftLog::take_unwritten`] would give something.
    pub fn has_unwritten(&self) -> bool {
        let marks = [self.truncate_from, self.compact_to];
        !self.staged.is_empty()
            || !self.unwritten.is_empty()
            || marks.iter().any(Option::is_some)
            || self.restart_after.is_some()
    }

    /// Whether a committed configuration change may wait to take effect; `in_force` is the index of the last one that
    /// has. The state machine may be behind it, or have lost all it had.
    pub fn has_waiting_conf_change(&self, in_force: Index) -> bool {
        let mut changes = self.conf_changes.iter();
        self.applied.max(self.unknown.0).max(in_force) < self.commit.min(self.unknown.1)
            || changes.any(|change| in_force < change.0 && change.0 <= self.commit)
    }

    /// Whether it is not known which entries behind what is applied are configuration changes.
    pub fn has_unknown_kinds(&self) -> bool {
        self.applied.max(self.unknown.0) < self.unknown.1.min(self.last)
    }

    /// Finds the configuration changes among the entries that were there before the start, as far as these
    /// can be read at once.
    ///
    /// # Errors
    /// They cannot be read now.
    pub fn learn_kinds(&mut self, source: &mut dyn Source) -> Result<(), LogError> {
        let end = self.unknown.1.min(self.last);
        while self.has_unknown_kinds() {
            let known = self.applied.max(self.compacted.0).max(self.unknown.0);
            let blocks = self.blocks(known.next(), end, READ_BYTES, source)?;
            let Some(last) = blocks.last().map(Block::last) else {
                break; // on their way: asked again when they are here
            };
            for change in blocks.iter().flat_map(changes_in) {
                let at = self.conf_changes.partition_point(|c| c.0 < change.0);
                self.conf_changes.insert(at, change);
            }
            self.unknown.0 = last;
        }
        Ok(())
    }

    /// The configuration changes that are not applied, as far as they are known.
    pub fn unapplied_conf_changes(&self) -> impl Iterator<Item = &(Index, ConfChange)> {
        let applied = self.applied;
        self.conf_changes.iter().filter(move |c| c.0 > applied)
    }

    /// Whether a configuration change may wait behind what is applied, committed or not.
    pub fn may_hold_conf_change(&self) -> bool {
        self.has_unknown_kinds() || !self.conf_changes.is_empty()
    }

    /// The last configuration change behind what is applied, as far as they are known; zero if there
    /// is none.
    pub fn last_conf_change(&self) -> Index {
        self.conf_changes
            .back()
            .map_or(Index::ZERO, |change| change.0)
    }

    /// A snapshot takes the place of the whole log (Raft §7): the caller has checked that our log
    /// does not hold its last entry.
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
        self.snapshot = Some(index);
        self.state_missing = false;
        self.is_halted = false;
        self.unreadable = Index::ZERO;
        self.at_apply.clear();
        self.conf_changes.clear();
        self.unknown = (Index::ZERO, Index::ZERO);
    }

    /// Entries up to `index` are not needed any more; at most what is applied. Returns whether
    /// that is news.
    pub fn compact(&mut self, index: Index) -> bool {
        assert!(
            index <= self.applied,
            "compacted {index} before it is applied"
        ); // Raft §7
        let Some(term) = self.term(index).filter(|_| index > self.compacted.0) else {
            return false;
        };
        self.compacted = (index, term);
        if self.unreadable <= index {
            self.unreadable = Index::ZERO;
        }
        while self.terms.get(1).is_some_and(|run| run.0 <= index.next()) {
            self.terms.pop_front();
        }
        if self.last == index {
            self.terms.clear();
        }
        self.compact_to = Some(index);
        true
    }

    /// Everything up to `index` is on stable storage.
    pub fn on_durable(&mut self, index: Index) {
        assert!(
            index <= self.last,
            "durable {index} beyond the end {}",
            self.last
        );
        self.durable = self.durable.max(index);
        self.trim_cache();
    }

    /// Raises the commit index; never lowers it. Returns whether it rose.
    pub fn commit_to(&mut self, index: Index) -> bool {
        assert!(
            index <= self.last,
            "commit {index} beyond the end {}",
            self.last
        );
        let rose = index > self.commit;
        self.commit = self.commit.max(index);
        rose
    }

    /// Blocks from `first` to at most `last`, cut exactly there; at least one, then no more than
    /// `max_bytes`. From the cache, or from the disk.
    pub fn blocks(
        &mut self,
        first: Index,
        last: Index,
        max_bytes: usize,
        source: &mut dyn Source,
    ) -> Result<Vec<Block>, LogError> {
        self.seal();
        let cached = self.cache.first().unwrap_or(self.last.next());
        if first < cached {
            return source.blocks(first, last.min(cached.prev()), max_bytes);
        }
        Ok(self.cache.read(first, last, max_bytes))
    }

    /// How often entries were cut or replaced by a snapshot: what was read of the log before the last time
    /// may not be in it any more.
    pub fn rewrites(&self) -> u64 {
        self.rewrites
    }

    /// Drops cached blocks from the front while over the group's limit, but none that is still to be made
    /// durable or to be applied.
    fn trim_cache(&mut self) {
        let done = self.durable.min(self.applying);
        while self.cache.bytes() > self.cache_limit && self.cache.drop_first(done) {}
    }

    /// Drops from memory what is durable and handed to the apply stage, and what all who may need it have:
    /// the entries up to `acknowledged`. The log has its own cache of the same bytes, for all groups; here a
    /// quiet group would keep its last entries for ever. Returns the bytes that stay.
    pub fn release(&mut self, acknowledged: Index) -> usize {
        let done = self.durable.min(self.applying).min(acknowledged);
        while self.cache.drop_first(done) {}
        self.cache.bytes()
    }

    pub(super) fn prefetch(&self) {
        self.cache.prefetch();
    }

    /// Gives back the room of empty queues.
    pub(super) fn shrink_queues(&mut self) {
        self.cache.shrink_to_fit();
        self.at_apply.shrink_to_fit();
        self.conf_changes.shrink_to_fit();
    }

    /// Drops from memory all that is durable: who needs it again reads it from the log. Returns the bytes
    /// that stay.
    pub fn evict(&mut self) -> usize {
        while self.cache.drop_first(self.durable) {}
        self.cache.bytes()
    }
}

/// The configuration changes in a block.
fn changes_in(block: &Block) -> Vec<(Index, ConfChange)> {
    if !block.has_conf_change() {
        return Vec::new();
    }
    let changes = block.entries().filter(|e| e.kind == EntryKind::ConfChange);
    // One that does not decode has no effect, but it is there.
    let changes = changes.map(|e| (e.index, ConfChange::decode(&e.payload).unwrap_or_default()));
    changes.collect()
}

#[cfg(test)]
mod tests;
