//! Encodes one Raft message into a *frame*, the unit in which messages travel to a peer.
//!
//! A message's group, term, kind and fields go to the frame's `meta` section. Its log entries are already encoded as *blocks* (runs of
//! entries), which go to the frame's `blocks` section without a copy.

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::block::Block;
use multiraft_engine::raft::effects::Refusal;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::{
    AppendResponse, DoubtMark, JoinRequest, Message, Presence, Report, VoteRequest,
};
use multiraft_engine::types::Index;

use super::fields::{put_bytes, put_flag, put_kind, put_numbers, to_u32};
use super::refusals::{put_join_refusal, put_proposal_refusal};
use super::{Item, kind};

/// Writes a message to `meta`, and its blocks to `blocks`.
pub fn encode(item: &Item, meta: &mut BytesMut, blocks: &mut Vec<Bytes>) {
    meta.put_u32_le(item.group.0);
    meta.put_u64_le(item.term.0);
    put_message(meta, &item.message, blocks);
}

fn put_message(meta: &mut BytesMut, message: &Message, blocks: &mut Vec<Bytes>) {
    match message {
        Message::PreVote(request) => put_vote(meta, kind::PRE_VOTE, *request),
        Message::RequestVote(request) => put_vote(meta, kind::REQUEST_VOTE, *request),
        Message::PreVoteResponse { granted } => put_flag(meta, kind::PRE_VOTE_RESPONSE, *granted),
        Message::RequestVoteResponse {
            granted,
            last_index,
            last_term,
        } => {
            put_flag(meta, kind::REQUEST_VOTE_RESPONSE, *granted);
            put_numbers(meta, &[last_index.0, last_term.0]);
        }
        Message::StaleTerm => meta.put_u8(kind::STALE_TERM),
        Message::AppendEntries {
            prev_index,
            prev_term,
            commit,
            blocks: appended,
        } => {
            put_kind(meta, kind::APPEND, &[prev_index.0, prev_term.0, commit.0]);
            put_blocks(meta, appended, blocks);
        }
        Message::AppendEntriesResponse(response) => put_append_response(meta, *response),
        Message::Heartbeat { commit, read_round } => {
            put_kind(meta, kind::HEARTBEAT, &[commit.0, *read_round]);
        }
        Message::Quiesce { commit, ticks } => {
            put_kind(meta, kind::QUIESCE, &[commit.0]);
            meta.put_u32_le(*ticks);
        }
        Message::HeartbeatResponse { read_round } => {
            put_kind(meta, kind::HEARTBEAT_RESPONSE, &[*read_round]);
        }
        Message::InstallSnapshot { snapshot } => {
            put_kind(
                meta,
                kind::INSTALL_SNAPSHOT,
                &[snapshot.index.0, snapshot.term.0],
            );
            put_bytes(meta, &snapshot.membership.encode());
        }
        Message::TimeoutNow => meta.put_u8(kind::TIMEOUT_NOW),
        Message::TransferLeadership { to } => {
            meta.put_u8(kind::TRANSFER_LEADERSHIP);
            meta.put_u32_le(to.get());
        }
        Message::ProposeConfChange { request, change } => {
            put_kind(meta, kind::PROPOSE_CONF_CHANGE, &[*request]);
            put_bytes(meta, &change.encode());
        }
        Message::Propose {
            first_request,
            payloads,
        } => put_propose(meta, *first_request, payloads),
        Message::ProposeResponse {
            first_request,
            count,
            outcome,
        } => put_propose_response(meta, *first_request, *count, *outcome),
        Message::ReadIndex { request } => put_kind(meta, kind::READ_INDEX, &[*request]),
        Message::ReadIndexResponse { request, index } => put_read_index(meta, *request, *index),
        Message::LeadershipRequest => meta.put_u8(kind::LEADERSHIP_REQUEST),
        Message::LeadershipOffer => meta.put_u8(kind::LEADERSHIP_OFFER),
        Message::WillingToLead => meta.put_u8(kind::WILLING_TO_LEAD),
        Message::WakeUp => meta.put_u8(kind::WAKE_UP),
        Message::Join(request) => put_join(meta, request),
        Message::JoinRefused(reason) => {
            meta.put_u8(kind::JOIN_REFUSED);
            put_join_refusal(meta, *reason);
        }
        Message::MembershipRequest => meta.put_u8(kind::MEMBERSHIP_REQUEST),
        Message::RemovalNotice(report) => put_report(meta, kind::REMOVAL_NOTICE, report),
        Message::CommitNotice(report) => put_report(meta, kind::COMMIT_NOTICE, report),
        Message::HistoryRequest { nonce } => put_kind(meta, kind::HISTORY_REQUEST, &[*nonce]),
        Message::HistoryResponse(report) => put_report(meta, kind::HISTORY_RESPONSE, report),
        Message::Barrier { nonce, index } => put_kind(meta, kind::BARRIER, &[*nonce, index.0]),
        Message::InDoubt { mark, response } => {
            meta.put_u8(kind::IN_DOUBT);
            put_mark(meta, *mark);
            put_message(meta, response, blocks);
        }
        Message::DoubtRequest { nonce, founders } => put_doubt_request(meta, *nonce, *founders),
        Message::DoubtResponse { nonce, presence } => put_doubt_response(meta, *nonce, *presence),
    }
}

fn put_doubt_request(meta: &mut BytesMut, nonce: u64, founders: Option<u32>) {
    put_kind(meta, kind::DOUBT_REQUEST, &[nonce]);
    meta.put_u8(founders.is_some().into());
    if let Some(digest) = founders {
        meta.put_u32_le(digest);
    }
}

fn put_doubt_response(meta: &mut BytesMut, nonce: u64, presence: Presence) {
    put_kind(meta, kind::DOUBT_RESPONSE, &[nonce]);
    meta.put_u8(match presence {
        Presence::Blank => 0,
        Presence::Begun => 1,
        Presence::OtherFounding => 2,
        Presence::OtherFoundingWithAsker => 3,
    });
}

fn put_propose_response(
    meta: &mut BytesMut,
    first_request: u64,
    count: u32,
    outcome: Result<Index, Refusal>,
) {
    let kind = if outcome.is_ok() {
        kind::PROPOSE_ACCEPTED
    } else {
        kind::PROPOSE_REFUSED
    };
    put_kind(meta, kind, &[first_request]);
    meta.put_u32_le(count);
    match outcome {
        Ok(index) => meta.put_u64_le(index.0),
        Err(reason) => put_proposal_refusal(meta, reason),
    }
}

/// Writes the response to a request for a read index. A flag says whether the index follows.
fn put_read_index(meta: &mut BytesMut, request: u64, index: Option<Index>) {
    put_kind(meta, kind::READ_INDEX_RESPONSE, &[request]);
    meta.put_u8(index.is_some().into());
    if let Some(index) = index {
        meta.put_u64_le(index.0);
    }
}

fn put_mark(meta: &mut BytesMut, mark: DoubtMark) {
    meta.put_u64_le(mark.nonce);
    meta.put_u8(mark.is_newcomer.into());
}

fn put_append_response(meta: &mut BytesMut, response: AppendResponse) {
    match response {
        AppendResponse::Accepted { last } => put_kind(meta, kind::APPEND_ACCEPTED, &[last.0]),
        AppendResponse::NoRoom { last } => put_kind(meta, kind::APPEND_NO_SPACE, &[last.0]),
        AppendResponse::StateMissing { from } => {
            put_kind(meta, kind::APPEND_STATE_MISSING, &[from.0]);
        }
        AppendResponse::Rejected {
            prev,
            hint_index,
            hint_term,
            last,
        } => put_kind(
            meta,
            kind::APPEND_REJECTED,
            &[prev.0, hint_index.0, hint_term.0, last.0],
        ),
    }
}

fn put_propose(meta: &mut BytesMut, first_request: u64, payloads: &[Bytes]) {
    put_kind(meta, kind::PROPOSE, &[first_request]);
    meta.put_u32_le(to_u32(payloads.len()));
    for payload in payloads {
        put_bytes(meta, payload);
    }
}

/// Writes the count and the lengths of the blocks to `meta`, and appends the blocks themselves to `blocks`.
fn put_blocks(meta: &mut BytesMut, appended: &[Block], blocks: &mut Vec<Bytes>) {
    meta.put_u32_le(to_u32(appended.len()));
    for block in appended {
        meta.put_u32_le(to_u32(block.bytes().len()));
        blocks.push(block.bytes().clone());
    }
}

fn put_vote(meta: &mut BytesMut, kind: u8, request: VoteRequest) {
    put_flag(meta, kind, request.transfer);
    let numbers = [
        request.last_index.0,
        request.last_term.0,
        request.configuration.0,
    ];
    put_numbers(meta, &numbers);
}

/// Writes a join request: the joining node's incarnation (the id of its data directory), and then its id, role and address. Those
/// three are encoded as a membership with exactly one member.
fn put_join(meta: &mut BytesMut, request: &JoinRequest) {
    put_kind(meta, kind::JOIN, &[request.incarnation]);
    meta.put_u8(request.doubt.is_some().into());
    if let Some(mark) = request.doubt {
        put_mark(meta, mark);
    }
    let joiner = [(request.node, request.member.clone())];
    put_bytes(meta, &Membership::new(joiner.into()).encode());
}

fn put_report(meta: &mut BytesMut, kind: u8, report: &Report) {
    put_kind(meta, kind, &[report.applied.0]);
    put_bytes(meta, &report.membership.encode());
    meta.put_u8(report.history.is_some().into());
    if let Some(summary) = &report.history {
        put_bytes(meta, &summary.encode());
    }
}
