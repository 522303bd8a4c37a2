//! The codes of the reasons for which a leader refuses a proposal or a join request.

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::raft::effects::Refusal;
use multiraft_engine::raft::message::JoinRefusal;
use multiraft_engine::types::Term;

use super::JOIN_REFUSED;
use super::fields::u8;
use crate::error::Error;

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

pub(super) fn encode_proposal_refusal(reason: Refusal) -> u64 {
    let position = PROPOSAL_REFUSALS.iter().position(|&known| known == reason);
    u64::MAX - position.unwrap_or_default() as u64 // a reason that is not listed is sent as the first one, `NoLeader`
}

/// Decodes the reason in a refusal's term field. An older peer sends a real term, and a newer one may send an unknown code.
/// Both decode as `NoLeader`, which lets the proposer retry.
pub(super) fn decode_proposal_refusal(term: Term) -> Refusal {
    let position = usize::try_from(u64::MAX - term.0).ok();
    let known = position.and_then(|at| PROPOSAL_REFUSALS.get(at)).copied();
    known.unwrap_or(Refusal::NoLeader)
}

pub(super) fn put_join_refusal(meta: &mut BytesMut, reason: JoinRefusal) {
    meta.put_u8(JOIN_REFUSED);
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
