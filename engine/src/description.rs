//! The description of a replica: the metadata that a node's log stores for a group, besides its entries and its hard state.
//!
//! A description has the replica's lifecycle stage (its `Standing`) and the group's membership. At startup, a node restores each
//! replica from that replica's description.
//!
//! The encoded form can also carry *notes*: optional fields of the encoded membership, which earlier releases skip. They are not
//! fields of [`Description`]. Two notes record activities that a restart must resume:
//! - A *rejoin*: the replica has lost data, and joins its group again with a given role and address.
//! - An *export*: the replica is stopped until its data has been saved to a file, and is deleted afterwards.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{BufMut, Bytes, BytesMut};

use crate::compat::notes::Note;
use crate::raft::membership::{Member, Membership, MembershipError};
use crate::types::NodeId;

/// The first byte of an encoded description. Older logs stored only a membership, which starts with a different byte. `decode`
/// checks this byte, because it could otherwise misread such a membership as the description of a replica that has left.
const ENCODING_VERSION: u8 = 1;
/// The size of the version and the standing, which precede the membership.
const HEADER_BYTES: usize = 2;
// The encodings of the variants of `Standing`.
const MEMBER: u8 = 1;
const JOINING: u8 = 2;
const LEFT: u8 = 3;
const LOST: u8 = 4;
/// The bit that marks a witness, which votes but stores no state. It shares a byte with the encoded `Standing`.
const WITNESS: u8 = 0x10;

/// The lifecycle stage of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The replica is an initial member, or has received the group's state.
    Member,
    /// The replica joins a running group, and waits for a leader's snapshot.
    ///
    /// The stored membership is provisional: it lists the members that were passed to `Host::join`, including this node.
    ///
    /// That membership's `index` is zero, unless the group has removed an earlier replica of this node. It is then the log index of
    /// that removal, so that no older membership can remove the new replica.
    Joining,
    /// The replica has left the group. Only its term, its vote and the membership that removed it remain.
    ///
    /// The term and the vote keep the node from voting twice in one term if it joins again.
    Left,
    /// The replica is quarantined: a log repair or a rolled-back disk may have erased votes or entries that it acknowledged.
    ///
    /// Its term, vote and membership are the last readable ones, and may be outdated. It counts for no quorum until the group has
    /// removed it and it has joined again.
    Lost,
}

impl Standing {
    /// A more descriptive alias for `Lost`. That variant cannot be renamed, because it is public API.
    pub(crate) const QUARANTINED: Self = Self::Lost;
}

/// The metadata of a replica, as the node's log stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The replica's lifecycle stage.
    pub standing: Standing,
    /// Whether the replica is a witness, which votes but stores no state.
    ///
    /// The flag is stored because it cannot always be derived. The membership no longer lists a replica that has been removed. An
    /// empty state machine does not imply a witness, because any replica may have lost its unflushed state in a crash.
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
            standing: Standing::QUARANTINED,
            is_witness: last.as_ref().is_some_and(|last| last.is_witness),
            membership: last.map_or_default(|last| last.membership),
        }
    }

    /// Returns the bytes that the log stores: a version byte, a byte for the standing and the witness flag, and the membership.
    pub fn encode(&self) -> Bytes {
        self.encode_with_rejoin(None)
    }

    /// Returns the role and address that [`Self::encode_with_rejoin`] has stored in these bytes, if any.
    pub(crate) fn rejoin_target(bytes: &[u8]) -> Option<Member> {
        let [_version, _standing, membership @ ..] = bytes else {
            return None;
        };
        Note::Rejoin.find(membership)
    }

    /// Whether this encoded description has the note that [`Self::with_export_note`] adds.
    pub(crate) fn is_exporting(bytes: &[u8]) -> bool {
        let membership = bytes.get(HEADER_BYTES..).unwrap_or_default();
        Note::Exporting.find(membership).is_some()
    }

    /// Returns the `encoded` description with a note that the replica waits for its export.
    pub(crate) fn with_export_note(encoded: &Bytes) -> Bytes {
        let membership = Note::Exporting.add_text(encoded.slice(HEADER_BYTES..), String::new());
        [encoded.slice(..HEADER_BYTES), membership].concat().into()
    }

    /// Encodes like [`Self::encode`]. If `rejoin_as` is set, its role and address are stored in a rejoin note.
    pub(crate) fn encode_with_rejoin(&self, rejoin_as: Option<&Member>) -> Bytes {
        let membership_bytes = self.membership.encode();
        // A membership without members cannot carry a note, and is stored without it.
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
        let [ENCODING_VERSION, standing_and_witness, membership @ ..] = bytes else {
            return Err(MembershipError::Malformed);
        };
        let is_witness = standing_and_witness & WITNESS != 0;
        let standing = match standing_and_witness & !WITNESS {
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
