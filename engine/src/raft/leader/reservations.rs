//! The limit on the total size of a leader's unapplied proposals.
//!
//! A proposal passes through three calls:
//!
//! 1. `reserve_bytes` checks the limit, and reserves the proposal's size. The proposal has no log index yet.
//! 2. `assign_reservation` links that reservation to the proposal's index, right after the leader has appended the entry.
//! 3. `release_reservations` releases the bytes once that index is applied.

use super::Leader;
use crate::raft::effects::Refusal;
use crate::types::Index;

impl Leader {
    /// Reserves `bytes` of the limit for unapplied proposals, after releasing the applied ones.
    ///
    /// Any proposal fits while nothing is reserved, so that a proposal larger than the limit is not refused forever.
    /// An empty proposal always fits.
    pub(in crate::raft) fn reserve_bytes(
        &mut self,
        applied: Index,
        bytes: usize,
        limit: usize,
    ) -> Result<(), Refusal> {
        self.release_reservations(applied);
        if self.reserved_bytes > 0 && bytes > 0 && self.reserved_bytes + bytes > limit {
            return Err(Refusal::Busy);
        }
        self.reserved_bytes += bytes;
        self.unassigned_bytes = bytes;
        Ok(())
    }

    /// Releases the reservations of the proposals up to `applied`.
    pub(in crate::raft) fn release_reservations(&mut self, applied: Index) {
        while let Some(&(_, bytes)) = self
            .reservations
            .front()
            .filter(|(index, _)| *index <= applied)
        {
            self.reservations.pop_front();
            self.reserved_bytes -= bytes;
        }
    }

    /// Returns the total size of the unapplied proposals.
    pub(in crate::raft) fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    /// Assigns the last reservation to the entry at `index`.
    ///
    /// A *block* is a run of consecutive entries that are applied together, so its commands share one record in `reservations`.
    /// `starts_block` is false if the entry follows a command in the same block, and then extends that command's record.
    pub(in crate::raft) fn assign_reservation(&mut self, index: Index, starts_block: bool) {
        let mut bytes = std::mem::take(&mut self.unassigned_bytes);
        if !starts_block && let Some((_, earlier_bytes)) = self.reservations.pop_back() {
            bytes += earlier_bytes;
        }
        self.reservations.push_back((index, bytes));
    }
}
