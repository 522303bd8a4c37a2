//! Encodes and decodes Raft messages. All integers are little endian.
//!
//! Messages travel in frames, and one frame holds many messages. A frame has two sections:
//! - `meta` holds each message's group, term, kind and fields, in that order.
//! - `blocks` holds the log entries of all appends. A *block* is an encoded batch of entries. For the blocks of an append, `meta`
//!   has only their count and lengths.
//!
//! The sender and the receiver are not encoded, because they are the two ends of the connection.
//!
//! A `put_*` function appends a value to `meta`. A `take_*` function removes one from its front, as do the functions `u8`, `u32`
//! and `u64`. The `put_*` function for a whole message also writes its kind. The matching `take_*` function starts after the kind.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{Buf, BufMut, Bytes, BytesMut};
use multiraft_engine::block::Block;
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::effects::{Refusal, Snapshot};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::{
    AppendResponse, Envelope, JoinRefusal, JoinRequest, Message, VoteRequest,
};
use multiraft_engine::types::{GroupId, Index, NodeId, Term};

use crate::error::Error;

// The kinds of message. `APPEND_NO_SPACE` encodes `AppendResponse::NoRoom`, and `QUIESCE` encodes `Message::Rest`.
const PRE_VOTE: u8 = 1;
const PRE_VOTE_RESPONSE: u8 = 2;
const REQUEST_VOTE: u8 = 3;
const REQUEST_VOTE_RESPONSE: u8 = 4;
const APPEND: u8 = 5;
const APPEND_ACCEPTED: u8 = 6;
const APPEND_REJECTED: u8 = 7;
const HEARTBEAT: u8 = 8;
const HEARTBEAT_RESPONSE: u8 = 9;
const TIMEOUT_NOW: u8 = 10;
const PROPOSE: u8 = 11;
const PROPOSE_RESPONSE: u8 = 12;
const READ_INDEX: u8 = 13;
const READ_INDEX_RESPONSE: u8 = 14;
const INSTALL_SNAPSHOT: u8 = 15;
const TRANSFER_LEADERSHIP: u8 = 16;
const PROPOSE_CONF_CHANGE: u8 = 17;
const APPEND_STATE_MISSING: u8 = 18;
const AM_I_MEMBER: u8 = 19;
const REMOVED: u8 = 20;
const JOIN: u8 = 21;
const JOIN_REFUSED: u8 = 22;
const APPEND_NO_SPACE: u8 = 23;
const QUIESCE: u8 = 24;
const WANT_LEADERSHIP: u8 = 25;

/// A Raft message without its sender and receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The Raft group that the message belongs to.
    pub group: GroupId,
    /// The sender's term.
    pub term: Term,
    /// The message's kind and fields.
    pub message: Message,
}

/// The first minor protocol version in which a follower reports a full disk. Version 2.4, for example, has the minor version 4.
const NO_SPACE_SINCE_MINOR: u16 = 2;
/// The first minor version in which an idle group may quiesce, that is, pause its heartbeats (`Message::Rest`). A follower with an
/// older version still expects heartbeats, and may start an election.
const QUIESCE_SINCE_MINOR: u16 = 4;
/// The first minor version in which a group's preferred leader requests a leadership transfer.
const WANT_LEADERSHIP_SINCE_MINOR: u16 = 5;
/// The first minor version in which a join request is refused for lack of an invitation. A joining node with an older version gets no
/// response, and times out.
const NOT_INVITED_SINCE_MINOR: u16 = 6;
/// A received block of at least this size is not copied, but refers to its frame's buffer. The block then keeps that whole buffer
/// alive. The waste is acceptable, because a frame is seldom more than four times this size.
const MIN_SLICED_BYTES: usize = 256 << 10;

impl From<Envelope> for Item {
    fn from(envelope: Envelope) -> Self {
        Self {
            group: envelope.group,
            term: envelope.term,
            message: envelope.message,
        }
    }
}

/// Whether a peer with this minor protocol version can decode a message.
///
/// A message that the peer cannot decode must not be sent, because the peer would close the connection that all groups share.
/// Dropping it is safe: a leader that gets no response retries after a heartbeat.
pub fn is_known(message: &Message, minor: u16) -> bool {
    let since = match message {
        Message::AppendEntriesResponse(AppendResponse::NoRoom { .. }) => NO_SPACE_SINCE_MINOR,
        Message::Rest { .. } => QUIESCE_SINCE_MINOR,
        Message::WantLeadership => WANT_LEADERSHIP_SINCE_MINOR,
        Message::JoinRefused(JoinRefusal::NotInvited) => NOT_INVITED_SINCE_MINOR,
        _ => 0, // every version knows the other messages
    };
    minor >= since
}

/// Writes a message to `meta`, and its blocks to `blocks`.
pub fn encode(item: &Item, meta: &mut BytesMut, blocks: &mut Vec<Bytes>) {
    meta.put_u32_le(item.group.0);
    // A refused proposal carries its reason in the term field: see `PROPOSAL_REFUSALS`.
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

/// Decodes the fields of a response to an append. `kind` is one of the four `APPEND_*` kinds, and has already been read.
fn take_append_response(kind: u8, meta: &mut Bytes) -> Result<AppendResponse, Error> {
    let index = Index(u64(meta)?); // the first field of all four kinds
    Ok(match kind {
        APPEND_ACCEPTED => AppendResponse::Accepted { last: index },
        APPEND_NO_SPACE => AppendResponse::NoRoom { last: index },
        APPEND_STATE_MISSING => AppendResponse::StateMissing { from: index },
        // The remaining kind is `APPEND_REJECTED`.
        _ => AppendResponse::Rejected {
            prev: index,
            hint_index: Index(u64(meta)?),
            hint_term: Term(u64(meta)?),
            last: Index(u64(meta)?),
        },
    })
}

/// Decodes one message from the front of `meta`, and takes its blocks from the front of `blocks`.
pub fn decode(meta: &mut Bytes, blocks: &mut Bytes) -> Result<Item, Error> {
    let group = GroupId(u32(meta)?);
    let mut term = Term(u64(meta)?);
    let message = match u8(meta)? {
        PRE_VOTE => Message::PreVote(take_vote(meta)?),
        REQUEST_VOTE => Message::RequestVote(take_vote(meta)?),
        PRE_VOTE_RESPONSE => Message::PreVoteResponse {
            granted: take_flag(meta)?,
        },
        REQUEST_VOTE_RESPONSE => Message::RequestVoteResponse {
            granted: take_flag(meta)?,
            last_index: Index(u64(meta)?),
            last_term: Term(u64(meta)?),
        },
        APPEND => Message::AppendEntries {
            prev_index: Index(u64(meta)?),
            prev_term: Term(u64(meta)?),
            commit: Index(u64(meta)?),
            blocks: take_blocks(meta, blocks)?,
        },
        kind @ (APPEND_ACCEPTED | APPEND_REJECTED | APPEND_STATE_MISSING | APPEND_NO_SPACE) => {
            Message::AppendEntriesResponse(take_append_response(kind, meta)?)
        }
        HEARTBEAT => Message::Heartbeat {
            commit: Index(u64(meta)?),
            read_round: u64(meta)?,
        },
        QUIESCE => Message::Rest {
            commit: Index(u64(meta)?),
            ticks: u32(meta)?,
        },
        HEARTBEAT_RESPONSE => Message::HeartbeatResponse {
            read_round: u64(meta)?,
        },
        INSTALL_SNAPSHOT => {
            let (index, term) = (Index(u64(meta)?), Term(u64(meta)?));
            let membership = take_membership(meta)?;
            let snapshot = Snapshot {
                index,
                term,
                membership: Box::new(membership),
            };
            Message::InstallSnapshot { snapshot }
        }
        TIMEOUT_NOW => Message::TimeoutNow,
        WANT_LEADERSHIP => Message::WantLeadership,
        TRANSFER_LEADERSHIP => {
            let to = NodeId::new(u32(meta)?).ok_or(Error::Malformed("node 0"))?;
            Message::TransferLeadership { to }
        }
        PROPOSE_CONF_CHANGE => {
            let request = u64(meta)?;
            let change = ConfChange::decode(&take_bytes(meta)?);
            let change = change.map_err(|_| Error::Malformed("configuration change"))?;
            Message::ProposeConfChange {
                request,
                change: Box::new(change),
            }
        }
        PROPOSE => {
            let first_request = u64(meta)?;
            Message::Propose {
                first_request,
                payloads: take_payloads(meta)?,
            }
        }
        PROPOSE_RESPONSE => {
            let first_request = u64(meta)?;
            let count = u32::try_from(u64(meta)?).map_err(|_| Error::Malformed("count"))?;
            // Index 0 marks a refusal, whose reason is in the term field. The decoded message then has term 0.
            let outcome = match Index(u64(meta)?) {
                Index::ZERO => Err(decode_proposal_refusal(std::mem::take(&mut term))),
                index => Ok(index),
            };
            Message::ProposeResponse {
                first_request,
                count,
                outcome,
            }
        }
        READ_INDEX => Message::ReadIndex {
            request: u64(meta)?,
        },
        READ_INDEX_RESPONSE => {
            let confirmed = take_flag(meta)?;
            let request = u64(meta)?;
            let index = Index(u64(meta)?);
            Message::ReadIndexResponse {
                request,
                index: confirmed.then_some(index),
            }
        }
        kind => take_membership_message(kind, meta)?,
    };
    Ok(Item {
        group,
        term,
        message,
    })
}

/// Decodes the remaining kinds of message, which concern group membership. Fails for an unknown kind.
fn take_membership_message(kind: u8, meta: &mut Bytes) -> Result<Message, Error> {
    Ok(match kind {
        AM_I_MEMBER => Message::AmIMember,
        REMOVED => {
            let applied = Index(u64(meta)?);
            let membership = take_membership(meta)?;
            Message::Removed {
                membership: membership.into(),
                applied,
            }
        }
        JOIN => Message::Join(Box::new(take_join(meta)?)),
        JOIN_REFUSED => Message::JoinRefused(take_join_refusal(meta)?),
        _ => return Err(Error::Malformed("unknown kind of message")),
    })
}

/// Returns the approximate size of a message in bytes, including its blocks. The queue limits count this size.
pub fn weight(message: &Message) -> usize {
    64 + message.payload_bytes() // 64 is a flat estimate for the fields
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

/// The reasons for which a leader refuses proposals, in the order of their codes.
///
/// Protocol version 2.0 has no field for the reason, and a new field would break peers of that version. Those peers ignore the term of
/// a refusal, so the code travels in the term field. A code is `u64::MAX` minus the position in this list. No real term is that high.
const PROPOSAL_REFUSALS: [Refusal; 5] = [
    Refusal::NoLeader,
    Refusal::Busy,
    Refusal::Transferring,
    Refusal::TooLarge,
    Refusal::DiskFull,
];

fn encode_proposal_refusal(reason: Refusal) -> u64 {
    let position = PROPOSAL_REFUSALS.iter().position(|&known| known == reason);
    u64::MAX - position.unwrap_or_default() as u64 // a reason that is not listed is sent as the first one, `NoLeader`
}

/// Decodes the reason in a refusal's term field. An older peer sends a real term, and a newer one may send an unknown code.
/// Both decode as `NoLeader`, which lets the proposer retry.
fn decode_proposal_refusal(term: Term) -> Refusal {
    let position = usize::try_from(u64::MAX - term.0).ok();
    let known = position.and_then(|at| PROPOSAL_REFUSALS.get(at)).copied();
    known.unwrap_or(Refusal::NoLeader)
}

/// Writes a join request: the joining node's incarnation (the id of its data directory), and then its id, role and address. Those
/// three are encoded as a membership with exactly one member.
fn put_join(meta: &mut BytesMut, request: &JoinRequest) {
    put_kind(meta, JOIN, &[request.incarnation]);
    let joiner = [(request.node, request.member.clone())];
    put_bytes(meta, &Membership::new(joiner.into()).encode());
}

fn take_join(meta: &mut Bytes) -> Result<JoinRequest, Error> {
    let incarnation = u64(meta)?;
    let mut joiner = take_membership(meta)?.members.into_iter();
    match (joiner.next(), joiner.next()) {
        (Some((node, member)), None) => Ok(JoinRequest {
            node,
            incarnation,
            member,
        }),
        _ => Err(Error::Malformed("not one member who joins")),
    }
}

fn put_removed(meta: &mut BytesMut, applied: Index, membership: &Membership) {
    put_kind(meta, REMOVED, &[applied.0]);
    put_bytes(meta, &membership.encode());
}

fn put_join_refusal(meta: &mut BytesMut, reason: JoinRefusal) {
    meta.put_u8(JOIN_REFUSED);
    meta.put_u8(match reason {
        JoinRefusal::TooManyMembers => 1,
        JoinRefusal::OtherRole => 2,
        JoinRefusal::AddressTaken => 3,
        JoinRefusal::LastVoter => 4,
        JoinRefusal::NotInvited => 5,
    });
}

fn take_join_refusal(meta: &mut Bytes) -> Result<JoinRefusal, Error> {
    match u8(meta)? {
        1 => Ok(JoinRefusal::TooManyMembers),
        2 => Ok(JoinRefusal::OtherRole),
        3 => Ok(JoinRefusal::AddressTaken),
        4 => Ok(JoinRefusal::LastVoter),
        5 => Ok(JoinRefusal::NotInvited),
        _ => Err(Error::Malformed("an unknown reason")),
    }
}

fn take_membership(meta: &mut Bytes) -> Result<Membership, Error> {
    let membership = Membership::decode(&take_bytes(meta)?);
    membership.map_err(|_| Error::Malformed("membership"))
}

/// Writes a message's kind, followed by `numbers`.
fn put_kind(meta: &mut BytesMut, kind: u8, numbers: &[u64]) {
    meta.put_u8(kind);
    put_numbers(meta, numbers);
}

/// Writes a message's kind, followed by `flag`.
fn put_flag(meta: &mut BytesMut, kind: u8, flag: bool) {
    meta.put_u8(kind);
    meta.put_u8(u8::from(flag));
}

fn put_numbers(meta: &mut BytesMut, numbers: &[u64]) {
    for &number in numbers {
        meta.put_u64_le(number);
    }
}

/// Writes `bytes` with a length prefix.
fn put_bytes(meta: &mut BytesMut, bytes: &[u8]) {
    meta.put_u32_le(to_u32(bytes.len()));
    meta.put_slice(bytes);
}

fn take_bytes(meta: &mut Bytes) -> Result<Bytes, Error> {
    let length = u32(meta)? as usize;
    if length > meta.len() {
        return Err(Error::Malformed("longer than the frame"));
    }
    Ok(meta.split_to(length))
}

/// Converts a length or a count to the width in which it is encoded.
#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
fn to_u32(length: usize) -> u32 {
    u32::try_from(length).expect("blocks, payloads and frames are far below 4 GiB")
}

fn take_vote(meta: &mut Bytes) -> Result<VoteRequest, Error> {
    let transfer = take_flag(meta)?;
    Ok(VoteRequest {
        last_index: Index(u64(meta)?),
        last_term: Term(u64(meta)?),
        configuration: Index(u64(meta)?),
        transfer,
    })
}

/// Decodes the blocks of an append. Small blocks are copied out of the frame. A slice would keep the whole receive buffer alive
/// for as long as the group keeps the block, so that 140 bytes could pin 1 MiB.
fn take_blocks(meta: &mut Bytes, blocks: &mut Bytes) -> Result<Vec<Block>, Error> {
    let count = take_count(meta, 4)?; // each block has a 4-byte length in `meta`
    let mut taken = Vec::with_capacity(count);
    for _ in 0..count {
        let length = u32(meta)? as usize;
        let encoded = blocks
            .get(..length)
            .ok_or(Error::Malformed("a block is longer than the frame"))?;
        let block = if length < MIN_SLICED_BYTES {
            Block::decode_copy(encoded)?
        } else {
            Block::decode(blocks.slice(..length))?
        };
        blocks.advance(length);
        // A block's encoding has its own length, which must agree with the length in `meta`.
        if block.bytes().len() != length {
            return Err(Error::Malformed("bytes after a block"));
        }
        taken.push(block);
    }
    Ok(taken)
}

fn take_payloads(meta: &mut Bytes) -> Result<Vec<Bytes>, Error> {
    let count = take_count(meta, 4)?; // each payload has at least its 4-byte length
    let mut payloads = Vec::with_capacity(count);
    for _ in 0..count {
        let length = u32(meta)? as usize;
        if length > meta.len() {
            return Err(Error::Malformed("a payload is longer than the frame"));
        }
        payloads.push(meta.split_to(length));
    }
    Ok(payloads)
}

/// Reads a count of items, and rejects it if the remaining bytes cannot hold that many items of `min_item_bytes` each.
pub(crate) fn take_count(meta: &mut Bytes, min_item_bytes: usize) -> Result<usize, Error> {
    let count = u32(meta)? as usize;
    if count > meta.len() / min_item_bytes {
        return Err(Error::Malformed("a count beyond the frame"));
    }
    Ok(count)
}

fn take_flag(meta: &mut Bytes) -> Result<bool, Error> {
    match u8(meta)? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Error::Malformed("a flag that is neither 0 nor 1")),
    }
}

fn u8(meta: &mut Bytes) -> Result<u8, Error> {
    meta.try_get_u8().map_err(|_| Error::Malformed("cut short"))
}

pub(crate) fn u32(meta: &mut impl Buf) -> Result<u32, Error> {
    meta.try_get_u32_le()
        .map_err(|_| Error::Malformed("cut short"))
}

pub(crate) fn u64(meta: &mut Bytes) -> Result<u64, Error> {
    meta.try_get_u64_le()
        .map_err(|_| Error::Malformed("cut short"))
}
