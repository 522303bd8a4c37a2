//! What log and transport tell a host.

use std::sync::{Weak, mpsc};
use std::time::Duration;

use super::Inner;
use crate::mailbox::{Lane, Weight};
use crate::raft::message::Envelope;
use crate::shard::ShardInput;
use crate::snapshot::{SnapshotSending, Travelling};
use crate::state_machine::StateMachine;
use crate::traits::{
    ConnectionKind, ConnectionState, LogError, LogObserver, PeerAddress, TransportObserver,
};
use crate::types::{GroupId, Index, NodeId};

/// How long the offer of a snapshot waits for its shard. After a refusal the leader offers it again.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);

/// What log and transport tell goes to the shards' mailboxes. Weak, so that they do not keep a host
/// alive that they belong to.
pub(super) struct Observer<M: StateMachine>(pub Weak<Inner<M>>);

impl<M: StateMachine> LogObserver for Observer<M> {
    fn on_durable(&self, shard: u32, ticket: u64) {
        if let Some(inner) = self.0.upgrade()
            && let Some(shard) = inner.shards.get(shard as usize)
            && shard.push(ShardInput::Durable(ticket)).is_err()
        {
            tracing::debug!("durable while stopping");
        }
    }

    fn on_fenced(&self, error: &LogError) {
        if let Some(inner) = self.0.upgrade() {
            inner.fence(error);
        }
    }

    fn on_reclaimed(&self, group: GroupId, index: Index) {
        if let Some(inner) = self.0.upgrade()
            && inner
                .push(group, ShardInput::Reclaimed(group, index))
                .is_err()
        {
            tracing::debug!(%group, "space reclaimed while stopping");
        }
    }

    fn on_unreadable(&self, group: GroupId, index: Index) {
        if let Some(inner) = self.0.upgrade()
            && inner
                .push(group, ShardInput::Unreadable(group, index))
                .is_err()
        {
            tracing::debug!(%group, "entries found unreadable while stopping");
        }
    }
}

impl<M: StateMachine> TransportObserver for Observer<M> {
    fn on_messages(&self, envelopes: Vec<Envelope>) {
        let Some(inner) = self.0.upgrade() else {
            return;
        };
        let mut by_shard: Vec<Vec<Envelope>> = inner.shards.iter().map(|_| Vec::new()).collect();
        for envelope in envelopes {
            by_shard[inner.shard_of(envelope.group)].push(envelope);
        }
        let limit = Weight {
            count: inner.config.inbox_messages,
            bytes: inner.config.queue_bytes / inner.shards.len(),
        };
        for (shard, envelopes) in inner.shards.iter().zip(by_shard) {
            let count = envelopes.len();
            let bytes = envelopes.iter().map(|e| e.message.payload_bytes()).sum();
            let weight = Weight { count, bytes };
            let input = ShardInput::Messages(envelopes);
            if count > 0
                && shard
                    .push_bounded(input, Lane::Messages, weight, limit)
                    .is_err()
            {
                inner.metrics.dropped_messages.inc_by(count as u64);
            }
        }
    }

    fn on_connection(
        &self,
        node: NodeId,
        address: &PeerAddress,
        kind: ConnectionKind,
        state: ConnectionState,
    ) {
        if let Some(inner) = self.0.upgrade() {
            let connections = &inner.parts.connections;
            connections.on_connection(node, address, kind, state);
        }
    }

    fn on_snapshot_sending(&self, snapshot: Travelling, sending: SnapshotSending) {
        if let Some(inner) = self.0.upgrade() {
            let input = ShardInput::SnapshotSending(snapshot, sending);
            if inner.push(snapshot.group, input).is_err() {
                tracing::debug!(group = %snapshot.group, "a snapshot sent while stopping");
            }
        }
    }

    /// Only members and the replica's leader may. Else: 1. a stranger stores a file under the index and term of a true
    /// entry; 2. the core drops its message; 3. a later start restores the state from that file.
    fn admits_snapshot(&self, group: GroupId, from: NodeId) -> bool {
        let (sender, answer) = mpsc::channel();
        let reply = Box::new(move |status| drop(sender.send(status)));
        let question = ShardInput::Status(vec![group], reply);
        if self
            .0
            .upgrade()
            .is_none_or(|inner| inner.push(group, question).is_err())
        {
            return false;
        }
        let replicas = answer.recv_timeout(ADMISSION_TIMEOUT).unwrap_or_default();
        replicas.iter().any(|replica| {
            replica.leader == Some(from) || replica.membership.members.contains_key(&from)
        })
    }

    fn on_snapshot_received(&self, envelope: Envelope) {
        if let Some(inner) = self.0.upgrade() {
            let group = envelope.group;
            if (inner.push(group, ShardInput::SnapshotReceived(envelope))).is_err() {
                tracing::debug!(%group, "a snapshot received while stopping");
            }
        }
    }

    fn on_peer_down(&self, node: NodeId) {
        if let Some(inner) = self.0.upgrade() {
            inner.broadcast(|| ShardInput::PeerDown(node));
        }
    }
}
