//! The log's interface to the *apply stage*, the worker that runs the state machine on committed entries (Raft §5.3).
//!
//! The log tracks two indexes: `applied <= applying`. Entries up to `applying` were handed to the apply stage, and entries up to
//! `applied` were reported back as applied. In this file, the *state* is the state machine's data.
//!
//! `take_committed` hands entries out, and `on_applied` receives the report. Applying pauses in four cases:
//!
//! | Case | Field of the log | The replica waits for |
//! |---|---|---|
//! | The state is lost. | `is_state_lost` | A snapshot |
//! | An entry that was not handed out yet cannot be read from the disk. | `unreadable` | A snapshot |
//! | A snapshot has arrived, and the state machine has yet to restore it. | `restoring_snapshot` | The end of the restore |
//! | The state machine cannot apply the next entry. | `is_halted` | A newer program version, or a new state |
//!
//! [`crate::raft::extensions::refill`] describes how a replica recovers from these cases.

use super::{ApplyRule, RaftLog};
use crate::block::Block;
use crate::raft::effects::Source;
use crate::traits::LogError;
use crate::types::Index;

impl RaftLog {
    /// Records that the state is lost, or that a new replica has none yet. Nothing is applied until a snapshot is restored. A restore
    /// that is in progress is abandoned.
    pub(crate) fn mark_state_lost(&mut self) {
        self.restoring_snapshot = None;
        self.is_state_lost = true;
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

    /// Records that the entry at `index` cannot be read. Only the highest such index is kept, and only for an entry that is still in
    /// the log. Returns whether that index has changed.
    pub fn on_unreadable(&mut self, index: Index) -> bool {
        let is_in_log = self.compacted_index() < index && index <= self.last;
        let has_changed = is_in_log && index > self.unreadable;
        if has_changed {
            self.unreadable = index;
        }
        has_changed
    }

    /// Returns the last entry that is known to be unreadable, or zero if there is none.
    pub fn unreadable(&self) -> Index {
        self.unreadable
    }

    /// Whether the replica needs a snapshot, or has received one that the state machine has not restored yet.
    pub fn needs_or_restores_snapshot(&self) -> bool {
        self.restoring_snapshot.is_some() || self.needs_snapshot()
    }

    /// Whether the replica needs a snapshot that has not arrived yet. Either the state is lost, or it cannot advance because an entry
    /// after `applying` is unreadable.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.is_state_lost || self.applying < self.unreadable
    }

    /// Returns the lowest index that a snapshot must reach to replace the state. It is the index of the last compacted or unreadable
    /// entry, because the log can supply only the entries after that one.
    pub fn state_floor(&self) -> Index {
        self.compacted_index().max(self.unreadable)
    }

    /// Records that the state will be restored from the snapshot at `index`, and keeps the log. The replica must need a snapshot
    /// (`needs_snapshot`), and `index` must lie between `state_floor` and the end of the log.
    ///
    /// The snapshot may be older than the applied index. The entries after it are then applied again.
    pub fn replace_state(&mut self, index: Index) {
        assert!(
            self.needs_snapshot() && self.state_floor() <= index && index <= self.last,
            "a snapshot replaces the state only if one is needed and the log continues from it"
        );
        self.commit = self.commit.max(index);
        self.applying = index;
        self.applied = self.applied.min(index);
        self.restoring_snapshot = Some(index);
        self.is_state_lost = false;
        self.is_halted = false;
    }

    /// Handles a snapshot at `index` that turned out to be damaged. If it is the one being restored, the state counts as lost.
    pub fn on_snapshot_lost(&mut self, index: Index) {
        if self.restoring_snapshot == Some(index) {
            self.restoring_snapshot = None;
            self.is_state_lost = true;
        }
    }

    /// Records that the state machine has applied up to `index`.
    ///
    /// A stale report is ignored. The apply stage runs in the background, so this can happen:
    ///
    /// 1. The apply stage is handed the entries up to 9, or a snapshot at index 9.
    /// 2. The state is lost, and the restore of a snapshot at index 5 begins.
    /// 3. The report for index 9 arrives. It describes the lost state, and not the new one.
    pub fn on_applied(&mut self, index: Index) {
        let is_stale = match self.restoring_snapshot {
            // During a restore, only the report for the snapshot's index counts.
            Some(snapshot_index) => index != snapshot_index,
            // The state may be lost again between steps 2 and 3, which clears `restoring_snapshot`. The stale report is then
            // recognized by its index: 9 is beyond `applying`, which step 2 has set to 5.
            None => self.is_state_lost && !(self.applied..=self.applying).contains(&index),
        };
        if is_stale {
            return;
        }
        assert!(
            self.applied <= index && index <= self.applying,
            "applied in order: {index} after {}, handed out {}",
            self.applied,
            self.applying
        );
        self.applied = index;
        self.restoring_snapshot = None;
        // Forget the batches and the configuration changes that are now applied.
        while self
            .apply_batches
            .front()
            .is_some_and(|&(last_in_batch, _bytes)| last_in_batch <= index)
        {
            self.apply_batches.pop_front();
        }
        self.conf_changes
            .retain(|(changed_at, _)| *changed_at > index);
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

    /// Returns the last index that may be applied now, and the bytes that the apply stage still accepts. Returns `None` if no entry
    /// can be handed out.
    fn apply_limits(&self, max_bytes: usize) -> Option<(Index, usize)> {
        let end = match self.apply_rule {
            ApplyRule::Durable => self.commit.min(self.durable),
            ApplyRule::WithWrite => self.commit, // the caller makes the entries durable before it applies them
        };
        let queued_bytes = self.applying_bytes();
        let accepts_more =
            queued_bytes < max_bytes && !self.is_halted && !self.needs_or_restores_snapshot();
        (accepts_more && self.applying < end).then(|| (end, max_bytes - queued_bytes))
    }

    /// Hands out the next committed entries that the [`ApplyRule`] permits, if the apply stage holds less than `max_bytes`. `source`
    /// supplies the entries that are not cached.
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
