//! Converts between [`Rpc`], the Raft core's messages, and [`Message`], their form in the public API and on the wire.
//!
//! `Message` cannot gain variants: it was released as an exhaustive enum, and a peer closes a connection on an unknown kind. Newer
//! messages therefore reuse existing variants, in ways that an earlier release ignores or refuses.
//!
//! The table below lists the newer messages, and [`Rpc`] documents the purpose of each. The table uses these terms:
//!
//! - A *history* is a summary of a replica's log. Replicas compare their histories to check that their logs have the same origin.
//! - A *barrier* is the commit index that a joining replica requests from the leader. The replica has no log yet, so it uses the barrier
//!   to refuse its vote to candidates that lack committed entries.
//! - A *nonce* is a random number in a request. The response repeats it, so that the requester can recognise that response.
//! - A *report* is the sender's membership, its applied index, and optionally its history. The history travels as an
//!   [optional field](super::notes) of the membership, which an earlier release skips.
//!
//! | `Rpc` | Sent as this `Message` | What a node of an earlier release does with it |
//! |---|---|---|
//! | `HistoryRequest` | `RequestVote` in term 0, with the nonce as its last index | It refuses the vote. |
//! | `HistoryUnsupported` | `RequestVoteResponse` that repeats the nonce | Only such a node sends it: it is the refusal of that vote. |
//! | `HistoryResponse`, `CommitNotice`, `RemovalNotice` | `Removed`, with a report | It ignores a report that lists it as a member. |
//! | `BarrierRequest` | `ReadIndex` in term 0, with the nonce as its request number | As a leader, it treats this as a read. |
//! | `BarrierResponse` | `ReadIndexResponse` with that nonce | It sends this too, as its response to that read. |
//! | `WakeUp`, `MembershipRequest` | `AmIMember` | It wakes its idle replica, and responds only if the sender is no member. |
//! | `LeadershipOffer`, `LeadershipRequest` | `WantLeadership` | As a follower, it ignores this. |
//! | `Join` of a node that still waits for its `BarrierResponse` | `Join` in term 0 | It handles this as any other `Join`. |
//! | `StaleTerm` | `AppendEntriesResponse` that accepts index 0 | It adopts the term. |
//!
//! Some messages share a wire form, so `decode` cannot tell which of them was sent. The core's handler for the decoded message
//! therefore covers all meanings of that form:
//!
//! - `WakeUp` arrives as `MembershipRequest`.
//! - `LeadershipOffer` arrives as `LeadershipRequest`.
//! - `StaleTerm` arrives as `AppendEntriesResponse`.
//! - Each of the three messages with a report arrives as `HistoryResponse` if it has a history, and otherwise as `RemovalNotice`.

use std::sync::Arc;

use crate::raft::effects::Effects;
use crate::raft::membership::Membership;
use crate::raft::message::{AppendResponse, Envelope, Message, VoteRequest};
use crate::raft::rpc::{Incoming, Report, Rpc, Sender};
use crate::types::{Index, Term};

/// The nonces by which a replica recognises the responses to its own requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Nonces {
    /// The nonce of history requests. It is `None` if this node and the sender do not compare histories, because one of them has no
    /// incarnation (the random id of a data directory).
    pub history: Option<u64>,
    /// The nonce of barrier requests. It is `None` unless the replica is joining, or must rejoin because it may have lost data.
    pub barrier: Option<u64>,
}

/// Returns the meaning of a received message.
#[inline]
pub(crate) fn decode(envelope: Envelope, nonces: Nonces) -> Incoming {
    let sender = Sender {
        node: envelope.from,
        incarnation: envelope.incarnation,
        term: envelope.term,
    };
    let has_no_term = sender.term == Term::ZERO;
    let rpc = match envelope.message {
        Message::RequestVote(request) if has_no_term && nonces.history.is_some() => {
            Rpc::HistoryRequest {
                nonce: request.last_index.0,
            }
        }
        Message::RequestVoteResponse { last_index, .. } if nonces.history == Some(last_index.0) => {
            Rpc::HistoryUnsupported
        }
        Message::ReadIndex { request } if has_no_term => Rpc::BarrierRequest { nonce: request },
        Message::ReadIndexResponse { request, index } if nonces.barrier == Some(request) => {
            Rpc::BarrierResponse {
                nonce: request,
                index,
            }
        }
        Message::Removed {
            membership,
            applied,
        } => decode_report(membership, applied),
        Message::AmIMember => Rpc::MembershipRequest,
        Message::WantLeadership => Rpc::LeadershipRequest,
        Message::Rest { commit, ticks } => Rpc::Quiesce { commit, ticks },
        Message::PreVote(request) => Rpc::PreVote(request),
        Message::PreVoteResponse { granted } => Rpc::PreVoteResponse { granted },
        Message::RequestVote(request) => Rpc::RequestVote(request),
        Message::RequestVoteResponse {
            granted,
            last_index,
            last_term,
        } => Rpc::RequestVoteResponse {
            granted,
            last_index,
            last_term,
        },
        Message::AppendEntries {
            prev_index,
            prev_term,
            commit,
            blocks,
        } => Rpc::AppendEntries {
            prev_index,
            prev_term,
            commit,
            blocks,
        },
        Message::AppendEntriesResponse(response) => Rpc::AppendEntriesResponse(response),
        Message::Heartbeat { commit, read_round } => Rpc::Heartbeat { commit, read_round },
        Message::HeartbeatResponse { read_round } => Rpc::HeartbeatResponse { read_round },
        Message::InstallSnapshot { snapshot } => Rpc::InstallSnapshot { snapshot },
        Message::TimeoutNow => Rpc::TimeoutNow,
        Message::TransferLeadership { to } => Rpc::TransferLeadership { to },
        Message::Propose {
            first_request,
            payloads,
        } => Rpc::Propose {
            first_request,
            payloads,
        },
        Message::ProposeConfChange { request, change } => {
            Rpc::ProposeConfChange { request, change }
        }
        Message::ProposeResponse {
            first_request,
            count,
            outcome,
        } => Rpc::ProposeResponse {
            first_request,
            count,
            outcome,
        },
        Message::ReadIndex { request } => Rpc::ReadIndex { request },
        Message::ReadIndexResponse { request, index } => Rpc::ReadIndexResponse { request, index },
        Message::Join(request) => Rpc::Join {
            request,
            lacks_barrier: has_no_term,
        },
        Message::JoinRefused(reason) => Rpc::JoinRefused(reason),
    };
    Incoming { sender, rpc }
}

/// Returns the wire form of a message, and the term for its envelope. That term is the sender's `term`, or 0 where the table above
/// says so.
///
/// `queued` has the messages that the sender has already queued. It only serves to save memory: see `encode_report`.
#[inline]
pub(crate) fn encode(rpc: Rpc, term: Term, queued: Option<&Effects>) -> (Message, Term) {
    let message = match rpc {
        Rpc::HistoryRequest { nonce } => return (history_request(nonce), Term::ZERO),
        // A `ReadIndex` in the leader's term counts towards the quorum that confirms the leadership. A barrier request must not count,
        // so it uses term 0.
        Rpc::BarrierRequest { nonce } => {
            return (Message::ReadIndex { request: nonce }, Term::ZERO);
        }
        Rpc::BarrierResponse { nonce, index } => Message::ReadIndexResponse {
            request: nonce,
            index,
        },
        Rpc::HistoryResponse(report) | Rpc::CommitNotice(report) | Rpc::RemovalNotice(report) => {
            encode_report(report, queued)
        }
        Rpc::HistoryUnsupported => {
            unreachable!("only a peer without histories sends it, as a refused vote")
        }
        Rpc::WakeUp | Rpc::MembershipRequest => Message::AmIMember,
        Rpc::LeadershipOffer | Rpc::LeadershipRequest => Message::WantLeadership,
        Rpc::StaleTerm => {
            Message::AppendEntriesResponse(AppendResponse::Accepted { last: Index::ZERO })
        }
        Rpc::Quiesce { commit, ticks } => Message::Rest { commit, ticks },
        Rpc::PreVote(request) => Message::PreVote(request),
        Rpc::PreVoteResponse { granted } => Message::PreVoteResponse { granted },
        Rpc::RequestVote(request) => Message::RequestVote(request),
        Rpc::RequestVoteResponse {
            granted,
            last_index,
            last_term,
        } => Message::RequestVoteResponse {
            granted,
            last_index,
            last_term,
        },
        Rpc::AppendEntries {
            prev_index,
            prev_term,
            commit,
            blocks,
        } => Message::AppendEntries {
            prev_index,
            prev_term,
            commit,
            blocks,
        },
        Rpc::AppendEntriesResponse(response) => Message::AppendEntriesResponse(response),
        Rpc::Heartbeat { commit, read_round } => Message::Heartbeat { commit, read_round },
        Rpc::HeartbeatResponse { read_round } => Message::HeartbeatResponse { read_round },
        Rpc::InstallSnapshot { snapshot } => Message::InstallSnapshot { snapshot },
        Rpc::TimeoutNow => Message::TimeoutNow,
        Rpc::TransferLeadership { to } => Message::TransferLeadership { to },
        Rpc::Propose {
            first_request,
            payloads,
        } => Message::Propose {
            first_request,
            payloads,
        },
        Rpc::ProposeConfChange { request, change } => {
            Message::ProposeConfChange { request, change }
        }
        Rpc::ProposeResponse {
            first_request,
            count,
            outcome,
        } => Message::ProposeResponse {
            first_request,
            count,
            outcome,
        },
        Rpc::ReadIndex { request } => Message::ReadIndex { request },
        Rpc::ReadIndexResponse { request, index } => Message::ReadIndexResponse { request, index },
        Rpc::Join {
            request,
            lacks_barrier: true,
        } => return (Message::Join(request), Term::ZERO),
        Rpc::Join { request, .. } => Message::Join(request),
        Rpc::JoinRefused(reason) => Message::JoinRefused(reason),
    };
    (message, term)
}

/// Encodes a `HistoryRequest` as a vote request that no replica grants.
fn history_request(nonce: u64) -> Message {
    Message::RequestVote(VoteRequest {
        last_index: Index(nonce),
        last_term: Term::ZERO,
        transfer: false,
        // `configuration` is normally the index of the candidate's last applied configuration change. A node of an earlier release
        // ignores a candidate whose disk was wiped, unless this index is above the node's own. The maximum thus ensures a response.
        configuration: Index(u64::MAX),
    })
}

/// Decodes `Removed`. It is a history response if its membership carries a history summary, and otherwise a removal notice.
fn decode_report(mut membership: Arc<Membership>, applied: Index) -> Rpc {
    if membership.history_summary().is_none() {
        return Rpc::RemovalNotice(Report {
            membership,
            applied,
            history: None,
        });
    }
    let history = Arc::make_mut(&mut membership)
        .take_history_summary()
        .map(Box::new);
    Rpc::HistoryResponse(Report {
        membership,
        applied,
        history,
    })
}

/// Encodes a report as `Removed`.
///
/// Attaching the history copies the membership, and any node can request reports repeatedly. To save memory, a report reuses the
/// copy in the last queued message if that message has the same membership and history.
fn encode_report(report: Report, queued: Option<&Effects>) -> Message {
    let Report {
        membership,
        applied,
        history,
    } = report;
    let Some(history) = history else {
        return Message::Removed {
            membership,
            applied,
        };
    };
    let outboxes = queued
        .into_iter()
        .flat_map(|effects| [&effects.send, &effects.send_when_durable]);
    let queued_membership = outboxes
        .filter_map(|queue| queue.last())
        .find_map(|last| match &last.message {
            Message::Removed {
                membership: earlier,
                ..
            } if earlier.history_summary() == Some(&history) && *earlier == membership => {
                Some(Arc::clone(earlier))
            }
            _ => None,
        });
    let new_membership =
        || Arc::new(Arc::unwrap_or_clone(membership).with_history_summary(*history));
    Message::Removed {
        membership: queued_membership.unwrap_or_else(new_membership),
        applied,
    }
}

impl Message {
    /// Whether the message may be a `WakeUp`. That message restarts the election timer of a quiesced (idle) replica.
    ///
    /// The sender might never repeat the message. A transport that drops it must therefore close the connection, so that the receiver
    /// notices the loss.
    pub fn is_wake_up_call(&self) -> bool {
        matches!(self, Self::AmIMember)
    }

    /// Whether the message asks if its sender is still a member. A wake-up has the same wire form, so it also counts.
    pub(crate) fn is_membership_request(&self) -> bool {
        matches!(self, Self::AmIMember)
    }
}

impl Envelope {
    /// Builds a response to this message. A node uses this if it has no running replica of the group that could respond.
    pub(crate) fn reply(&self, rpc: Rpc, term: Term) -> Self {
        let (message, term) = encode(rpc, term, None);
        Self {
            group: self.group,
            from: self.to,
            to: self.from,
            term,
            incarnation: 0,
            message,
        }
    }
}
