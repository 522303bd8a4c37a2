//! When a replica learns that its write is durable.
//!
//! The shard sends the responses that have waited for a batch by itself. The replica usually needs the news only with its next message,
//! and finds it then by its batch's ticket. It is visited for the news alone only while something [waits for
//! it](crate::raft::Group::awaits_disk). A replica with a pending write gets ticks, so it learns in any case.

use std::collections::VecDeque;

use super::BatchInFlight;
use super::replica::Replica;
use super::turn::Turn;
use crate::raft::effects::Input;

/// A write that its batch does not list.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnlistedWrite {
    ticket: u64,
    number: u64,
}

impl<P, R> Replica<P, R> {
    /// Begins a visit.
    pub(super) fn learn_durable(&mut self, turn: &Turn<P, R>) {
        if let Some(write) = self.unlisted.take_if(|write| write.ticket <= turn.durable) {
            self.tell(turn, Input::Durable(write.number));
        }
    }

    /// Notes a write in this turn's batch.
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

    /// Ends a visit.
    pub(super) fn await_durable(
        &mut self,
        in_flight: &mut VecDeque<BatchInFlight>,
        newest: &mut BatchInFlight,
    ) {
        if let Some(write) = self
            .unlisted
            .take_if(|_| self.changing.is_some() || self.raft.awaits_disk())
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
