//! Encodes one Raft message into a *frame*, the unit in which messages travel to a peer.
//!
//! A message's group, term, kind and fields go to the frame's `meta` section. Its log entries are already encoded as *blocks* (runs of
//! entries), which go to the frame's `blocks` section without a copy.

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::block::Block;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::{AppendResponse, JoinRequest, Message, VoteRequest};
use multiraft_engine::types::Index;

use super::fields::{put_bytes, put_flag, put_kind, put_numbers, to_u32};
use super::refusals::{encode_proposal_refusal, put_join_refusal};
use super::{
    AM_I_MEMBER, APPEND, APPEND_ACCEPTED, APPEND_NO_SPACE, APPEND_REJECTED, APPEND_STATE_MISSING,
    HEARTBEAT, HEARTBEAT_RESPONSE, INSTALL_SNAPSHOT, Item, JOIN, PRE_VOTE, PRE_VOTE_RESPONSE,
    PROPOSE, PROPOSE_CONF_CHANGE, PROPOSE_RESPONSE, QUIESCE, READ_INDEX, READ_INDEX_RESPONSE,
    REMOVED, REQUEST_VOTE, REQUEST_VOTE_RESPONSE, TIMEOUT_NOW, TRANSFER_LEADERSHIP,
    WANT_LEADERSHIP,
};

/// Writes a message to `meta`, and its blocks to `blocks`.
pub fn encode(item: &Item, meta: &mut BytesMut, blocks: &mut Vec<Bytes>) {
    meta.put_u32_le(item.group.0);
    // A refused proposal carries its reason in the term field: see `refusals::PROPOSAL_REFUSALS`.
    meta.put_u64_le(match &item.message {
        Message::ProposeResponse {
            outcome: Err(reason),
            ..
        } => encode_proposal_refusal(*reason),
        _ => item.term.0,
    });
    match &item.message {
        Message::PreVote(request) => put_vote(meta, PRE_VOTE, *request),
        Message::RequestVote(request) => put_vote(meta, REQUEST_VOTE, *request),
        Message::PreVoteResponse { granted } => put_flag(meta, PRE_VOTE_RESPONSE, *granted),
        Message::RequestVoteResponse {
            granted,
            last_index,
            last_term,
        } => {
            put_flag(meta, REQUEST_VOTE_RESPONSE, *granted);
            put_numbers(meta, &[last_index.0, last_term.0]);
        }
        Message::AppendEntries {
            prev_index,
            prev_term,
            commit,
            blocks: appended,
        } => {
            put_kind(meta, APPEND, &[prev_index.0, prev_term.0, commit.0]);
            put_blocks(meta, appended, blocks);
        }
        Message::AppendEntriesResponse(response) => put_append_response(meta, *response),
        Message::Heartbeat { commit, read_round } => {
            put_kind(meta, HEARTBEAT, &[commit.0, *read_round]);
        }
        Message::Rest { commit, ticks } => {
            put_kind(meta, QUIESCE, &[commit.0]);
            meta.put_u32_le(*ticks);
        }
        Message::HeartbeatResponse { read_round } => {
            put_kind(meta, HEARTBEAT_RESPONSE, &[*read_round]);
        }
        Message::InstallSnapshot { snapshot } => {
            put_kind(meta, INSTALL_SNAPSHOT, &[snapshot.index.0, snapshot.term.0]);
            put_bytes(meta, &snapshot.membership.encode());
        }
        Message::TimeoutNow => meta.put_u8(TIMEOUT_NOW),
        Message::WantLeadership => meta.put_u8(WANT_LEADERSHIP),
        Message::TransferLeadership { to } => {
            meta.put_u8(TRANSFER_LEADERSHIP);
            meta.put_u32_le(to.get());
        }
        Message::ProposeConfChange { request, change } => {
            put_kind(meta, PROPOSE_CONF_CHANGE, &[*request]);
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
        } => {
            put_kind(meta, PROPOSE_RESPONSE, &[*first_request, u64::from(*count)]);
            put_numbers(meta, &[outcome.unwrap_or_default().0]); // index 0 marks a refusal
        }
        Message::ReadIndex { request } => put_kind(meta, READ_INDEX, &[*request]),
        Message::ReadIndexResponse { request, index } => {
            meta.put_u8(READ_INDEX_RESPONSE);
            meta.put_u8(u8::from(index.is_some())); // whether the read is confirmed; if not, the index below is unused
            put_numbers(meta, &[*request, index.unwrap_or_default().0]);
        }
        Message::AmIMember => meta.put_u8(AM_I_MEMBER),
        Message::Removed {
            membership,
            applied,
        } => put_removed(meta, *applied, membership),
        Message::Join(request) => put_join(meta, request),
        Message::JoinRefused(reason) => put_join_refusal(meta, *reason),
    }
}

fn put_append_response(meta: &mut BytesMut, response: AppendResponse) {
    match response {
        AppendResponse::Accepted { last } => put_kind(meta, APPEND_ACCEPTED, &[last.0]),
        AppendResponse::NoRoom { last } => put_kind(meta, APPEND_NO_SPACE, &[last.0]),
        AppendResponse::StateMissing { from } => put_kind(meta, APPEND_STATE_MISSING, &[from.0]),
        AppendResponse::Rejected {
            prev,
            hint_index,
            hint_term,
            last,
        } => put_kind(
            meta,
            APPEND_REJECTED,
            &[prev.0, hint_index.0, hint_term.0, last.0],
        ),
    }
}

fn put_propose(meta: &mut BytesMut, first_request: u64, payloads: &[Bytes]) {
    put_kind(meta, PROPOSE, &[first_request]);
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
    put_kind(meta, JOIN, &[request.incarnation]);
    let joiner = [(request.node, request.member.clone())];
    put_bytes(meta, &Membership::new(joiner.into()).encode());
}

fn put_removed(meta: &mut BytesMut, applied: Index, membership: &Membership) {
    put_kind(meta, REMOVED, &[applied.0]);
    put_bytes(meta, &membership.encode());
}
