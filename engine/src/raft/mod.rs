//! The rules of Raft for one group, as a pure function of its inputs.
//!
//! No clock, no threads, no IO, no randomness but a generator seeded by the caller: equal inputs
//! give equal effects. [`Group::step`] takes one input; [`Group::take_effects`] then gives what all
//! inputs of a turn ask for, in the order in which it must be done.
//!
//! Invariants, asserted: term and commit index never go back; nothing at or below the commit index
//! is cut; a vote and an acceptance leave only after the write they promise (thesis §3.8); a leader
//! counts itself, and commits, only by what is durable (thesis §10.2.1).
//!
//! Read [`effects`], [`message`], this file, `terms`, then [`mod@follower`], [`mod@candidate`],
//! [`mod@leader`], [`life`].

#[cfg_attr(doc, doc(hidden))]
pub mod candidate;
pub mod conf_change;
pub mod effects;
pub(crate) mod extensions;
#[cfg_attr(doc, doc(hidden))]
pub mod follower;
mod invariants;
#[cfg_attr(doc, doc(hidden))]
pub mod leader;
pub(crate) mod lifecycle;
pub mod limits;
pub mod log;
pub mod membership;
pub mod message;
mod persistence;
pub mod progress;
#[cfg_attr(doc, doc(hidden))]
pub mod proposals;
#[cfg_attr(doc, doc(hidden))]
pub mod quorum;
pub mod read_index;
mod reconfiguration;
#[cfg_attr(doc, doc(hidden))]
pub mod replicate;
pub(crate) mod rpc;
#[cfg(feature = "scenarios")]
pub mod scenarios;
mod snapshots;
mod terms;
mod timers;
mod transfer;

use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

pub use self::limits::{CommitNotice, Joins, Limits, OnRemoval};
pub use crate::compat::raft_paths::*;

use self::candidate::Candidate;
use self::effects::{Effects, Input, Refusal, Source};
use self::extensions::barrier::Barrier;
use self::extensions::formats::NodeFormat;
use self::extensions::history::History;
use self::extensions::incarnation::Identity;
use self::extensions::quarantine::Lost;
use self::extensions::quiescence::Quiescence;
use self::leader::Leader;
use self::lifecycle::Lifecycle;
use self::log::RaftLog;
use self::membership::{Configuration, Membership};
use self::message::{AppendResponse, Envelope};
use self::persistence::Writes;
use self::progress::Progress;
use self::read_index::ReadMode;
use self::rpc::Rpc;
use self::terms::LAST_TERM;
use self::timers::ElectionTimer;
use crate::compat::messages;
use crate::description::{Description, Standing};
use crate::small_queue::SmallQueue;
use crate::traits::{Room, StoredGroup};
use crate::types::{GroupId, HardState, Index, Moment, NodeId, Term};

/// When who is to lead asks for votes after a start, in place of an election timeout; the others may not listen yet.
const EARLY_TICKS: std::ops::Range<u32> = 3..6;

/// What a replica is in its term (Raft §5.1); each owns what only it needs.
#[derive(Debug)]
enum Role {
    Follower,
    PreCandidate(Candidate),
    Candidate(Candidate),
    Leader(Box<Leader>),
}

/// The name of a role, for people.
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
    /// The id of this node's data directory. With 0, the replica checks neither incarnations nor histories.
    incarnation: u64,
    limits: Arc<Limits>,

    // The state of the paper's Figure 2
    /// The term never falls, and the vote changes only with the term. The current commit index is in `log`.
    hard_state: HardState,
    /// The last entry has no later term than `hard_state`, except on a quarantined replica.
    log: RaftLog,
    role: Role,
    /// The leader of the current term, if it is known. It is this node exactly if the role is `Leader`.
    leader: Option<NodeId>,
    /// The term and the last index of the latest append that matched this follower's log.
    matched: (Term, Index),

    // Membership (thesis ch. 4)
    /// The members after the last applied change. A change in the log has no effect until it is applied.
    membership: Arc<Membership>,
    /// The quorum sets of `membership`.
    configuration: Arc<Configuration>,
    /// The index of the last change that the core has applied or rejected. It never exceeds the commit index, unless it is the
    /// index of `membership`.
    applied_change: Index,

    // Time and I/O
    election: ElectionTimer,
    writes: Writes,
    driver: Driver,
    /// The source of all randomness, seeded by the caller.
    rng: SmallRng,
    /// The consecutive reads of the log that have failed.
    failed_reads: u32,
    /// The size of the last queued [`Rpc::Propose`], to which further proposals are added.
    forwarded_bytes: usize,
    /// The effects of the steps since the last [`Group::take_effects`]. An idle group allocates none.
    effects: Option<Box<Effects>>,

    // Extensions
    lifecycle: Lifecycle,
    history: History,
    quiescence: Quiescence,
    format: NodeFormat,
    /// The term in which this replica has transferred its leadership away, or zero.
    transferred_in: Term,
    /// Ticks since the last membership request of a replica whose incarnation the group has not recorded.
    membership_request_elapsed: u32,
    /// Whether the replica began in this process, as an initial member with an empty log.
    is_new_founder: bool,
    /// See [`Self::expect_blank_voters`].
    #[cfg(feature = "scenarios")]
    has_blank_voters: bool,
}

/// The latest reports of the code that drives the core.
#[derive(Debug)]
struct Driver {
    /// The reading of a monotonic clock, for leases. It never falls.
    now: Moment,
    /// Whether the node's log accepts new entries.
    log_space: Room,
    /// The bytes of this group that the apply stage accepts.
    apply_bytes: usize,
}

impl Group {
    /// A replica from what its log holds. `first_candidate` campaigns at once in a group that never
    /// had a leader; `seed` feeds the election timeouts.
    pub fn restore(
        own: Identity,
        stored: &StoredGroup,
        description: Description,
        applied: Index,
        limits: impl Into<Arc<Limits>>,
        first_candidate: bool,
        seed: u64,
    ) -> Self {
        let limits = limits.into();
        let mut log = RaftLog::restore(stored, applied, limits.cache_bytes, limits.apply_rule);
        let Description {
            standing,
            mut membership,
            ..
        } = description;
        let barrier = membership.stored_barrier();
        let history = History::restore(&mut membership, seed, own.incarnation);
        let mut rng = SmallRng::seed_from_u64(seed);
        let hard_state = Some(stored.hard_state).filter(|state| state.term <= LAST_TERM);
        let is_lost = standing == Standing::Lost || hard_state.is_none();
        let hard_state = hard_state.unwrap_or_default();
        let mut lifecycle = Lifecycle::default();
        if is_lost {
            lifecycle.become_waiting(Barrier::new(rng.random(), None), Some(Lost::default()));
        } else if standing == Standing::Joining {
            lifecycle.become_waiting(Barrier::new(rng.random(), barrier), None);
        }
        if lifecycle.is_member() {
            // A membership becomes durable when its entry is committed; the commit index may not be. Else: 1. a
            // leader without others adds a peer that has no state yet, and crashes; 2. it takes the entry for
            // uncommitted, and the peer has to hold it; 3. the peer needs a snapshot in which it is a member,
            // and none can be made before the entry is committed: the group is stuck.
            log.commit_to(membership.index.min(log.last()));
        } else if standing != Standing::Lost || log.last() == Index::ZERO {
            log.await_state(); // a rolled-back replica is lost, but has its log and its state
        }
        let is_new_founder = lifecycle.is_member() && log.last() == Index::ZERO;
        let mut group = Self {
            id: stored.group,
            node: own.node,
            incarnation: own.incarnation,
            limits: Arc::clone(&limits),
            hard_state: HardState {
                commit: log.commit(),
                ..hard_state
            },
            log,
            role: Role::Follower,
            leader: None,
            matched: (Term::ZERO, Index::ZERO),
            configuration: Arc::new(membership.configuration()),
            applied_change: membership.index,
            membership: Arc::new(membership),
            election: ElectionTimer {
                // A replica without a term has made no promise that the restart could have erased.
                promise_elapsed: if hard_state.term == Term::ZERO {
                    limits.election_ticks
                } else {
                    0
                },
                is_first_candidate: first_candidate,
                ..ElectionTimer::default()
            },
            writes: Writes {
                hard_state,
                last_number: 0,
                pending: SmallQueue::default(),
            },
            driver: Driver {
                now: Moment::UNKNOWN,
                log_space: Room::Free,
                apply_bytes: limits.apply_bytes,
            },
            rng,
            failed_reads: 0,
            forwarded_bytes: 0,
            effects: None,
            lifecycle,
            history,
            quiescence: Quiescence::default(),
            format: NodeFormat {
                supported: own.format,
                retry_ticks: 0,
            },
            transferred_in: Term::ZERO,
            membership_request_elapsed: 0,
            is_new_founder,
            #[cfg(feature = "scenarios")]
            has_blank_voters: false,
        };
        group.reset_election_timer();
        let may_ask_early = limits.pre_vote
            && limits.check_quorum
            && limits.election_priority == 0
            && limits.reads == ReadMode::Index;
        if first_candidate && hard_state.term > Term::ZERO && may_ask_early {
            // All nodes may have been down: then somebody should lead soon, and not the same one in all groups. If only this one
            // was, it asks in vain, and its leader hears that it is back.
            group.election.timeout = group.rng.random_range(EARLY_TICKS);
        }
        group
    }

    /// Changes the group by one input. Pure: equal inputs, equal effects; so a seed replays a
    /// failure.
    pub fn step(&mut self, input: Input) {
        let (term, commit) = (self.hard_state.term, self.log.commit());
        self.wake_for(&input);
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
            Input::Wish(wish) => self.on_wish(wish),
            Input::TransferLeadership(to) => self.on_transfer(to),
            Input::WantLeadership => self.want_leadership(),
            Input::Import(snapshot) => self.on_import(snapshot),
            Input::Recover(survivors) => self.on_recover(survivors),
            Input::Unsent(node, prev) => self.on_unsent(node, prev),
            Input::SnapshotSent(node, outcome) => self.on_snapshot_sent(node, outcome),
            Input::SnapshotLost(index) => self.log.on_snapshot_lost(index),
            Input::StateLost(from) => self.on_state_lost(from),
            Input::Halt => self.on_halt(),
            Input::Unreadable(index) => self.on_unreadable(index),
            Input::PeerDown(node) => self.on_peer_down(node),
        }
        assert!(term <= self.hard_state.term, "term went back"); // Raft §5.1
        assert!(commit <= self.log.commit(), "commit index went back"); // Raft §5.3
    }

    /// The same as [`Input::Time`].
    pub(crate) fn set_time(&mut self, now: Moment) {
        self.driver.now = now.max(self.driver.now);
    }

    /// Whether the node's log takes new entries from now on.
    pub fn set_room(&mut self, room: Room) {
        self.driver.log_space = room;
    }

    /// Whether the apply stage takes more of this group now.
    pub fn set_may_apply(&mut self, may_apply: bool) {
        self.driver.apply_bytes = if may_apply {
            self.limits.apply_bytes
        } else {
            0
        };
    }

    /// Bytes at the apply stage, and whether there is more for it that this group's own limit allows.
    pub fn at_apply(&self) -> (usize, bool) {
        let has_more = self.log.has_committed(self.limits.apply_bytes);
        (self.log.at_apply_bytes(), has_more)
    }

    /// What all steps since the last call ask for.
    pub fn take_effects(&mut self, source: &mut dyn Source) -> Effects {
        self.take_effects_buffer(source)
            .map_or_else(Effects::default, |all| *all)
    }

    /// Takes an emptied result of [`Self::take_effects_buffer`] for the next effects, unless some wait already.
    pub(crate) fn reuse_effects(&mut self, spare: &mut Option<Box<Effects>>) {
        if self.effects.is_none() {
            self.effects = spare.take();
        }
    }

    pub(crate) fn take_effects_buffer(&mut self, source: &mut dyn Source) -> Option<Box<Effects>> {
        self.learn_kinds(source);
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

    /// Term, vote and commit index, durable or not.
    pub fn hard_state(&self) -> HardState {
        HardState {
            commit: self.log.commit(),
            ..self.hard_state
        }
    }

    /// The term and vote that outlive the replica.
    pub(crate) fn lasting_state(&self) -> HardState {
        HardState {
            commit: Index::ZERO,
            ..self.hard_state
        }
    }

    /// The newest term seen.
    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    /// The node that got this replica's vote in its term.
    pub fn vote(&self) -> Option<NodeId> {
        self.hard_state.vote
    }

    /// The leader of the current term, as far as known here.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// What this replica is.
    pub fn role(&self) -> RoleName {
        match self.role {
            Role::Follower => RoleName::Follower,
            Role::PreCandidate(_) => RoleName::PreCandidate,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// The replica's log.
    pub fn log(&self) -> &RaftLog {
        &self.log
    }

    /// Who counts.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// The node of this replica.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Who belongs to the group, as far as it is applied here.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The same, to be kept without a copy.
    pub fn shared_membership(&self) -> Arc<Membership> {
        Arc::clone(&self.membership)
    }

    /// What a leader knows of its peers, by rising id; empty for everybody else.
    pub fn progress(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        let peers = match &self.role {
            Role::Leader(leader) => Some(&leader.peers),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => None,
        };
        peers.into_iter().flatten().map(|(&id, peer)| (id, peer))
    }

    fn on_applied(&mut self, index: Index) {
        let had_unknown_kinds = self.log.has_unknown_kinds();
        let lacked_state = self.log.has_pending_snapshot();
        self.log.on_applied(index);
        if lacked_state && !self.log.has_pending_snapshot() {
            self.advance_join();
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.give_back_room(index);
        }
        if had_unknown_kinds {
            self.maybe_commit(); // applied entries hide no pending change
        }
        self.maybe_leave_joint();
        self.readmit();
        self.shrink();
    }

    fn on_unsent(&mut self, node: NodeId, prev: Index) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&node)
        {
            peer.on_unsent(prev);
            leader.want_entries(&self.configuration.witnesses);
        }
    }

    fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        self.end_leadership();
        if term > self.hard_state.term {
            self.hard_state.term = term;
            self.hard_state.vote = None;
        }
        let was_follower = matches!(self.role, Role::Follower);
        self.role = Role::Follower;
        self.set_leader(leader);
        // A candidate puts our campaign off by our vote, not by its term. Else: 1. of two members, the one with the
        // shorter log is the more eager one; 2. it is refused, and tries again; 3. each new term would have the other
        // one wait anew, and nobody is ever elected.
        if !was_follower || leader.is_some() {
            self.reset_election_timer();
        }
    }

    /// Readers of a leader that is none any more ask again.
    fn end_leadership(&mut self) {
        self.wake_peers(|_, _| true);
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let has_handed_over =
            leader.timeout_now_sent && leader.transferee.is_some() && leader.claimant.is_none();
        for reader in leader.reads.take_all() {
            self.answer_read(reader, Err(Refusal::NoLeader));
        }
        if has_handed_over && !self.is_stateless() {
            self.transferred_in = self.hard_state.term;
        }
    }

    fn set_leader(&mut self, leader: Option<NodeId>) {
        self.election.is_leader_down = false;
        self.leader = leader;
        self.effects().leader = Some((self.hard_state.term, leader));
    }

    fn effects(&mut self) -> &mut Effects {
        self.effects.get_or_insert_default()
    }

    fn envelope(&self, to: NodeId, term: Term, rpc: Rpc) -> Envelope {
        let (message, term) = messages::encode(rpc, term, self.effects.as_deref());
        Envelope {
            group: self.id,
            from: self.node,
            to,
            term,
            incarnation: 0,
            message,
        }
    }

    /// Sends a message that promises nothing about this replica's disk.
    fn send(&mut self, to: NodeId, rpc: Rpc) {
        self.send_in_term(to, self.hard_state.term, rpc);
    }

    /// Sends a message that speaks of another term than this replica's, such as a pre-vote.
    fn send_in_term(&mut self, to: NodeId, term: Term, rpc: Rpc) {
        let envelope = self.envelope(to, term, rpc);
        self.effects().send.push(envelope);
    }

    /// Sends a message once all of this group's writes up to this turn are durable (thesis §3.8).
    fn promise(&mut self, to: NodeId, rpc: Rpc) {
        let envelope = self.envelope(to, self.hard_state.term, rpc);
        self.effects().send_when_durable.push(envelope);
    }

    fn accept_up_to(&mut self, leader: NodeId, last: Index) {
        let response = AppendResponse::Accepted { last };
        self.promise(leader, Rpc::AppendEntriesResponse(response));
    }
}
