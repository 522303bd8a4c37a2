//! Stops an *outcast*, which is a replica that a quorum recovery has left out.
//!
//! In a *quorum recovery*, an operator continues a group that has lost its quorum with only some of its members. An outcast may hold
//! the last copy of a write. It is therefore deleted only after its *export*, in which the node saves its data to a file.

use crate::shard::Shard;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::types::GroupId;

impl<P, R> Replica<P, R> {
    /// Stops the replica as an outcast, and fails its pending requests. Its data stays on disk.
    pub(in crate::shard) fn stop_as_outcast(&mut self, turn: &mut Turn<P, R>) {
        if !turn.supervision.outcasts.lock().insert(self.group) {
            return; // a control plane repeats its request
        }
        tracing::warn!(group = %self.group, "a recovery has cast this replica out: it stays until its export succeeds");
        self.raft.become_outcast();
        self.prepare_export(turn);
        self.mark_dirty(turn);
    }

    /// Makes an outcast an ordinary replica again, because an operator has chosen it for a new quorum recovery.
    pub(in crate::shard) fn clear_outcast(&mut self, turn: &mut Turn<P, R>) {
        if turn.supervision.outcasts.lock().remove(&self.group) {
            self.raft.end_outcast();
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Stops a replica as an outcast. The caller then exports its data to a file, and calls [`Self::discard`].
    pub fn stop_replica_for_export(&mut self, group: GroupId) {
        self.with_replica(group, Replica::stop_as_outcast);
    }
}
