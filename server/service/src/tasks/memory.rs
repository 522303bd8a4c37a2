//! Keeps a node within its memory limit.
//!
//! Each group keeps an index of its keys in memory. This task measures those indexes periodically. If memory runs short, the
//! [`policy`] stops the growth of the largest groups, which then refuse new data. The node's buffers get the remaining memory.

pub(crate) mod notices;

use std::time::{Duration, Instant};

use bytesize::ByteSize;
use multiraft_engine::types::NodeId;
use multiraft_kv::KvMachine;

use self::notices::Notifier;
use crate::admission::growth::policy::{self, Memory, Stops, Verdict};
use crate::config::memory::MemoryShares;
use crate::groups::NodeParts;
use crate::telemetry::cgroup::MemoryLimit;

/// The assumed maximum growth of the indexes. The task measures again before growth at this rate could use up the free memory.
const GROWTH_BYTES_PER_MILLISECOND: u64 = 512 << 10;
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of groups that one log line names.
const MAX_NAMED: usize = 8;

/// Returns the node's current memory figures. `index_bytes` is the total size of the groups' indexes.
fn measure(limit: &MemoryLimit, index_bytes: u64) -> Memory {
    Memory {
        limit_bytes: limit.bytes.unwrap_or(u64::MAX),
        available_bytes: limit.available_bytes(),
        index_bytes,
    }
}

/// Makes the state machine refuse to load an index that would exceed the memory limit. Such a load could get the process killed.
/// This function must be called before the log is replayed.
pub(crate) fn limit_index_loading(machine: &KvMachine, stated_limit: Option<u64>) {
    machine.bound_indexes(move |index_bytes| {
        measure(&MemoryLimit::read(stated_limit), index_bytes).is_exhausted()
    });
}

/// Runs the task until the future is dropped.
pub(crate) async fn watch(node: NodeParts) {
    let admission = &node.gate.admission;
    let mut notifier = Notifier::default();
    loop {
        // The limit can change while the node runs, as in Kubernetes' in-place resize.
        let limit = MemoryLimit::read(admission.config.memory_limit);
        let groups = node.host.machine().footprints();
        let memory = measure(&limit, groups.iter().map(|it| it.resident_bytes).sum());
        // A verdict is a decision of the policy. `own` returns the last verdict about this node's memory, as opposed to a peer's.
        let previous = admission.growth.own().clone();
        // `verdict.stops` lists the groups that must not grow. `verdict.warning` names the largest group if memory is running out.
        let verdict = policy::decide(memory, &groups, &previous);
        log_change(node.about.node, memory, &previous, &verdict);
        // The peers are told, so that they also refuse new data for those groups.
        notifier.send(&node, &verdict.stops);
        admission.growth.set_own(verdict);
        // A peer's request to stop the growth of groups expires unless the peer repeats it.
        for peer in admission.growth.expire(Instant::now()) {
            log_stops(peer, &Stops::new());
        }

        // The buffers are resized to fit into the memory that the indexes leave free.
        let shares = MemoryShares::with_indexes(&admission.config, limit.bytes, memory.index_bytes);
        admission.resize(&shares);

        let interval =
            Duration::from_millis(memory.headroom_bytes() / GROWTH_BYTES_PER_MILLISECOND);
        tokio::time::sleep(interval.clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
    }
}

/// Logs the start or the end of a memory warning, and any change in the set of groups that must not grow.
fn log_change(node: NodeId, memory: Memory, previous: &Verdict, current: &Verdict) {
    match (previous.warning, current.warning) {
        (None, Some(largest)) => tracing::warn!(
            %largest,
            indexes = %ByteSize(memory.index_bytes),
            capacity = %ByteSize(memory.capacity_bytes()),
            available = %ByteSize(memory.available_bytes),
            limit = %ByteSize(memory.limit_bytes),
            "this node is running out of memory for its groups' indexes"
        ),
        (Some(_), None) => tracing::info!("this node has enough memory again"),
        (None, None) | (Some(_), Some(_)) => {}
    }
    if !previous.stops.keys().eq(current.stops.keys()) {
        log_stops(node, &current.stops);
    }
}

/// Logs the groups whose growth a node has stopped. Clients get only etcd's generic error text, so only this line shows the cause.
fn log_stops(node: NodeId, stops: &Stops) {
    if stops.is_empty() {
        tracing::info!(%node, "a node's memory stops no group any more");
        return;
    }
    let groups: Vec<_> = stops.keys().take(MAX_NAMED).map(|group| group.0).collect();
    tracing::warn!(
        %node,
        count = stops.len(),
        ?groups,
        "a node is short of memory: the groups with its largest indexes refuse new data with \"database space exceeded\""
    );
}
