//! The log's interface to the apply stage, which runs the state machine on committed entries (Raft §5.3).
//!
//! Applying stops while the state is missing, while a snapshot is being restored, and at an entry that the state machine cannot
//! apply. [`crate::raft::extensions::refill`] describes how a replica recovers from these conditions.

use super::{ApplyRule, RaftLog};
use crate::block::Block;
use crate::raft::effects::Source;
use crate::traits::LogError;
use crate::types::Index;

impl RaftLog {
    /// Marks the state as missing. Nothing is applied until a snapshot is restored.
    pub fn await_state(&mut self) {
        self.snapshot = None;
        self.state_missing = true;
        self.is_halted = false;
        self.apply_batches.clear();
    }

    /// Stops applying entries until the process restarts with a newer version, or the state is replaced.
    pub fn halt(&mut self) {
        self.is_halted = true;
    }

    /// Whether applying has stopped at an entry that the state machine cannot apply.
    pub fn is_halted(&self) -> bool {
        self.is_halted
    }

    /// Records that the entry at `index` cannot be read. Returns whether it is now the last unreadable entry, and was not before.
    pub fn on_unreadable(&mut self, index: Index) -> bool {
        let has_changed = self.unreadable.max(self.compacted.0) < index && index <= self.last;
        if has_changed {
            self.unreadable = index;
        }
        has_changed
    }

    /// Returns the last entry that is known to be unreadable, or zero.
    pub fn unreadable(&self) -> Index {
        self.unreadable
    }

    /// Whether a snapshot is needed, or is being written or restored.
    pub fn has_pending_snapshot(&self) -> bool {
        self.snapshot.is_some() || self.is_state_missing()
    }

    /// Whether the replica needs a snapshot that has not arrived yet: its state is lost, or an unapplied entry is unreadable.
    pub fn is_state_missing(&self) -> bool {
        // `applying` is the last index that was handed to the apply stage.
        self.state_missing || self.applying < self.unreadable
    }

    /// Returns the lowest snapshot index from which this log can continue: all later entries are present and readable.
    pub fn state_floor(&self) -> Index {
        self.compacted.0.max(self.unreadable)
    }

    /// Replaces a lost state with a snapshot whose last entry is in the log, and keeps the log.
    ///
    /// The snapshot may be older than the applied index. The entries after it are then applied again.
    pub fn replace_state(&mut self, index: Index) {
        assert!(
            self.is_state_missing() && self.state_floor() <= index && index <= self.last,
            "a state that nobody misses"
        );
        self.commit = self.commit.max(index);
        self.applying = index;
        self.applied = self.applied.min(index);
        self.snapshot = Some(index);
        self.state_missing = false;
        self.is_halted = false;
    }

    /// Handles a snapshot at `index` that turned out to be damaged. If it is the one being restored, the state is missing again.
    pub fn on_snapshot_lost(&mut self, index: Index) {
        if self.snapshot == Some(index) {
            self.snapshot = None;
            self.state_missing = true;
        }
    }

    /// Records that the state machine has applied up to `index`.
    ///
    /// A report about a state that is being replaced is ignored. Its index can be higher than that of the replacing snapshot.
    pub fn on_applied(&mut self, index: Index) {
        let is_superseded = match self.snapshot {
            Some(snapshot) => index != snapshot,
            None => self.state_missing && !(self.applied..=self.applying).contains(&index),
        };
        if is_superseded {
            return;
        }
        assert!(
            self.applied <= index && index <= self.applying,
            "applied in order: {index} after {}, handed out {}",
            self.applied,
            self.applying
        );
        self.applied = index;
        self.snapshot = None;
        while self
            .apply_batches
            .front()
            .is_some_and(|&(last, _)| last <= index)
        {
            self.apply_batches.pop_front();
        }
        while self
            .conf_changes
            .front()
            .is_some_and(|(change_index, _)| *change_index <= index)
        {
            self.conf_changes.pop_front();
        }
        self.trim_cache();
    }

    /// Whether [`RaftLog::take_committed`] has entries to return.
    pub fn has_committed(&self, max_bytes: usize) -> bool {
        self.apply_limits(max_bytes).is_some()
    }

    /// Returns the size of the entries that were handed to the apply stage and are not applied yet. It is zero for a halted
    /// replica, which will not apply them.
    pub(crate) fn applying_bytes(&self) -> usize {
        if self.is_halted {
            return 0;
        }
        self.apply_batches.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the last index that may be applied now, and the bytes that the apply stage still accepts.
    fn apply_limits(&self, max_bytes: usize) -> Option<(Index, usize)> {
        let end = match self.apply_rule {
            ApplyRule::Durable => self.commit.min(self.durable),
            ApplyRule::WithWrite => self.commit,
        };
        let queued_bytes = self.applying_bytes();
        let accepts_more =
            queued_bytes < max_bytes && !self.is_halted && !self.has_pending_snapshot();
        (accepts_more && self.applying < end).then(|| (end, max_bytes - queued_bytes))
    }

    /// Returns the next committed blocks that the [`ApplyRule`] permits, if the apply stage holds less than `max_bytes`.
    pub fn take_committed(
        &mut self,
        max_bytes: usize,
        source: &mut dyn Source,
    ) -> Result<Vec<Block>, LogError> {
        let Some((end, free_bytes)) = self.apply_limits(max_bytes) else {
            return Ok(Vec::new());
        };
        let blocks = self.blocks(self.applying.next(), end, free_bytes, source)?;
        let Some(last) = blocks.last().map(Block::last) else {
            return Ok(Vec::new());
        };
        self.applying = last;
        let bytes = blocks.iter().map(|block| block.bytes().len()).sum();
        self.apply_batches.push_back((last, bytes));
        Ok(blocks)
    }
}
