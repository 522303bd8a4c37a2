//! The engine's Prometheus metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The counters of one node, summed over its Raft groups. A *shard* is one of the event loops that run these groups, and a *turn* is
/// one iteration of such a loop.
#[derive(Debug, Default, Clone)]
pub struct Metrics {
    /// Proposals that were accepted into a shard's input queue.
    pub proposals: Counter,
    /// Proposals that were refused before they reached that queue.
    pub refused: Counter,
    /// Committed entries that were handed to the worker that applies them.
    pub committed: Counter,
    /// Entries applied.
    pub applied: Counter,
    /// New leaders that this node has learned of.
    pub leader_changes: Counter,
    /// Replicas that stopped because their state machine failed, or their log entries were unreadable.
    pub halted: Counter,
    /// Turns of all shards.
    pub turns: Counter,
    /// The number of times that a shard has looked up a replica during a turn.
    pub visits: Counter,
    /// Groups moved from one shard to another.
    pub moved: Counter,
    /// Messages from peers that were dropped because a shard's input queue was full.
    pub dropped_messages: Counter,
    /// 1 once the node's log or state machine has failed as a whole. The node is then *fenced*: it serves nothing until a restart.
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
