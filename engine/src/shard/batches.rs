//! Merges the log writes of one turn into a **batch**, and holds back the work that depends on them until that batch is durable.
//!
//! A shard is an event loop that runs many replicas, and a **turn** is one iteration of that loop. A replica's Raft logic, its **core**,
//! does no I/O. It returns **effects** instead, such as log writes and messages. A batch passes through three functions:
//!
//! 1. `collect_effects` takes the effects of the replicas. It gathers their data for the log in a `MergedWrites`, and the work that
//!    must wait for that data in a `BatchInFlight`.
//! 2. `submit_batch` puts the data into the turn's output (`turn.out`), from which the shard's caller appends it to the log. The
//!    batch is then **in flight**, and is identified by its sequence number, the **ticket**.
//! 3. `on_durable` releases the waiting work in a later turn.

use std::collections::BTreeMap;

use super::replica::Replica;
use super::run_queue::Step;
use super::{BootstrapReply, Shard};
use crate::prefetch;
use crate::raft::effects::Snapshot;
use crate::raft::message::Envelope;
use crate::traits::{GroupWrite, WriteBatch};
use crate::types::GroupId;

/// A turn is large if it visits (runs the inputs and collects the effects of) at least this many replicas.
const LARGE_TURN_VISITS: usize = 32;

/// The work that waits until a batch is durable.
#[derive(Default)]
pub(super) struct BatchInFlight {
    /// The batch's sequence number, by which the log reports it as durable.
    pub(super) ticket: u64,
    /// The tick in which the batch was submitted to the log.
    pub(super) queued_at: u64,
    /// The writes to report to their cores when the batch is durable, as `(group, write number)`. Each core numbers its own writes,
    /// independently of tickets.
    pub(super) writes: Vec<(GroupId, u64)>,
    /// Messages that may be sent only when this batch and all earlier ones are durable.
    pub(super) messages: Vec<Envelope>,
    /// The callbacks of bootstrap calls, which create a group. They wait at least until the batch is durable.
    pub(super) replies: Vec<(GroupId, BootstrapReply)>,
    /// Groups whose new description (metadata such as the membership) is in the batch.
    pub(super) descriptions: Vec<GroupId>,
    /// Snapshots that the state machine may restore once the batch is durable.
    pub(super) installs: Vec<(GroupId, Snapshot)>,
    /// Groups that the batch removes from the log.
    pub(super) removed_groups: Vec<GroupId>,
    /// Whether the batch has the node record.
    has_node_record: bool,
}

impl<P, R> Shard<P, R> {
    /// Passes the queued inputs (*steps*) to their replicas, collects the effects of those and of all *dirty* replicas, and submits
    /// one batch. A replica is dirty if it may have effects that are not collected yet.
    pub(super) fn collect_effects(&mut self) {
        // `spare_batch` is empty. Its vectors come from an earlier batch, and have kept their capacity.
        let mut batch = std::mem::take(&mut self.spare_batch);
        batch.ticket = self.ticket + 1;
        // The metadata writes come first. They remove a group, create one, or change its description (`meta`).
        let mut meta_writes = Vec::new();
        self.take_removal_writes(&mut batch, &mut meta_writes);
        for (write, reply) in self.creation_writes.drain(..) {
            batch
                .replies
                .extend(reply.map(|reply| (write.group, reply)));
            meta_writes.push(write);
        }
        let descriptions = std::mem::take(&mut self.turn.descriptions);
        for (group, meta) in descriptions {
            batch.descriptions.push(group);
            meta_writes.push(GroupWrite {
                meta: Some(meta),
                ..GroupWrite::new(group)
            });
        }
        let mut log_data = MergedWrites::new(meta_writes);
        for group in std::mem::take(&mut self.turn.dirty) {
            // `Step::Visit` carries no input. It only makes the shard collect the replica's effects.
            self.queue.push(group, Step::Visit);
        }
        let mut in_flight = std::mem::take(&mut self.in_flight);
        // A large turn reserves the capacity of its output vectors in advance, because each reallocation would copy them.
        let visits = self.queue.max_visits();
        let is_large = visits >= LARGE_TURN_VISITS;
        if is_large {
            log_data.all.reserve(visits);
            batch.messages.reserve(visits);
            self.turn.out.send.reserve(2 * visits);
            self.turn.out.apply.reserve(visits);
        }
        self.run_queue(|replica, turn| {
            if is_large {
                prefetch::next_pushes(&log_data.all);
                prefetch::next_pushes(&batch.messages);
                prefetch::next_pushes(&turn.out.send);
                prefetch::next_pushes(&turn.out.apply);
            }
            if turn.fatal_error.is_none() {
                replica.collect_effects(turn, &mut batch, &mut log_data);
                // A replica normally learns at its next input that its write is durable. If the replica needs to know sooner, this call
                // registers it with the batch that holds the write, so that `on_durable` notifies it.
                replica.subscribe_to_write_if_needed(&mut in_flight, &mut batch);
            }
        });
        self.in_flight = in_flight;
        // A repeated bootstrap call names a group that already exists. The write that created the group may not be durable yet, so the
        // reply waits for this batch, and thus for all earlier ones.
        batch.replies.append(&mut self.repeated_bootstraps);
        self.submit_batch(batch, log_data.all);
    }

    /// Submits the turn's `log_data`, and decides when the waiting work in `batch` is released:
    ///
    /// - If there is log data, the work waits until that data is durable.
    /// - Otherwise, it waits for the newest batch in flight.
    /// - If no batch is in flight either, messages and replies are released at once, and the rest in the next turn.
    fn submit_batch(&mut self, mut batch: BatchInFlight, log_data: Vec<GroupWrite>) {
        let out = &mut self.turn.out;
        let node_record = self.node_record.take();
        if !log_data.is_empty() {
            self.turn.supervision.meetings.on_group_write();
        }
        if !log_data.is_empty() || node_record.is_some() {
            batch.has_node_record = node_record.is_some();
            // `log_writers` records which groups write, so that `pacing` can delay a busy group's proposals while other groups also
            // write to the log.
            self.turn.supervision.log_writers.on_batch(&log_data);
            self.ticket = batch.ticket;
            batch.queued_at = self.turn.ticks;
            self.in_flight.push_back(batch);
            out.write = Some(WriteBatch {
                shard: self.id,
                ticket: self.ticket,
                writes: log_data,
                node_record,
            });
            return;
        }
        if let Some(newest) = self.in_flight.back_mut() {
            newest.writes.append(&mut batch.writes);
            newest.messages.append(&mut batch.messages);
            newest.replies.append(&mut batch.replies);
            newest.installs.append(&mut batch.installs);
        } else {
            out.wants_turn |= !batch.writes.is_empty() || !batch.installs.is_empty();
            self.notifications_without_batch.append(&mut batch.writes);
            self.installs_without_batch = batch.installs;
            out.send.append(&mut batch.messages);
            self.on_bootstraps_durable(batch.replies);
        }
        // The next batch reuses the capacity of the emptied vectors.
        (self.spare_batch.writes, self.spare_batch.messages) = (batch.writes, batch.messages);
    }

    /// Releases the work that has waited for the batches up to `ticket`.
    pub(super) fn on_durable(&mut self, ticket: u64) {
        while self
            .in_flight
            .front()
            .is_some_and(|batch| batch.ticket <= ticket)
        {
            let Some(mut batch) = self.in_flight.pop_front() else {
                return;
            };
            self.turn.durable_ticket = batch.ticket;
            if batch.has_node_record {
                self.turn.supervision.meetings.on_durable();
            }
            for (group, number) in batch.writes.drain(..) {
                self.queue.push(group, Step::Durable(number));
            }
            // Descriptions and installs are passed to their replicas directly, so the steps that are still queued must run first.
            if !batch.descriptions.is_empty() || !batch.installs.is_empty() {
                self.run_steps();
            }
            self.turn.out.send.append(&mut batch.messages);
            (self.spare_batch.writes, self.spare_batch.messages) = (batch.writes, batch.messages);
            for group in batch.descriptions {
                self.with_replica(group, Replica::on_description_durable);
            }
            for (group, snapshot) in batch.installs {
                self.with_replica(group, |replica, turn| replica.restore_state(turn, snapshot));
            }
            self.on_removals_durable(batch.removed_groups);
            self.on_bootstraps_durable(batch.replies);
        }
    }

    /// Returns the batch to write at shutdown, which holds the commit indexes that have not been written yet. The next startup can
    /// then apply every entry that this node has served, even without a quorum.
    pub(crate) fn write_at_shutdown(&mut self) -> Option<WriteBatch> {
        let writes = self.groups.iter_mut().filter_map(|(_, replica)| {
            Some(GroupWrite {
                hard_state: Some(replica.raft.unwritten_commit()?),
                ..GroupWrite::new(replica.group)
            })
        });
        let writes: Vec<_> = writes.collect();
        let node_record = self.node_record_at_shutdown();
        let has_data = !writes.is_empty() || node_record.is_some();
        (self.turn.fatal_error.is_none() && has_data).then(|| WriteBatch {
            shard: self.id,
            ticket: self.ticket + 1,
            writes,
            node_record,
        })
    }
}

/// The writes of one turn, merged into one for each group.
pub(super) struct MergedWrites {
    all: Vec<GroupWrite>,
    /// The position in `all` of each group's metadata write. A linear search for each write would take quadratic time after a
    /// bootstrap of thousands of groups.
    meta_positions: BTreeMap<GroupId, usize>,
}

impl MergedWrites {
    /// Starts with the turn's metadata writes.
    fn new(meta_writes: Vec<GroupWrite>) -> Self {
        let positions = meta_writes.iter().enumerate();
        Self {
            meta_positions: positions
                .map(|(position, write)| (write.group, position))
                .collect(),
            all: meta_writes,
        }
    }

    /// Adds the write of a group's core. It replaces the group's metadata write, if there is one, and inherits that write's `meta`
    /// unless it has its own.
    pub(super) fn merge(&mut self, write: GroupWrite) {
        if write.is_empty() {
            return;
        }
        match self.meta_positions.get(&write.group) {
            Some(&position) => {
                let meta = write.meta.or(self.all[position].meta.take());
                self.all[position] = GroupWrite { meta, ..write };
            }
            None => self.all.push(write),
        }
    }
}
