//! The settings of the Raft core: timeouts, size limits and optional behaviour.
//!
//! Times are in ticks of the caller's clock. A *block* is a run of consecutive entries that is stored and sent as a unit. "Raft §"
//! refers to the Raft paper, and "thesis §" to Ongaro's dissertation.

use super::log::ApplyRule;
use super::progress::Window;
use super::read_index::ReadMode;

/// The timing and limits of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Ticks without a message from the leader before a follower campaigns. Each timeout is drawn at random from
    /// `election_ticks..2 * election_ticks` (Raft §5.2).
    pub election_ticks: u32,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// The length of a quiescence, in which an idle group pauses its heartbeats. Zero disables quiescence. The followers suspend their
    /// election timers for this many ticks. The leader is silent for only three quarters of that time, so that it wakes first.
    /// See `raft/extensions/quiescence.rs`.
    pub rest_ticks: u32,
    /// Ticks after which a leader steps down if a disk write has not finished. The value should exceed the time of a slow sync.
    pub stuck_disk_ticks: u32,
    /// Whether a pre-vote precedes each election (thesis §9.6).
    pub pre_vote: bool,
    /// Whether a leader steps down without a live quorum (thesis §6.2), and a follower with a live leader ignores candidates
    /// (thesis §4.2.3). A leader with a pending configuration change always checks its quorum.
    pub check_quorum: bool,
    /// The limits for the appends (`AppendEntries` messages) in flight to one peer.
    pub window: Window,
    /// The maximum size of the blocks in one append, and of the proposals in one message that a follower forwards to its leader.
    /// A single block or proposal that exceeds it is sent in a message of its own.
    pub append_bytes: usize,
    /// The maximum size of one proposal. It must be far below the maximum size of a block.
    pub proposal_bytes: usize,
    /// The total size of unapplied proposals above which a leader refuses more. A proposal counts until it is applied, even
    /// after it is committed.
    pub uncommitted_bytes: usize,
    /// The size of the cache of recent blocks. A block stays cached even above this size until it is both durable and queued for
    /// the state machine.
    pub cache_bytes: usize,
    /// The maximum size of the entries that are queued for the state machine.
    pub apply_bytes: usize,
    /// When a follower learns of a new commit index.
    pub commit_notice: CommitNotice,
    /// When committed entries may be applied. Only a direct caller of the Raft core can choose this: the engine's event loops
    /// always use [`ApplyRule::Durable`].
    pub apply_rule: ApplyRule,
    /// The way in which a leader confirms its leadership before it serves a read.
    pub reads: ReadMode,
    /// The replica's rank in elections. Rank 0 campaigns first, and each further rank waits `election_ticks` longer.
    /// A replica stops adding this delay once it has been without a leader for the delay plus `2 * election_ticks`.
    /// No safety rule depends on the rank.
    pub election_priority: u32,
    /// The behaviour of a leader that a configuration change removes or demotes.
    pub on_removal: OnRemoval,
    /// The nodes that a leader allows to join.
    pub joins: Joins,
    /// Disables the leader's checks of configuration changes. Tests use it to show the failures that those checks prevent.
    #[cfg(feature = "scenarios")]
    pub unchecked_conf_changes: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            election_ticks: 10,
            heartbeat_ticks: 1,
            rest_ticks: 0,
            stuck_disk_ticks: 20,
            pre_vote: true,
            check_quorum: true,
            window: Window {
                messages: 256,
                bytes: 8 << 20,
            },
            append_bytes: 1 << 20,
            proposal_bytes: 2 << 20,
            uncommitted_bytes: 64 << 20,
            cache_bytes: 256 << 10,
            apply_bytes: 4 << 20,
            commit_notice: CommitNotice::AtOnce,
            apply_rule: ApplyRule::Durable,
            reads: ReadMode::Index,
            election_priority: 0,
            on_removal: OnRemoval::StepDown,
            joins: Joins::Open,
            #[cfg(feature = "scenarios")]
            unchecked_conf_changes: false,
        }
    }
}

/// The behaviour of a leader that applies a configuration change in which it is no longer a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnRemoval {
    /// The leader steps down (Raft §6).
    #[default]
    StepDown,
    /// The leader continues without a vote until another leader is elected (thesis §4.2.2).
    LeadOn,
}

/// The time at which a follower learns of a new commit index. No safety rule depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitNotice {
    /// At once, with an extra message if necessary. This suits a service whose clients watch the state on followers.
    AtOnce,
    /// With the next append or heartbeat, so a follower's state may lag by two heartbeat intervals. The follower is informed at
    /// once only of a configuration change, or if one of its proposals or reads waits for the commit.
    OnDemand,
}

/// The nodes that a leader allows to join its group. All nodes of a cluster should have the same setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Joins {
    /// Every node of the cluster that asks.
    #[default]
    Open,
    /// Only a node that a member has added by a configuration change, usually as a learner. A replica that has lost its log
    /// recovers by leaving the group and joining again, so a member has to add that node again too.
    Invited,
}
