//! New entries in the log, and the truncation of conflicting ones (Raft §5.3).
//!
//! The log stores entries in **blocks**, which are encoded runs of consecutive entries of one term. A leader collects (**stages**) its new
//! entries one by one, and then encodes (**seals**) them into a block. A follower accepts whole blocks.

use bytes::Bytes;

use super::conf_changes::changes_in;
use super::{CommittedConflict, RaftLog};
use crate::block::{Block, EntryKind, lists};
use crate::raft::log::cache::blocks_before;
use crate::types::{Index, Term};

/// The payload size at which the staged entries are sealed into a block.
pub(super) const SEAL_BYTES: usize = 1 << 20;

impl RaftLog {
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

    /// Whether the last entry is a command that is not sealed yet.
    pub(in crate::raft) fn has_staged_command(&self) -> bool {
        matches!(self.staged.last(), Some((EntryKind::Normal, _)))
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
    pub(in crate::raft) fn is_contradicted(&self, prev: (Index, Term), blocks: &[Block]) -> bool {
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
            if at > self.compacted_index() && self.term(at) != Some(block.term()) {
                return Some(at);
            }
            at = at.next();
        }
        None
    }

    /// Deletes the entries from index `from` on. The caller must also call `Group::on_truncate`. A pending write of the deleted entries
    /// would otherwise complete, and mark the new entries at the same indexes as durable.
    pub(in crate::raft) fn truncate(&mut self, from: Index) {
        assert!(
            from > self.commit,
            "cut at {from}, committed up to {}",
            self.commit
        ); // Raft §5.4
        self.last = from.prev();
        self.durable = self.durable.min(self.last);
        while self.terms.back().is_some_and(|&(first, _)| first >= from) {
            self.terms.pop_back();
        }
        // The count of rewrites makes the reads from disk that are in progress stale.
        self.rewrites += 1;
        self.cache.truncate(from);
        self.unwritten = blocks_before(&self.unwritten, from);
        self.conf_changes.retain(|(index, _)| *index < from);
        if from <= self.unreadable {
            self.unreadable = Index::ZERO; // that entry is deleted
        }
        // `scan` searches the entries from before the restart for configuration changes.
        self.scan.end = self.scan.end.min(self.last);
        // The next write deletes the entries from the disk.
        self.truncate_from = Some(self.truncate_from.map_or(from, |earlier| earlier.min(from)));
    }

    /// Records the term of a new entry. `terms` lists the first index of each term in the log, so only a term's first entry is added.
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
        lists::push(&mut self.unwritten, block);
    }
}
