//! The messages between the replicas of a group, in the form that the Raft core uses.
//!
//! The public [`Message`](super::message::Message) is frozen for compatibility, so one of its variants may have several meanings.
//! [`Rpc`] has one variant for each meaning. [`crate::compat::messages`] converts a message when it enters or leaves the core.
//!
//! [`Rpc`] begins with standard Raft: elections, replication, leadership transfers and forwarded requests. Its sections from
//! "Quiescence" on are this engine's additions ([`super::extensions`]), as are `LeadershipRequest` and `LeadershipOffer`.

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
    /// The random id of the sender's data directory, which changes when its disk is wiped. It is 0 if it is unknown.
    pub incarnation: u64,
    /// The sender's term (Raft §5.1). A pre-vote request, and a response that grants it, carry the term of the planned election.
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
    /// The response repeats the index and term of the candidate's last entry, so that the vote counts only for that log.
    ///
    /// A candidate requests votes before its new term and its last entries are durable. After a crash, it can therefore campaign
    /// in the same term with a shorter log, for which an old vote must not count.
    RequestVoteResponse {
        granted: bool,
        last_index: Index,
        last_term: Term,
    },
    /// Informs a former leader of the sender's newer term (Raft §5.1).
    StaleTerm,

    // Replication
    /// Appends entries after `prev_index` (Raft §5.3). A block is a run of consecutive entries. An append without blocks only
    /// tests whether the logs match, or carries a new commit index.
    AppendEntries {
        prev_index: Index,
        prev_term: Term,
        commit: Index,
        blocks: Vec<Block>,
    },
    AppendEntriesResponse(AppendResponse),
    /// Prevents elections, carries the commit index, and confirms the leadership for reads (thesis §6.4).
    ///
    /// The paper uses an empty append instead. A heartbeat is smaller, so the transport can batch the heartbeats of many groups.
    /// It has no consistency check, so its commit index must not exceed the receiver's match index.
    Heartbeat {
        commit: Index,
        /// The sequence number of this round of heartbeats. The response repeats it.
        read_round: u64,
    },
    HeartbeatResponse {
        read_round: u64,
    },
    /// Replaces entries that the leader has compacted (Raft §7). The transport delivers the message only when the snapshot's file is
    /// durable at the receiver.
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
    /// Asks the leader for a transfer to the sender. The sender either responds to a `LeadershipOffer`, or is the group's
    /// *preferred leader*: the voter that should lead so that the leaders of many groups spread evenly over the nodes.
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
    /// The response to `count` consecutive proposals. `outcome` is the index of the first one, or the reason why all were refused.
    /// The entries have the term of this message.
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
    /// Asks for the group's commit index. The sender is joining, and its log is empty. It needs that index to recognise a candidate
    /// that lacks committed entries. The index is called the sender's *barrier* ([`super::extensions::barrier`]).
    BarrierRequest {
        /// A random number that the response repeats. It lets the sender ignore responses to the requests that it made before a restart.
        nonce: u64,
    },
    /// The index is `None` if the sender cannot confirm its commit index.
    BarrierResponse {
        nonce: u64,
        index: Option<Index>,
    },
    /// Asks to add a node to the group. A follower forwards it to the leader.
    Join {
        request: Box<JoinRequest>,
        /// Whether the node wants to be a witness (a voter that stores no data), and still waits for its `BarrierResponse`.
        lacks_barrier: bool,
    },
    JoinRefused(JoinRefusal),
    /// Asks whether the sender is still a member.
    MembershipRequest,
    /// Tells the receiver that it is not a member. It was removed, or its disk was wiped after it joined.
    RemovalNotice(Report),
    /// Tells the receiver the sender's commit index while there is no leader to do so. The receiver can then apply a committed
    /// configuration change that is already in its log.
    CommitNotice(Report),

    // Detection of diverged logs
    //
    // A group may be bootstrapped twice, or restored from old disks. Two replicas can then have different entries with the same
    // index and term, which Raft's consistency check misses. Each replica therefore keeps a summary of the leaders that wrote its
    // log, called its *history* (`super::extensions::lineage`).
    /// Asks for the receiver's history, before the sender follows it or votes for it. The nonce changes at each restart.
    HistoryRequest {
        nonce: u64,
    },
    /// The sender's history. It is also sent without a request: by a leader before its first append, and by a replica that has
    /// found a diverged log.
    HistoryResponse(Report),
    /// The response of a peer that runs an older release, which keeps no history.
    HistoryUnsupported,
}

/// The sender's membership and history (the summary of its log), which the receiver compares with its own.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    /// The membership at the applied index.
    pub membership: Arc<Membership>,
    pub applied: Index,
    /// The sender's history, with its commit index. A deleted replica and a peer of release 0.3.0 or earlier have none.
    pub history: Option<Box<HistorySummary>>,
}

impl Rpc {
    /// Returns how the receiver treats the term of this message. `Leader` and `Term` messages are valid only in their term, and a
    /// `Leader` message also makes the receiver follow the sender. An `AnyTerm` message is valid in any term.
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

    /// Whether the message is one of standard Raft's responses to a request of the receiver. The responses of this engine's
    /// additions, such as `BarrierResponse`, do not count.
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
