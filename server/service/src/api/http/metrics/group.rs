//! Builds one group's Raft, disk and network series for the metrics pages, under the names that etcd's alerts and dashboard use.
//!
//! The histograms of disk and round-trip times cover the whole node, because all groups share the log, the store
//! and the connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use multiraft_engine::raft::membership::{Member, MemberRole};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_transport::traffic::PeerTraffic;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::gauge;
use crate::groups::{Backend, NodeParts};
use crate::methods::{CLUSTER_VERSION, ETCD_VERSION};
use crate::telemetry::counts::GroupCounts;

/// The minimum interval between two probes of one peer, and between two cleanups of deleted groups.
const PROBE_PERIOD: Duration = Duration::from_secs(10);

/// A peer's id in hexadecimal, under the label `To` or `From`.
type PeerLabel = [(&'static str, String); 1];

/// The round-trip times to peers. Peers are probed only while the metrics are being scraped.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    /// The time of each peer's last probe, and its round-trip times.
    peers: Mutex<BTreeMap<NodeId, (Instant, Histogram)>>,
    last_pruned_at: Mutex<Option<Instant>>,
}

impl Probes {
    /// Returns the histogram of a peer's round-trip times, and starts a probe if the last probe is older than [`PROBE_PERIOD`].
    fn round_trips(&self, node: &NodeParts, peer: NodeId, address: &PeerAddress) -> Histogram {
        let mut peers = self.peers.lock();
        let entry = peers.get(&peer).cloned();
        let needs_probe = entry
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= PROBE_PERIOD);
        let times = entry.map_or_else(
            // Buckets from 0.1 ms to about 3 s.
            || Histogram::new(exponential_buckets(0.0001, 2.0, 16)),
            |entry| entry.1,
        );
        if needs_probe {
            peers.insert(peer, (Instant::now(), times.clone()));
            let (backend, address, times) = (
                Arc::clone(node.gate.backend()),
                address.clone(),
                times.clone(),
            );
            tokio::spawn(async move {
                if let Some(time) = backend.round_trip(peer, &address).await {
                    times.observe(time.as_secs_f64());
                }
            });
        }
        times
    }

    /// Removes the data of former peers and of deleted groups, at most once per [`PROBE_PERIOD`].
    fn prune(&self, node: &NodeParts) {
        let mut last_pruned_at = self.last_pruned_at.lock();
        if last_pruned_at.is_none_or(|at| at.elapsed() >= PROBE_PERIOD) {
            *last_pruned_at = Some(Instant::now());
            let current_peers = node.transport.peers();
            self.peers
                .lock()
                .retain(|peer, _| current_peers.contains_key(peer));
            let traffic = node.transport.traffic();
            // Drop the traffic counters of groups that no longer have a replica on this node.
            traffic.retain(|group| node.events.has_replica(group));
        }
    }
}

/// Returns the `etcd_*` series of a replica.
pub(super) fn registry(
    node: &NodeParts,
    probes: &Probes,
    replica: &GroupStatus,
    counts: &GroupCounts,
) -> Registry {
    let mut registry = Registry::with_prefix("etcd");
    let (group, machine) = (replica.group, node.host.machine());
    let bytes = machine.bytes_now(group);
    let quota = Some(node.gate.backend().group_quota(group)).filter(|quota| *quota > 0);
    let is_leader = replica.leader == Some(node.about.node);
    let is_learner = replica.member_role == Some(MemberRole::Learner);
    for (name, help, value) in [
        (
            "server_has_leader",
            "1 while this member knows a leader",
            replica.leader.is_some().into(),
        ),
        (
            "server_is_leader",
            "1 while this member leads",
            is_leader.into(),
        ),
        (
            "server_is_learner",
            "1 while this member is a learner",
            is_learner.into(),
        ),
        (
            "server_proposals_pending",
            "Entries here that are not committed",
            replica.last.0.saturating_sub(replica.commit.0),
        ),
        (
            "server_quota_backend_bytes",
            "The group's quota",
            quota.unwrap_or(u64::MAX),
        ),
        (
            "mvcc_db_total_size_in_bytes",
            "The group's size, as its quota counts it",
            bytes,
        ),
        (
            "mvcc_db_total_size_in_use_in_bytes",
            "The group's size, without its compacted history",
            bytes,
        ),
    ] {
        registry.register(name, help, gauge(value));
    }
    for (name, help, value) in [
        (
            "server_leader_changes_seen",
            "Leaders that this member has seen",
            node.events.leader_changes(group),
        ),
        (
            "server_proposals_committed",
            "The last committed entry",
            replica.commit.0,
        ),
        (
            "server_proposals_applied",
            "The last applied entry",
            replica.applied.0,
        ),
        (
            "server_proposals_failed",
            "Proposals that were refused, timed out or lost their client",
            counts.failed_proposals.load(Relaxed),
        ),
        (
            "network_client_grpc_received_bytes",
            "Bytes of requests",
            counts.received_bytes.load(Relaxed),
        ),
        (
            "network_client_grpc_sent_bytes",
            "Bytes of responses",
            counts.sent_bytes.load(Relaxed),
        ),
    ] {
        registry.register(name, help, ConstCounter::new(value));
    }
    let syncs = node.log.metrics().sync_seconds.clone();
    registry.register(
        "disk_wal_fsync_duration_seconds",
        "Syncs of the node's log",
        syncs,
    );
    let checkpoints = machine.checkpoint_seconds();
    registry.register(
        "disk_backend_commit_duration_seconds",
        "Checkpoints of the node's store",
        checkpoints,
    );
    register_identity(&mut registry, node, replica);
    register_peers(&mut registry, node, probes, replica);
    registry
}

/// Registers the series of versions, of this member's id, and of the known and connected peers.
fn register_identity(registry: &mut Registry, node: &NodeParts, replica: &GroupStatus) {
    let hex = |node: NodeId| format!("{:x}", node.get());
    let own_id = node.about.node;
    for (name, help, value) in [
        (
            "server_version",
            "The version of etcd's API",
            ETCD_VERSION.to_owned(),
        ),
        (
            "cluster_version",
            "The version of etcd's API, without its patch number",
            CLUSTER_VERSION.to_owned(),
        ),
        ("server_id", "This member's id", hex(own_id)),
    ] {
        let family = Family::<_, Gauge>::default();
        family.get_or_create(&[(name, value)]).set(1);
        registry.register(name, help, family);
    }
    let (known, active) = (Family::<_, Gauge>::default(), Family::<_, Gauge>::default());
    let connected = node.events.connected();
    for &member in replica.membership.members.keys() {
        let labels = [("Local", hex(own_id)), ("Remote", hex(member))];
        known.get_or_create(&labels).set(1);
        if member != own_id {
            active
                .get_or_create(&labels)
                .set(connected.contains(&member).into());
        }
    }
    registry.register("network_known_peers", "1 for each member", known);
    registry.register(
        "network_active_peers",
        "1 while a peer is connected",
        active,
    );
}

/// Registers the series of traffic and round-trip times for each peer.
fn register_peers(
    registry: &mut Registry,
    node: &NodeParts,
    probes: &Probes,
    replica: &GroupStatus,
) {
    probes.prune(node);
    let mut peers = replica.membership.members.clone();
    peers.remove(&node.about.node);
    let label = |name, peer: &NodeId| -> PeerLabel { [(name, format!("{:x}", peer.get()))] };
    let ids: Vec<NodeId> = peers.keys().copied().collect();
    let traffic = node.transport.traffic().of(replica.group, &ids);
    let unsent = node.transport.traffic().unsent_heartbeats(replica.group);
    registry.register(
        "server_heartbeat_send_failures",
        "Heartbeats that found no connection",
        ConstCounter::new(unsent),
    );
    let mut register_counter = |name, help, direction, value_of: fn(&PeerTraffic) -> u64| {
        let family = Family::<PeerLabel, Counter>::default();
        for (peer, peer_traffic) in &traffic {
            family
                .get_or_create(&label(direction, peer))
                .inc_by(value_of(peer_traffic));
        }
        registry.register(name, help, family);
    };
    register_counter(
        "network_peer_sent_bytes",
        "Bytes of the group's messages to a peer",
        "To",
        |peer| peer.sent_bytes,
    );
    register_counter(
        "network_peer_received_bytes",
        "Bytes of the group's messages from a peer",
        "From",
        |peer| peer.received_bytes,
    );
    register_counter(
        "network_peer_sent_failures",
        "The group's messages that found no connection",
        "To",
        |peer| peer.unsent,
    );

    let times = |(peer, member): (&NodeId, &Member)| {
        (
            label("To", peer),
            probes.round_trips(node, *peer, &member.address),
        )
    };
    registry.register_collector(Box::new(RoundTrips(peers.iter().map(times).collect())));
}

/// Encodes the existing histograms of several peers as one metric family.
#[derive(Debug)]
struct RoundTrips(Vec<(PeerLabel, Histogram)>);

impl Collector for RoundTrips {
    fn encode(&self, mut out: DescriptorEncoder) -> std::fmt::Result {
        let (name, help) = (
            "network_peer_round_trip_time_seconds",
            "Round trips to a peer.",
        );
        let mut series = out.encode_descriptor(name, help, None, MetricType::Histogram)?;
        let mut peers = self.0.iter();
        peers.try_for_each(|(label, times)| times.encode(series.encode_family(label)?))
    }
}
