//! The Raft core: one replica of one group, as a deterministic state machine.
//!
//! Raft keeps a log of commands identical on several nodes. The replicas elect a leader, which appends each command to its log
//! and copies it to the followers. An entry is committed once a majority has stored it, and each replica applies the committed
//! entries in order. "Raft §" cites the extended Raft paper, and "thesis §" cites Ongaro's dissertation.
//!
//! The core has no clock, thread or I/O, and its caller seeds all randomness. Equal inputs therefore give equal effects.
//! The caller is the **driver**, usually a [shard](crate::shard), which is an event loop over many groups. In each iteration, it
//! passes inputs to [`Group::step`]. It then performs the work that [`Group::take_effects`] returns.
//!
//! # Invariants
//!
//! - The term and the commit index never decrease.
//! - A committed entry is never truncated.
//! - A vote or an acknowledgement is sent only when the write that it depends on is durable (thesis §3.8).
//! - A leader counts its own copy of an entry only when that copy is durable (thesis §10.2.1).
//!
//! # Reading order
//!
//! | Step | Subject | Files | Source |
//! |---|---|---|---|
//! | 1 | Inputs, effects and messages | `effects.rs`, `message.rs` | |
//! | 2 | A replica's state, and the rules of terms | This file, `group/`, `terms.rs` | Raft §5.1, Figure 2 |
//! | 3 | Elections | `timers.rs`, `candidate.rs`, `quorum.rs`, `leader.rs` | Raft §5.2, §5.4.1 |
//! | 4 | Log replication | `proposals.rs`, `replicate.rs`, `progress.rs`, `follower.rs`, `log.rs` | Raft §5.3, §5.4.2 |
//! | 5 | Persistence | `persistence.rs` | Thesis §3.8 |
//! | 6 | Leadership transfer | `transfer.rs` | Thesis §3.10 |
//! | 7 | Membership changes | `membership.rs`, `conf_change.rs`, `reconfiguration.rs` | Thesis ch. 4 |
//! | 8 | Snapshots | `snapshots.rs` | Raft §7, thesis ch. 5 |
//! | 9 | Linearizable reads | `read_index.rs` | Thesis §6.4 |
//! | 10 | Additions to Raft | `lifecycle.rs`, `extensions/mod.rs` | |
//!
//! A first reading can skip all calls into the extensions. The remaining files are for reference: `limits.rs` has the settings,
//! `invariants.rs` the simulator's checks, and `scenarios.rs` the test controls.
//!
//! # Vocabulary of the extensions
//!
//! - A **witness** is a member that votes but stores no data.
//! - A **joining** replica is new to a running group, and waits for the leader's snapshot.
//! - A replica **in doubt** may have forgotten votes or entries. It counts only together with all other voters.
//! - A **quarantined** replica has lost its log in a repair, and waits for a snapshot too. Both are in doubt.
//! - Each group has a **preferred leader**, which its id selects. This spreads the leaders of many groups over the nodes.

pub mod candidate;
pub mod conf_change;
pub mod effects;
pub(crate) mod extensions;
pub mod follower;
mod group;
mod invariants;
pub mod leader;
pub(crate) mod lifecycle;
pub mod limits;
pub mod log;
pub mod membership;
pub mod message;
mod persistence;
pub mod progress;
pub mod proposals;
pub mod quorum;
pub mod read_index;
mod reconfiguration;
pub mod replicate;
#[cfg(feature = "scenarios")]
pub mod scenarios;
mod snapshots;
mod terms;
mod timers;
mod transfer;

use std::sync::Arc;

use rand::rngs::SmallRng;

pub use self::extensions::{formats, incarnation, joining, lineage, recovery};
pub use self::limits::{CommitNotice, Joins, Limits, OnRemoval};

use self::candidate::Candidate;
use self::effects::{Effects, Input, Source};
use self::extensions::doubt::Doubt;
use self::extensions::formats::NodeFormat;
use self::extensions::history::History;
use self::extensions::quiescence::Quiescence;
use self::follower::MatchedAppend;
use self::leader::Leader;
use self::lifecycle::Lifecycle;
use self::log::RaftLog;
use self::membership::{Configuration, Membership};
use self::persistence::Writes;
use self::timers::ElectionTimer;
use crate::traits::Room;
use crate::types::{GroupId, HardState, Index, Moment, NodeId, Term};

/// A replica's role in its current term (Raft §5.1), with the state that only this role needs. The boxes keep a follower small.
#[derive(Debug)]
enum Role {
    Follower,
    PreCandidate(Box<Candidate>),
    Candidate(Box<Candidate>),
    Leader(Box<Leader>),
}

/// A replica's role, without the state of that role (Raft §5.1). A pre-candidate is running a pre-vote (thesis §9.6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the paper's words")]
pub enum RoleName {
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// One replica of one Raft group.
#[derive(Debug)]
pub struct Group {
    id: GroupId,
    node: NodeId,
    /// The random id of this node's data directory, which changes when the disk is wiped. The value 0 turns off the checks for
    /// wiped disks and for diverged copies of the group.
    incarnation: u64,
    limits: Arc<Limits>,

    // The state of the paper's Figure 2
    /// The term and the vote. The term never falls, and a vote that was cast changes only with the term. This field's commit index may
    /// lag behind the current one, which is in `log`.
    hard_state: HardState,
    /// The last entry's term never exceeds the current term.
    log: RaftLog,
    role: Role,
    /// The leader of the current term, if it is known. It is this node exactly if the role is `Leader`.
    leader: Option<NodeId>,
    /// The term and the last index of the latest append that matched this follower's log. They have two uses:
    ///
    /// - An append with the same term and last index can only raise the commit index, and then needs no response.
    /// - A heartbeat commits no entry beyond this index while the membership does not record this node's `incarnation`. Without that
    ///   record, the leader cannot detect a wiped disk, so its match index for this node may be too high.
    latest_match: MatchedAppend,

    // Membership (thesis ch. 4)
    /// The members after the last applied change. A change in the log has no effect until it is applied.
    membership: Arc<Membership>,
    /// The sets of voters, learners and witnesses, derived from `membership`.
    configuration: Arc<Configuration>,
    /// Whether the replica is a witness. The value stays when the replica is removed from the group.
    is_witness: bool,
    /// The index of the last configuration change that the core has processed. Unlike `membership.index`, it also advances for an
    /// invalid change, which has no effect.
    ///
    /// The value starts as the index of the stored membership. It is normally at most the commit index. A joining or quarantined
    /// replica is the exception, because its membership can be newer than its log.
    applied_conf_index: Index,

    // Time and I/O
    election: ElectionTimer,
    /// The writes that the core has asked the driver to make durable.
    writes: Writes,
    driver: Driver,
    /// The source of all randomness, seeded by the caller.
    rng: SmallRng,
    /// The number of consecutive failures to read entries from storage.
    failed_reads: u32,
    /// A follower forwards proposals to the leader in batches. This is the size in bytes of the last queued batch
    /// ([`Message::Propose`](message::Message::Propose)).
    forwarded_bytes: usize,
    /// The effects of the steps since the last [`Group::take_effects`]. An idle group allocates none.
    effects: Option<Box<Effects>>,

    // Extensions
    /// The state of joining and leaving.
    lifecycle: Lifecycle,
    /// Set while the replica may have forgotten a vote or an acknowledged entry.
    doubt: Option<Box<Doubt>>,
    /// The data that detects a diverged copy of the group, such as one that was bootstrapped twice.
    history: History,
    /// The state of quiescence, in which an idle group suspends its heartbeats and election timers.
    quiescence: Quiescence,
    /// The version of the state machine's commands that this node supports.
    format: NodeFormat,
    /// The term in which this replica has transferred its leadership away, or zero for none. After such a transfer, the replica does
    /// not ask to get the leadership back, even as the preferred leader.
    transferred_away_in: Term,
    /// Ticks since this replica last asked its peers for the membership, while the group has recorded another incarnation of its node.
    membership_request_elapsed: u32,
    /// Whether the replica started as an initial member with an empty log. Either the group is new, or this node's disk was wiped.
    is_new_initial_member: bool,
    /// A test control: see [`Self::expect_blank_voters`].
    #[cfg(feature = "scenarios")]
    has_blank_voters: bool,
}

/// The values that the driver has last reported.
#[derive(Debug)]
struct Driver {
    /// The reading of a monotonic clock, for leases. It never falls.
    now: Moment,
    /// Whether the node's log accepts new entries.
    log_space: Room,
    /// The byte limit for this group's entries that are queued for the state machine. Zero pauses applying.
    apply_bytes: usize,
}

impl Group {
    /// Advances the replica by one input. The resulting work accumulates until [`Group::take_effects`] is called.
    pub fn step(&mut self, input: Input) {
        let (term, commit) = (self.hard_state.term, self.log.commit());
        self.wake_for(&input); // most inputs end the quiescence of an idle group
        match input {
            Input::Tick => self.on_tick(),
            Input::Time(now) => self.set_time(now),
            Input::Message(envelope) => self.on_message(envelope),
            Input::Propose { request, payload } => self.on_propose(request, payload),
            Input::ProposeConfChange { request, change } => {
                self.on_propose_conf_change(request, *change);
            }
            Input::Read { request } => self.on_read(request),
            Input::Durable(number) => self.on_durable(number),
            Input::ConfChange(index, change) => self.on_conf_change(index, &change),
            Input::Applied(index) => self.on_applied(index),
            Input::Compact(index) => self.on_compact(index),
            Input::Wish(desired) => self.on_desired_membership(desired), // a request to join or leave
            Input::TransferLeadership(to) => self.on_transfer(to),
            Input::WantLeadership => self.request_leadership_if_preferred(),
            Input::Import(snapshot) => self.on_import(snapshot),
            Input::Recover(survivors) => self.on_recover(survivors),
            Input::Unsent(node, prev) => self.on_unsent(node, prev),
            Input::SnapshotSent(node, outcome) => self.on_snapshot_sent(node, outcome),
            Input::SnapshotLost(index) => self.log.on_snapshot_lost(index),
            Input::StateLost(local_snapshot) => self.on_state_lost(local_snapshot),
            Input::Halt => self.on_halt(),
            Input::Unreadable(index) => self.on_unreadable(index),
            Input::PeerDown(node) => self.on_peer_down(node),
            Input::RolledBack => self.on_rollback(),
            Input::ContinueWithout(absent) => self.on_continue_without(&absent),
        }
        self.end_doubt_at_barrier();
        assert!(term <= self.hard_state.term, "term went back"); // Raft §5.1
        assert!(commit <= self.log.commit(), "commit index went back"); // Raft §5.3
    }

    /// Returns the work that all steps since the last call have caused. `source` supplies stored entries and snapshots.
    pub fn take_effects(&mut self, source: &mut dyn Source) -> Effects {
        self.take_effects_buffer(source)
            .map_or_else(Effects::default, |effects| *effects)
    }

    /// Moves `buffer` into `self.effects` if that field is `None`, which saves an allocation. `buffer` is an earlier result of
    /// [`Self::take_effects_buffer`] that the caller has emptied.
    pub(crate) fn reuse_effects(&mut self, buffer: &mut Option<Box<Effects>>) {
        if self.effects.is_none() {
            self.effects = buffer.take();
        }
    }

    /// Like [`Self::take_effects`], but returns the allocation itself, if there is one.
    pub(crate) fn take_effects_buffer(&mut self, source: &mut dyn Source) -> Option<Box<Effects>> {
        assert!(
            self.log.applied() <= self.log.commit(),
            "only committed entries are applied"
        );
        self.scan_for_conf_changes(source);
        self.end_doubt_at_barrier(); // the scan may have allowed a commit
        self.send_appends(source);
        self.hard_state.commit = self.log.commit();
        self.queue_write();
        match self.log.take_committed(self.driver.apply_bytes, source) {
            Ok(blocks) => {
                if !blocks.is_empty() {
                    self.failed_reads = 0;
                    self.effects().apply = blocks;
                }
            }
            Err(error) => self.on_read_error(&error, self.log.applying().next()),
        }
        self.effects.take()
    }

    /// Handles the state machine's progress, and resumes the work that waited for it.
    fn on_applied(&mut self, index: Index) {
        // A stored entry is *unscanned* after a restart, until it is applied or has been checked for a configuration change.
        // A leader commits nothing while it has unscanned entries.
        let had_unscanned_entries = self.log.has_unscanned_entries();
        let was_waiting_for_snapshot = self.log.needs_or_restores_snapshot();
        self.log.on_applied(index);
        if was_waiting_for_snapshot && !self.log.needs_or_restores_snapshot() {
            self.continue_join(); // a joining replica has restored its snapshot
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.release_reservations(index); // applied proposals no longer count towards the limit of pending bytes
        }
        if had_unscanned_entries {
            self.maybe_commit(); // the unscanned entries may all be applied now
        }
        self.maybe_leave_joint();
        self.advance_recovery(); // continues an operator's recovery from a lost quorum
    }

    /// Handles an append that the transport has dropped before sending it. `prev` is the index that precedes its entries.
    fn on_unsent(&mut self, node: NodeId, prev: Index) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&node)
        {
            peer.on_unsent(prev);
            // Appends to witnesses wait for the voters with data, so they may have been waiting for this peer.
            leader.schedule_entries(&self.configuration.witnesses);
        }
    }
}
