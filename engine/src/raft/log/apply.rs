//! What the state machine has of the log, and what is to be done where it has lost its state.

use super::{ApplyRule, RaftLog};
use crate::block::Block;
use crate::raft::effects::Source;
use crate::traits::LogError;
use crate::types::Index;

impl RaftLog {
    /// There is no state, or none any more: a snapshot has to come first.
    pub fn await_state(&mut self) {
        self.snapshot = None;
        self.state_missing = true;
        self.is_halted = false;
        self.at_apply.clear();
    }

    /// Nothing more is applied until the process starts in a newer version, or the state is replaced.
    pub fn halt(&mut self) {
        self.is_halted = true;
    }

    /// Whether the state machine does not know the next entry.
    pub fn is_halted(&self) -> bool {
        self.is_halted
    }

    /// The disk does not give this entry back. Returns whether that is news.
    pub fn on_unreadable(&mut self, index: Index) -> bool {
        let is_news = self.unreadable.max(self.compacted.0) < index && index <= self.last;
        if is_news {
            self.unreadable = index;
        }
        is_news
    }

    /// The last entry that is known to be unreadable here; zero if there is none.
    pub fn unreadable(&self) -> Index {
        self.unreadable
    }

    /// Whether a snapshot is on its way to the disk or into the state machine, or has to come.
    pub fn has_pending_snapshot(&self) -> bool {
        self.snapshot.is_some() || self.is_state_missing()
    }

    /// Whether nothing can be applied before a snapshot comes, and none is on its way in: the state is lost, or
    /// an entry that it lacks cannot be read.
    pub fn is_state_missing(&self) -> bool {
        self.state_missing || self.applying < self.unreadable
    }

    /// The least index of a snapshot with which this log can go on.
    pub fn state_floor(&self) -> Index {
        self.compacted.0.max(self.unreadable)
    }

    /// A snapshot of an entry that the log holds takes the place of the state that is lost; the log
    /// stays as it is. The snapshot may be older than what was applied before: the rest is applied again.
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

    /// The snapshot that was to be taken over is damaged.
    pub fn on_snapshot_lost(&mut self, index: Index) {
        if self.snapshot == Some(index) {
            self.snapshot = None;
            self.state_missing = true;
        }
    }

    /// The state machine is done up to `index`; a later mark of before a snapshot says nothing.
    pub fn on_applied(&mut self, index: Index) {
        if self.snapshot.is_some_and(|snapshot| index < snapshot) {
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
        while self.at_apply.front().is_some_and(|part| part.0 <= index) {
            self.at_apply.pop_front();
        }
        while self.conf_changes.front().is_some_and(|c| c.0 <= index) {
            self.conf_changes.pop_front();
        }
        self.trim_cache();
    }

    /// Whether [`RaftLog::take_committed`] would give something.
    pub fn has_committed(&self, max_bytes: usize) -> bool {
        self.appliable(max_bytes).is_some()
    }

    /// Bytes handed out that are not applied yet. Of a state that has failed nothing is applied any more.
    pub fn at_apply_bytes(&self) -> usize {
        if self.is_halted {
            return 0;
        }
        self.at_apply.iter().map(|part| part.1).sum()
    }

    /// The last index that may be applied, and for how many bytes the apply stage has room.
    fn appliable(&self, max_bytes: usize) -> Option<(Index, usize)> {
        let end = match self.apply_rule {
            ApplyRule::Durable => self.commit.min(self.durable),
            ApplyRule::WithWrite => self.commit,
        };
        let busy = self.at_apply_bytes();
        let is_open = busy < max_bytes && !self.is_halted && !self.has_pending_snapshot();
        (is_open && self.applying < end).then(|| (end, max_bytes - busy))
    }

    /// The next committed blocks to apply, as [`ApplyRule`] allows, while the apply stage has less
    /// than `max_bytes`.
    pub fn take_committed(
        &mut self,
        max_bytes: usize,
        source: &mut dyn Source,
    ) -> Result<Vec<Block>, LogError> {
        let Some((end, room)) = self.appliable(max_bytes) else {
            return Ok(Vec::new());
        };
        let blocks = self.blocks(self.applying.next(), end, room, source)?;
        let Some(last) = blocks.last().map(Block::last) else {
            return Ok(Vec::new());
        };
        self.applying = last;
        let bytes = blocks.iter().map(|b| b.bytes().len()).sum();
        self.at_apply.push_back((last, bytes));
        Ok(blocks)
    }
}
