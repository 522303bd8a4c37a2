//! The encoding of a membership. Configuration changes use the encodings of its parts too.
//!
//! Besides the members, a membership records two kinds of value:
//!
//! - An *incarnation* is the random id of a member's data directory, which changes when the disk is wiped.
//! - A *format* is a version number of the state machine's commands. The group has one, and so has each member.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Joint, Member, MemberRole, Membership, MembershipError};
use crate::compat::history::AttachedSummary;
use crate::raft::extensions::formats::Formats;
use crate::raft::membership::founders::Founders;
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId};

/// The first byte of an encoded membership that does not store [`Membership::formats`].
const ENCODING_VERSION: u8 = 3;
/// The encoding version that also stores [`Membership::formats`]. It is used only if that field differs from its default.
const ENCODING_VERSION_WITH_FORMATS: u8 = 4;

impl Membership {
    /// Encodes the membership for storage: a version, the index, the members, the outgoing members of a joint configuration, the
    /// incarnations, and any formats.
    ///
    /// Two further fields must be stored: `formats.founders` (checksums of the initial members) and `formats.history_summary` (a summary
    /// of the replica's log). They cannot be appended, because earlier releases reject trailing bytes. Each is instead hidden among the
    /// members as a *note* (`compat/notes.rs`), which those releases skip:
    ///
    /// 1. A note is a dummy member record, whose host name holds the data.
    /// 2. The note has the first member's id, and precedes that member's real record.
    /// 3. A decoder inserts the records into a map by id, so the real record overwrites the note.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let has_formats = self.formats != Formats::default();
        out.put_u8(if has_formats {
            ENCODING_VERSION_WITH_FORMATS
        } else {
            ENCODING_VERSION
        });
        out.put_u64_le(self.index.0);
        put_members(&mut out, &self.members);
        // One byte gives the kind of configuration: 0 is simple, 1 is joint, and 2 is joint with `auto_leave`.
        match &self.joint {
            None => out.put_u8(0),
            Some(joint) => {
                out.put_u8(if joint.auto_leave { 2 } else { 1 });
                put_members(&mut out, &joint.outgoing);
            }
        }
        put_incarnations(&mut out, &self.incarnations);
        if has_formats {
            out.put_u32_le(self.formats.group_format);
            put_formats(&mut out, &self.formats.known); // the newest format that each member supports
        }
        // Each `write` takes the encoded membership, and returns it with the field's note inserted. An empty field adds no note.
        let encoded = self.formats.founders.write(out.freeze());
        self.formats.history_summary.write(encoded)
    }

    /// Reads what [`Membership::encode`] wrote.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        let malformed = |_| MembershipError::Malformed;
        // Each `read` extracts its note (see `encode`) without advancing `bytes`. The rest of this function skips the notes.
        let mut formats = Formats {
            founders: Founders::read(bytes),
            history_summary: AttachedSummary::read(bytes),
            ..Formats::default()
        };
        let version = bytes.try_get_u8().map_err(malformed)?;
        if !matches!(version, ENCODING_VERSION | ENCODING_VERSION_WITH_FORMATS) {
            return Err(MembershipError::Malformed);
        }
        let index = Index(bytes.try_get_u64_le().map_err(malformed)?);
        let members = take_members(&mut bytes)?;
        // The kind of configuration: 0 is simple, 1 is joint, and 2 is joint with `auto_leave`.
        let joint = match bytes.try_get_u8().map_err(malformed)? {
            0 => None,
            kind @ (1 | 2) => Some(Joint {
                outgoing: take_members(&mut bytes)?,
                auto_leave: kind == 2,
            }),
            _ => return Err(MembershipError::Malformed),
        };
        let incarnations = take_incarnations(&mut bytes)?;
        if version == ENCODING_VERSION_WITH_FORMATS {
            formats.group_format = bytes.try_get_u32_le().map_err(malformed)?;
            formats.known = take_formats(&mut bytes)?;
        }
        if bytes.is_empty() {
            Ok(Self {
                members,
                joint,
                index,
                incarnations,
                formats,
            })
        } else {
            Err(MembershipError::Malformed)
        }
    }
}

#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
fn put_members(out: &mut BytesMut, members: &BTreeMap<NodeId, Member>) {
    out.put_u16_le(u16::try_from(members.len()).expect("checked: few members"));
    for (&id, member) in members {
        put_member(out, id, member);
    }
}

pub(crate) fn put_member(out: &mut BytesMut, id: NodeId, member: &Member) {
    out.put_u32_le(id.get());
    out.put_u8(match member.role {
        MemberRole::Voter => 1,
        MemberRole::Learner => 2,
        MemberRole::Witness => 3,
    });
    put_address(out, &member.address);
}

/// Reads what [`put_members`] wrote. A record must overwrite an earlier one with the same id, which discards the notes of
/// `Membership::encode`.
fn take_members(bytes: &mut &[u8]) -> Result<BTreeMap<NodeId, Member>, MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let mut members = BTreeMap::new();
    for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
        let (id, member) = take_member(bytes)?;
        members.insert(id, member);
    }
    Ok(members)
}

pub(crate) fn take_member(bytes: &mut &[u8]) -> Result<(NodeId, Member), MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let id = bytes.try_get_u32_le().map_err(malformed)?;
    let id = NodeId::new(id).ok_or(MembershipError::Malformed)?;
    let role = match bytes.try_get_u8().map_err(malformed)? {
        1 => MemberRole::Voter,
        2 => MemberRole::Learner,
        3 => MemberRole::Witness,
        _ => return Err(MembershipError::Malformed),
    };
    let address = take_address(bytes)?;
    Ok((id, Member { role, address }))
}

#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(in crate::raft) fn put_incarnations(out: &mut BytesMut, incarnations: &BTreeMap<NodeId, u64>) {
    out.put_u16_le(u16::try_from(incarnations.len()).expect("checked: few members"));
    for (id, incarnation) in incarnations {
        out.put_u32_le(id.get());
        out.put_u64_le(*incarnation);
    }
}

/// Reads what [`put_incarnations`] wrote.
pub(in crate::raft) fn take_incarnations(
    bytes: &mut &[u8],
) -> Result<BTreeMap<NodeId, u64>, MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let mut incarnations = BTreeMap::new();
    for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
        let id = bytes.try_get_u32_le().map_err(malformed)?;
        let id = NodeId::new(id).ok_or(MembershipError::Malformed)?;
        let incarnation = bytes.try_get_u64_le().map_err(malformed)?;
        if incarnation == 0 {
            return Err(MembershipError::Malformed); // 0 means "unknown", which is never recorded
        }
        incarnations.insert(id, incarnation);
    }
    Ok(incarnations)
}

#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(in crate::raft) fn put_formats(out: &mut BytesMut, formats: &BTreeMap<NodeId, u32>) {
    out.put_u16_le(u16::try_from(formats.len()).expect("checked: few members"));
    for (id, format) in formats {
        out.put_u32_le(id.get());
        out.put_u32_le(*format);
    }
}

/// Reads what [`put_formats`] wrote.
pub(in crate::raft) fn take_formats(
    bytes: &mut &[u8],
) -> Result<BTreeMap<NodeId, u32>, MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let mut formats = BTreeMap::new();
    for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
        let id = NodeId::new(bytes.try_get_u32_le().map_err(malformed)?);
        let id = id.ok_or(MembershipError::Malformed)?;
        formats.insert(id, bytes.try_get_u32_le().map_err(malformed)?);
    }
    Ok(formats)
}

/// Writes the port, the length of the host name, and the host name.
#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(in crate::raft) fn put_address(out: &mut BytesMut, address: &PeerAddress) {
    out.put_u16_le(address.port);
    let host = address.host.as_bytes();
    out.put_u16_le(u16::try_from(host.len()).expect("checked: host names are short"));
    out.put_slice(host);
}

/// Reads what [`put_address`] wrote.
pub(in crate::raft) fn take_address(bytes: &mut &[u8]) -> Result<PeerAddress, MembershipError> {
    let malformed = |_| MembershipError::Malformed;
    let port = bytes.try_get_u16_le().map_err(malformed)?;
    let length = usize::from(bytes.try_get_u16_le().map_err(malformed)?);
    let (host, rest) = bytes
        .split_at_checked(length)
        .ok_or(MembershipError::Malformed)?;
    *bytes = rest;
    let host = std::str::from_utf8(host).map_err(|_| MembershipError::Malformed)?;
    Ok(PeerAddress {
        host: host.to_owned(),
        port,
    })
}
