//! The public form of the messages between a group's replicas, as the transport carries them.
//!
//! The variants cover the RPCs of the Raft paper and thesis, forwarded client requests, and joining and removal. Requests and
//! responses are separate one-way messages. The Raft core converts each message to its private form in `rpc.rs`.
//!
//! [`Message`] cannot gain variants without breaking earlier releases, so some variants have several uses.

use std::sync::Arc;

use bytes::Bytes;

use super::conf_change::ConfChange;
use super::effects::{Refusal, Snapshot};
use super::membership::{Member, Membership};
use crate::block::Block;
use crate::traits::PeerAddress;
use crate::types::{GroupId, Index, NodeId, Term};

/// The size of the length field that precedes each block or command on the wire.
const LENGTH_BYTES: usize = 4;

/// A message with its group, sender, receiver and term (Raft §5.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The group of the sender and the receiver.
    pub group: GroupId,
    /// The sending node. The transport checks it against the connection.
    pub from: NodeId,
    /// The receiving node.
    pub to: NodeId,
    /// The sender's term. A pre-vote has the term of the planned election instead (thesis §9.6). The term is zero in a request
    /// that must not depend on it, such as a request from a replica that may have lost its stored term.
    pub term: Term,
    /// The sender's incarnation, which is the random id of its data directory. The receiving transport fills it in from the
    /// connection. It is 0 in an outgoing message, and if it is unknown.
    pub incarnation: u64,
    /// The request or response.
    pub message: Message,
}

/// The body of an [`Envelope`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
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
    /// Shows that the leader is alive (Raft §5.2). It is small, so that the transport can batch the heartbeats of many groups.
    Heartbeat {
        /// The leader's commit index, capped at the receiver's match index.
        commit: Index,
        /// The number of this round of heartbeats, whose responses confirm reads (thesis §6.4). Zero means no round.
        read_round: u64,
    },
    /// The response to [`Message::Heartbeat`].
    HeartbeatResponse {
        /// The round of the heartbeat.
        read_round: u64,
    },
    /// Announces that the group is idle, and that the leader pauses its heartbeats. See `raft/extensions/quiescence.rs`.
    Rest {
        /// The leader's commit index. The receiver is known to hold the log up to it.
        commit: Index,
        /// The length of the pause, in the leader's ticks.
        ticks: u32,
    },
    /// Replaces entries that the leader has compacted with a snapshot (Raft §7).
    ///
    /// The message travels with the snapshot's file, and is delivered when that file is durable at the receiver. A witness (a voter
    /// that stores no data) receives the message without a file.
    InstallSnapshot {
        /// The snapshot's metadata.
        snapshot: Snapshot,
    },
    /// Makes the target of a leadership transfer campaign at once (thesis §3.10).
    TimeoutNow,
    /// Asks the leader for a leadership transfer.
    TransferLeadership {
        /// The voter that should lead.
        to: NodeId,
    },
    /// A request or an offer of a leadership transfer, which spreads the leaders of many groups over the nodes. A follower sends it
    /// to request the leadership. The leader sends it to offer the leadership. See `raft/extensions/placement.rs`.
    WantLeadership,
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
    /// Asks whether the sender is still a member. See `raft/extensions/removal.rs`.
    ///
    /// This variant has a second use: it wakes the receiver from the pause that a [`Message::Rest`] has announced.
    AmIMember,
    /// Informs the receiver that it is no longer a member, in response to [`Message::AmIMember`]. The reported membership is
    /// durable before it is sent.
    ///
    /// This variant has a second use: it carries a summary of the sender's log, with which peers detect diverged copies of the
    /// group. In that use, the membership may contain the receiver.
    Removed {
        /// The sender's membership. The `Arc` avoids a copy for each response, because any node can ask repeatedly.
        membership: Arc<Membership>,
        /// The sender's applied index, at which `membership` is in effect.
        applied: Index,
    },
    /// Asks to add a node to the group, or to change its role. A follower forwards it to the leader.
    Join(Box<JoinRequest>),
    /// Refuses a [`Message::Join`]. A retry cannot succeed until the cause is removed.
    JoinRefused(JoinRefusal),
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

/// How the receiver treats the term of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The message is valid only in its term, and makes the receiver follow the sender as the leader of that term.
    Leader,
    /// The message is valid only in its term (Raft §5.1). It does not make the receiver follow the sender.
    Term,
    /// The message is valid in any term, and does not change the receiver's term.
    AnyTerm,
}

impl Message {
    /// Returns how the receiver treats the term of this message.
    pub fn scope(&self) -> Scope {
        match self {
            Self::AppendEntries { .. }
            | Self::Heartbeat { .. }
            | Self::Rest { .. }
            | Self::InstallSnapshot { .. } => Scope::Leader,
            Self::PreVote(_)
            | Self::PreVoteResponse { .. }
            | Self::RequestVote(_)
            | Self::RequestVoteResponse { .. }
            | Self::AppendEntriesResponse(_)
            | Self::HeartbeatResponse { .. }
            | Self::TimeoutNow => Scope::Term,
            Self::TransferLeadership { .. }
            | Self::WantLeadership
            | Self::ProposeConfChange { .. }
            | Self::Propose { .. }
            | Self::ProposeResponse { .. }
            | Self::ReadIndex { .. }
            | Self::ReadIndexResponse { .. }
            | Self::AmIMember
            | Self::Removed { .. }
            | Self::Join(_)
            | Self::JoinRefused(_) => Scope::AnyTerm,
        }
    }

    /// Returns the size of the message's variable parts: commands, entries and members. The limits of message queues count this size.
    pub fn payload_bytes(&self) -> usize {
        /// The size that is counted for each record about a member, such as its address. A host name is counted in addition.
        const RECORD_BYTES: usize = 64;
        let address_bytes = |address: &PeerAddress| RECORD_BYTES + address.host.len();
        let membership_bytes = |membership: &Membership| {
            // A membership may record two more items for each member: its incarnation, and the command format that it supports.
            let records = membership.incarnations.len() + membership.formats.known.len();
            let addresses = membership.addresses().map(|(_, at)| address_bytes(at));
            records * RECORD_BYTES + addresses.sum::<usize>()
        };
        match self {
            Self::InstallSnapshot { snapshot } => membership_bytes(&snapshot.membership),
            Self::Removed { membership, .. } => membership_bytes(membership),
            Self::Join(request) => address_bytes(&request.member.address),
            Self::ProposeConfChange { change, .. } => {
                let records =
                    change.changes.len() + change.incarnations.len() + change.formats.len();
                records * RECORD_BYTES + change.addresses.values().map(address_bytes).sum::<usize>()
            }
            Self::AppendEntries { blocks, .. } => blocks_bytes(blocks),
            Self::Propose { payloads, .. } => payloads.iter().map(|p| p.len() + LENGTH_BYTES).sum(),
            Self::PreVote(_)
            | Self::PreVoteResponse { .. }
            | Self::RequestVote(_)
            | Self::RequestVoteResponse { .. }
            | Self::AppendEntriesResponse(_)
            | Self::Heartbeat { .. }
            | Self::HeartbeatResponse { .. }
            | Self::Rest { .. }
            | Self::TimeoutNow
            | Self::TransferLeadership { .. }
            | Self::WantLeadership
            | Self::ProposeResponse { .. }
            | Self::ReadIndex { .. }
            | Self::ReadIndexResponse { .. }
            | Self::AmIMember
            | Self::JoinRefused(_) => 0,
        }
    }

    /// Whether the message is one of the `…Response` variants. `Removed` and `JoinRefused` do not count, although they answer requests.
    pub fn is_response(&self) -> bool {
        match self {
            Self::PreVoteResponse { .. }
            | Self::RequestVoteResponse { .. }
            | Self::AppendEntriesResponse(_)
            | Self::HeartbeatResponse { .. }
            | Self::ProposeResponse { .. }
            | Self::ReadIndexResponse { .. } => true,
            Self::PreVote(_)
            | Self::RequestVote(_)
            | Self::AppendEntries { .. }
            | Self::Heartbeat { .. }
            | Self::Rest { .. }
            | Self::InstallSnapshot { .. }
            | Self::TimeoutNow
            | Self::TransferLeadership { .. }
            | Self::WantLeadership
            | Self::Propose { .. }
            | Self::ProposeConfChange { .. }
            | Self::ReadIndex { .. }
            | Self::AmIMember
            | Self::Removed { .. }
            | Self::Join(_)
            | Self::JoinRefused(_) => false,
        }
    }
}

/// Returns the size of these blocks on the wire.
pub(super) fn blocks_bytes(blocks: &[Block]) -> usize {
    blocks
        .iter()
        .map(|block| block.bytes().len() + LENGTH_BYTES)
        .sum()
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
    /// The index of the last configuration change that the candidate has applied. A voter may refuse a candidate whose configuration is
    /// outdated, above all if the voter is new to the group (`raft/extensions/barrier.rs`) or its disk was wiped
    /// (`raft/extensions/incarnation.rs`).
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
