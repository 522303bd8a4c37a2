//! Notifies a replica that its write is durable, without an extra visit where possible.
//!
//! The shard itself sends the responses that have waited for a batch. The replica usually needs the notification only at its next
//! input. It then compares the ticket (sequence number) of its batch with that of the newest durable one. The shard visits it
//! just for the notification only if [work depends on it](crate::raft::Group::awaits_disk). A replica with a pending write
//! receives ticks, so it is always notified eventually.

use std::collections::VecDeque;

use super::BatchInFlight;
use super::replica::Replica;
use super::turn::Turn;
use crate::raft::effects::Input;

/// A write that is not in its batch's list of notifications. The replica checks for its completion itself.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnlistedWrite {
    ticket: u64,
    number: u64,
}

impl<P, R> Replica<P, R> {
    /// Reports the unlisted write to the core if it is durable. Called at the start of a visit.
    pub(super) fn learn_durable(&mut self, turn: &Turn<P, R>) {
        if let Some(write) = self.unlisted.take_if(|write| write.ticket <= turn.durable) {
            self.step_core(turn, Input::Durable(write.number));
        }
    }

    /// Records that this turn's batch contains the replica's write `number`.
    pub(super) fn on_write(&mut self, number: u64, has_entries: bool, batch: &mut BatchInFlight) {
        if has_entries && self.unlisted.is_none() {
            self.unlisted = Some(UnlistedWrite {
                ticket: batch.ticket,
                number,
            });
        } else {
            batch.writes.push((self.group, number));
        }
    }

    /// Adds the unlisted write to its batch's list if work now depends on it. Called at the end of a visit.
    pub(super) fn await_durable(
        &mut self,
        in_flight: &mut VecDeque<BatchInFlight>,
        newest: &mut BatchInFlight,
    ) {
        if let Some(write) = self
            .unlisted
            .take_if(|_| self.transitions.is_some() || self.raft.awaits_disk())
        {
            let at = in_flight.partition_point(|batch| batch.ticket < write.ticket);
            in_flight
                .get_mut(at)
                .unwrap_or(newest)
                .writes
                .push((self.group, write.number));
        }
    }
}
