//! Reads the descriptions, memberships and configuration changes that releases up to 0.5.0 have stored. Nothing writes these forms.
//!
//! They cannot be converted once at startup. They lie in log entries and in the headers of snapshot files, which a leader sends to its
//! followers as they are.
//!
//! | Data | Version | Difference from the present form |
//! |---|---|---|
//! | Description | 1 | It has one byte for the standing and the witness flag, and then the membership. Its other fields are notes. |
//! | Membership | 3 | It ends after the incarnations. The founders are a note. |
//! | Membership | 4 | As version 3, followed by packed formats: that of the group, and a map with those of the members. |
//! | Configuration change | 2 | It has no formats. |
//! | Configuration change | 3 | Its formats are packed. |
//!
//! A **packed format** is a `u32` with a format in its lower half, and the group's founding format in its upper half.
//!
//! A **note** is an extra record at the front of a membership's members. It has the id of the first member, whose real record follows
//! all notes. The host name of a note consists of its kind, a space, and its text. All numbers in a text are hexadecimal.
//!
//! | Kind | Since | Text |
//! |---|---|---|
//! | `founders` | 0.3.0 | The two digests |
//! | `rejoin` | 0.3.0 | The host name of the rejoin target, whose role and port are those of the record |
//! | `history` | 0.4.0 | The founding, five unused numbers, and four numbers for each mark |
//! | `exporting` | 0.5.0 | None |
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use std::collections::BTreeMap;

use bytes::Buf;

use crate::description::{Description, Standing, Stop};
use crate::raft::extensions::formats::{Announcement, Formats};
use crate::raft::extensions::lineage::{Lineage, MAX_MARKS, Mark};
use crate::raft::membership::{
    Digests, Founders, Member, Membership, MembershipError, take_incarnations, take_joint,
    take_map, take_member,
};
use crate::traits::PeerAddress;
use crate::types::{Index, NodeId, Term};

/// The bit that marks a witness, in the byte of the standing.
const WITNESS: u8 = 0x10;

/// Reads a description of version 1.
pub(crate) fn description(encoded: &[u8]) -> Result<Description, MembershipError> {
    let [1, standing, membership @ ..] = encoded else {
        return Err(MembershipError::Malformed);
    };
    let (membership, notes) = membership_with_notes(membership)?;
    let history = notes.text("history ").and_then(parse_history);
    let standing_code = standing & !WITNESS;
    Ok(Description {
        is_witness: standing & WITNESS != 0,
        lineage: history.unwrap_or_default(),
        rejoin_target: notes.member("rejoin "),
        stop: notes.member("exporting ").map(|_| Stop::Exporting),
        ..Description::new(Standing::from_code(standing_code)?, membership)
    })
}

/// Reads a membership of version 3 or 4.
pub(crate) fn membership(encoded: &[u8]) -> Result<Membership, MembershipError> {
    membership_with_notes(encoded).map(|(membership, _)| membership)
}

/// Reads the formats at the end of a configuration change of version 2 or 3.
pub(crate) fn take_announcements(
    version: u8,
    bytes: &mut &[u8],
) -> Result<BTreeMap<NodeId, Announcement>, MembershipError> {
    match version {
        2 => Ok(BTreeMap::new()),
        3 => take_map(bytes, take_packed_format),
        _ => Err(MembershipError::Malformed),
    }
}

fn membership_with_notes(mut bytes: &[u8]) -> Result<(Membership, Notes), MembershipError> {
    let bytes = &mut bytes;
    let version = bytes.try_get_u8()?;
    let index = Index(bytes.try_get_u64_le()?);
    let mut records: Vec<_> = take_map(bytes, take_member)?;
    let notes = Notes::split_from(&mut records);
    let membership = Membership {
        index,
        members: records.into_iter().collect(),
        joint: take_joint(bytes)?,
        incarnations: take_incarnations(bytes)?,
        formats: match version {
            3 => Formats::default(),
            4 => take_formats(bytes)?,
            _ => return Err(MembershipError::Malformed),
        },
        founders: Founders {
            digests: notes.text("founders ").and_then(parse_digests),
        },
    };
    bytes
        .is_empty()
        .then_some((membership, notes))
        .ok_or(MembershipError::Malformed)
}

fn take_formats(bytes: &mut &[u8]) -> Result<Formats, MembershipError> {
    let group = take_packed_format(bytes)?;
    Ok(Formats {
        group_format: group.format,
        founded_in: group.founded_in,
        // Release 0.1.1 has stored the members' announcements as they came, with the founding format.
        known: take_map(bytes, |bytes| Ok(take_packed_format(bytes)?.format))?,
    })
}

fn take_packed_format(bytes: &mut &[u8]) -> Result<Announcement, MembershipError> {
    Ok(Announcement {
        format: bytes.try_get_u16_le()?.into(),
        founded_in: bytes.try_get_u16_le()?.into(),
    })
}

/// The notes of a membership.
struct Notes(Vec<Member>);

impl Notes {
    /// Removes the notes from the front of a membership's records. A record is a note if the next one has the same id.
    fn split_from(records: &mut Vec<(NodeId, Member)>) -> Self {
        let pairs = records.array_windows();
        let count = pairs.take_while(|[(id, _), (next, _)]| id == next).count();
        Self(records.drain(..count).map(|(_, note)| note).collect())
    }

    /// Returns the note whose host name has this prefix, without the prefix.
    fn member(&self, prefix: &str) -> Option<Member> {
        self.0.iter().find_map(|note| {
            let host = note.address.host.strip_prefix(prefix)?.to_owned();
            let address = PeerAddress {
                host,
                ..note.address
            };
            Some(Member { address, ..*note })
        })
    }

    fn text(&self, prefix: &str) -> Option<&str> {
        self.0
            .iter()
            .find_map(|note| note.address.host.strip_prefix(prefix))
    }
}

fn parse_digests(text: &str) -> Option<Digests> {
    let (roles, with_addresses) = text.split_once(' ')?;
    Some(Digests {
        roles: u32::from_str_radix(roles, 16).ok()?,
        with_addresses: u32::from_str_radix(with_addresses, 16).ok()?,
    })
}

/// Returns the lineage in the text of a history note.
fn parse_history(text: &str) -> Option<Lineage> {
    let numbers = text
        .split(' ')
        .map(|word| u64::from_str_radix(word, 16).ok());
    let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
    let (&[founding, _, _, _, _, _], marks) = numbers.split_first_chunk()?;
    let marks = marks.as_chunks().0.iter().take(MAX_MARKS);
    let marks = marks.map(|&[term, first_index, previous_term, random]| {
        Some(Mark {
            term: Term(term),
            first_index: Index(first_index),
            previous_term: Term(previous_term),
            random: u32::try_from(random).ok()?,
        })
    });
    let mut marks: Vec<Mark> = marks.collect::<Option<_>>()?;
    marks.sort_by_key(|mark| mark.term); // release 0.5.0 has stored the newest 16 marks first
    Some(Lineage {
        founding: u32::try_from(founding).ok(), // `u64::MAX` stands for an unknown founding
        marks: marks.into(),
    })
}

#[cfg(test)]
mod tests;
