//! How far the store is behind a group's memory.

use multiraft_engine::types::Index;

/// An edit is work that cannot be repeated without the index of keys, or that a restart should not wait for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unstored {
    edits: u64,
    /// The last edit of a name, a user, a role or an alarm.
    urgent_edit: u64,
    stored_edits: u64,
    stored_applied: Index,
}

impl Unstored {
    /// The store has everything up to this entry.
    pub fn starting_after(applied: Index) -> Self {
        Self {
            edits: 0,
            urgent_edit: 0,
            stored_edits: 0,
            stored_applied: applied,
        }
    }

    pub fn record_edit(&mut self) {
        self.edits += 1;
    }

    /// The last edit decides who gets in. After a crash it must hold before the log is applied again.
    pub fn mark_urgent(&mut self) {
        self.urgent_edit = self.edits;
    }

    pub fn edits(self) -> u64 {
        self.edits
    }

    pub fn has_edits(self) -> bool {
        self.edits > self.stored_edits
    }

    pub fn is_urgent(self) -> bool {
        self.urgent_edit > self.stored_edits
    }

    /// Whether the store lacks anything, if only the applied index.
    pub fn has_any(self, applied: Index) -> bool {
        self.has_edits() || applied > self.stored_applied
    }

    /// A checkpoint has stored so many edits, and the entries up to `applied`.
    pub fn on_stored(&mut self, edits: u64, applied: Index) {
        (self.stored_edits, self.stored_applied) = (edits, applied);
    }
}
