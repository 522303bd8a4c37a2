//! The messages between the replicas of a group, in the form that the Raft core uses.
//!
//! The public [`Message`](super::message::Message) is frozen for compatibility, so one of its variants may have several meanings.
//! [`Rpc`] has one variant for each meaning. [`crate::compat::messages`] converts a message when it enters or leaves the core.
//!
//! The first four sections of [`Rpc`] are standard Raft. The remaining ones belong to [`super::extensions`].

use std::sync::Arc;

use bytes::Bytes;

use super::conf_change::ConfChange;
use super::effects::{Refusal, Snapshot};
use super::extensions::lineage::HistorySummary;
use super::membership::Membership;
use super::message::{AppendResponse, JoinRefusal, JoinRequest, Scope, VoteRequest};
use crate::block::Block;
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId, Term};

/// A received message.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub sender: Sender,
    pub rpc: Rpc,
}

/// The origin of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sender {
    pub node: NodeId,
    /// The id of the sender's data directory, or 0 if the transport does not know it.
    pub incarnation: u64,
    /// The sender's term (Raft §5.1). A pre-vote request and a granting response have the term of the planned election instead.
    pub term: Term,
}

/// A request or a response.
#[derive(Debug, Clone)]
pub(crate) enum Rpc {
    // Elections
    /// Asks whether the receiver would vote in the next term. It changes no state (thesis §9.6).
    PreVote(VoteRequest),
    PreVoteResponse {
        granted: bool,
    },
    /// Asks for the receiver's vote (Raft §5.2).
    RequestVote(VoteRequest),
    /// The response repeats the index and term of the candidate's last entry. A candidate requests votes before its own write is
    /// durable. After a crash, it can therefore campaign in the same term with a shorter log, for which an old vote must not count.
    RequestVoteResponse {
        granted: bool,
        last_index: Index,
        last_term: Term,
    },
    /// Informs a former leader of the sender's newer term (Raft §5.1).
    StaleTerm,

    // Replication
    /// Appends entries after `prev_index` (Raft §5.3). Without blocks, it probes the log or carries a commit index.
    AppendEntries {
        prev_index: Index,
        prev_term: Term,
        commit: Index,
        blocks: Vec<Block>,
    },
    AppendEntriesResponse(AppendResponse),
    /// Prevents elections, carries the commit index, and confirms the leadership for reads (thesis §6.4).
    ///
    /// The paper uses an empty append instead. A heartbeat checks no log position, so the transport can send those of many groups
    /// together. Without that check, its commit index must not exceed the receiver's match index.
    Heartbeat {
        commit: Index,
        read_round: u64,
    },
    HeartbeatResponse {
        read_round: u64,
    },
    /// Replaces entries that the leader has compacted (Raft §7). It arrives when the snapshot's file is durable at the receiver.
    InstallSnapshot {
        snapshot: Snapshot,
    },

    // Leadership transfer
    /// Makes the target of a transfer campaign at once (thesis §3.10).
    TimeoutNow,
    /// Asks the leader for a transfer to this voter.
    TransferLeadership {
        to: NodeId,
    },
    /// Asks the leader for a transfer to the sender, which is the preferred leader or has received an offer.
    LeadershipRequest,
    /// Offers a transfer to a voter, because the leader's node leads too many groups.
    LeadershipOffer,

    // Requests that a follower forwards
    /// Commands of clients. The sender numbers them consecutively from `first_request`.
    Propose {
        first_request: u64,
        payloads: Vec<Bytes>,
    },
    ProposeConfChange {
        request: u64,
        change: Box<ConfChange>,
    },
    /// The index of the first of `count` proposals, which the leader has appended in the message's term, or their refusal.
    ProposeResponse {
        first_request: u64,
        count: u32,
        outcome: Result<Index, Refusal>,
    },
    /// Asks for the index that a linearizable read must wait for (thesis §6.4).
    ReadIndex {
        request: u64,
    },
    /// The index is `None` if the sender does not lead.
    ReadIndexResponse {
        request: u64,
        index: Option<Index>,
    },

    // Quiescence: an idle group pauses its heartbeats and election timers.
    /// Announces that the leader sends no heartbeats for `ticks`.
    Quiesce {
        commit: Index,
        ticks: u32,
    },
    /// Ends the receiver's quiescence, which restarts its timers.
    WakeUp,

    // Joining and removal
    /// Asks to add a node to the group. A follower forwards it to the leader.
    Join {
        request: Box<JoinRequest>,
        /// Whether the node joins as a witness (a voter without data), and cannot vote yet because it has no barrier. See
        /// [`Self::BarrierRequest`].
        lacks_barrier: bool,
    },
    JoinRefused(JoinRefusal),
    /// Asks for a *barrier*: a committed index that a replica with an empty log must reach before it votes. The nonce differs at
    /// each start of the sender, so that it can ignore old responses. See [`super::extensions::barrier`].
    BarrierRequest {
        nonce: u64,
    },
    /// The index is `None` if the sender cannot confirm one.
    BarrierResponse {
        nonce: u64,
        index: Option<Index>,
    },
    /// Asks whether the sender is still a member.
    MembershipRequest,
    /// Informs a replica that the sender's configuration lacks it, or has recorded another data directory for its node.
    RemovalNotice(Report),
    /// Carries the commit index to a voter without a leader, which may hold a committed change that it has not applied.
    CommitNotice(Report),

    // Histories: a group that was bootstrapped twice, or restored from old disks, has logs with different entries at the same index
    // and term. Replicas compare summaries of their histories to detect that (`super::extensions::lineage`).
    /// Asks for a summary of the receiver's history, before the sender follows it or votes for it. The nonce differs at each start
    /// of the sender.
    HistoryRequest {
        nonce: u64,
    },
    /// A summary of the sender's history. A leader also sends it without a request, ahead of its first append, and so does a
    /// replica that has found a conflicting history.
    HistoryResponse(Report),
    /// The response of a peer whose release keeps no history.
    HistoryUnsupported,
}

/// A replica's view of its group.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    /// The membership at the applied index.
    pub membership: Arc<Membership>,
    pub applied: Index,
    /// The sender's history. A deleted replica and a peer of release 0.3.0 or earlier have none.
    pub history: Option<Box<HistorySummary>>,
}

impl Rpc {
    /// Returns how the receiver treats the term of this message.
    pub fn scope(&self) -> Scope {
        match self {
            Self::AppendEntries { .. }
            | Self::Heartbeat { .. }
            | Self::Quiesce { .. }
            | Self::InstallSnapshot { .. } => Scope::Leader,
            Self::PreVote(_)
            | Self::PreVoteResponse { .. }
            | Self::RequestVote(_)
            | Self::RequestVoteResponse { .. }
            | Self::StaleTerm
            | Self::AppendEntriesResponse(_)
            | Self::HeartbeatResponse { .. }
            | Self::TimeoutNow => Scope::Term,
            Self::TransferLeadership { .. }
            | Self::LeadershipRequest
            | Self::LeadershipOffer
            | Self::Propose { .. }
            | Self::ProposeConfChange { .. }
            | Self::ProposeResponse { .. }
            | Self::ReadIndex { .. }
            | Self::ReadIndexResponse { .. }
            | Self::WakeUp
            | Self::Join { .. }
            | Self::JoinRefused(_)
            | Self::BarrierRequest { .. }
            | Self::BarrierResponse { .. }
            | Self::MembershipRequest
            | Self::RemovalNotice(_)
            | Self::CommitNotice(_)
            | Self::HistoryRequest { .. }
            | Self::HistoryResponse(_)
            | Self::HistoryUnsupported => Scope::AnyTerm,
        }
    }

    /// Whether the message responds to a request of the receiver.
    pub fn is_response(&self) -> bool {
        matches!(
            self,
            Self::PreVoteResponse { .. }
                | Self::RequestVoteResponse { .. }
                | Self::AppendEntriesResponse(_)
                | Self::HeartbeatResponse { .. }
                | Self::ProposeResponse { .. }
                | Self::ReadIndexResponse { .. }
        )
    }

    /// Whether the message would put a malformed address into the membership, where each replica would keep it.
    pub fn proposes_malformed_address(&self) -> bool {
        if let Self::ProposeConfChange { change, .. } = self {
            return !change.addresses.values().all(PeerAddress::is_well_formed);
        }
        matches!(self, Self::Join { request, .. } if !request.member.address.is_well_formed())
    }
}
