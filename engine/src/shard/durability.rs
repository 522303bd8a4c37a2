//! Tells a replica that its log write is durable.
//!
//! A shard (an event loop over many replicas) combines their writes into a **batch**, whose sequence number is its **ticket**.
//! When the batch is durable, the shard sends the responses that have waited for it. Each replica must then report the write to its
//! Raft logic (the **core**). The replica learns of the durable batch in one of two ways:
//!
//! - Usually it **polls**: at its next input, it compares the ticket of its write with the newest durable ticket. The shard then need
//!   not access the replica only for this report. A replica with a pending write receives ticks, so there is always a next input.
//! - If a commit, an apply or a message [waits for the write](crate::raft::Group::awaits_disk), the replica **subscribes** to the
//!   batch. It adds its write to the batch's `writes`, and the shard notifies it as soon as the batch is durable.

use std::collections::VecDeque;
use std::num::NonZeroU64;

use super::BatchInFlight;
use super::replica::Replica;
use super::turn::Turn;
use crate::raft::effects::Input;

/// A write for whose completion the replica polls.
#[derive(Debug, Clone, Copy)]
pub(super) struct PolledWrite {
    /// The ticket of the batch that contains the write.
    ticket: NonZeroU64,
    /// The number by which the Raft core identifies the write.
    number: u64,
}

impl<P, R> Replica<P, R> {
    /// Reports the polled write to the Raft core if it is durable. Called before the replica handles its inputs.
    /// `turn` is the state that the shard shares with all its replicas.
    pub(super) fn poll_write(&mut self, turn: &Turn<P, R>) {
        if let Some(write) = self
            .polled_write
            .take_if(|write| write.ticket.get() <= turn.durable_ticket)
        {
            self.step_core(turn, Input::Durable(write.number));
        }
    }

    /// Records that `batch` contains the replica's write `number`, and chooses between polling and a subscription.
    ///
    /// Polling is only for the frequent case, a write of log entries, and for one write at a time. The replica subscribes for any
    /// other write, such as that of a vote.
    pub(super) fn track_write(
        &mut self,
        number: u64,
        has_entries: bool,
        batch: &mut BatchInFlight,
    ) {
        if has_entries && self.polled_write.is_none() {
            self.polled_write = Some(PolledWrite {
                ticket: NonZeroU64::new(batch.ticket).expect("tickets begin at 1"),
                number,
            });
        } else {
            batch.writes.push((self.group, number));
        }
    }

    /// Switches from polling to a subscription if something now waits for the write. Called after the replica has handled its inputs.
    /// `in_flight` holds the batches that were submitted to the log, and `newest` is the batch that is still being filled.
    pub(super) fn subscribe_to_write_if_needed(
        &mut self,
        in_flight: &mut VecDeque<BatchInFlight>,
        newest: &mut BatchInFlight,
    ) {
        // `transitions` is set during a membership change, a repair, or a move to another shard. These may wait for the write too.
        let is_in_transition = self.transitions.is_some();
        if let Some(write) = self
            .polled_write
            .take_if(|_| is_in_transition || self.raft.awaits_disk())
        {
            // The write's batch is either in `in_flight`, which is sorted by ticket, or is `newest`.
            let position = in_flight.partition_point(|batch| batch.ticket < write.ticket.get());
            let batch = in_flight.get_mut(position).unwrap_or(newest);
            batch.writes.push((self.group, write.number));
        }
    }
}
