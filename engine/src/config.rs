//! The engine's limits with their defaults, and what makes them wrong.

use std::time::Duration;

use crate::block::MAX_BLOCK_BYTES;
use crate::raft::formats::FIRST_FORMAT;
use crate::raft::read_index::ReadMode;
use crate::raft::{CommitNotice, Limits};
use crate::types::NodeId;

/// Threads of a kind at most.
const MAX_THREADS: u64 = 1024;
/// A longer tick would not tell time.
const MAX_TICK_SECONDS: u64 = 3600;
/// Election timeouts are sums and products of ticks, in 32 bits.
const MAX_TICKS: u64 = 1 << 20;
const MAX_PRIORITY: u64 = 1000;
const _: () = assert!(MAX_TICKS * (MAX_PRIORITY + 3) <= u32::MAX as u64);
/// A follower forwards a proposal in one message, and peers take none of 8 MiB.
const MAX_PROPOSAL_BYTES: u64 = 7 << 20;
const _: () = assert!(MAX_PROPOSAL_BYTES < MAX_BLOCK_BYTES as u64 / 2);

/// How a [`crate::host::Host`] runs.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// What this node's data directory drew when it was made; 0 in tests that have none.
    pub incarnation: u64,
    /// The newest form of commands that the state machine here knows: a number of its own, from 1 on. What a group
    /// may use is in its membership ([`crate::raft::formats`]).
    pub command_format: u32,
    /// Threads that run groups; default: the number of cores.
    pub shards: u32,
    /// The unit of all Raft timing; one heartbeat period. Default 100 ms.
    pub tick: Duration,
    /// Timing and limits of each group.
    pub limits: Limits,
    /// Requests that may wait in a shard's inbox; more are refused as busy.
    pub inbox_requests: usize,
    /// Messages of peers that may wait in a shard's inbox; more are dropped, and Raft resends. Wake-up calls for quiesced
    /// replicas wait for the next tick instead.
    pub inbox_messages: usize,
    /// Bytes that this node holds at most of each of these, in all its groups together: proposals of its
    /// clients that have no result yet, and proposals in the logs of groups led here that are not applied
    /// yet (beyond it the group is *busy*, and the proposal not accepted); messages of peers that wait in
    /// inboxes (beyond it they are dropped, and Raft resends).
    pub queue_bytes: usize,
    /// Entries applied since a group's last snapshot after which the next is made.
    pub snapshot_entries: u64,
    /// Bytes of entries applied since a group's last snapshot after which the next is made.
    pub snapshot_bytes: u64,
    /// Entries kept in the log behind a snapshot, for peers slightly behind.
    pub retain_entries: u64,
    /// Threads that write snapshots and take them over.
    pub snapshot_threads: u32,
    /// Threads that read entries from the log for peers that catch up.
    pub reader_threads: u32,
    /// Bytes of entries that may be on their way from the log, for all groups together.
    pub fetch_bytes: usize,
    /// Bytes of committed entries that may be at the apply stage, for all groups together.
    pub apply_bytes: usize,
    /// Bytes of recent entries that all groups together keep in memory, besides those that are not durable
    /// yet; what a peer lacks beyond that is read from the log.
    pub entry_cache_bytes: usize,
    /// Ticks after which a forwarded request without an answer counts as lost.
    pub forward_ticks: u32,
    /// Ticks after which the node that is to lead a group ([`crate::raft::membership::Membership::first_candidate`]) asks for it, if
    /// another one leads it since this one was away; 0: never.
    pub lead_again_ticks: u32,
    /// Seeds the election timeouts; `None` draws one. Tests set it.
    pub seed: Option<u64>,
}

/// Why a configuration cannot work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// No thread would run the groups.
    #[error("shards must be at least 1")]
    NoShard,
    /// Time would stand still.
    #[error("the heartbeat period must be longer than zero")]
    ZeroTick,
    /// One lost heartbeat must not start an election (Raft §5.6).
    #[error("the election timeout is {0} heartbeat periods: it must be at least 3")]
    ElectionTooShort(u32),
    /// Every request would be refused.
    #[error("inbox_requests must be at least 1, and queue_bytes at least the number of shards")]
    NoInbox,
    /// Without it nobody keeps the promise that a lease counts on.
    #[error("lease reads need check_quorum")]
    LeaseWithoutCheckQuorum,
    /// A follower's promise is up to one period shorter than its ticks say.
    #[error("lease reads need drift_ticks of at least 1, and fewer than election_ticks: {0}")]
    LeaseDrift(u32),
    /// Nothing would ever be compacted, or a snapshot made after each entry.
    #[error("snapshot_entries, snapshot_bytes and snapshot_threads must be at least 1")]
    NoSnapshots,
    /// Nothing would move, or a sum of it with others would overflow.
    #[error("{name} is {value}: it must be from {least} to {most}")]
    OutOfRange {
        /// The field.
        name: &'static str,
        /// What it was set to.
        value: u64,
        /// The smallest value that works.
        least: u64,
        /// The largest.
        most: u64,
    },
}

impl Config {
    /// The defaults for a node.
    pub fn new(node: NodeId) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            node,
            incarnation: 0,
            command_format: FIRST_FORMAT,
            shards: u32::try_from(cores).unwrap_or(1),
            tick: Duration::from_millis(100),
            limits: Limits {
                rest_ticks: 144_000, // four hours
                commit_notice: CommitNotice::OnDemand,
                ..Limits::default()
            },
            inbox_requests: 16 << 10,
            inbox_messages: 256 << 10,
            queue_bytes: 256 << 20,
            snapshot_entries: 10_000,
            snapshot_bytes: 64 << 20,
            retain_entries: 1_000,
            snapshot_threads: 2,
            reader_threads: 2,
            fetch_bytes: 32 << 20,
            apply_bytes: 64 << 20,
            entry_cache_bytes: 64 << 20,
            forward_ticks: 100,
            lead_again_ticks: 100,
            seed: None,
        }
    }

    /// Refuses what could not run safely.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.shards == 0 {
            return Err(ConfigError::NoShard);
        }
        if self.tick.is_zero() {
            return Err(ConfigError::ZeroTick);
        }
        self.check_ranges()?;
        if self.limits.election_ticks < 3 * self.limits.heartbeat_ticks.max(1) {
            return Err(ConfigError::ElectionTooShort(self.limits.election_ticks));
        }
        if let ReadMode::Lease { drift_ticks } = self.limits.reads {
            if !self.limits.check_quorum {
                return Err(ConfigError::LeaseWithoutCheckQuorum);
            }
            if !(1..self.limits.election_ticks).contains(&drift_ticks) {
                return Err(ConfigError::LeaseDrift(drift_ticks));
            }
        }
        if self.inbox_requests == 0 || self.queue_bytes < self.shards as usize {
            return Err(ConfigError::NoInbox);
        }
        if self.snapshot_entries == 0 || self.snapshot_bytes == 0 || self.snapshot_threads == 0 {
            return Err(ConfigError::NoSnapshots);
        }
        Ok(())
    }

    /// Limits that are counted with. The others are only compared, and may be as large as their type.
    fn check_ranges(&self) -> Result<(), ConfigError> {
        let limits = &self.limits;
        let bytes = |bytes: usize| bytes as u64;
        let tick = self.tick.as_secs();
        for (name, value, least, most) in [
            ("shards", self.shards.into(), 1, MAX_THREADS),
            (
                "snapshot_threads",
                self.snapshot_threads.into(),
                0,
                MAX_THREADS,
            ),
            ("reader_threads", self.reader_threads.into(), 1, MAX_THREADS),
            ("tick, in seconds,", tick, 0, MAX_TICK_SECONDS),
            ("election_ticks", limits.election_ticks.into(), 1, MAX_TICKS),
            (
                "stuck_disk_ticks",
                limits.stuck_disk_ticks.into(),
                1,
                u64::MAX,
            ),
            (
                "heartbeat_ticks",
                limits.heartbeat_ticks.into(),
                0,
                MAX_TICKS,
            ),
            (
                "election_priority",
                limits.election_priority.into(),
                0,
                MAX_PRIORITY,
            ),
            (
                "proposal_bytes",
                bytes(limits.proposal_bytes),
                1,
                MAX_PROPOSAL_BYTES,
            ),
            ("apply_bytes", bytes(limits.apply_bytes), 1, u64::MAX),
            (
                "window.messages",
                bytes(limits.window.messages),
                1,
                u64::MAX,
            ),
            ("window.bytes", bytes(limits.window.bytes), 1, u64::MAX),
            ("inbox_messages", bytes(self.inbox_messages), 1, u64::MAX),
            ("fetch_bytes", bytes(self.fetch_bytes), 1, u64::MAX),
        ] {
            if !(least..=most).contains(&value) {
                return Err(ConfigError::OutOfRange {
                    name,
                    value,
                    least,
                    most,
                });
            }
        }
        Ok(())
    }

    /// A shard's part of a budget of the node.
    pub(crate) fn share_of(&self, budget: usize) -> usize {
        budget / self.shards.max(1) as usize
    }
}
