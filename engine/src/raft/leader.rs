//! The leader's state, the start of its term, and its periodic work (Raft §5.2).
//!
//! A leader sends heartbeats to prevent elections. With check-quorum, it steps down if no quorum has responded for an election
//! timeout (thesis §6.2). Log replication is in [`super::replicate`].
//!
//! [`Group`] is one replica of a Raft group. It holds a [`Leader`] while it leads. "Raft §" cites the Raft paper, and "thesis §"
//! cites Ongaro's dissertation. An **append** is an `AppendEntries` message.
//!
//! This file has the state, and the start of a term. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `leader/tick.rs` | The timers, and the quorum check |
//! | `leader/heartbeats.rs` | Heartbeats and their responses |
//! | `leader/reservations.rs` | The limit on the bytes of unapplied proposals |
//! | `leader/scan.rs` | The search for configuration changes in the log after a restart |
//!
//! These extensions of Raft appear in this file:
//!
//! - A **witness** is a voter that stores only entry headers. All other voters are voters **with data**.
//! - Each group has a **preferred leader**: the voter that should lead, so that the leaders of all groups spread evenly over the nodes
//!   (`raft/extensions/placement.rs`).
//! - A **quorum recovery** lets an operator shrink a group that has lost its quorum to the members that remain, which are the
//!   **survivors** (`raft/extensions/recovery.rs`).

mod heartbeats;
mod reservations;
mod scan;
mod tick;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use litemap::LiteMap;

use super::extensions::doubt::PeerDoubt;
use super::extensions::joining::JoinRound;
use super::progress::{Progress, Wanted};
use super::read_index::ReadRounds;
use super::{Group, OnRemoval, Role};
use crate::block::EntryKind;
use crate::small_queue::SmallQueue;
use crate::types::{Index, NodeId};

/// The interval between two samples of the log's last index (`Leader::recent_last_indexes`). Appends to witnesses wait for a slow voter
/// with data for between one and two intervals.
///
/// A witness stores no payload, so it cannot pass an entry on. The leader therefore sends each entry to the voters with data first.
pub(super) const LAST_INDEX_SAMPLE_TICKS: u64 = 2;

/// The volatile state of a leader (Raft Figure 2). Each election starts with a new one.
#[derive(Debug)]
pub struct Leader {
    /// The replication progress of every other member, including learners and witnesses.
    pub(super) peers: LiteMap<NodeId, Progress>,
    /// The heartbeat rounds, and the reads that wait for them.
    pub(super) reads: ReadRounds,
    /// Ticks since the election.
    pub(super) ticks: u64,
    /// The incarnations that peers have reported, but that the membership does not record yet. An incarnation is the random id of a
    /// node's data directory, which reveals a wiped disk.
    pub(super) unrecorded_incarnations: LiteMap<NodeId, u64>,
    /// The peers that have responded [in doubt](super::extensions::doubt) in this term.
    pub(super) doubts: LiteMap<NodeId, PeerDoubt>,
    /// Two samples of the log's last index, the older one first. A sample is taken every [`LAST_INDEX_SAMPLE_TICKS`] ticks. Appends to
    /// witnesses stop waiting for a voter whose log has not reached the older sample.
    pub(super) recent_last_indexes: [Index; 2],
    /// The catch-up rounds of the nodes that have asked to become voters (thesis §4.2.1).
    pub(super) join_rounds: BTreeMap<NodeId, JoinRound>,
    /// An upper bound for the index of any unapplied configuration change in the log.
    pub(super) pending_conf_change: Index,
    /// The survivors of a quorum recovery, until all other members are removed.
    pub(super) survivors: Option<BTreeSet<NodeId>>,
    /// The target of the leadership transfer in progress.
    pub(super) transferee: Option<NodeId>,
    /// Equal to `transferee` if the target has requested the transfer itself, in order to spread the leaders over the nodes. Only the
    /// preferred leader and the node in `offered_to` may make that request.
    pub(super) requesting_transferee: Option<NodeId>,
    /// The voter that was offered the leadership, because this node leads too many groups. It accepts by requesting a transfer.
    pub(super) offered_to: Option<NodeId>,
    /// Whether the log has a change that removes or demotes this leader. The leader then appends nothing more. Otherwise:
    ///
    /// 1. The leader commits and applies the change, and steps down with further entries in its log.
    /// 2. The remaining voters do not know that the change is committed, so they still need the former leader's vote.
    /// 3. The former leader refuses its vote because its log is longer, and the group never elects a leader.
    ///
    /// The rule also applies if an earlier leader appended the change. This leader then appends only the empty entry of its term.
    pub(super) is_leaving: bool,
    /// Whether to send `TimeoutNow` after the next appends, because the transferee has the whole log.
    pub(super) timeout_now_due: bool,
    /// Whether a `TimeoutNow` was sent in this term, whatever its outcome.
    pub(super) timeout_now_sent: bool,
    /// The voter that was the first to acknowledge the last entry or heartbeat round. It is used to choose `spare`.
    pub(super) fastest_voter: Option<NodeId>,
    /// The follower that the current quorum does not need. Messages to it may therefore be delayed. See
    /// [`super::extensions::spare_follower`].
    pub(super) spare: Option<NodeId>,
    /// Ticks since heartbeats were last due.
    heartbeat_elapsed: u32,
    /// The log's last index when heartbeats were last due.
    last_at_heartbeat: Index,
    /// The number of consecutive rounds of heartbeats that were skipped, because the peers received appends instead.
    skipped_heartbeats: u32,
    /// The unapplied proposals. Each element has the last index and the size of a run of proposals that are applied together. The total
    /// size is limited, so a proposal is added in two steps. `reserve_bytes` checks and counts its size before it is appended.
    /// `assign_reservation` records the proposal here afterwards, when its index is known.
    reservations: SmallQueue<(Index, usize)>,
    /// The total size of the unapplied proposals.
    reserved_bytes: usize,
    /// The size of the last reservation, until [`Self::assign_reservation`] gives it the index of its entry.
    unassigned_bytes: usize,
}

impl Leader {
    /// Schedules an append for each of these peers. It is sent only if the peer lacks entries.
    pub(super) fn schedule_entries(&mut self, peers: &BTreeSet<NodeId>) {
        for id in peers {
            if let Some(peer) = self.peers.get_mut(id) {
                peer.schedule(Wanted::Entries);
            }
        }
    }

    /// Frees the memory of empty queues.
    pub(super) fn shrink_queues(&mut self) {
        self.reservations.shrink_to_fit();
        self.reads.shrink_queues();
        for (_, peer) in &mut self.peers {
            peer.shrink_queues();
        }
    }

    /// Schedules an append for every peer. With `Wanted::Append`, even a peer that has all entries is sent one.
    pub(super) fn schedule_for_all(&mut self, wanted: Wanted) {
        for (_, peer) in &mut self.peers {
            peer.schedule(wanted);
        }
    }
}

impl Group {
    /// Becomes the leader after winning an election. The leader also draws a random number for its term, called the *term mark*.
    /// Replicas compare these numbers to detect logs that have diverged ([`super::extensions::lineage`]).
    pub(super) fn become_leader(&mut self) {
        self.start_leading();
        self.create_term_mark();
    }

    /// Initialises the leader's state, and appends an empty entry.
    ///
    /// A leader commits entries of earlier terms only by committing one of its own term (Raft §5.4.2). The empty entry does that
    /// without waiting for a client (Raft §8).
    pub(super) fn start_leading(&mut self) {
        let Role::Candidate(candidate) = &mut self.role else {
            unreachable!("only a candidate wins an election");
        };
        let doubts = std::mem::take(&mut candidate.doubts);
        assert_eq!(self.vote(), Some(self.node), "a leader has its own vote");
        let last = self.log.last();
        let mut peers = self.configuration.all();
        peers.remove(&self.node);
        let mut progress = LiteMap::with_capacity(peers.len());
        for id in peers {
            // The index of the configuration change that added the peer is unknown. That of the latest change is an upper bound.
            progress.insert(id, Progress::new(last).with_added_by(self.membership.index));
        }
        let mut leader = Leader {
            peers: progress,
            reads: ReadRounds::default(),
            ticks: 0,
            unrecorded_incarnations: LiteMap::new(),
            doubts: LiteMap::new(),
            recent_last_indexes: [Index::ZERO; 2],
            join_rounds: BTreeMap::new(),
            // Any entry may be a configuration change, so the next change waits until the whole log is applied. It also waits for the
            // empty entry of this term: until that entry commits, another node could be elected and commit an earlier leader's change.
            pending_conf_change: last.next(),
            survivors: None,
            transferee: None,
            requesting_transferee: None,
            offered_to: None,
            is_leaving: false,
            timeout_now_due: false,
            timeout_now_sent: false,
            fastest_voter: None,
            spare: None,
            heartbeat_elapsed: 0,
            last_at_heartbeat: last,
            skipped_heartbeats: 0,
            reservations: SmallQueue::default(),
            reserved_bytes: 0,
            unassigned_bytes: 0,
        };
        leader.schedule_for_all(Wanted::Append);
        let term = self.hard_state.term;
        self.log.stage(term, EntryKind::Noop, Bytes::new());
        self.role = Role::Leader(Box::new(leader));
        self.update_is_leaving();
        self.name_first_barriers(&doubts);
        self.election.campaigns_first = false; // the preferred leader of a new group campaigns at once, but only until it has led
        // A replica that has transferred the leadership away does not ask for it back. Winning an election lifts that restriction.
        self.clear_transfer_record();
        self.reset_election_timer();
        self.set_leader(Some(self.node));
    }

    /// Sets `is_leaving` if an unapplied configuration change removes this leader's vote, and the setting `on_removal` makes such a
    /// leader step down. A change takes effect when it is applied, and is *pending* until then.
    fn update_is_leaving(&mut self) {
        let pending = self.pending_configuration();
        let loses_vote = pending.is_some_and(|(_, next)| !next.votes(self.node));
        if let Role::Leader(leader) = &mut self.role {
            leader.is_leaving = loses_vote && self.limits.on_removal == OnRemoval::StepDown;
        }
    }
}
