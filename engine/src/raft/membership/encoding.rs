//! The encoding of a membership. Configuration changes and descriptions use the encodings of its parts too.
//!
//! ```text
//! u8 version | u64 index
//! members:       u16 count × {u32 node, u8 role, u16 port, u16 length, host name}
//! joint:         u8 kind: 0 simple, 1 joint, 2 joint with `auto_leave` | the outgoing members, if joint
//! incarnations:  u16 count × {u32 node, u64 incarnation}
//! formats:       u32 group's format | u32 founding format | u16 count × {u32 node, u32 format}
//! founders:      u8 known | u32 digest of the roles, u32 digest with the addresses, if known
//! ```
//! All integers are little endian. [`crate::migrate`] reads the versions below [`ENCODING_VERSION`].

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Digests, Founders, Joint, Member, MemberRole, Membership, MembershipError};
use crate::migrate;
use crate::raft::extensions::formats::Formats;
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId};

const ENCODING_VERSION: u8 = 5;

impl Membership {
    /// Encodes the membership, for storage or for a message.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(ENCODING_VERSION);
        out.put_u64_le(self.index.0);
        put_map(&mut out, &self.members, put_member);
        match &self.joint {
            None => out.put_u8(0),
            Some(joint) => {
                out.put_u8(if joint.auto_leave { 2 } else { 1 });
                put_map(&mut out, &joint.outgoing, put_member);
            }
        }
        put_incarnations(&mut out, &self.incarnations);
        out.put_u32_le(self.formats.group_format);
        out.put_u32_le(self.formats.founded_in);
        put_map(&mut out, &self.formats.known, |out, &format| {
            out.put_u32_le(format);
        });
        put_option(&mut out, self.founders.digests, |out, digests| {
            out.put_u32_le(digests.roles);
            out.put_u32_le(digests.with_addresses);
        });
        out.freeze()
    }

    /// Reads what [`Membership::encode`] wrote, in any version.
    pub fn decode(encoded: &[u8]) -> Result<Self, MembershipError> {
        let Some(mut bytes) = encoded.strip_prefix(&[ENCODING_VERSION]) else {
            return migrate::membership(encoded);
        };
        let bytes = &mut bytes;
        let membership = Self {
            index: Index(bytes.try_get_u64_le()?),
            members: take_map(bytes, take_member)?,
            joint: take_joint(bytes)?,
            incarnations: take_incarnations(bytes)?,
            formats: Formats {
                group_format: bytes.try_get_u32_le()?,
                founded_in: bytes.try_get_u32_le()?,
                known: take_map(bytes, |bytes| Ok(bytes.try_get_u32_le()?))?,
            },
            founders: Founders {
                digests: take_option(bytes, take_digests)?,
            },
        };
        bytes
            .is_empty()
            .then_some(membership)
            .ok_or(MembershipError::Malformed)
    }
}

fn take_digests(bytes: &mut &[u8]) -> Result<Digests, MembershipError> {
    Ok(Digests {
        roles: bytes.try_get_u32_le()?,
        with_addresses: bytes.try_get_u32_le()?,
    })
}

pub(crate) fn take_joint(bytes: &mut &[u8]) -> Result<Option<Joint>, MembershipError> {
    match bytes.try_get_u8()? {
        0 => Ok(None),
        kind @ (1 | 2) => Ok(Some(Joint {
            outgoing: take_map(bytes, take_member)?,
            auto_leave: kind == 2,
        })),
        _ => Err(MembershipError::Malformed),
    }
}

/// Writes a member's role and address.
pub(crate) fn put_member(out: &mut BytesMut, member: &Member) {
    out.put_u8(match member.role {
        MemberRole::Voter => 1,
        MemberRole::Learner => 2,
        MemberRole::Witness => 3,
    });
    put_address(out, &member.address);
}

pub(crate) fn take_member(bytes: &mut &[u8]) -> Result<Member, MembershipError> {
    let role = match bytes.try_get_u8()? {
        1 => MemberRole::Voter,
        2 => MemberRole::Learner,
        3 => MemberRole::Witness,
        _ => return Err(MembershipError::Malformed),
    };
    let address = take_address(bytes)?;
    Ok(Member { role, address })
}

pub(crate) fn put_incarnations(out: &mut BytesMut, incarnations: &BTreeMap<NodeId, u64>) {
    put_map(out, incarnations, |out, &incarnation| {
        out.put_u64_le(incarnation);
    });
}

pub(crate) fn take_incarnations(
    bytes: &mut &[u8],
) -> Result<BTreeMap<NodeId, u64>, MembershipError> {
    take_map(bytes, |bytes| match bytes.try_get_u64_le()? {
        0 => Err(MembershipError::Malformed), // 0 means "unknown", which is never recorded
        incarnation => Ok(incarnation),
    })
}

/// Writes the port, the length of the host name, and the host name.
#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(crate) fn put_address(out: &mut BytesMut, address: &PeerAddress) {
    out.put_u16_le(address.port);
    let host = address.host.as_bytes();
    out.put_u16_le(u16::try_from(host.len()).expect("checked: host names are short"));
    out.put_slice(host);
}

pub(crate) fn take_address(bytes: &mut &[u8]) -> Result<PeerAddress, MembershipError> {
    let port = bytes.try_get_u16_le()?;
    let length = usize::from(bytes.try_get_u16_le()?);
    let host = bytes
        .split_off(..length)
        .ok_or(MembershipError::Malformed)?;
    let host = str::from_utf8(host).map_err(|_| MembershipError::Malformed)?;
    Ok(PeerAddress {
        host: host.to_owned(),
        port,
    })
}

/// Writes a count, and then each node's id and value.
#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(crate) fn put_map<T>(
    out: &mut BytesMut,
    map: &BTreeMap<NodeId, T>,
    put_value: impl Fn(&mut BytesMut, &T),
) {
    out.put_u16_le(u16::try_from(map.len()).expect("checked: few members"));
    for (id, value) in map {
        out.put_u32_le(id.get());
        put_value(out, value);
    }
}

/// Reads what [`put_map`] wrote, into a map or a list.
pub(crate) fn take_map<T, C: FromIterator<(NodeId, T)>>(
    bytes: &mut &[u8],
    take_value: impl Fn(&mut &[u8]) -> Result<T, MembershipError>,
) -> Result<C, MembershipError> {
    let count = bytes.try_get_u16_le()?;
    (0..count)
        .map(|_| Ok((take_node(bytes)?, take_value(bytes)?)))
        .collect()
}

pub(crate) fn take_node(bytes: &mut &[u8]) -> Result<NodeId, MembershipError> {
    NodeId::new(bytes.try_get_u32_le()?).ok_or(MembershipError::Malformed)
}

/// Writes a flag, and then the value if there is one.
pub(crate) fn put_option<T>(
    out: &mut BytesMut,
    value: Option<T>,
    put_value: impl FnOnce(&mut BytesMut, T),
) {
    out.put_u8(value.is_some().into());
    if let Some(value) = value {
        put_value(out, value);
    }
}

pub(crate) fn take_option<T>(
    bytes: &mut &[u8],
    take_value: impl FnOnce(&mut &[u8]) -> Result<T, MembershipError>,
) -> Result<Option<T>, MembershipError> {
    take_flag(bytes)?.then(|| take_value(bytes)).transpose()
}

pub(crate) fn take_flag(bytes: &mut &[u8]) -> Result<bool, MembershipError> {
    bool::try_from(bytes.try_get_u8()?).map_err(|_| MembershipError::Malformed)
}
