//! Tracks how far the store lags behind a group's memory, to decide when a checkpoint (a write to the store) is needed.

use multiraft_engine::types::Index;

/// Counts a group's edits, and how many of them are stored.
///
/// An *edit* is a change of the group's state, such as a put. An entry that only advances the applied index is not an edit.
///
/// Edits must be stored before the group's in-memory index of keys is unloaded. Otherwise a restart would replay them from the log,
/// and would be delayed by loading that index.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unstored {
    /// The number of edits since the group was opened.
    edits: u64,
    /// The value of `edits` after the last edit that changed a name, a user, a role, an alarm or the group's options.
    urgent_edit: u64,
    /// The number of those edits that the store has.
    stored_edits: u64,
    /// The applied index that the store has.
    stored_applied: Index,
}

impl Unstored {
    /// Starts counting for a store that has all entries up to `applied`.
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

    /// Marks the last edit as urgent, so that a checkpoint follows at once. Such an edit affects access to the group, so after a
    /// crash it must be in force even before the log is replayed.
    pub fn mark_urgent(&mut self) {
        self.urgent_edit = self.edits;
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
        self.urgent_edit > self.stored_edits
    }

    /// Whether any edit is not stored yet, or the store has an older applied index.
    pub fn has_any(self, applied: Index) -> bool {
        self.has_edits() || applied > self.stored_applied
    }

    /// Records that a checkpoint has stored this number of edits, and the entries up to `applied`.
    pub fn on_stored(&mut self, edits: u64, applied: Index) {
        (self.stored_edits, self.stored_applied) = (edits, applied);
    }
}
