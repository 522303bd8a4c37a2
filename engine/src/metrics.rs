//! The engine's Prometheus metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Counters of one host, over all groups.
#[derive(Debug, Default, Clone)]
pub struct Metrics {
    /// Proposals taken into a shard's inbox.
    pub proposals: Counter,
    /// Proposals refused before they reached an inbox.
    pub refused: Counter,
    /// Committed entries handed to the apply stage.
    pub committed: Counter,
    /// Entries applied.
    pub applied: Counter,
    /// New leaders that this node has learned of.
    pub leader_changes: Counter,
    /// Replicas that stopped because their state or their log failed.
    pub halted: Counter,
    /// Loop iterations ("turns") of all shards.
    pub turns: Counter,
    /// Visits of a replica by a loop iteration.
    pub visits: Counter,
    /// Groups moved from one shard to another.
    pub moved: Counter,
    /// Messages of peers dropped at a full inbox.
    pub dropped_messages: Counter,
    /// 1 once the log or the state machine has failed. The host then serves nothing.
    pub fenced: Gauge,
}

impl Metrics {
    /// Registers the metrics with the prefix `engine`.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("engine");
        registry.register(
            "fenced",
            "1 once the log or the state machine has failed: the node serves nothing until a restart",
            self.fenced.clone(),
        );
        let mut add =
            |name, help, counter: &Counter| registry.register(name, help, counter.clone());
        add(
            "proposals",
            "Proposals taken from clients of this node",
            &self.proposals,
        );
        add(
            "refused_proposals",
            "Proposals refused as busy or for a full disk",
            &self.refused,
        );
        add(
            "committed_entries",
            "Committed entries handed to the apply stage",
            &self.committed,
        );
        add(
            "applied_entries",
            "Entries applied to the state machine",
            &self.applied,
        );
        add(
            "leader_changes",
            "New leaders seen, over all groups",
            &self.leader_changes,
        );
        add(
            "halted_replicas",
            "Replicas that stopped because their state or their log could not be used",
            &self.halted,
        );
        add("turns", "Turns of all shards", &self.turns);
        add(
            "replica_visits",
            "How often turns looked at a replica: a few for each input, and each group once a tick",
            &self.visits,
        );
        add(
            "moved_groups",
            "Groups that went from one of the node's threads to another, which had less to do",
            &self.moved,
        );
        add(
            "dropped_messages",
            "Messages dropped at a full inbox",
            &self.dropped_messages,
        );
    }
}
