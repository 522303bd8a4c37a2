//! The transport's Prometheus metrics, most of them labelled by peer.

use multiraft_engine::types::NodeId;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The label that identifies a peer in metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerLabel {
    /// The peer's node id.
    pub peer: u32,
}

/// The metrics of one transport.
#[derive(Debug, Default, Clone)]
pub struct Metrics {
    /// 1 while the peer is connected, and 0 otherwise.
    pub connected: Family<PeerLabel, Gauge>,
    /// Bytes of queued messages.
    pub queue_bytes: Family<PeerLabel, Gauge>,
    /// Messages dropped because the queue was full, or the peer was not connected.
    pub dropped: Family<PeerLabel, Counter>,
    /// Messages dropped because they exceed the maximum size of a frame, the unit in which messages are written to a connection.
    pub oversized: Family<PeerLabel, Counter>,
    /// Frames sent.
    pub frames_sent: Family<PeerLabel, Counter>,
    /// Bytes sent.
    pub bytes_sent: Family<PeerLabel, Counter>,
    /// Bytes received.
    pub bytes_received: Family<PeerLabel, Counter>,
    /// Connections that failed or broke.
    pub failures: Family<PeerLabel, Counter>,
    /// Refused incoming handshakes, from any source.
    pub refused: Counter,
    /// Handshakes that were refused because another process with the same node id is already connected.
    pub duplicates: Counter,
    /// The metrics of snapshot transfers.
    pub snapshots: SnapshotMetrics,
}

/// The metrics of snapshot transfers between nodes.
#[derive(Debug, Default, Clone)]
pub struct SnapshotMetrics {
    /// Bytes of files sent, including retransmissions.
    pub bytes_sent: Family<PeerLabel, Counter>,
    /// Bytes of files received.
    pub bytes_received: Family<PeerLabel, Counter>,
    /// Transfers that are queued or in progress.
    pub sends_open: Family<PeerLabel, Gauge>,
    /// Transfers that the peer has confirmed.
    pub sends_completed: Family<PeerLabel, Counter>,
    /// Transfers that were aborted.
    pub sends_aborted: Family<PeerLabel, Counter>,
    /// Transfers that were postponed, because this node or the peer was at its limit of concurrent transfers.
    pub sends_postponed: Family<PeerLabel, Counter>,
    /// Chunks that were sent again, because they were lost with their connection.
    pub chunks_resent: Family<PeerLabel, Counter>,
    /// Snapshots that were received completely and made durable.
    pub received: Family<PeerLabel, Counter>,
}

impl SnapshotMetrics {
    fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("snapshot");
        let counters = [
            ("sent_bytes", "Bytes of files sent", &self.bytes_sent),
            (
                "received_bytes",
                "Bytes of snapshot files received",
                &self.bytes_received,
            ),
            ("completed_sends", "Snapshots sent", &self.sends_completed),
            ("aborted_sends", "Sends given up", &self.sends_aborted),
            ("postponed_sends", "Sends put off", &self.sends_postponed),
            ("resent_chunks", "Chunks sent again", &self.chunks_resent),
            ("received", "Snapshots received", &self.received),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        let open = self.sends_open.clone();
        registry.register("open_sends", "Sends waiting or under way", open);
    }
}

impl Metrics {
    /// Removes a peer's metrics, except those of snapshot transfers. An attacker could otherwise fill the memory by inventing
    /// node ids.
    pub(crate) fn forget(&self, node: NodeId) {
        let label = label(node);
        for gauges in [&self.connected, &self.queue_bytes] {
            gauges.remove(&label);
        }
        let counters = [
            &self.dropped,
            &self.oversized,
            &self.frames_sent,
            &self.bytes_sent,
            &self.bytes_received,
            &self.failures,
        ];
        for counters in counters {
            counters.remove(&label);
        }
    }

    /// Registers all metrics, with the prefix `transport`.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("transport");
        registry.register("connected", "1 while connected", self.connected.clone());
        registry.register(
            "queue_bytes",
            "Bytes queued for the peer",
            self.queue_bytes.clone(),
        );
        registry.register("dropped_messages", "Messages dropped", self.dropped.clone());
        let oversized = self.oversized.clone();
        registry.register(
            "oversized_messages",
            "Messages dropped because they exceed a frame",
            oversized,
        );
        registry.register("frames_sent", "Frames sent", self.frames_sent.clone());
        registry.register("sent_bytes", "Bytes sent", self.bytes_sent.clone());
        registry.register(
            "received_bytes",
            "Bytes received",
            self.bytes_received.clone(),
        );
        registry.register(
            "connection_failures",
            "Lost connections",
            self.failures.clone(),
        );
        registry.register(
            "refused_handshakes",
            "Handshakes refused",
            self.refused.clone(),
        );
        registry.register(
            "duplicate_nodes",
            "Handshakes of a second process of a connected node",
            self.duplicates.clone(),
        );
        self.snapshots.register(registry);
    }
}

/// Returns the metrics label of a node.
pub fn label(node: NodeId) -> PeerLabel {
    PeerLabel { peer: node.get() }
}
