//! The encoding of a configuration change as the payload of a log entry.
//!
//! ```text
//! u8 version | u8 transition | u64 expected index
//! changes:       u16 count × {u8 kind, u32 node}
//! addresses:     u16 count × {u32 node, u16 port, u16 length, host name}
//! incarnations:  u16 count × {u32 node, u64 random id of the node's data directory}
//! formats:       u16 count × {u32 node, u32 newest command format that the node supports, u32 founding format}
//! ```
//! All integers are little endian. The versions below [`ENCODING_VERSION`] differ only in their formats, which [`crate::migrate`] reads.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Change, ConfChange, MAX_STEPS, Transition};
use crate::migrate;
use crate::raft::extensions::formats::Announcement;
use crate::raft::membership::{
    MembershipError, put_address, put_incarnations, put_map, take_address, take_incarnations,
    take_map, take_node,
};
use crate::types::Index;

const ENCODING_VERSION: u8 = 4;

impl ConfChange {
    /// Encodes the change as the payload of a log entry.
    #[expect(clippy::expect_used, reason = "it encodes this node's own data")]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(ENCODING_VERSION);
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
                Change::Replace(id) => (6, id),
            };
            out.put_u8(kind);
            out.put_u32_le(id.get());
        }
        put_map(&mut out, &self.addresses, put_address);
        put_incarnations(&mut out, &self.incarnations);
        put_map(&mut out, &self.formats, |out, announcement| {
            out.put_u32_le(announcement.format);
            out.put_u32_le(announcement.founded_in);
        });
        out.freeze()
    }

    /// Reads what [`ConfChange::encode`] wrote.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        let bytes = &mut bytes;
        let version = bytes.try_get_u8()?;
        let transition = match bytes.try_get_u8()? {
            0 => Transition::Auto,
            1 => Transition::Implicit,
            2 => Transition::Explicit,
            _ => return Err(MembershipError::Malformed),
        };
        let expected = bytes.try_get_u64_le()?;
        let mut changes = Vec::new();
        for _ in 0..bytes.try_get_u16_le()? {
            changes.push(take_change(bytes)?);
        }
        let addresses = take_map(bytes, take_address)?;
        let incarnations = take_incarnations(bytes)?;
        let formats = match version {
            ENCODING_VERSION => take_map(bytes, take_announcement)?,
            _ => migrate::take_announcements(version, bytes)?,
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

fn take_announcement(bytes: &mut &[u8]) -> Result<Announcement, MembershipError> {
    Ok(Announcement {
        format: bytes.try_get_u32_le()?,
        founded_in: bytes.try_get_u32_le()?,
    })
}

fn take_change(bytes: &mut &[u8]) -> Result<Change, MembershipError> {
    let kind = bytes.try_get_u8()?;
    let id = take_node(bytes)?;
    match kind {
        1 => Ok(Change::Voter(id)),
        2 => Ok(Change::Learner(id)),
        3 => Ok(Change::Witness(id)),
        4 => Ok(Change::Remove(id)),
        5 => Ok(Change::Update(id)),
        6 => Ok(Change::Replace(id)),
        _ => Err(MembershipError::Malformed),
    }
}
