//! The encoding of a configuration change as the payload of a log entry.
//!
//! ```text
//! u8 version | u8 transition | u64 expected index
//! changes:       u16 count × {u8 kind, u32 node}
//! addresses:     u16 count × {u32 node, u16 port, u16 length, host name}
//! incarnations:  u16 count × {u32 node, u64 random id of the node's data directory}
//! formats:       u16 count × {u32 node, u32 newest version of commands that the node supports}     only in version 3
//! ```
//! All integers are little endian.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Change, ConfChange, MAX_STEPS, Transition};
use crate::raft::membership::{
    MembershipError, put_address, put_formats, put_incarnations, take_address, take_formats,
    take_incarnations,
};
use crate::types::{Index, NodeId};

/// The encoding version of a change whose `formats` are empty.
const ENCODING_VERSION: u8 = 2;
/// The encoding version of a change that also carries [`ConfChange::formats`].
const ENCODING_VERSION_WITH_FORMATS: u8 = 3;

impl ConfChange {
    /// Encodes the change as the payload of a log entry.
    #[expect(clippy::expect_used, reason = "it encodes this node's own data")]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(if self.formats.is_empty() {
            ENCODING_VERSION
        } else {
            ENCODING_VERSION_WITH_FORMATS
        });
        out.put_u8(match self.transition {
            Transition::Auto => 0,
            Transition::Implicit => 1,
            Transition::Explicit => 2,
        });
        // `u64::MAX` stands for `None`. No entry can have that index, because the log's entry format rejects it.
        out.put_u64_le(self.expected.map_or(u64::MAX, |index| index.0));
        out.put_u16_le(u16::try_from(self.changes.len()).expect("bounded by the members"));
        for step in &self.changes {
            let (kind, id) = match step {
                Change::Voter(id) => (1, id),
                Change::Learner(id) => (2, id),
                Change::Witness(id) => (3, id),
                Change::Remove(id) => (4, id),
                Change::Update(id) => (5, id),
            };
            out.put_u8(kind);
            out.put_u32_le(id.get());
        }
        out.put_u16_le(u16::try_from(self.addresses.len()).expect("bounded by the members"));
        for (id, address) in &self.addresses {
            out.put_u32_le(id.get());
            put_address(&mut out, address);
        }
        put_incarnations(&mut out, &self.incarnations);
        if !self.formats.is_empty() {
            put_formats(&mut out, &self.formats);
        }
        out.freeze()
    }

    /// Reads what [`ConfChange::encode`] wrote.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        let bytes = &mut bytes;
        let malformed = |_| MembershipError::Malformed;
        let version = bytes.try_get_u8().map_err(malformed)?;
        let transition = match bytes.try_get_u8().map_err(malformed)? {
            0 => Transition::Auto,
            1 => Transition::Implicit,
            2 => Transition::Explicit,
            _ => return Err(MembershipError::Malformed),
        };
        let expected = bytes.try_get_u64_le().map_err(malformed)?;
        let mut changes = Vec::new();
        for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
            changes.push(take_change(bytes)?);
        }
        let mut addresses = BTreeMap::new();
        for _ in 0..bytes.try_get_u16_le().map_err(malformed)? {
            let id = take_node(bytes)?;
            addresses.insert(id, take_address(bytes)?);
        }
        let incarnations = take_incarnations(bytes)?;
        let formats = match version {
            ENCODING_VERSION => BTreeMap::new(),
            ENCODING_VERSION_WITH_FORMATS => take_formats(bytes)?,
            _ => return Err(MembershipError::Malformed),
        };
        if !bytes.is_empty() || changes.len() > MAX_STEPS {
            return Err(MembershipError::Malformed);
        }
        Ok(Self {
            transition,
            changes,
            expected: (expected != u64::MAX).then_some(Index(expected)),
            addresses,
            incarnations,
            formats,
        })
    }
}

fn take_node(bytes: &mut &[u8]) -> Result<NodeId, MembershipError> {
    let id = bytes
        .try_get_u32_le()
        .map_err(|_| MembershipError::Malformed)?;
    NodeId::new(id).ok_or(MembershipError::Malformed)
}

fn take_change(bytes: &mut &[u8]) -> Result<Change, MembershipError> {
    let kind = bytes.try_get_u8().map_err(|_| MembershipError::Malformed)?;
    let id = take_node(bytes)?;
    match kind {
        1 => Ok(Change::Voter(id)),
        2 => Ok(Change::Learner(id)),
        3 => Ok(Change::Witness(id)),
        4 => Ok(Change::Remove(id)),
        5 => Ok(Change::Update(id)),
        _ => Err(MembershipError::Malformed),
    }
}
