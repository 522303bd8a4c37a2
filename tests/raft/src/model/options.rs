//! The options of a run, and the engine's configuration that follows from them.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use multiraft_engine::config::Config;
use multiraft_engine::raft::formats::FIRST_FORMAT;
use multiraft_engine::raft::log::ApplyRule;
use multiraft_engine::raft::read_index::ReadMode;
use multiraft_engine::raft::{CommitNotice, Joins, Limits, OnRemoval};

use super::storage::{Contents, Durability, Storage};
use super::{Replica, Setup};
use crate::judge::id_of;

/// Ticks without a leader before an election, unless a run has [`Flag::DefaultTiming`].
const ELECTION_TICKS: u32 = 4;
/// The command format of an upgraded node.
pub const NEWEST_FORMAT: u32 = FIRST_FORMAT + 1;

/// The engine's defaults. They are read once, because they ask the system for its cores.
static DEFAULTS: LazyLock<Config> = LazyLock::new(|| Config::new(id_of(1)));

/// An option of a run. Without any, the group is the Raft of the paper, and its disks take no time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flag {
    /// A write needs a `write` step.
    SlowDisk,
    /// Committed entries need an `apply` step.
    SlowApply,
    /// Entries that are not in memory need a `fetch` step.
    SlowReads,
    /// Work on snapshots needs a `task` step.
    SlowTasks,
    /// A crash empties the state machine.
    VolatileState,
    /// A crash takes the state machine back to its last flush.
    LazyFlush,
    PreVote,
    CheckQuorum,
    /// It implies [`Self::CheckQuorum`].
    Leases,
    /// Nodes have incarnations, and compare their histories.
    Incarnations,
    /// An append carries one block, and so does a batch of committed entries.
    SingleEntries,
    /// One append is in flight to a peer.
    SmallWindow,
    /// The node's budgets and the group's limit of uncommitted bytes allow one request at a time.
    SmallBudgets,
    /// No durable entry stays in memory.
    NoCache,
    /// The limits allow an apply before its write, which a shard must ignore.
    EarlyApply,
    CommitOnDemand,
    /// An idle group quiesces for three election timeouts.
    Quiesce,
    /// Timeouts and quiescence last as long as on a storage node.
    DefaultTiming,
    /// A leader sends heartbeats in every second tick, if the election timeout allows that.
    RareHeartbeats,
    /// A quiesced follower notices that its leader's node is silent.
    Pulses,
    /// A removed leader leads on.
    LeadOn,
    /// The preferred leader asks for its place after an election timeout.
    LeadAgain,
    /// Even nodes campaign one election timeout later.
    Priorities,
    /// A leader steps down when a write takes two election timeouts.
    DiskTimeout,
    /// A request expires after two election timeouts.
    ShortPatience,
    /// A snapshot or a flush is due after every second entry.
    EagerSnapshots,
    /// A tick takes ten seconds, so unused snapshot files are deleted after two ticks.
    LongTicks,
    /// The nodes know a newer command format, and found the group in it.
    NewFormat,
    /// Each start upgrades a node's command format, or rolls it back.
    MixedFormats,
    /// A leader admits only nodes that a change has added.
    Invited,
    /// A wiped replica waits for an operator.
    NoRejoins,
    /// A control plane keeps and exports outcasts.
    Supervised,
    TwoShards,
    /// The run begins before the founders have heard each other.
    OpenFounding,
    /// Running nodes exchange their notes at each start and at each tick.
    Meetings,
    /// Leaders make the mistake of the paper's Figure 8. No search draws it.
    CommitByCounting,
}

impl Flag {
    pub const NAMES: [(Self, &str); 36] = [
        (Self::SlowDisk, "slow-disk"),
        (Self::SlowApply, "slow-apply"),
        (Self::SlowReads, "slow-reads"),
        (Self::SlowTasks, "slow-tasks"),
        (Self::VolatileState, "volatile-state"),
        (Self::LazyFlush, "lazy-flush"),
        (Self::PreVote, "prevote"),
        (Self::CheckQuorum, "checkquorum"),
        (Self::Leases, "leases"),
        (Self::Incarnations, "incarnations"),
        (Self::SingleEntries, "single-entries"),
        (Self::SmallWindow, "small-window"),
        (Self::SmallBudgets, "small-budgets"),
        (Self::NoCache, "no-cache"),
        (Self::EarlyApply, "early-apply"),
        (Self::CommitOnDemand, "commit-on-demand"),
        (Self::Quiesce, "quiesce"),
        (Self::DefaultTiming, "default-timing"),
        (Self::RareHeartbeats, "rare-heartbeats"),
        (Self::Pulses, "pulses"),
        (Self::LeadOn, "lead-on"),
        (Self::LeadAgain, "lead-again"),
        (Self::Priorities, "priorities"),
        (Self::DiskTimeout, "disk-timeout"),
        (Self::ShortPatience, "short-patience"),
        (Self::EagerSnapshots, "eager-snapshots"),
        (Self::LongTicks, "long-ticks"),
        (Self::NewFormat, "new-format"),
        (Self::MixedFormats, "mixed-formats"),
        (Self::Invited, "invited"),
        (Self::NoRejoins, "no-rejoins"),
        (Self::Supervised, "supervised"),
        (Self::TwoShards, "two-shards"),
        (Self::OpenFounding, "open-founding"),
        (Self::Meetings, "meetings"),
        (Self::CommitByCounting, "commit-by-counting"),
    ];

    /// The options that each storage node has.
    pub const OF_STORAGE_NODE: [Self; 7] = [
        Self::LazyFlush,
        Self::PreVote,
        Self::CheckQuorum,
        Self::Incarnations,
        Self::DefaultTiming,
        Self::Pulses,
        Self::NewFormat,
    ];

    /// Whether storage nodes differ in it: by their speed, their cores, their mode or a flag of `serve`.
    pub fn varies_among_storage_nodes(self) -> bool {
        matches!(
            self,
            Self::SlowDisk
                | Self::SlowApply
                | Self::SlowReads
                | Self::SlowTasks
                | Self::EagerSnapshots
                | Self::NoRejoins
                | Self::Supervised
                | Self::TwoShards
                | Self::OpenFounding
                | Self::Meetings
        )
    }
}

impl Setup {
    /// Whether a storage node can have exactly these options.
    pub fn is_storage_node(&self) -> bool {
        let mut flags = Flag::NAMES.into_iter().map(|(flag, _)| flag);
        flags.all(|flag| {
            flag.varies_among_storage_nodes()
                || self.has(flag) == Flag::OF_STORAGE_NODE.contains(&flag)
        })
    }

    /// Ticks without a leader before an election.
    pub fn election_ticks(&self) -> u32 {
        if self.has(Flag::DefaultTiming) {
            DEFAULTS.limits.election_ticks
        } else {
            ELECTION_TICKS
        }
    }

    /// Whether an idle group quiesces.
    pub fn quiesces(&self) -> bool {
        self.has(Flag::Quiesce) || self.has(Flag::DefaultTiming)
    }

    /// Whether only its transport can wake a quiesced follower within a run.
    pub fn quiesces_for_good(&self) -> bool {
        self.has(Flag::DefaultTiming) && !self.has(Flag::Quiesce)
    }

    /// A node's state machine and snapshot files.
    pub(super) fn storage(&self, contents: Contents) -> Arc<Storage> {
        let durability = if self.has(Flag::VolatileState) {
            Durability::Never
        } else if self.has(Flag::LazyFlush) {
            Durability::OnFlush
        } else {
            Durability::AtOnce
        };
        Arc::new(Storage::new(self.group(), durability, contents))
    }

    /// The configuration of a node's next process.
    pub(super) fn config(&self, replica: &Replica) -> Config {
        let mut config = Config {
            node: id_of(replica.node),
            incarnation: replica.incarnation(self),
            shards: 1 + u32::from(self.has(Flag::TwoShards)),
            limits: self.limits(replica),
            sole_voter_delay: std::time::Duration::ZERO, // No sole voter is wiped or goes back.
            ..DEFAULTS.clone()
        };
        let election_ticks = self.election_ticks();
        let is_upgraded = if self.has(Flag::MixedFormats) {
            (replica.starts + replica.node as u64).is_multiple_of(2)
        } else {
            self.has(Flag::NewFormat)
        };
        if is_upgraded {
            config.command_format = NEWEST_FORMAT;
        }
        if self.has(Flag::LeadAgain) {
            config.lead_again_ticks = election_ticks;
        } else if !self.has(Flag::DefaultTiming) {
            config.lead_again_ticks = 0;
        }
        if self.has(Flag::ShortPatience) {
            config.forward_ticks = 2 * election_ticks;
        }
        if self.has(Flag::EagerSnapshots) {
            (config.snapshot_entries, config.retain_entries) = (2, replica.node as u64 % 2);
        }
        if self.has(Flag::LongTicks) {
            config.tick = Duration::from_secs(10);
        }
        if self.has(Flag::SmallBudgets) {
            let shards = config.shards as usize;
            (config.apply_bytes, config.fetch_bytes) = (shards, shards);
            config.queue_bytes = 16 * shards;
        }
        if self.has(Flag::NoCache) {
            config.entry_cache_bytes = 0;
        }
        config
    }

    fn limits(&self, replica: &Replica) -> Limits {
        let election_ticks = self.election_ticks();
        let mut limits = Limits {
            election_ticks,
            rest_ticks: 0,
            stuck_disk_ticks: u32::MAX,
            pre_vote: self.has(Flag::PreVote),
            check_quorum: self.has(Flag::CheckQuorum) || self.has(Flag::Leases),
            commit_notice: CommitNotice::AtOnce,
            ..DEFAULTS.limits
        };
        if self.has(Flag::EarlyApply) {
            limits.apply_rule = ApplyRule::WithWrite;
        }
        if self.has(Flag::DefaultTiming) {
            limits.rest_ticks = DEFAULTS.limits.rest_ticks;
            limits.stuck_disk_ticks = 4 * election_ticks;
            limits.heartbeat_ticks += u32::from(self.has(Flag::RareHeartbeats));
        }
        if self.has(Flag::Leases) {
            limits.reads = ReadMode::Lease { drift_ticks: 1 };
        }
        if self.has(Flag::SingleEntries) {
            (limits.append_bytes, limits.apply_bytes) = (1, 1);
        }
        if self.has(Flag::SmallWindow) {
            limits.window.messages = 1;
        }
        if self.has(Flag::SmallBudgets) {
            (limits.window.bytes, limits.uncommitted_bytes) = (1, 16);
        }
        if self.has(Flag::NoCache) {
            limits.cache_bytes = 0;
        }
        if self.has(Flag::CommitOnDemand) {
            limits.commit_notice = CommitNotice::OnDemand;
        }
        if self.has(Flag::Quiesce) {
            limits.rest_ticks = 3 * election_ticks;
        }
        if self.has(Flag::LeadOn) {
            limits.on_removal = OnRemoval::LeadOn;
        }
        if self.has(Flag::Priorities) {
            limits.election_priority = u32::from(replica.node.is_multiple_of(2));
        }
        if self.has(Flag::DiskTimeout) {
            limits.stuck_disk_ticks = 2 * election_ticks;
        }
        if self.has(Flag::Invited) {
            limits.joins = Joins::Invited;
        }
        limits
    }
}
