//! Passes a replica's messages and snapshots to the transport, and follows the progress of each snapshot transfer.
//!
//! A **shard** is an event loop that runs many replicas, and a **turn** is one iteration of that loop. The **core** (`self.raft`) is a
//! replica's Raft logic.

use crate::events::SnapshotEvent;
use crate::raft::effects::{Input, SnapshotOutcome};
use crate::raft::message::{Envelope, Message};
use crate::shard::Shard;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::snapshot::{SnapshotSending, SnapshotTask, Travelling};

impl<P, R> Replica<P, R> {
    /// Moves the core's messages to the turn's output. `InstallSnapshot` messages go into a separate list, to be sent with their
    /// files. A witness (a voter without state machine data) gets the message without a file.
    pub(in crate::shard) fn queue_messages(
        &mut self,
        turn: &mut Turn<P, R>,
        envelopes: &mut Vec<Envelope>,
    ) {
        if envelopes.is_empty() {
            return;
        }
        let configuration = self.raft.configuration();
        let has_file = |envelope: &mut Envelope| {
            matches!(envelope.message, Message::InstallSnapshot { .. })
                && configuration.contains(envelope.to) // a witness gets a snapshot before its addition too
                && !configuration.witnesses.contains(&envelope.to)
        };
        let with_files = envelopes.extract_if(.., has_file);
        turn.out.send_snapshots.extend(with_files);
        turn.out.send.append(envelopes);
    }
}

impl<P, R> Shard<P, R> {
    /// Handles the start or the end of a snapshot transfer to a peer. `transfer` identifies it.
    pub(in crate::shard) fn on_snapshot_sending(
        &mut self,
        transfer: Travelling,
        status: SnapshotSending,
    ) {
        let Travelling { group, to, index } = transfer;
        let turn = &mut self.turn;
        let (event, outcome) = match status {
            SnapshotSending::Started => {
                turn.running_transfers.insert(transfer);
                turn.emit_snapshot_event(group, index, SnapshotEvent::SendStarted(to));
                // `retention` tracks the snapshot files that are kept only for peers, and must learn that the file is in use.
                self.with_replica(group, |replica, _| replica.retention.on_transfer());
                return;
            }
            SnapshotSending::Completed => (SnapshotEvent::SendCompleted(to), SnapshotOutcome::Sent),
            SnapshotSending::Aborted | SnapshotSending::Postponed | SnapshotSending::Suspect => {
                (SnapshotEvent::SendAborted(to), SnapshotOutcome::Failed)
            }
        };
        if turn.running_transfers.remove(&transfer) {
            turn.emit_snapshot_event(group, index, event); // only a transfer with a start event gets an end event
        }
        let Some(replica) = self.groups.get_mut(&group) else {
            return;
        };
        if status == SnapshotSending::Completed {
            replica.reservation.on_transfer_completed(); // lets another group prepare a snapshot file for this peer
        }
        // Verification reads the whole file, and most failed transfers are just refusals by a busy peer. A file is therefore verified
        // only if the failure suggests corruption (`Suspect`). A file other than the newest is not verified, because it will be deleted.
        if status == SnapshotSending::Suspect && replica.snapshots.index() == index {
            let verify = SnapshotTask::Verify(group, index);
            turn.out.snapshot_tasks.push(verify);
        }
        replica.step(turn, Input::SnapshotSent(to, outcome));
    }
}
