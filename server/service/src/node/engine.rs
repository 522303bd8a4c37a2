//! Configures and starts the engine of a node, and waits until its groups are ready for clients.
//!
//! The engine runs the groups on a few threads, the *shards*. The *event hub* tracks each local group from the engine's events.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::config::Config as EngineConfig;
use multiraft_engine::error::StartError;
use multiraft_engine::host::{Host, Parts};
use multiraft_engine::raft::CommitNotice;
use multiraft_engine::types::GroupId;
use multiraft_kv::KvMachine;
use multiraft_kv::check::MAX_LARGE_REQUEST_BYTES;
use multiraft_kv::command::FORMAT;
use multiraft_logdb::LogDb;

use crate::config::Config;
use crate::config::memory::MemoryShares;
use crate::groups::records::LocalRecords;
use crate::tasks::log_size;

/// How long a start waits for its groups to replay their logs.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);

/// Derives the engine's configuration from the node's settings and from its division of the memory.
pub(super) fn engine_config(config: &Config, log: &LogDb, memory: &MemoryShares) -> EngineConfig {
    let mut engine = EngineConfig::new(config.node);
    engine.incarnation = log.incarnation();
    engine.command_format = FORMAT;
    engine.limits.proposal_bytes = MAX_LARGE_REQUEST_BYTES; // the node that receives a request enforces its own limit
    engine.snapshot_entries = config.snapshot_entry_threshold;
    engine.snapshot_bytes = log_size::threshold(config.snapshot_bytes, log);
    engine.retain_entries = config.compaction_retain_entries;
    engine.tick = config.heartbeat_period;
    engine.queue_bytes = memory.proposals;
    engine.entry_cache_bytes = memory.entry_cache;
    engine.apply_bytes = memory.applying;
    let ticks = config
        .election_timeout
        .as_nanos()
        .div_ceil(config.heartbeat_period.as_nanos());
    engine.limits.election_ticks = u32::try_from(ticks).unwrap_or(u32::MAX / 4);
    // A leader with a stuck disk steps down after this time. The time is long, because no successor could be elected if the disks of
    // all members are slow. The health checks transfer leadership earlier if another member is healthier.
    engine.limits.stuck_disk_ticks = engine.limits.election_ticks.saturating_mul(4);
    // Followers learn each new commit index at once, because clients may watch keys at a follower.
    engine.limits.commit_notice = CommitNotice::AtOnce;
    engine
}

/// Starts the engine, and makes it keep two kinds of replica that it would otherwise delete.
pub(super) fn start_host(
    mut engine: EngineConfig,
    parts: Parts<KvMachine>,
    config: &Config,
    records: &LocalRecords,
) -> Result<Arc<Host<KvMachine>>, StartError> {
    // The first kind is an *outcast*: a replica that was left out when an operator forced its group to recover from a lost quorum. After
    // `keep_outcasts`, the engine only stops such a replica. The call is made on a node that runs in place of an etcd member, and on one
    // that is registered ("enrolled") in the cluster's metadata.
    let host = Arc::new(if config.mode.member().is_some() {
        // The node runs in place of an etcd member. As in etcd, a member that has lost its data does not rejoin by itself.
        // Its one group has nothing to balance, so the leadership stays where an election has put it.
        engine.lead_again_ticks = 0;
        Host::start_without_rejoins(engine, parts)
            .inspect(|host| records.keep_outcasts(host.supervision()))?
    } else {
        Host::start(engine, parts)
            .inspect(|host| records.keep_outcasts_if_enrolled(host.supervision()))?
    });
    // The second kind is a replica that must be discarded, but may hold the last copy of a write. With exports enabled, the engine keeps
    // that replica until its data is saved to a file.
    host.supervision().enable_exports();
    Ok(host)
}

/// Waits until the event hub knows each local group, and the groups have replayed their logs.
///
/// Clients may already wait at the port. etcd's clients treat an unknown group as a final error, which would end their watches.
pub(super) async fn wait_for_groups(host: &Host<KvMachine>) {
    // Two status requests ensure that the event hub has the shards' first events. In each iteration of its loop, a shard responds to
    // requests before it publishes its events. The first response may thus precede the events, but the second one comes from a later
    // iteration.
    for _ in 0..2 {
        host.status(&[]).await;
    }
    // After a crash, the stored state may be minutes old. No client should read it before the log is replayed.
    let started_at = Instant::now();
    let mut behind = groups_with_unapplied_entries(host).await;
    loop {
        tokio::time::sleep(Duration::from_millis(5)).await;
        if behind.is_empty() || started_at.elapsed() >= REPLAY_TIMEOUT {
            return;
        }
        // A group that has caught up once is not waited for again.
        let behind_now = groups_with_unapplied_entries(host).await;
        behind.retain(|group| behind_now.contains(group));
    }
}

/// Returns the groups that have unapplied entries, except those whose replica has halted after a failure.
async fn groups_with_unapplied_entries(host: &Host<KvMachine>) -> BTreeSet<GroupId> {
    let replicas = host.survey(&[]).await.into_iter();
    let behind = replicas.filter(|replica| replica.unapplied > 0 && !replica.is_halted);
    behind.map(|replica| replica.group).collect()
}
