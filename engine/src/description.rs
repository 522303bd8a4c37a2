//! The description of a replica: the metadata that a node's log stores for a group, besides its entries and its hard state.
//!
//! A description has the replica's lifecycle stage and the group's membership. A node restores its replicas from them at its start.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{BufMut, Bytes, BytesMut};

use crate::compat::notes::Note;
use crate::raft::membership::{Member, Membership, MembershipError};
use crate::types::NodeId;

/// The first byte of a description. It differs from that of a bare membership, which older logs stored instead.
/// A bare membership that is decoded as a description could mark a member as having left.
const ENCODING_VERSION: u8 = 1;
const MEMBER: u8 = 1;
const JOINING: u8 = 2;
const LEFT: u8 = 3;
const LOST: u8 = 4;
/// The flag in the standing's byte for a witness, which votes but stores no state.
const WITNESS: u8 = 0x10;

/// The lifecycle stage of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The replica is an initial member, or has received the group's state.
    Member,
    /// The replica waits for a leader's snapshot.
    ///
    /// Its membership is the one from the call to join, with this node added. The membership's index is that of the change that
    /// removed an earlier replica of this node, or zero.
    Joining,
    /// The replica has left the group. Only its term, its vote and the membership that removed it remain.
    ///
    /// The term and the vote keep the node from voting twice in one term if it joins again.
    Left,
    /// The replica is quarantined: it may have lost votes or acknowledged entries, by a log repair or a rolled-back disk.
    ///
    /// Its term, vote and membership are the last readable ones, and may be outdated. It counts for no quorum until the group has
    /// removed it and it has joined again.
    Lost,
}

/// The metadata of a replica, as the node's log stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The replica's lifecycle stage.
    pub standing: Standing,
    /// Whether the replica is a witness, which votes but stores no state.
    ///
    /// The membership does not show the role of a removed replica. An empty state machine does not identify a witness either: a
    /// crash may have erased unflushed state, which the log can restore.
    pub is_witness: bool,
    /// The group's members.
    pub membership: Membership,
}

impl Description {
    /// Returns the description of `node`'s replica as a member of a group with this membership.
    pub fn member(membership: Membership, node: NodeId) -> Self {
        Self {
            standing: Standing::Member,
            is_witness: membership.configuration().witnesses.contains(&node),
            membership,
        }
    }

    /// Returns the description of a quarantined replica, based on its `last` readable description.
    ///
    /// The membership is empty if `last` is `None` or cannot be decoded.
    pub fn lost(last: Option<&[u8]>) -> Self {
        let last = last.and_then(|bytes| Self::decode(bytes).ok());
        Self {
            standing: Standing::Lost,
            is_witness: last.as_ref().is_some_and(|last| last.is_witness),
            membership: last.map(|last| last.membership).unwrap_or_default(),
        }
    }

    /// Returns the bytes that the log stores: a version byte, a byte for the standing and the witness flag, and the membership.
    pub fn encode(&self) -> Bytes {
        self.encode_rejoining(None)
    }

    /// Returns the role and address that [`Self::encode_rejoining`] has stored, if any.
    pub(crate) fn rejoins_as(bytes: &[u8]) -> Option<Member> {
        let [_, _, membership @ ..] = bytes else {
            return None;
        };
        Note::Rejoin.find(membership)
    }

    /// Encodes like [`Self::encode`], and adds the role and address with which the replica rejoins automatically.
    pub(crate) fn encode_rejoining(&self, rejoin_as: Option<&Member>) -> Bytes {
        let membership_bytes = self.membership.encode();
        let with_rejoin_note =
            rejoin_as.and_then(|member| Note::Rejoin.add(&membership_bytes, member.clone()));
        let mut out = BytesMut::new();
        out.put_u8(ENCODING_VERSION);
        let standing = match self.standing {
            Standing::Member => MEMBER,
            Standing::Joining => JOINING,
            Standing::Left => LEFT,
            Standing::Lost => LOST,
        };
        out.put_u8(if self.is_witness {
            standing | WITNESS
        } else {
            standing
        });
        out.put_slice(&with_rejoin_note.unwrap_or(membership_bytes));
        out.freeze()
    }

    /// Decodes the result of [`Description::encode`].
    ///
    /// # Errors
    /// The bytes are not a valid description.
    pub fn decode(bytes: &[u8]) -> Result<Self, MembershipError> {
        let [ENCODING_VERSION, standing, membership @ ..] = bytes else {
            return Err(MembershipError::Malformed);
        };
        let is_witness = standing & WITNESS != 0;
        let standing = match standing & !WITNESS {
            MEMBER => Standing::Member,
            JOINING => Standing::Joining,
            LEFT => Standing::Left,
            LOST => Standing::Lost,
            _ => return Err(MembershipError::Malformed),
        };
        let membership = Membership::decode(membership)?;
        Ok(Self {
            standing,
            is_witness,
            membership,
        })
    }
}
