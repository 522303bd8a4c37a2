//! The interface between the Raft core and its driver: [`Input`] goes in, and [`Effects`] come out.
//!
//! The **core** ([`super::Group`]) implements Raft for one replica, and performs no I/O. The **driver** is the code that calls the
//! core. It writes to the log, sends messages and runs the state machine. It reports each completion as a further input.
//!
//! "Raft §" cites the Raft paper, and "thesis §" cites Ongaro's dissertation.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::conf_change::ConfChange;
use super::extensions::joining::DesiredMembership;
use super::membership::Membership;
use super::message::{Envelope, JoinRefusal};
use crate::block::Block;
use crate::traits::{GroupWrite, LogError, PeerAddress};
use crate::types::{Index, Moment, NodeId, Term};

/// The metadata of a snapshot (Raft §7). The snapshot's data, the state machine's state after one log entry, is not included.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The index of the last entry that the snapshot covers.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The membership after that entry.
    pub membership: Box<Membership>,
}

/// The storage from which the core reads entries and snapshots.
pub trait Source {
    /// Returns stored entries from `first` up to at most `last`, inclusive. A block is a run of consecutive entries. The total size
    /// is at most `max_bytes`, except that the first block is returned whatever its size.
    ///
    /// An empty result means that a read is in progress. The driver calls [`super::Group::take_effects`] again when it completes.
    fn blocks(
        &mut self,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError>;

    /// Returns the newest snapshot, if its index is at least `from`. Otherwise the result is `None`, and the driver must create such
    /// a snapshot for a later call.
    fn snapshot(&mut self, from: Index) -> Option<Snapshot>;
}

/// A function that reads blocks is a source without snapshots.
impl<F: FnMut(Index, Index, usize) -> Result<Vec<Block>, LogError>> Source for F {
    fn blocks(
        &mut self,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError> {
        self(first, last, max_bytes)
    }

    fn snapshot(&mut self, _from: Index) -> Option<Snapshot> {
        None
    }
}

/// The outcome of a snapshot transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotOutcome {
    /// The peer has received the whole snapshot.
    Sent,
    /// The transfer has failed, and the peer has no usable part of the snapshot.
    Failed,
}

/// An event that advances a replica. See [`super::Group::step`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// One tick of the logical clock has passed.
    Tick,
    /// A reading of the monotonic clock, for read leases. Ticks do not suffice, because they stop while the process is paused.
    ///
    /// The driver first receives requests, then reads the clock, and then passes the reading followed by those requests.
    /// A reading from before their arrival could make an expired lease look valid.
    Time(Moment),
    /// A message from a peer. Only its encoding has been validated.
    Message(Envelope),
    /// A local client proposes a command. The result is a [`ProposalOutcome`].
    Propose {
        /// The caller's request number, which must increase.
        request: u64,
        /// The command.
        payload: Bytes,
    },
    /// A local client proposes a configuration change. The result is a [`ProposalOutcome`].
    ///
    /// If the leader rejects the change, it appends a no-op in its place. The outcome is then still `Appended`, so only the
    /// applied entry shows whether the change was accepted.
    ProposeConfChange {
        /// The caller's request number, which must increase.
        request: u64,
        /// The proposed change.
        change: Box<ConfChange>,
    },
    /// A local client requests a linearizable read. The result is a [`ReadOutcome`].
    Read {
        /// The caller's request number, which must increase.
        request: u64,
    },
    /// The write with this number ([`Effects::write`]), and all before it, are on stable storage.
    Durable(u64),
    /// The driver has reached the configuration change at this index among the entries to apply. The change now takes effect.
    ConfChange(Index, Box<ConfChange>),
    /// The state machine has applied all entries up to this index, or has restored a snapshot with this index.
    Applied(Index),
    /// The log may discard the entries up to this index, or up to the applied index if that is lower.
    Compact(Index),
    /// Sets the membership that this replica wants. With `Some`, the replica asks to join or to leave the group, and repeats that
    /// request until it succeeds. `None` cancels the request.
    Wish(Option<DesiredMembership>),
    /// Starts the replica from another group's snapshot. It must be the first input of a new group.
    Import(Snapshot),
    /// Transfers the leadership to this voter (thesis §3.10).
    TransferLeadership(NodeId),
    /// Asks the leader for a leadership transfer to this replica, if it is the group's preferred leader. Each group prefers one
    /// voter, so that the leaders spread evenly over the nodes (`raft/extensions/placement.rs`).
    WantLeadership,
    /// Forces a group that has lost its quorum to shrink to these members. See `raft/extensions/recovery.rs`.
    Recover(BTreeSet<NodeId>),
    /// The transport has dropped an append (`AppendEntries`) to this peer. The index is the append's `prev_index`.
    Unsent(NodeId, Index),
    /// The snapshot with this index is damaged, and could not be restored.
    SnapshotLost(Index),
    /// The state machine has lost its data for this group. The value says from where the data is rebuilt:
    ///
    /// - `Some`: from this local snapshot. A snapshot with index zero stands for the empty state.
    /// - `None`: from a snapshot that a peer must send.
    StateLost(Option<Snapshot>),
    /// The state machine cannot apply the next entry, for example because a newer version of the program wrote it.
    Halt,
    /// The stored entry at this index can no longer be read.
    Unreadable(Index),
    /// A snapshot transfer to this peer has ended.
    SnapshotSent(NodeId, SnapshotOutcome),
    /// This peer's node is down, so messages in flight to it are lost.
    ///
    /// A follower of that peer still names it as the leader, but stops forwarding requests to it. Unless reads use leases, that follower
    /// also shortens its election timeout.
    PeerDown(NodeId),
    /// The node has found that it runs on an older copy of its data, which puts the replica into doubt.
    RolledBack,
    /// An operator ends the replica's doubt, although these nodes are absent.
    ContinueWithout(BTreeSet<NodeId>),
}

/// The immediate result of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The leader has appended the proposal. The proposal has succeeded once the entry that is applied at `index` has `term`.
    Appended {
        /// The caller's request number.
        request: u64,
        /// The index of the entry.
        index: Index,
        /// The term of the entry.
        term: Term,
    },
    /// The proposal was not appended, so a retry cannot apply it twice.
    Refused {
        /// The caller's request number.
        request: u64,
        /// The reason for the refusal.
        reason: Refusal,
    },
}

/// The reason why a proposal or a read was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No leader is available. Retry when there is one.
    #[error("the group has no leader at the moment")]
    NoLeader,
    /// The group's unapplied proposals have reached their limit, or the node's log is overloaded. Retry later.
    #[error("the group is busy")]
    Busy,
    /// A leadership transfer is in progress, or the leader is leaving the group. Retry later.
    #[error("leadership is being handed over")]
    Transferring,
    /// The proposal exceeds `Limits::proposal_bytes`. A retry cannot succeed.
    #[error("the proposal is too large")]
    TooLarge,
    /// The log of the leader's node has no free space.
    #[error("the leader's disk is full")]
    DiskFull,
}

/// The result of a read request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadOutcome {
    /// The caller's request number. The result also holds for all pending reads with lower numbers.
    pub request: u64,
    /// The index that must be applied before the read is served. After an error, the caller should retry.
    pub index: Result<Index, Refusal>,
}

/// The work that the core asks of its driver. The driver handles the fields in the order in which they are declared.
#[must_use = "dropped effects are lost writes and lost messages"]
#[derive(Debug, Default)]
pub struct Effects {
    /// A write and its number. The driver stores the write atomically, and then reports the number with [`Input::Durable`].
    /// An empty write stores nothing, and is reported once all earlier writes are durable.
    pub write: Option<(u64, GroupWrite)>,
    /// Messages to send at once, without waiting for `write`. They promise nothing about this replica's disk.
    ///
    /// A [`super::message::Message::InstallSnapshot`] travels with the snapshot's file, and [`Input::SnapshotSent`] reports the
    /// outcome. A snapshot for a witness (a voter that stores no data) has no file and needs no report.
    pub send: Vec<Envelope>,
    /// Messages to send when `write` and all earlier writes are durable.
    /// Votes and acknowledgements must survive a crash (thesis §3.8).
    pub send_when_durable: Vec<Envelope>,
    /// A snapshot to restore into the state machine when `write` and all earlier writes are durable.
    /// The driver reports the outcome with [`Input::Applied`] or [`Input::SnapshotLost`].
    pub install: Option<Snapshot>,
    /// Committed entries to apply, in index order. Each is returned once, except after [`Input::StateLost`] or a restart.
    /// The driver passes each configuration change among them back as [`Input::ConfChange`].
    pub apply: Vec<Block>,
    /// The results of proposals.
    pub proposals: Vec<ProposalOutcome>,
    /// The results of read requests.
    pub reads: Vec<ReadOutcome>,
    /// The current term and leader, if either has changed.
    pub leader: Option<(Term, Option<NodeId>)>,
    /// Newly learned addresses of nodes that the replica must reach, although its membership may not list them.
    pub learned: Vec<(NodeId, PeerAddress)>,
    /// The index of an entry that can no longer be read from the log. If the entry is already applied, a new local snapshot lets the
    /// log discard it. Otherwise a peer must send a snapshot.
    pub unreadable: Option<Index>,
    /// The voters for which a replica in doubt has waited too long. It reports them once in each election timeout.
    pub awaited: Vec<NodeId>,
    /// The reason why the group has refused this node's request to join.
    pub join_refused: Option<JoinRefusal>,
    /// Set if the group exists with other initial members than this blank replica's, and lists this node. The value is that group's
    /// membership. The driver replaces the replica with a joining one.
    pub joins: Option<Box<Membership>>,
    /// Set if this replica has left the group or was removed from it. The value is the membership that excludes the replica.
    /// The driver deletes the replica, and keeps only its term, its vote and this membership.
    pub left: Option<Box<Membership>>,
}

impl Effects {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.write.is_none()
            && self.send.is_empty()
            && self.send_when_durable.is_empty()
            && self.install.is_none()
            && self.apply.is_empty()
            && self.proposals.is_empty()
            && self.reads.is_empty()
            && self.leader.is_none()
            && self.learned.is_empty()
            && self.unreadable.is_none()
            && self.awaited.is_empty()
            && self.join_refused.is_none()
            && self.joins.is_none()
            && self.left.is_none()
    }
}
