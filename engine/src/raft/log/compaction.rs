//! The removal of entries that a snapshot covers (Raft §7): a prefix of the log, or all of it.
//!
//! `restart_after` discards the whole log, and `compact` discards a prefix. Both methods change only the log in memory. They record the
//! change for the next write to storage, in the fields `restart_after` and `compact_to`.

use super::{RaftLog, Scan};
use crate::raft::log::cache::Cache;
use crate::types::{Index, Term};

impl RaftLog {
    /// Discards the whole log, and continues after a snapshot whose last entry has this index and term (Raft §7). The log must not
    /// hold that entry.
    ///
    /// All pending work and all failures of the old log are forgotten. The durable index is zero until the next write has replaced
    /// the stored log.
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
        self.restart_after = Some(Box::new(self.compacted));
        self.restoring_snapshot = Some(index);
        self.is_state_lost = false;
        self.is_halted = false;
        self.unreadable = Index::ZERO;
        self.apply_batches.clear();
        self.conf_changes.clear();
        self.scan = Scan::default();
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
        // `unreadable` is the last entry that storage has failed to read, or zero if there is none.
        if self.unreadable <= index {
            self.unreadable = Index::ZERO;
        }
        // `terms` has the first index and the term of each run of entries with the same term. The first run is fully compacted if
        // the second run starts at or before the first remaining entry.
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
}
