//! Linearizable reads without a log entry (thesis §6.4), and with a lease (thesis §6.4.1).
//!
//! A leader that answers a read must still be the leader when the read began. It notes its commit
//! index, sends a round of heartbeats, and answers when a quorum has echoed that round or a later
//! one. Reads that come while a round is open need a later one, which may begin at once (`overlap.rs`).
//! Rounds are numbered through a leadership and no number is used twice, so an answer held up by a
//! pause proves nothing new.
//!
//! A follower that asks for its own clients has said with its question that it knew no newer term then, which was after
//! its reads began. Where leader and follower are a quorum together, as in a group of three, nobody else has to be asked:
//! the leader answers at once.
//!
//! With [`ReadMode::Lease`] the last round that a quorum echoed is a lease: whoever echoed votes for
//! nobody else before it has counted `election_ticks` ticks, which take at least that many periods less
//! one. The leader measures from when it *sent* that round, by [`Input::Time`] and not in ticks: 1. its
//! process stands still for some seconds, which is one tick; 2. another leader is elected and commits;
//! 3. counted in ticks, the lease would still hold. It ends `drift_ticks` early. Stated bound: while one
//! node's clock shows `election_ticks - 1` periods, no other node's shows less than
//! `election_ticks - drift_ticks`.
//!
//! The core only confirms an index, and its callers do the rest:
//! - The shard repeats a follower's unanswered request under a new number, after a leader change or a timeout
//!   (`shard/requests.rs`).
//! - The state that serves the read must have applied the confirmed index. A replica that was removed meanwhile therefore
//!   returns an error, and not an empty result. A replica that awaits a snapshot serves no reads.
//!
//! [`Input::Time`]: super::effects::Input::Time

pub(crate) mod overlap;

use std::collections::VecDeque;

use litemap::LiteMap;

use self::overlap::Overlap;
use super::effects::{ReadOutcome, Refusal};
use super::quorum::joint_index;
use super::rpc::Rpc;
use super::{Group, Role};
use crate::small_queue::SmallQueue;
use crate::types::{Index, Moment, NodeId, Term};

/// How a leader makes sure that it still is one before it serves a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadMode {
    /// By a round of heartbeats: safe with any clocks.
    #[default]
    Index,
    /// By a lease: no round, but wrong answers if a clock runs slower than stated. Needs
    /// `check_quorum`. Evidence of a leader's death does not shorten an election in this mode, and
    /// a restarted replica votes for nobody for one election timeout.
    Lease {
        /// Ticks by which the lease ends early; at least one.
        drift_ticks: u32,
    },
}

/// Who asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reader {
    /// The asking node; ourselves for a local client.
    pub from: NodeId,
    /// Its number for the read.
    pub request: u64,
}

/// The rounds of heartbeats of a leadership, and the reads that wait for them.
#[derive(Debug, Default)]
pub struct ReadRounds {
    /// The last round sent.
    sent: u64,
    /// The last round that was sent before the group last had work.
    before_work: u64,
    /// When the last rounds were sent.
    sent_at: VecDeque<(u64, Moment)>,
    /// The newest round that each peer echoed.
    echoed: LiteMap<NodeId, u64>,
    /// Oldest first.
    open: SmallQueue<OpenRound>,
    overlap: Overlap,
    waiting: Vec<Reader>,
}

#[derive(Debug)]
struct OpenRound {
    /// This round or a later one must be echoed.
    round: u64,
    began: Moment,
    index: Index,
    readers: Vec<Reader>,
}

impl ReadRounds {
    /// One more read, for the next round.
    pub fn push(&mut self, reader: Reader) {
        self.waiting.push(reader);
    }

    /// The number of the heartbeats sent now.
    pub fn next_round(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Notes for a lease when the last round was sent; forgets rounds older than `keep_ticks`.
    pub fn note_time(&mut self, now: Moment, keep_ticks: u32) {
        let is_old = |sent: &(u64, Moment)| sent.1.after(keep_ticks) <= now;
        while self.sent_at.front().is_some_and(is_old) {
            self.sent_at.pop_front();
        }
        self.sent_at.push_back((self.sent, now));
    }

    /// Waits for the next round if reads wait and none is waited for. `commit` is the leader's
    /// commit index, with an entry of its own term committed (thesis §6.4 step 1). True: send it.
    pub fn start(&mut self, commit: Index) -> bool {
        !self.is_open() && self.start_at(commit, Moment::UNKNOWN)
    }

    /// The same beside open rounds, if the link is slow.
    fn start_at(&mut self, commit: Index, began: Moment) -> bool {
        if self.waiting.is_empty() || !self.overlap.admits(self.open.len()) {
            return false;
        }
        self.open.push_back(OpenRound {
            began,
            round: self.sent + 1,
            index: commit,
            readers: std::mem::take(&mut self.waiting),
        });
        true
    }

    /// A peer echoed `round`; one that was never sent proves nothing.
    pub fn on_echo(&mut self, from: NodeId, round: u64) {
        if round <= self.sent {
            let newest = self.echoed.entry(from).or_default();
            *newest = round.max(*newest);
        }
    }

    /// Whether reads wait for an echo.
    pub(super) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Whether an echo of this round counts for the waiting reads.
    pub(super) fn awaits(&self, round: u64) -> bool {
        self.open.front().is_some_and(|open| open.round <= round)
    }

    /// The peer has to echo anew before the group rests.
    pub(super) fn forget_echo(&mut self, id: NodeId) {
        self.echoed.remove(&id);
    }

    pub(super) fn shrink_queues(&mut self) {
        self.open.shrink_to_fit();
    }

    /// The group has work.
    pub(super) fn on_work(&mut self) {
        self.before_work = self.sent;
    }

    /// Whether no read waits, and a peer has echoed a round from after the last work, if one was sent. The last round
    /// is not needed: where a round trip takes longer than a heartbeat period, its echo is never there in time.
    pub(super) fn is_settled_with(&self, id: NodeId) -> bool {
        let needed = self.sent.min(self.before_work + 1);
        !self.is_open() && self.echoed.get(&id).is_some_and(|&round| round >= needed)
    }

    /// The newest round that this node has echoed; of the leader itself, the last one sent.
    fn echoed_by(&self, id: NodeId, leader: NodeId) -> Index {
        let echoed = self.echoed.get(&id).copied().unwrap_or(0);
        Index(if id == leader { self.sent } else { echoed })
    }

    /// The oldest round's readers and index once a quorum has echoed `confirmed`.
    fn take_confirmed(&mut self, confirmed: u64, now: Moment) -> Option<(Vec<Reader>, Index)> {
        self.open.front().filter(|open| open.round <= confirmed)?;
        let open = self.open.pop_front()?;
        self.overlap.on_round_trip(open.began, now);
        Some((open.readers, open.index))
    }

    /// All readers, unanswered: the leader is none any more.
    pub fn take_all(&mut self) -> Vec<Reader> {
        let rounds = std::mem::take(&mut self.open).into_iter();
        let mut readers: Vec<Reader> = rounds.flat_map(|open| open.readers).collect();
        readers.append(&mut self.waiting);
        readers
    }
}

impl Group {
    /// A client here reads.
    pub(super) fn on_read(&mut self, request: u64) {
        if matches!(self.role, Role::Leader(_)) {
            let from = self.node;
            self.read_at_leader(Reader { from, request });
            return;
        }
        let may_ask = !self.election.is_leader_down && !self.awaits_barrier();
        if let Some(leader) = self.leader.filter(|_| may_ask) {
            self.send(leader, Rpc::ReadIndex { request });
        } else {
            let index = Err(Refusal::NoLeader);
            self.effects().reads.push(ReadOutcome { request, index });
        }
    }

    /// A peer's client reads. `term` is the peer's.
    pub(super) fn on_forwarded_read(&mut self, from: NodeId, request: u64, term: Term) {
        let reader = Reader { from, request };
        if matches!(self.role, Role::Leader(_)) {
            let is_answered = self.hard_state.term == term
                && self.are_quorum_with(from)
                && self.has_committed_in_term();
            if is_answered {
                self.answer_read(reader, Ok(self.log.commit()));
            } else {
                self.read_at_leader(reader);
            }
        } else {
            let index = None;
            self.send(from, Rpc::ReadIndexResponse { request, index });
        }
    }

    /// A replica repeats the question for its barrier at each heartbeat, even while its leader has no quorum.
    pub(super) fn has_waiting(&self, reader: Reader) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.reads.waiting.contains(&reader))
    }

    /// Whether no quorum is without both this replica and another one.
    fn are_quorum_with(&self, other: NodeId) -> bool {
        let speaks = |id| Index(u64::from(id == self.node || id == other));
        joint_index(self.configuration.halves(), speaks) == Some(Index(1))
    }

    pub(super) fn read_at_leader(&mut self, reader: Reader) {
        if self.has_lease() && self.has_committed_in_term() {
            self.answer_read(reader, Ok(self.log.commit()));
        } else if let Role::Leader(leader) = &mut self.role {
            leader.reads.push(reader);
            self.advance_reads();
        }
    }

    /// Whether nobody else can have been elected yet, by the clocks' stated bound.
    fn has_lease(&self) -> bool {
        let (Role::Leader(leader), ReadMode::Lease { drift_ticks }) =
            (&self.role, self.limits.reads)
        else {
            return false;
        };
        if leader.timeout_now_sent {
            return false; // somebody may campaign whatever the others promised us
        }
        let confirmed = self.confirmed_round();
        let sent_at = leader.reads.sent_at.iter().find(|sent| sent.0 == confirmed);
        let length = self.limits.election_ticks.saturating_sub(drift_ticks);
        self.driver.now != Moment::UNKNOWN
            && sent_at.is_some_and(|sent| self.driver.now < sent.1.after(length))
    }

    /// The newest round that a quorum has echoed.
    fn confirmed_round(&self) -> u64 {
        let Role::Leader(leader) = &self.role else {
            return 0;
        };
        let echoed = |id| leader.reads.echoed_by(id, self.node);
        joint_index(self.configuration.halves(), echoed).map_or(0, |round| round.0)
    }

    /// Starts a round for waiting reads, and answers a round that a quorum has echoed.
    pub(super) fn advance_reads(&mut self) {
        // The commit index of a new leader may lag behind what earlier leaders committed.
        if !self.has_committed_in_term() {
            return;
        }
        loop {
            let commit = self.log.commit();
            let Role::Leader(leader) = &mut self.role else {
                return;
            };
            if leader.reads.start_at(commit, self.driver.now) {
                self.send_heartbeats();
            } else if !leader.reads.is_open() {
                return; // nobody waits
            }
            let confirmed = self.confirmed_round();
            let Role::Leader(leader) = &mut self.role else {
                return;
            };
            let Some((readers, index)) = leader.reads.take_confirmed(confirmed, self.driver.now)
            else {
                return;
            };
            for reader in readers {
                self.answer_read(reader, Ok(index));
            }
        }
    }

    /// Tells a reader its index, here or over there.
    pub(super) fn answer_read(&mut self, reader: Reader, index: Result<Index, Refusal>) {
        let Reader { from, request } = reader;
        if from == self.node {
            self.effects().reads.push(ReadOutcome { request, index });
        } else {
            let index = index.ok();
            if let Some(index) = index {
                self.await_commit(from, index);
            }
            self.send(from, Rpc::ReadIndexResponse { request, index });
        }
    }
}
