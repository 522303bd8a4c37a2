//! The callbacks that the log and the transport call on the host, which runs all Raft groups of a node.
//!
//! The groups are divided among event loops, called *shards*. The callbacks turn notifications and messages into inputs, and put
//! those into the shards' queues (*mailboxes*).

use std::sync::{Weak, mpsc};
use std::time::Duration;

use bytes::Bytes;

use super::{Inner, Proposal, Read};
use crate::mailbox::{Lane, Weight};
use crate::raft::message::Envelope;
use crate::shard::ShardInput;
use crate::snapshot::{SnapshotSending, Travelling};
use crate::state_machine::StateMachine;
use crate::traits::{
    ConnectionKind, ConnectionState, LogError, LogObserver, NoteKind, PeerAddress,
    TransportObserver,
};
use crate::types::{GroupId, Index, NodeId};

/// How long `admits_snapshot` waits for the shard's response. After a timeout it refuses, and the leader offers the snapshot again.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest batch of received messages that the transport's thread handles itself. The shards' threads handle a larger batch.
const MAX_INLINE_MESSAGES: usize = 32;

/// Forwards the notifications of the log and the transport to the shards' mailboxes. The reference to the host is weak, because the
/// host owns the log and the transport, and a strong reference would form a cycle.
pub(super) struct Observer<M: StateMachine> {
    pub host: Weak<Inner<M>>,
}

impl<M: StateMachine> Observer<M> {
    /// Pushes an input to a group's shard. If the host is stopping, the input is dropped, and a debug message names it as `what`.
    fn push(&self, group: GroupId, input: ShardInput<Proposal<M>, Read>, what: &str) {
        if let Some(inner) = self.host.upgrade()
            && inner.push(group, input).is_err()
        {
            tracing::debug!(%group, "{what} was dropped: the host is stopping");
        }
    }
}

impl<M: StateMachine> LogObserver for Observer<M> {
    /// Tells a shard that its log writes are durable, up to the write batch with the sequence number `ticket`.
    fn on_durable(&self, shard: u32, ticket: u64) {
        if let Some(inner) = self.host.upgrade()
            && let Some(mailbox) = inner.mailboxes.get(shard as usize)
            && mailbox.push(ShardInput::Durable(ticket)).is_err()
        {
            tracing::debug!("a report of durable writes was dropped: the host is stopping");
        }
    }

    /// Like `on_durable`. If the shard is idle, the calling thread also runs the shard's loop, which saves a thread wake-up.
    fn run_durable(&self, shard: u32, ticket: u64) {
        let shard_id = shard as usize;
        if let Some(inner) = self
            .host
            .upgrade()
            .filter(|inner| shard_id < inner.mailboxes.len())
        {
            inner.push_and_run(shard_id, || self.on_durable(shard, ticket));
        }
    }

    /// Stops the node from serving, because a write or sync has failed, and the log will make nothing durable any more.
    fn on_fenced(&self, error: &LogError) {
        if let Some(inner) = self.host.upgrade() {
            inner.on_log_failure(error);
        }
    }

    /// Tells the group that the log has freed the disk space of its entries up to `index`.
    fn on_reclaimed(&self, group: GroupId, index: Index) {
        let input = ShardInput::Reclaimed(group, index);
        self.push(group, input, "a report of reclaimed log space");
    }

    /// Tells the group that the log cannot read some of its entries. `index` is the last of them.
    fn on_unreadable(&self, group: GroupId, index: Index) {
        let input = ShardInput::Unreadable(group, index);
        self.push(group, input, "a report of unreadable entries");
    }
}

impl<M: StateMachine> Inner<M> {
    /// Splits messages by the shard of their group, and calls `push` once for each shard that has any.
    fn split_by_shard(&self, envelopes: Vec<Envelope>, mut push: impl FnMut(usize, Vec<Envelope>)) {
        let mut shards = envelopes
            .iter()
            .map(|envelope| self.shard_of(envelope.group));
        if let Some(first) = shards.next()
            && shards.all(|shard_id| shard_id == first)
        {
            return push(first, envelopes);
        }
        let capacity_per_shard = (envelopes.len() / self.mailboxes.len()).next_power_of_two();
        let mut by_shard: Vec<Vec<Envelope>> = self
            .mailboxes
            .iter()
            .map(|_| Vec::with_capacity(capacity_per_shard))
            .collect();
        for envelope in envelopes {
            by_shard[self.shard_of(envelope.group)].push(envelope);
        }
        for (shard_id, envelopes) in by_shard.into_iter().enumerate() {
            if !envelopes.is_empty() {
                push(shard_id, envelopes);
            }
        }
    }

    /// Puts messages into a shard's mailbox, or drops them if the mailbox is full.
    ///
    /// The exception is a *wake-up*, which restarts the timers that an idle replica has paused. Its sender never repeats it, so it
    /// is set aside until the shard's next tick instead of being dropped.
    fn push_messages(&self, shard_id: usize, envelopes: Vec<Envelope>) {
        let limit = Weight {
            count: self.config.inbox_messages,
            bytes: self.config.queue_bytes / self.mailboxes.len(),
        };
        let count = envelopes.len();
        let bytes = envelopes
            .iter()
            .map(|envelope| envelope.message.payload_bytes())
            .sum();
        let (input, weight) = (ShardInput::Messages(envelopes), Weight { count, bytes });
        if let Err((ShardInput::Messages(refused), _)) =
            self.mailboxes[shard_id].push_bounded(input, Lane::Messages, weight, limit)
        {
            let kept = self.runners[shard_id].wake_ups.set_aside(refused);
            self.metrics.dropped_messages.inc_by((count - kept) as u64);
        }
    }
}

impl<M: StateMachine> TransportObserver for Observer<M> {
    fn on_messages(&self, envelopes: Vec<Envelope>) {
        if let Some(inner) = self.host.upgrade() {
            inner.split_by_shard(envelopes, |shard_id, envelopes| {
                inner.push_messages(shard_id, envelopes);
            });
        }
    }

    /// Like `on_messages`. For a small batch, the calling thread also runs the loops of the shards that are idle.
    fn run_messages(&self, envelopes: Vec<Envelope>) {
        let is_small = envelopes.len() <= MAX_INLINE_MESSAGES;
        let Some(inner) = self.host.upgrade().filter(|_| is_small) else {
            return self.on_messages(envelopes);
        };
        inner.split_by_shard(envelopes, |shard_id, envelopes| {
            inner.push_and_run(shard_id, || inner.push_messages(shard_id, envelopes));
        });
    }

    fn note_for(&self, node: NodeId, kind: NoteKind) -> Option<Bytes> {
        Some(
            self.host
                .upgrade()?
                .supervision
                .meetings
                .note_for(node, kind),
        )
    }

    fn on_note(&self, peer: NodeId, incarnation: u64, note: &[u8]) {
        if let Some(inner) = self.host.upgrade() {
            inner.supervision.meetings.on_note(peer, incarnation, note);
        }
    }

    fn on_connection(
        &self,
        node: NodeId,
        address: &PeerAddress,
        kind: ConnectionKind,
        state: ConnectionState,
    ) {
        if let Some(inner) = self.host.upgrade() {
            let connections = &inner.parts.connections;
            connections.on_connection(node, address, kind, state);
            if (kind, state) == (ConnectionKind::Messages, ConnectionState::Established) {
                // Each shard learns of the connection at its next tick.
                for tick_tasks in &inner.tick_tasks {
                    tick_tasks.lock().push(super::TickTask::PeerUp(node));
                }
            }
        }
    }

    /// Reports the progress of an outgoing snapshot transfer.
    fn on_snapshot_sending(&self, transfer: Travelling, progress: SnapshotSending) {
        let input = ShardInput::SnapshotSending(transfer, progress);
        self.push(transfer.group, input, "the progress of a snapshot transfer");
    }

    /// Whether the transport may store a snapshot that `from` offers. The sender must be a member, or the leader of the local
    /// replica. Without this check:
    ///
    /// 1. A non-member sends a file with the index and term of a real entry, and this node stores it.
    /// 2. The replica ignores the sender's message, but the file stays.
    /// 3. A restart restores the state from that file.
    fn admits_snapshot(&self, group: GroupId, from: NodeId) -> bool {
        let (sender, response) = mpsc::channel();
        let reply = Box::new(move |status| drop(sender.send(status)));
        let request = ShardInput::Status(vec![group], reply);
        if self
            .host
            .upgrade()
            .is_none_or(|inner| inner.push(group, request).is_err())
        {
            return false;
        }
        let replicas = response.recv_timeout(ADMISSION_TIMEOUT).unwrap_or_default();
        replicas.iter().any(|replica| {
            replica.leader == Some(from) || replica.membership.members.contains_key(&from)
        })
    }

    fn on_snapshot_received(&self, envelope: Envelope) {
        let (group, input) = (envelope.group, ShardInput::SnapshotReceived(envelope));
        self.push(group, input, "a received snapshot");
    }

    fn on_peer_down(&self, node: NodeId) {
        if let Some(inner) = self.host.upgrade() {
            inner.broadcast(|| ShardInput::PeerDown(node));
        }
    }
}
