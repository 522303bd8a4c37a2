//! Tracks how far the store lags behind a group's memory, to decide when a checkpoint (a write to the store) is needed.

use multiraft_engine::types::Index;

/// Counts a group's edits, and how many of them are stored.
///
/// An *edit* is a change of the group's state, such as a put. An entry that only advances the applied index is not an edit.
///
/// A group's in-memory index of keys is unloaded only after all edits are stored. Otherwise a restart would have to replay them from the
/// log, and would be slow because the replay needs that index.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unstored {
    /// The number of edits since the group was opened.
    edits: u64,
    /// The value of `edits` after the last *urgent* edit: one that changed the name, a user, a role, an alarm or the options.
    last_urgent_edit: u64,
    /// The value of `edits` that the last checkpoint has stored.
    stored_edits: u64,
    /// The applied index that the store has.
    stored_applied: Index,
}

impl Unstored {
    /// Starts counting for a store that has all entries up to `applied`.
    pub fn starting_after(applied: Index) -> Self {
        Self {
            edits: 0,
            last_urgent_edit: 0,
            stored_edits: 0,
            stored_applied: applied,
        }
    }

    pub fn record_edit(&mut self) {
        self.edits += 1;
    }

    /// Marks the last edit as urgent, so that a checkpoint follows at once. Such an edit affects access to the group, so after a
    /// crash it must be in force even before the log is replayed.
    pub fn mark_urgent(&mut self) {
        self.last_urgent_edit = self.edits;
    }

    pub fn edits(self) -> u64 {
        self.edits
    }

    /// Whether any edit is not stored yet.
    pub fn has_edits(self) -> bool {
        self.edits > self.stored_edits
    }

    /// Whether an urgent edit is not stored yet.
    pub fn is_urgent(self) -> bool {
        self.last_urgent_edit > self.stored_edits
    }

    /// Whether the store lags behind the group in any way: it lacks an edit, or its applied index is below the group's, `applied`.
    pub fn lags_behind(self, applied: Index) -> bool {
        self.has_edits() || applied > self.stored_applied
    }

    /// Records that a checkpoint has stored this number of edits, and the entries up to `applied`.
    pub fn on_stored(&mut self, edits: u64, applied: Index) {
        (self.stored_edits, self.stored_applied) = (edits, applied);
    }
}
