//! Linearizable reads without a log entry (thesis §6.4).
//!
//! A leader may have been deposed without knowing it, so it cannot simply read its own state. It proceeds in these steps:
//!
//! 1. It waits until an entry of its term is committed. Its commit index then covers all earlier commits.
//! 2. It records that commit index as the **read index**.
//! 3. It sends a numbered **round** of heartbeats, and each response **echoes** that number.
//! 4. It waits until a quorum has echoed that round or a later one. The echoes prove that it still led when the read began.
//! 5. It serves the read once the read index is applied.
//!
//! A read that arrives during a round must wait for a later round. A leader never reuses a round number, so a delayed echo cannot
//! confirm a later read.
//!
//! The echoes have a second use. An idle group may **quiesce** (pause its heartbeats), but only after its peers have echoed a recent
//! round.
//!
//! # Follower reads
//!
//! A follower requests the read index from the leader. A request in the leader's term proves the same as an echo: the follower knew no
//! newer term after the read had begun. No round is therefore needed if that follower and the leader are a quorum, as in a group of three.
//!
//! # Leases
//!
//! With [`ReadMode::Lease`], a follower that echoes a round also promises not to vote for an election timeout (thesis §6.4.1).
//! Once a quorum has echoed, the leader serves reads without further rounds. This lease starts when the leader *sent* the round.
//! It lasts for `election_ticks - drift_ticks`, to allow for clock drift.
//!
//! The leader measures its lease with a monotonic clock ([`Input::Time`]), and not by counting ticks. Otherwise:
//!
//! 1. Its process pauses for several seconds, which count as one tick.
//! 2. Another leader is elected, and commits an entry.
//! 3. The lease still appears valid, and the former leader serves a stale read.
//!
//! The Raft core only confirms an index. Its caller retries unanswered requests, and serves each read only from a state that has
//! applied that index (`shard/requests/reads.rs`).
//!
//! [`Input::Time`]: super::effects::Input::Time

pub(crate) mod overlap;

use std::collections::VecDeque;

use litemap::LiteMap;

use self::overlap::Overlap;
use super::effects::{ReadOutcome, Refusal};
use super::message::Message;
use super::quorum::joint_index;
use super::{Group, Role};
use crate::small_queue::SmallQueue;
use crate::types::{Index, Moment, NodeId, Term};

/// The way in which a leader confirms its leadership before it serves a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadMode {
    /// A round of heartbeats confirms it (thesis §6.4). This makes no assumption about clocks.
    #[default]
    Index,
    /// A lease confirms it without a round (thesis §6.4.1). Reads can be stale if clocks drift more than `drift_ticks` allows.
    ///
    /// The lease lasts `election_ticks - drift_ticks` ticks on the leader's clock. A follower's promise not to vote lasts at least
    /// `election_ticks - 1` ticks on that follower's clock. The lease must end first. With 10 election ticks and 2 drift ticks, the
    /// leader's clock must thus advance by at least 8 ticks while a follower's clock advances by 9.
    ///
    /// This mode needs `check_quorum`. Keeping the promises also slows down elections in two cases:
    /// - A report that the leader's node is down does not shorten the election timeout.
    /// - A restarted replica grants no vote for one election timeout.
    Lease {
        /// The ticks by which the lease ends early. It must be at least 1.
        drift_ticks: u32,
    },
}

/// A read request that waits at the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reader {
    /// The requesting node, which is the leader itself for a local client.
    pub from: NodeId,
    /// That node's request number.
    pub request: u64,
}

/// A leader's heartbeat rounds, and the reads that wait for them.
#[derive(Debug, Default)]
pub struct ReadRounds {
    /// The number of the last round that was sent. Rounds count from 1, so round 0 means "none".
    sent: u64,
    /// The value of `sent` when the group was last active. The group may quiesce once its peers have echoed a later round.
    last_round_before_activity: u64,
    /// The number and the send time of each recent round, for leases.
    sent_at: VecDeque<(u64, Moment)>,
    /// The newest round that each peer echoed.
    echoed: LiteMap<NodeId, u64>,
    /// The *open* rounds, oldest first: those that have reads, and that a quorum has not echoed yet.
    open: SmallQueue<OpenRound>,
    /// Decides whether a round may start while others are open. That is allowed only on a slow link.
    overlap: Overlap,
    /// The *queued* reads, which wait for the next round to open.
    waiting: Vec<Reader>,
}

/// A round that a quorum has not echoed yet, with its reads.
#[derive(Debug)]
struct OpenRound {
    /// This round or a later one must be echoed.
    round: u64,
    started_at: Moment,
    /// The read index of these reads.
    index: Index,
    readers: Vec<Reader>,
}

impl ReadRounds {
    /// Queues a read for the next round.
    pub fn push(&mut self, reader: Reader) {
        self.waiting.push(reader);
    }

    /// Returns the number for a new round of heartbeats.
    pub fn next_round(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Records the send time of the last round for the lease, and drops the records older than `keep_ticks`.
    pub fn note_time(&mut self, now: Moment, keep_ticks: u32) {
        let is_old = |(_, sent_at): &(u64, Moment)| sent_at.after(keep_ticks) <= now;
        while self.sent_at.front().is_some_and(is_old) {
            self.sent_at.pop_front();
        }
        self.sent_at.push_back((self.sent, now));
    }

    /// Opens a round for the queued reads, unless a round is already open. Returns whether the caller must now send heartbeats.
    ///
    /// `commit` becomes the read index. It must cover an entry of the leader's term (thesis §6.4, step 1). The round's start time is
    /// not recorded.
    pub fn start(&mut self, commit: Index) -> bool {
        !self.has_open_round() && self.start_at(commit, Moment::UNKNOWN)
    }

    /// Like [`Self::start`], but on a slow link the new round may overlap open ones. `started_at` serves to measure the round trip.
    fn start_at(&mut self, commit: Index, started_at: Moment) -> bool {
        if self.waiting.is_empty() || !self.overlap.admits(self.open.len()) {
            return false;
        }
        self.open.push_back(OpenRound {
            started_at,
            round: self.sent + 1,
            index: commit,
            readers: std::mem::take(&mut self.waiting),
        });
        true
    }

    /// Records a peer's echo of `round`. An echo of a round that was never sent is ignored.
    pub(crate) fn on_heartbeat_response(&mut self, from: NodeId, round: u64) {
        if round <= self.sent {
            let newest = self.echoed.entry(from).or_default();
            *newest = round.max(*newest);
        }
    }

    /// Whether any round with reads still lacks the echoes of a quorum.
    pub(super) fn has_open_round(&self) -> bool {
        !self.open.is_empty()
    }

    /// Whether an echo of `round` counts for the oldest open round.
    pub(super) fn counts_for_oldest_round(&self, round: u64) -> bool {
        self.open.front().is_some_and(|open| open.round <= round)
    }

    /// Discards a peer's echo, so that the group quiesces only after a new one.
    pub(super) fn forget_heartbeat_response(&mut self, id: NodeId) {
        self.echoed.remove(&id);
    }

    pub(super) fn shrink_queues(&mut self) {
        self.open.shrink_to_fit();
    }

    /// Records activity in the group, which postpones its quiescence.
    pub(super) fn on_activity(&mut self) {
        self.last_round_before_activity = self.sent;
    }

    /// Whether the group may quiesce as far as this peer is concerned. Both of these conditions must hold:
    ///
    /// - No round is open.
    /// - The peer has echoed any round that was sent after the latest activity. If none was sent since, it has echoed the newest round.
    ///
    /// Always requiring the newest round would prevent quiescence on a slow link, where the next round starts before each echo arrives.
    pub(super) fn has_heartbeat_response_after_activity(&self, id: NodeId) -> bool {
        let first_round_after_activity = self.last_round_before_activity + 1;
        let needed = self.sent.min(first_round_after_activity);
        !self.has_open_round() && self.echoed.get(&id).is_some_and(|&round| round >= needed)
    }

    /// Returns the newest round that `id` has echoed. The leader counts as having echoed every round that it sent.
    ///
    /// The round is wrapped in an [`Index`], because that is the type that [`joint_index`] compares.
    fn echoed_by(&self, id: NodeId, leader: NodeId) -> Index {
        let echoed = self.echoed.get(&id).copied().unwrap_or(0);
        Index(if id == leader { self.sent } else { echoed })
    }

    /// Closes the oldest open round if a quorum has echoed it, and returns its readers and read index. `confirmed` is the newest
    /// round that a quorum has echoed.
    fn take_confirmed(&mut self, confirmed: u64, now: Moment) -> Option<(Vec<Reader>, Index)> {
        self.open.front().filter(|open| open.round <= confirmed)?;
        let open = self.open.pop_front()?;
        self.overlap.on_round_trip(open.started_at, now);
        Some((open.readers, open.index))
    }

    /// Removes and returns all pending reads, for a leader that steps down.
    pub fn take_all(&mut self) -> Vec<Reader> {
        let rounds = std::mem::take(&mut self.open).into_iter();
        let mut readers: Vec<Reader> = rounds.flat_map(|open| open.readers).collect();
        readers.append(&mut self.waiting);
        readers
    }
}

impl Group {
    /// Handles a local client's read. A follower requests the read index from its leader.
    pub(super) fn on_read(&mut self, request: u64) {
        if matches!(self.role, Role::Leader(_)) {
            self.read_at_leader(Reader {
                from: self.node,
                request,
            });
            return;
        }
        // The leader counts a follower's request towards a quorum, like an echo. A replica in doubt therefore sends none.
        let may_forward = !self.election.is_leader_down && self.doubt.is_none();
        if let Some(leader) = self.leader.filter(|_| may_forward) {
            self.send(leader, Message::ReadIndex { request });
        } else {
            let index = Err(Refusal::NoLeader);
            self.effects().reads.push(ReadOutcome { request, index });
        }
    }

    /// Handles a peer's request for a read index. `term` is the peer's term.
    ///
    /// A request in the leader's term counts as that peer's echo. The leader responds without a round if the two are a quorum and
    /// an entry of its term is committed. A replica that does not lead responds without an index.
    pub(super) fn on_forwarded_read(&mut self, from: NodeId, request: u64, term: Term) {
        let reader = Reader { from, request };
        if matches!(self.role, Role::Leader(_)) {
            let is_leadership_confirmed = self.hard_state.term == term
                && self.forms_quorum_with(from)
                && self.has_committed_in_term();
            if is_leadership_confirmed {
                self.respond_to_read(reader, Ok(self.log.commit()));
            } else {
                self.read_at_leader(reader);
            }
        } else {
            let index = None;
            self.send(from, Message::ReadIndexResponse { request, index });
        }
    }

    /// Whether this replica and `other` form a quorum.
    fn forms_quorum_with(&self, other: NodeId) -> bool {
        // Each of the two gets index 1, and all others 0. The quorum's index is then 1 exactly if the two are a quorum.
        let one_if_in_pair = |id| Index(u64::from(id == self.node || id == other));
        joint_index(self.configuration.halves(), one_if_in_pair) == Some(Index(1))
    }

    /// Confirms a read at once under a lease, or else queues it for a round.
    fn read_at_leader(&mut self, reader: Reader) {
        if self.has_lease() && self.has_committed_in_term() {
            self.respond_to_read(reader, Ok(self.log.commit()));
        } else if let Role::Leader(leader) = &mut self.role {
            leader.reads.push(reader);
            self.advance_reads();
        }
    }

    /// Whether the lease is valid: no other leader can have been elected yet, given the bound on clock drift.
    fn has_lease(&self) -> bool {
        let (Role::Leader(leader), ReadMode::Lease { drift_ticks }) =
            (&self.role, self.limits.reads)
        else {
            return false;
        };
        if leader.timeout_now_sent {
            return false; // a leadership transfer overrides the followers' promises not to vote
        }
        let confirmed = self.confirmed_round();
        // The lease starts at the send time of the confirmed round: `sent.0` is a round, and `sent.1` is its send time. No lease
        // exists if that record has been dropped, or if the caller has supplied no clock reading (`Moment::UNKNOWN`).
        let sent_at = leader.reads.sent_at.iter().find(|sent| sent.0 == confirmed);
        let lease_ticks = self.limits.election_ticks.saturating_sub(drift_ticks);
        self.driver.now != Moment::UNKNOWN
            && sent_at.is_some_and(|sent| self.driver.now < sent.1.after(lease_ticks))
    }

    /// Returns the newest round that a quorum has echoed, or 0 if there is none.
    fn confirmed_round(&self) -> u64 {
        let Role::Leader(leader) = &self.role else {
            return 0;
        };
        let echoed = |id| leader.reads.echoed_by(id, self.node);
        joint_index(self.configuration.halves(), echoed).map_or(0, |round| round.0)
    }

    /// Starts a round for the queued reads, and responds to the reads of all confirmed rounds.
    pub(super) fn advance_reads(&mut self) {
        // The commit index of a new leader may lag behind what earlier leaders committed.
        if !self.has_committed_in_term() {
            return;
        }
        // Each pass closes one confirmed round, which may allow the next pass to open one for the queued reads.
        loop {
            let commit = self.log.commit();
            let Role::Leader(leader) = &mut self.role else {
                return;
            };
            if leader.reads.start_at(commit, self.driver.now) {
                self.send_heartbeats();
            } else if !leader.reads.has_open_round() {
                return; // no read is pending
            }
            let confirmed = self.confirmed_round();
            let Role::Leader(leader) = &mut self.role else {
                return;
            };
            let Some((readers, index)) = leader.reads.take_confirmed(confirmed, self.driver.now)
            else {
                return; // the oldest open round still lacks echoes
            };
            for reader in readers {
                self.respond_to_read(reader, Ok(index));
            }
        }
    }

    /// Delivers a read index or a refusal: as an effect for a local client, and as a message for a peer.
    pub(super) fn respond_to_read(&mut self, reader: Reader, index: Result<Index, Refusal>) {
        let Reader { from, request } = reader;
        if from == self.node {
            self.effects().reads.push(ReadOutcome { request, index });
        } else {
            let index = index.ok();
            if let Some(index) = index {
                // The peer's client waits until the peer knows that `index` is committed, so the leader tells it without delay.
                self.record_waiting_client(from, index);
            }
            self.send(from, Message::ReadIndexResponse { request, index });
        }
    }
}
