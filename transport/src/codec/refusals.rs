//! The codes of the reasons for which a leader refuses a proposal or a join request.

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::raft::effects::Refusal;
use multiraft_engine::raft::message::JoinRefusal;

use super::fields::u8;
use crate::error::Error;

pub(super) fn put_proposal_refusal(meta: &mut BytesMut, reason: Refusal) {
    meta.put_u8(match reason {
        Refusal::NoLeader => 1,
        Refusal::Busy => 2,
        Refusal::Transferring => 3,
        Refusal::TooLarge => 4,
        Refusal::DiskFull => 5,
    });
}

pub(super) fn take_proposal_refusal(meta: &mut Bytes) -> Result<Refusal, Error> {
    match u8(meta)? {
        1 => Ok(Refusal::NoLeader),
        2 => Ok(Refusal::Busy),
        3 => Ok(Refusal::Transferring),
        4 => Ok(Refusal::TooLarge),
        5 => Ok(Refusal::DiskFull),
        _ => Err(Error::Malformed("an unknown reason")),
    }
}

pub(super) fn put_join_refusal(meta: &mut BytesMut, reason: JoinRefusal) {
    meta.put_u8(match reason {
        JoinRefusal::TooManyMembers => 1,
        JoinRefusal::OtherRole => 2,
        JoinRefusal::AddressTaken => 3,
        JoinRefusal::LastVoter => 4,
        JoinRefusal::NotInvited => 5,
    });
}

pub(super) fn take_join_refusal(meta: &mut Bytes) -> Result<JoinRefusal, Error> {
    match u8(meta)? {
        1 => Ok(JoinRefusal::TooManyMembers),
        2 => Ok(JoinRefusal::OtherRole),
        3 => Ok(JoinRefusal::AddressTaken),
        4 => Ok(JoinRefusal::LastVoter),
        5 => Ok(JoinRefusal::NotInvited),
        _ => Err(Error::Malformed("an unknown reason")),
    }
}
