//! Adds optional data to an encoded membership, in a form that earlier releases skip.
//!
//! An encoded membership is a version, an index, a count, and one record for each member. A record has a node id, a role and an
//! address. Every release rejects trailing bytes, so optional data cannot be appended. Every release also lets a record replace an
//! earlier one with the same id.
//!
//! A **note** is therefore an extra record at the front, with the id of the first member. A decoder that does not know about notes
//! replaces it with that member's real record. The host name of a note's address starts with a prefix for the note's kind, and the
//! note's text follows. For example, these records hold the members 1 and 2, and one note:
//!
//! ```text
//! id 1   host "history <text>"   the note
//! id 1   host "a.example"        the real record of member 1, which replaces the note
//! id 2   host "b.example"
//! ```
//!
//! Notes need no new format version, so a node can be downgraded. An earlier release drops them when it writes the membership again.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::raft::membership::{Member, MemberRole, put_member, take_member};
use crate::traits::PeerAddress;

/// The size of the version and the index, which precede the number of member records.
const HEAD_BYTES: usize = 9;

/// The kind of a note.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Note {
    /// Hashes of the group's initial members, which are called its founders.
    Founders,
    /// The role and address with which the local replica joins its group again, for example after its disk was wiped.
    Rejoin,
    /// The local replica is stopped until its data has been exported to a file. This note has no text.
    Exporting,
    /// A summary of a replica's log. See [`super::history`].
    History,
}

impl Note {
    /// Returns the encoded membership with a note of this kind added. `content` fills the note's record, and need not be a real
    /// member. The result is `None` if the membership has no members, or is malformed.
    pub(crate) fn add(self, encoded: &[u8], mut content: Member) -> Option<Bytes> {
        let (head, mut records) = encoded.split_at_checked(HEAD_BYTES)?;
        let count = records.try_get_u16_le().ok().filter(|count| *count > 0)?;
        // The braces copy the slice, so that reading the first id does not advance `records`.
        let (first_id, _) = take_member(&mut { records }).ok()?;
        content.address.host.insert_str(0, self.prefix());
        let mut out = BytesMut::from(head);
        out.put_u16_le(count.checked_add(1)?);
        put_member(&mut out, first_id, &content);
        out.put_slice(records);
        Some(out.freeze())
    }

    /// Returns the content of the note of this kind in an encoded membership, without its prefix.
    pub(crate) fn find(self, encoded: &[u8]) -> Option<Member> {
        let mut records = encoded.get(HEAD_BYTES..)?;
        let count = records.try_get_u16_le().ok()?;
        let mut records = (0..count).map_while(|_| take_member(&mut records).ok());
        let (first_id, mut content) = records.next()?;
        // `content` is a note only if another record with the same id follows it. The last such record is the real member.
        for (_, next) in records.take_while(|(id, _)| *id == first_id) {
            if content.address.host.starts_with(self.prefix()) {
                content.address.host.drain(..self.prefix().len());
                return Some(content);
            }
            content = next;
        }
        None
    }

    /// [`Self::add`] for a note that is only text. The role and the port are placeholders. Returns `encoded` unchanged if `add` fails.
    pub(crate) fn add_text(self, encoded: Bytes, text: String) -> Bytes {
        let content = Member {
            role: MemberRole::Voter,
            address: PeerAddress {
                host: text,
                port: 0,
            },
        };
        self.add(&encoded, content).unwrap_or(encoded)
    }

    /// [`Self::find`] for a note that is only text.
    pub(crate) fn find_text(self, encoded: &[u8]) -> Option<String> {
        self.find(encoded).map(|content| content.address.host)
    }

    /// Returns the start of the host name that identifies this kind of note.
    fn prefix(self) -> &'static str {
        match self {
            Self::Founders => "founders ",
            Self::Rejoin => "rejoin ",
            Self::Exporting => "exporting ",
            Self::History => "history ",
        }
    }
}
