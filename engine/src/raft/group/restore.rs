//! The start of a replica from its stored state.
//!
//! A replica starts in one of three conditions:
//!
//! - A **member** takes part in Raft at once.
//! - A **joining** replica is new to a running group, and waits for its first snapshot.
//! - A **quarantined** replica has lost its log in a repair, and waits for a snapshot too.
//!
//! The last two are [newcomers](crate::raft::extensions::doubt#newcomers).
//!
//! Each group has a **preferred leader**, a voter that the group's id selects. This spreads the leaders of many groups over the nodes.

use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::description::{Certainty, Description, Standing};
use crate::raft::extensions::doubt::Doubt;
use crate::raft::extensions::formats::NodeFormat;
use crate::raft::extensions::history::History;
use crate::raft::extensions::incarnation::Identity;
use crate::raft::extensions::quiescence::Quiescence;
use crate::raft::follower::MatchedAppend;
use crate::raft::lifecycle::Lifecycle;
use crate::raft::limits::Limits;
use crate::raft::log::RaftLog;
use crate::raft::persistence::Writes;
use crate::raft::read_index::ReadMode;
use crate::raft::terms::MAX_TERM;
use crate::raft::timers::ElectionTimer;
use crate::raft::{Driver, Group, Role};
use crate::small_queue::SmallQueue;
use crate::traits::{Room, StoredGroup};
use crate::types::{HardState, Index, Moment, Term};

/// The preferred leader's first election timeout after a restart. It gives the peers just enough time to start.
const RESTART_ELECTION_TICKS: std::ops::Range<u32> = 3..6;

impl Group {
    /// Creates a replica from its stored state. The replica starts as a follower (Raft §5.2).
    ///
    /// - `own` identifies this node and its data directory.
    /// - `stored` has the hard state and the log.
    /// - `description` has the stored membership, and the replica's `standing`: whether it is a member, joining or quarantined.
    /// - `applied` is the last index that the state machine has applied.
    /// - `is_preferred_leader` makes the replica campaign at once if the group has never had a leader.
    /// - `seed` determines all random choices, such as election timeouts.
    pub fn restore(
        own: Identity,
        stored: &StoredGroup,
        description: Description,
        applied: Index,
        limits: impl Into<Arc<Limits>>,
        is_preferred_leader: bool,
        seed: u64,
    ) -> Self {
        let limits = limits.into();
        let mut log = RaftLog::restore(stored, applied, limits.cache_bytes, limits.apply_rule);
        let Description {
            standing,
            is_witness,
            membership,
            lineage,
            certainty,
            ..
        } = description;
        let mut history = History::restore(lineage, &membership, seed, own.incarnation);
        let rng = SmallRng::seed_from_u64(seed);
        // Release 0.5.0 has also quarantined replicas with entries, whose disk had gone back.
        let has_log = match standing {
            Standing::Quarantined => log.last() > Index::ZERO,
            Standing::Joining | Standing::Left | Standing::Member => standing == Standing::Member,
        };
        // A term above `MAX_TERM` shows that the disk is damaged. The hard state is then discarded.
        let hard_state = Some(stored.hard_state).filter(|state| state.term <= MAX_TERM);
        let certainty = match certainty {
            _ if !has_log => Certainty::Newcomer,
            Certainty::Sure | Certainty::Founding if hard_state.is_none() => Certainty::InDoubt,
            stored => stored,
        };
        history.needs_write = hard_state.is_none();
        let hard_state = hard_state.unwrap_or(HardState {
            term: log.last_term(),
            ..HardState::default()
        });
        let mut lifecycle = Lifecycle::default();
        if has_log {
            // A stored membership proves that its entry is committed, even if the stored commit index is older. Without this rule:
            // 1. A single voter adds a peer that has no state yet, and crashes.
            // 2. After the restart it regards the entry as uncommitted, and needs the peer's acknowledgement.
            // 3. The peer needs a snapshot that lists it as a member. No such snapshot can be taken before the entry is committed.
            log.commit_to(membership.index.min(log.last()));
        } else {
            lifecycle.await_snapshot(standing == Standing::Quarantined);
            log.mark_state_lost(); // the replica applies nothing until a snapshot arrives
        }
        let is_new_initial_member = has_log && log.last() == Index::ZERO;
        let doubt = Doubt::new(certainty, history.nonce);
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
            latest_match: MatchedAppend::default(),
            configuration: Arc::new(membership.configuration()),
            is_witness,
            applied_conf_index: membership.index,
            membership: Arc::new(membership),
            election: ElectionTimer {
                // With read leases, a follower promises its leader to grant no vote during one election timeout. `promise_elapsed` is
                // the age of that promise in ticks. Promises are not stored, so a restart counts as a new promise.
                // A replica in term 0 has never had a leader, so its promise starts as expired.
                promise_elapsed: if hard_state.term == Term::ZERO {
                    limits.election_ticks
                } else {
                    0
                },
                campaigns_first: is_preferred_leader,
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
            doubt,
            history,
            quiescence: Quiescence::default(),
            format: NodeFormat {
                supported: own.format,
                retry_ticks: 0,
            },
            transferred_away_in: Term::ZERO,
            membership_request_elapsed: 0,
            is_new_initial_member,
            #[cfg(feature = "scenarios")]
            has_blank_voters: false,
        };
        group.reset_election_timer();
        if is_preferred_leader && hard_state.term > Term::ZERO {
            group.shorten_first_election_timeout();
        }
        group.ask_voters();
        group
    }

    /// Returns the description to store, from which [`Self::restore`] creates this replica again.
    pub(crate) fn description(&self) -> Description {
        Description {
            standing: self.standing(),
            is_witness: self.is_witness,
            membership: self.membership().clone(),
            lineage: self.history.lineage.clone(),
            rejoin_target: self.rejoin_target().cloned(),
            stop: self.stop_to_store(),
            certainty: self.certainty(),
            rollbacks: 0, // the shard knows this number
        }
    }

    /// Shortens the election timeout of a preferred leader that has restarted, if the settings allow it.
    fn shorten_first_election_timeout(&mut self) {
        // The preferred leader may campaign early after a restart, under three conditions:
        // - Pre-vote and check-quorum are on, so the campaign cannot depose a working leader.
        // - `election_priority` is 0. A higher value asks this replica to campaign later than others.
        // - Reads use no leases (`ReadMode::Index`). With leases, the restarted peers would refuse to vote this early.
        let may_campaign_early = self.limits.pre_vote
            && self.limits.check_quorum
            && self.limits.election_priority == 0
            && self.limits.reads == ReadMode::Index;
        if may_campaign_early {
            // After a restart of all nodes, the short timeout elects a leader quickly, and spreads the leaders over the nodes.
            // If only this node was down, the pre-vote fails and shows the leader that the node is back.
            self.election.timeout = self.rng.random_range(RESTART_ELECTION_TICKS);
        }
    }
}
