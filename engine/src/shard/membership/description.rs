//! Builds and writes a replica's *description*: its metadata in the log, such as its membership.
//!
//! The *core* (`self.raft`) is the replica's Raft logic. A *witness* is a voter without a state machine. A *turn* is one iteration
//! of the event loop that runs the replica.

use bytes::Bytes;

use crate::description::Description;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;

impl<P, R> Replica<P, R> {
    /// Copies `is_witness` from the core. Returns whether a witness has become a member with data.
    pub(in crate::shard) fn update_witness_flag(&mut self) -> bool {
        let was_witness = std::mem::replace(&mut self.is_witness, self.raft.is_witness());
        was_witness && !self.is_witness
    }

    /// Encodes the replica's current description for the log.
    pub(in crate::shard) fn encoded_description(&self) -> Bytes {
        let description = Description {
            is_witness: self.is_witness, // this copy can lag behind the core's until `update_witness_flag`
            rollbacks: self.rollbacks,
            ..self.raft.description()
        };
        description.encode()
    }

    /// Adds the replica's description to this turn's log writes.
    pub(in crate::shard) fn write_description(&mut self, turn: &mut Turn<P, R>) {
        let description = self.encoded_description();
        // A turn writes only the group's last description.
        if turn.descriptions.insert(self.group, description).is_none() {
            self.transitions().pending_description_writes += 1;
        }
    }

    /// Handles the completion of a description write. A membership change and all later entries reach the state machine only after the
    /// new membership is durable. This call releases those entries, unless they still wait for another change or write.
    pub(in crate::shard) fn on_description_durable(&mut self, turn: &mut Turn<P, R>) {
        self.transitions().pending_description_writes -= 1;
        self.release_held_apply_tasks(turn);
    }
}
