//! The messages between the replicas of a group.
//!
//! [`Message`] begins with standard Raft: elections, replication, leadership transfers and forwarded requests. Its sections from
//! "Leader placement" on are this engine's additions (`extensions/`). Requests and responses are separate one-way messages.
//!
//! The properties by which queues and receivers sort messages are in `message/classes.rs`.

mod classes;

use std::sync::Arc;

use bytes::Bytes;

pub use self::classes::Scope;
pub(super) use self::classes::blocks_bytes;
use super::conf_change::ConfChange;
use super::effects::{Refusal, Snapshot};
use super::extensions::lineage::HistorySummary;
use super::membership::{Member, Membership};
use crate::block::Block;
use crate::types::{GroupId, Index, NodeId, Term};

/// A message with its group, sender, receiver and term (Raft §5.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The group of the sender and the receiver.
    pub group: GroupId,
    /// The sending node. The transport checks it against the connection.
    pub from: NodeId,
    /// The receiving node.
    pub to: NodeId,
    /// The sender's term. A pre-vote has the term of the planned election instead (thesis §9.6).
    pub term: Term,
    /// The sender's incarnation, which is the random id of its data directory. The receiving transport fills it in from the
    /// connection. It is 0 in an outgoing message, and if it is unknown.
    pub incarnation: u64,
    /// The request or response.
    pub message: Message,
}

impl Envelope {
    /// Builds a response to this message. A node uses this if it has no running replica of the group that could respond.
    pub(crate) fn reply(&self, message: Message, term: Term) -> Self {
        Self {
            group: self.group,
            from: self.to,
            to: self.from,
            term,
            incarnation: 0,
            message,
        }
    }

    pub(super) fn sender(&self) -> Sender {
        Sender {
            node: self.from,
            incarnation: self.incarnation,
            term: self.term,
            doubt: self.message.doubt(),
        }
    }
}

/// The fields of an [`Envelope`] that describe its origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sender {
    pub node: NodeId,
    pub incarnation: u64,
    pub term: Term,
    /// The doubt with which the message was marked.
    pub doubt: Option<DoubtMark>,
}

/// What a replica in doubt tells its leader or a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DoubtMark {
    /// The random number of the doubt, which a [`Message::Barrier`] repeats.
    pub nonce: u64,
    /// Whether the replica is a [newcomer](crate::description::Certainty::Newcomer).
    pub is_newcomer: bool,
}

/// A request or a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    // Elections
    /// Asks whether the receiver would vote for the sender. It changes no state (thesis §9.6).
    PreVote(VoteRequest),
    /// The response to [`Message::PreVote`].
    PreVoteResponse {
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// Asks for the receiver's vote (Raft §5.2).
    RequestVote(VoteRequest),
    /// The response to [`Message::RequestVote`]. A vote is durable before it is sent.
    RequestVoteResponse {
        /// Whether the sender has granted its vote.
        granted: bool,
        /// The `last_index` of the request. The candidate counts the vote only if its log still ends at that entry. Otherwise:
        ///
        /// 1. A candidate requests votes before its own write is durable, and a voter grants one.
        /// 2. The candidate crashes, and loses its term and the tail of its log.
        /// 3. It campaigns again in the same term, and the delayed vote elects the shorter log.
        last_index: Index,
        /// The term of that entry.
        last_term: Term,
    },
    /// Informs a former leader of the sender's newer term (Raft §5.1).
    StaleTerm,

    // Replication
    /// Appends entries after `prev_index` (Raft §5.3). An append without entries only tests whether the logs match, or carries a
    /// new commit index.
    AppendEntries {
        /// Index of the entry before the blocks.
        prev_index: Index,
        /// Term of that entry.
        prev_term: Term,
        /// The leader's commit index.
        commit: Index,
        /// The entries, contiguous from `prev_index + 1`. Each block is a run of entries of one term.
        blocks: Vec<Block>,
    },
    /// The response to [`Message::AppendEntries`]. Accepted entries are durable before it is sent.
    AppendEntriesResponse(AppendResponse),
    /// Prevents elections (Raft §5.2), carries the commit index, and confirms the leadership for reads (thesis §6.4).
    ///
    /// The paper uses an empty append instead. A heartbeat is smaller, so the transport can batch the heartbeats of many groups.
    Heartbeat {
        /// The leader's commit index, capped at the receiver's match index because a heartbeat has no consistency check.
        commit: Index,
        /// The number of this round of heartbeats, whose responses confirm reads (thesis §6.4). Zero means no round.
        read_round: u64,
    },
    /// The response to [`Message::Heartbeat`].
    HeartbeatResponse {
        /// The round of the heartbeat.
        read_round: u64,
    },
    /// Replaces entries that the leader has compacted with a snapshot (Raft §7).
    ///
    /// The message travels with the snapshot's file, and is delivered when that file is durable at the receiver. A witness (a voter
    /// that stores no data) receives the message without a file.
    InstallSnapshot {
        /// The snapshot's metadata.
        snapshot: Snapshot,
    },

    // Leadership transfer
    /// Makes the target of a leadership transfer campaign at once (thesis §3.10).
    TimeoutNow,
    /// Asks the leader for a leadership transfer.
    TransferLeadership {
        /// The voter that should lead.
        to: NodeId,
    },

    // Requests that a follower forwards
    /// A follower forwards a configuration change.
    ProposeConfChange {
        /// The sender's request number.
        request: u64,
        /// The proposed change.
        change: Box<ConfChange>,
    },
    /// A follower forwards proposals of its clients to the leader.
    Propose {
        /// The request number of the first payload. The following payloads have consecutive numbers.
        first_request: u64,
        /// The proposed commands.
        payloads: Vec<Bytes>,
    },
    /// The response to forwarded proposals: their position in the leader's log, or their refusal.
    ProposeResponse {
        /// The request number of the first proposal.
        first_request: u64,
        /// The number of consecutive proposals that this response covers.
        count: u32,
        /// The index of the first proposal's entry, or the reason why all were refused. The entries have the envelope's term.
        outcome: Result<Index, Refusal>,
    },
    /// A follower asks the leader for a read index (thesis §6.4).
    ReadIndex {
        /// The sender's request number.
        request: u64,
    },
    /// The response to [`Message::ReadIndex`].
    ReadIndexResponse {
        /// The number of the request.
        request: u64,
        /// The index that must be applied before the read is served. `None` means that the sender does not lead.
        index: Option<Index>,
    },

    // Leader placement (`extensions/placement.rs`)
    /// Asks the leader for a transfer to the sender, which is the group's preferred leader or has received an offer.
    LeadershipRequest,
    /// Offers a transfer to a voter, because the leader's node leads too many groups.
    LeadershipOffer,
    /// Tells the leader that the sender's node, which has handed over its leaderships, is willing to lead again.
    WillingToLead,

    // Quiescence (`extensions/quiescence.rs`)
    /// Announces that the group is idle, and that the leader pauses its heartbeats.
    Quiesce {
        /// The leader's commit index. The receiver is known to hold the log up to it.
        commit: Index,
        /// The length of the pause, in the leader's ticks.
        ticks: u32,
    },
    /// Ends the receiver's quiescence, which restarts its timers.
    ///
    /// The sender does not repeat this message. A transport that drops it must close the connection, so that the receiver notices.
    WakeUp,

    // Joining and removal (`extensions/{joining,removal}.rs`)
    /// Asks to add a node to the group, or to change its role. A follower forwards it to the leader.
    Join(Box<JoinRequest>),
    /// Refuses a [`Message::Join`]. A retry cannot succeed until the cause is removed.
    JoinRefused(JoinRefusal),
    /// Asks whether the sender is still a member.
    MembershipRequest,
    /// Tells the receiver that it is not a member. It was removed, or its disk was wiped after it joined. The reported membership is
    /// durable before it is sent.
    RemovalNotice(Report),
    /// Tells the receiver the sender's commit index while there is no leader to do so. The receiver can then apply a committed
    /// configuration change that is already in its log.
    CommitNotice(Report),

    // Detection of diverged logs (`extensions/history.rs`)
    /// Asks for the summary of the receiver's log, before the sender follows the receiver or votes for it.
    HistoryRequest {
        /// A number that changes at each restart of the sender. The summary repeats it.
        nonce: u64,
    },
    /// The response to [`Message::HistoryRequest`]. It is also sent without a request: by a leader before its first append, and by a
    /// replica that has found a diverged log.
    HistoryResponse(Report),

    // Doubt (`extensions/doubt.rs`)
    /// A response of a replica that may have forgotten a promise.
    InDoubt {
        /// The sender's doubt.
        mark: DoubtMark,
        /// A response that [counts for a quorum](Message::counts_for_quorum).
        response: Box<Self>,
    },
    /// A leader's response to [`Message::InDoubt`]. It names the entry whose commit ends the doubt.
    Barrier {
        /// The random number of the doubt.
        nonce: u64,
        /// The entry's index. The envelope has its term.
        index: Index,
    },
    /// Asks a voter for its term, and whether the group has begun there.
    DoubtRequest {
        /// The random number of the sender's doubt.
        nonce: u64,
        /// The digest of the initial members' ids and roles, if the sender knows them.
        founders: Option<u32>,
    },
    /// The response to [`Message::DoubtRequest`].
    DoubtResponse {
        /// The nonce of the request.
        nonce: u64,
        /// What the sender's node has of the group.
        presence: Presence,
    },
}

/// What a node has of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It has no replica, or one without a term and without entries.
    Blank,
    /// Its replica has been in an election, or joins the group.
    Begun,
    /// Its replica has other initial members than the one that asks, or has left the group.
    OtherFounding,
    /// Its replica has other initial members, has begun, and lists the node that asks.
    OtherFoundingWithAsker,
}

/// The sender's membership and the summary of its log, which the receiver compares with its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The membership at the applied index. The `Arc` avoids a copy for each report, because any node can ask repeatedly.
    pub membership: Arc<Membership>,
    /// The sender's applied index.
    pub applied: Index,
    /// The summary of the sender's log, with its commit index. A deleted replica has none.
    pub history: Option<Box<HistorySummary>>,
}

/// The body of [`Message::Join`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRequest {
    /// The node that wants to join.
    pub node: NodeId,
    /// That node's incarnation (the random id of its data directory), or 0 if incarnations are not checked.
    pub incarnation: u64,
    /// The requested role, and the node's address.
    pub member: Member,
    /// The replica's doubt, if it has one.
    pub doubt: Option<DoubtMark>,
}

/// The reason why a node cannot join a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinRefusal {
    /// The group is full. Remove a member first.
    #[error("the group has as many members as it may have")]
    TooManyMembers,
    /// The node is a member in another role, and must leave before it can take the requested one.
    #[error("it is a member in another role: leave first")]
    OtherRole,
    /// Another member has the same address.
    #[error("another member has this address")]
    AddressTaken,
    /// The node has lost its disk, and was the group's last voter with data. An operator must recover the group instead.
    #[error("the data that was lost here was that of the group's last voter")]
    LastVoter,
    /// The group accepts only nodes that a member has added. See [`super::Joins::Invited`].
    #[error("the group takes only invited nodes: add this node at a member first")]
    NotInvited,
}

/// The body of a pre-vote or vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoteRequest {
    /// Index of the candidate's last entry.
    pub last_index: Index,
    /// Term of that entry.
    pub last_term: Term,
    /// Whether the leader has requested this election (thesis §3.10). Voters then respond even though their leader is alive.
    pub transfer: bool,
    /// The index of the last configuration change that the candidate has applied. A voter whose disk was wiped refuses a
    /// candidate whose configuration is outdated (`raft/extensions/incarnation.rs`).
    pub configuration: Index,
}

/// A follower's response to an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendResponse {
    /// The follower's log matches the leader's up to `last`, and is durable up to there.
    Accepted {
        /// The last matching index.
        last: Index,
    },
    /// The consistency check has failed: the entry at `prev` is missing or has another term (Raft §5.3).
    Rejected {
        /// The `prev_index` of the rejected append, by which the leader recognises a stale response.
        prev: Index,
        /// The highest index at which the logs may match: the follower's last entry up to `prev` whose term is at most the append's
        /// `prev_term`. The leader uses it to skip many conflicting entries at once.
        hint_index: Index,
        /// The term of the follower's entry at `hint_index`.
        hint_term: Term,
        /// The follower's last index.
        last: Index,
    },
    /// The follower's disk is full. The leader sends empty appends as probes until the follower has free space again.
    NoRoom {
        /// The last durable index at which the follower's log matches the leader's.
        last: Index,
    },
    /// The follower needs a snapshot, whatever its log holds. It is joining, or the data of its state machine is lost or damaged.
    StateMissing {
        /// The index that the snapshot must cover. Zero means that the follower is joining, and has no log.
        from: Index,
    },
}
