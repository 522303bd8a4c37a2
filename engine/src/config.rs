//! The engine's settings, their defaults and their validation.
//!
//! A node runs many Raft groups. It spreads them over a few event loops, called **shards**. Each shard has an **inbox**, the queue
//! of its client requests and peer messages. Timeouts are counted in **ticks** of the length [`Config::tick`].

use std::time::Duration;

use crate::block::MAX_BLOCK_BYTES;
use crate::raft::formats::FIRST_FORMAT;
use crate::raft::read_index::ReadMode;
use crate::raft::{CommitNotice, Limits};
use crate::types::NodeId;

/// The maximum number of threads of each kind.
const MAX_THREADS: u64 = 1024;
/// The maximum length of a tick. A longer tick would be useless as a unit of timeouts.
const MAX_TICK_SECONDS: u64 = 3600;
/// The maximum of `election_ticks` and `heartbeat_ticks`. It keeps the timeouts that are computed from them within 32 bits.
const MAX_TIMEOUT_TICKS: u64 = 1 << 20;
/// The maximum of `election_priority`. Each step of that setting delays a replica's campaign by another `election_ticks`.
const MAX_PRIORITY: u64 = 1000;
// An election timeout must fit in 32 bits. It is `election_priority * election_ticks`, plus a random part below `3 * election_ticks`.
const _: () = assert!(MAX_TIMEOUT_TICKS * (MAX_PRIORITY + 3) <= u32::MAX as u64);
/// The maximum of `proposal_bytes`. A follower forwards a proposal in one message, and peers reject messages of 8 MiB or more.
const MAX_PROPOSAL_BYTES: u64 = 7 << 20;
// The largest proposal must fit in a block (an encoded run of log entries), with a wide margin.
const _: () = assert!(MAX_PROPOSAL_BYTES < MAX_BLOCK_BYTES as u64 / 2);

/// The settings of a [`Host`](crate::host::Host), which runs all groups of one node. [`Config::new`] returns the defaults.
#[derive(Debug, Clone)]
pub struct Config {
    /// The id of this node.
    pub node: NodeId,
    /// The random id that this node's data directory got when it was created. It is 0 in tests without a data directory.
    pub incarnation: u64,
    /// The newest version of the command encoding that this node supports. The state machine defines these versions, starting
    /// at 1. A group may use a version only after the group has recorded that all its members support it.
    pub command_format: u32,
    /// The number of shards, which are the event loops that run the groups. Default: the number of cores.
    pub shards: u32,
    /// The unit of all Raft timing. By default it is 100 ms, and a leader sends one heartbeat in each tick.
    pub tick: Duration,
    /// Timing and limits of each group.
    pub limits: Limits,
    /// The maximum number of requests in a shard's inbox. Further requests are refused as busy.
    pub inbox_requests: usize,
    /// The maximum number of peer messages in a shard's inbox. Further messages are dropped, and Raft resends them. The exception
    /// is a message that wakes an idle replica. It would not be resent, so it is kept and delivered at the next tick.
    pub inbox_messages: usize,
    /// A memory limit in bytes for all groups of this node together. It applies separately to each of these:
    ///
    /// - Proposals of local clients that have no result yet. Further proposals are refused as busy.
    /// - Unapplied proposals in the logs of the groups that this node leads. Further proposals are refused as busy.
    /// - Peer messages in the shards' inboxes. Further messages are dropped, and Raft resends them.
    pub queue_bytes: usize,
    /// A group takes a snapshot when it has applied this many entries since its last one.
    pub snapshot_entries: u64,
    /// A group takes a snapshot when it has applied this many bytes of entries since its last one.
    pub snapshot_bytes: u64,
    /// The number of entries covered by a snapshot that stay in the log, so that a slightly lagging peer needs no snapshot.
    pub retain_entries: u64,
    /// The number of threads that write and restore snapshots.
    pub snapshot_threads: u32,
    /// The number of threads that read entries from the log for lagging peers.
    pub reader_threads: u32,
    /// The maximum bytes of entries that are being read from the log, for all groups together.
    pub fetch_bytes: usize,
    /// The maximum bytes of committed entries that wait to be applied, for all groups together.
    pub apply_bytes: usize,
    /// The maximum bytes of recent entries that stay in memory, for all groups together. Entries that are not yet durable do
    /// not count. Each block of entries counts with 256 bytes of overhead. Older entries are read from the log when a peer needs them.
    pub entry_cache_bytes: usize,
    /// The timeout of a request that was forwarded to the leader, in ticks.
    pub forward_ticks: u32,
    /// The delay of leader balancing, in ticks. Each group has one preferred voter, so that the leaders spread evenly over the
    /// nodes. If another node leads, that voter asks for the leadership after this delay. 0 disables the balancing.
    pub lead_again_ticks: u32,
    /// The time after the node's start in which it leads no group with itself as the only voter. Its disk may be empty or an earlier
    /// copy, and such a group may have grown since. The time must exceed the longest pause between a peer's attempts to connect.
    pub sole_voter_delay: Duration,
    /// The seed of the randomized election timeouts, for tests. `None` selects a random seed.
    pub seed: Option<u64>,
}

/// Why a [`Config`] is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// No thread would run the groups.
    #[error("shards must be at least 1")]
    NoShard,
    /// [`Config::tick`] is zero.
    #[error("the heartbeat period must be longer than zero")]
    ZeroTick,
    /// The election timeout is too short. One lost heartbeat must not start an election (Raft §5.6).
    #[error("the election timeout is {0} heartbeat periods: it must be at least 3")]
    ElectionTooShort(u32),
    /// [`Config::inbox_requests`] or [`Config::queue_bytes`] is so small that every request would be refused.
    #[error("inbox_requests must be at least 1, and queue_bytes at least the number of shards")]
    NoInbox,
    /// Lease reads need `check_quorum`. Without it, followers may vote for another candidate during the leader's lease.
    #[error("lease reads need check_quorum")]
    LeaseWithoutCheckQuorum,
    /// `drift_ticks`, the safety margin of a read lease, is out of range. It must be at least 1, because a follower that counts
    /// ticks may wait up to one tick less than the election timeout before it votes.
    #[error("lease reads need drift_ticks of at least 1, and fewer than election_ticks: {0}")]
    LeaseDrift(u32),
    /// A snapshot setting is zero. The log would never be compacted, or a snapshot would be taken after each entry.
    #[error("snapshot_entries, snapshot_bytes and snapshot_threads must be at least 1")]
    NoSnapshots,
    /// A setting is so small that no work would progress, or so large that arithmetic with it would overflow.
    #[error("{name} is {value}: it must be from {least} to {most}")]
    OutOfRange {
        /// The name of the setting.
        name: &'static str,
        /// Its value.
        value: u64,
        /// The minimum valid value.
        least: u64,
        /// The maximum valid value.
        most: u64,
    },
}

impl Config {
    /// Returns the default settings for a node.
    pub fn new(node: NodeId) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            node,
            incarnation: 0,
            command_format: FIRST_FORMAT,
            shards: u32::try_from(cores).unwrap_or(1),
            tick: Duration::from_millis(100),
            limits: Limits {
                rest_ticks: 144_000, // an idle group suspends its heartbeats for up to this many ticks: four hours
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
            sole_voter_delay: Duration::from_secs(3),
            seed: None,
        }
    }

    /// Checks that a host can run safely with these settings.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.shards == 0 {
            return Err(ConfigError::NoShard);
        }
        if self.tick.is_zero() {
            return Err(ConfigError::ZeroTick);
        }
        self.check_ranges()?;
        // A `heartbeat_ticks` of 0 acts like 1: a heartbeat in every tick.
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
        // `queue_bytes` is divided among the shards, and no shard's share may be zero.
        if self.inbox_requests == 0 || self.queue_bytes < self.shards as usize {
            return Err(ConfigError::NoInbox);
        }
        if self.snapshot_entries == 0 || self.snapshot_bytes == 0 || self.snapshot_threads == 0 {
            return Err(ConfigError::NoSnapshots);
        }
        Ok(())
    }

    /// Checks the settings that have a minimum or are used in arithmetic. The others are only compared, so any value works.
    fn check_ranges(&self) -> Result<(), ConfigError> {
        let limits = &self.limits;
        let widen = |value: usize| value as u64;
        let tick_seconds = self.tick.as_secs();
        // `validate` has its own errors for a `tick` or `snapshot_threads` of zero, so their minimum here is 0.
        // A maximum of `u64::MAX` means that the setting has no upper limit.
        for (name, value, least, most) in [
            ("shards", self.shards.into(), 1, MAX_THREADS),
            (
                "snapshot_threads",
                self.snapshot_threads.into(),
                0,
                MAX_THREADS,
            ),
            ("reader_threads", self.reader_threads.into(), 1, MAX_THREADS),
            ("tick, in seconds,", tick_seconds, 0, MAX_TICK_SECONDS),
            (
                "election_ticks",
                limits.election_ticks.into(),
                1,
                MAX_TIMEOUT_TICKS,
            ),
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
                MAX_TIMEOUT_TICKS,
            ),
            (
                "election_priority",
                limits.election_priority.into(),
                0,
                MAX_PRIORITY,
            ),
            (
                "proposal_bytes",
                widen(limits.proposal_bytes),
                1,
                MAX_PROPOSAL_BYTES,
            ),
            ("apply_bytes", widen(limits.apply_bytes), 1, u64::MAX),
            (
                "window.messages",
                widen(limits.window.messages),
                1,
                u64::MAX,
            ),
            ("window.bytes", widen(limits.window.bytes), 1, u64::MAX),
            ("inbox_messages", widen(self.inbox_messages), 1, u64::MAX),
            ("fetch_bytes", widen(self.fetch_bytes), 1, u64::MAX),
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

    /// Returns one shard's share of a budget for the whole node.
    pub(crate) fn share_of(&self, budget: usize) -> usize {
        budget / self.shards.max(1) as usize
    }
}
