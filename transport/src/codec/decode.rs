//! Decodes the Raft messages in a received frame. A frame has two sections: `meta` holds the fields of the messages, and `blocks` holds
//! their log entries. A *block* is an encoded run of consecutive entries.
//!
//! The functions `u8`, `u32` and `u64` each take one integer from the front of a buffer.

use bytes::{Buf, Bytes};
use multiraft_engine::block::{Block, lists};
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::lineage::HistorySummary;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::{
    AppendResponse, DoubtMark, JoinRequest, Message, Presence, Report, VoteRequest,
};
use multiraft_engine::types::{GroupId, Index, NodeId, Term};

use super::fields::{take_bytes, take_flag, u8, u32, u64};
use super::refusals::{take_join_refusal, take_proposal_refusal};
use super::{Item, kind, take_count};
use crate::error::Error;

/// A received block of at least this size is not copied, but refers to its frame's buffer. The block then keeps that whole buffer
/// alive. The waste is acceptable, because a frame is seldom more than four times this size.
const MIN_SLICED_BYTES: usize = 256 << 10;

/// Decodes one message from the front of `meta`, and takes its blocks from the front of `blocks`.
pub fn decode(meta: &mut Bytes, blocks: &mut Bytes) -> Result<Item, Error> {
    let group = GroupId(u32(meta)?);
    let term = Term(u64(meta)?);
    let message = match u8(meta)? {
        kind::PRE_VOTE => Message::PreVote(take_vote(meta)?),
        kind::REQUEST_VOTE => Message::RequestVote(take_vote(meta)?),
        kind::STALE_TERM => Message::StaleTerm,
        kind::APPEND => Message::AppendEntries {
            prev_index: Index(u64(meta)?),
            prev_term: Term(u64(meta)?),
            commit: Index(u64(meta)?),
            blocks: take_blocks(meta, blocks)?,
        },
        kind::HEARTBEAT => Message::Heartbeat {
            commit: Index(u64(meta)?),
            read_round: u64(meta)?,
        },
        kind::INSTALL_SNAPSHOT => {
            let (index, term) = (Index(u64(meta)?), Term(u64(meta)?));
            let membership = take_membership(meta)?;
            let snapshot = Snapshot {
                index,
                term,
                membership: Box::new(membership),
            };
            Message::InstallSnapshot { snapshot }
        }
        kind::TIMEOUT_NOW => Message::TimeoutNow,
        kind::TRANSFER_LEADERSHIP => {
            let to = NodeId::new(u32(meta)?).ok_or(Error::Malformed("node 0"))?;
            Message::TransferLeadership { to }
        }
        kind::PROPOSE_CONF_CHANGE => {
            let request = u64(meta)?;
            let change = ConfChange::decode(&take_bytes(meta)?);
            let change = change.map_err(|_| Error::Malformed("configuration change"))?;
            Message::ProposeConfChange {
                request,
                change: Box::new(change),
            }
        }
        kind::PROPOSE => {
            let first_request = u64(meta)?;
            Message::Propose {
                first_request,
                payloads: take_payloads(meta)?,
            }
        }
        kind::PROPOSE_ACCEPTED => Message::ProposeResponse {
            first_request: u64(meta)?,
            count: u32(meta)?,
            outcome: Ok(Index(u64(meta)?)),
        },
        kind::PROPOSE_REFUSED => Message::ProposeResponse {
            first_request: u64(meta)?,
            count: u32(meta)?,
            outcome: Err(take_proposal_refusal(meta)?),
        },
        kind::READ_INDEX => Message::ReadIndex {
            request: u64(meta)?,
        },
        kind::READ_INDEX_RESPONSE => Message::ReadIndexResponse {
            request: u64(meta)?,
            index: take_optional_index(meta)?,
        },
        kind => take_extension_message(kind, meta)?,
    };
    Ok(Item {
        group,
        term,
        message,
    })
}

/// Decodes the messages that the engine adds to Raft, and passes any other kind on.
fn take_extension_message(kind: u8, meta: &mut Bytes) -> Result<Message, Error> {
    Ok(match kind {
        kind::LEADERSHIP_REQUEST => Message::LeadershipRequest,
        kind::LEADERSHIP_OFFER => Message::LeadershipOffer,
        kind::WILLING_TO_LEAD => Message::WillingToLead,
        kind::QUIESCE => Message::Quiesce {
            commit: Index(u64(meta)?),
            ticks: u32(meta)?,
        },
        kind::WAKE_UP => Message::WakeUp,
        kind::JOIN => Message::Join(Box::new(take_join(meta)?)),
        kind::JOIN_REFUSED => Message::JoinRefused(take_join_refusal(meta)?),
        kind::MEMBERSHIP_REQUEST => Message::MembershipRequest,
        kind::REMOVAL_NOTICE => Message::RemovalNotice(take_report(meta)?),
        kind::COMMIT_NOTICE => Message::CommitNotice(take_report(meta)?),
        kind::HISTORY_REQUEST => Message::HistoryRequest { nonce: u64(meta)? },
        kind::HISTORY_RESPONSE => Message::HistoryResponse(take_report(meta)?),
        kind::BARRIER => Message::Barrier {
            nonce: u64(meta)?,
            index: Index(u64(meta)?),
        },
        kind::IN_DOUBT => Message::InDoubt {
            mark: take_mark(meta)?,
            response: Box::new(take_counted_response(u8(meta)?, meta)?),
        },
        kind::DOUBT_REQUEST => Message::DoubtRequest {
            nonce: u64(meta)?,
            founders: take_flag(meta)?.then(|| u32(meta)).transpose()?,
        },
        kind::DOUBT_RESPONSE => Message::DoubtResponse {
            nonce: u64(meta)?,
            presence: take_presence(meta)?,
        },
        kind => take_counted_response(kind, meta)?,
    })
}

/// Decodes a response that [counts for a quorum](Message::counts_for_quorum). Fails for any other kind.
fn take_counted_response(kind: u8, meta: &mut Bytes) -> Result<Message, Error> {
    Ok(match kind {
        kind::PRE_VOTE_RESPONSE => Message::PreVoteResponse {
            granted: take_flag(meta)?,
        },
        kind::REQUEST_VOTE_RESPONSE => Message::RequestVoteResponse {
            granted: take_flag(meta)?,
            last_index: Index(u64(meta)?),
            last_term: Term(u64(meta)?),
        },
        kind::APPEND_ACCEPTED
        | kind::APPEND_REJECTED
        | kind::APPEND_STATE_MISSING
        | kind::APPEND_NO_SPACE => {
            Message::AppendEntriesResponse(take_append_response(kind, meta)?)
        }
        kind::HEARTBEAT_RESPONSE => Message::HeartbeatResponse {
            read_round: u64(meta)?,
        },
        _ => return Err(Error::Malformed("unknown kind of message")),
    })
}

fn take_presence(meta: &mut Bytes) -> Result<Presence, Error> {
    match u8(meta)? {
        0 => Ok(Presence::Blank),
        1 => Ok(Presence::Begun),
        2 => Ok(Presence::OtherFounding),
        3 => Ok(Presence::OtherFoundingWithAsker),
        _ => Err(Error::Malformed("unknown presence of a group")),
    }
}

fn take_optional_index(meta: &mut Bytes) -> Result<Option<Index>, Error> {
    take_flag(meta)?.then(|| u64(meta).map(Index)).transpose()
}

fn take_mark(meta: &mut Bytes) -> Result<DoubtMark, Error> {
    Ok(DoubtMark {
        nonce: u64(meta)?,
        is_newcomer: take_flag(meta)?,
    })
}

fn take_report(meta: &mut Bytes) -> Result<Report, Error> {
    Ok(Report {
        applied: Index(u64(meta)?),
        membership: take_membership(meta)?.into(),
        history: take_flag(meta)?.then(|| take_summary(meta)).transpose()?,
    })
}

fn take_summary(meta: &mut Bytes) -> Result<Box<HistorySummary>, Error> {
    let summary = HistorySummary::decode(&take_bytes(meta)?);
    summary
        .map(Box::new)
        .map_err(|_| Error::Malformed("summary of a log"))
}

/// Decodes the fields of a response to an append. `kind` is one of the four `APPEND_*` kinds, and has already been read.
fn take_append_response(kind: u8, meta: &mut Bytes) -> Result<AppendResponse, Error> {
    let index = Index(u64(meta)?); // the first field of all four kinds
    Ok(match kind {
        kind::APPEND_ACCEPTED => AppendResponse::Accepted { last: index },
        kind::APPEND_NO_SPACE => AppendResponse::NoRoom { last: index },
        kind::APPEND_STATE_MISSING => AppendResponse::StateMissing { from: index },
        // The remaining kind is `APPEND_REJECTED`.
        _ => AppendResponse::Rejected {
            prev: index,
            hint_index: Index(u64(meta)?),
            hint_term: Term(u64(meta)?),
            last: Index(u64(meta)?),
        },
    })
}

fn take_join(meta: &mut Bytes) -> Result<JoinRequest, Error> {
    let incarnation = u64(meta)?;
    let doubt = take_flag(meta)?.then(|| take_mark(meta)).transpose()?;
    // The node, its role and its address are encoded as a membership with exactly one member.
    let mut joiner = take_membership(meta)?.members.into_iter();
    match (joiner.next(), joiner.next()) {
        (Some((node, member)), None) => Ok(JoinRequest {
            node,
            incarnation,
            member,
            doubt,
        }),
        _ => Err(Error::Malformed("not one member who joins")),
    }
}

fn take_membership(meta: &mut Bytes) -> Result<Membership, Error> {
    let membership = Membership::decode(&take_bytes(meta)?);
    membership.map_err(|_| Error::Malformed("membership"))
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
    let mut taken = if count == 1 {
        lists::take()
    } else {
        Vec::with_capacity(count)
    };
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
