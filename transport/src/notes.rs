//! Carries the engine's [notes](multiraft_engine::meetings) between the frames of a connection. Their bytes are opaque here.
//!
//! ```text
//! note: u32 bytes | u32 crc32 of the bytes | u32 crc32 of these two fields | u32 3 | the bytes
//! ```
//! The header has the size of a frame's header, and the number 3 in the place of its version.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use multiraft_engine::traits::{MAX_NOTE_BYTES, NoteKind};
use tokio::time::Instant;

use crate::error::Error;
use crate::frame::HEADER_BYTES;
use crate::link::Link;

/// The last field of a note's header.
const MARKER: u32 = 3;
/// The time after which a connection asks the engine for its note again.
const PERIOD: Duration = Duration::from_millis(500);

/// Decides when one connection sends a note.
#[derive(Default)]
pub(crate) struct NoteSender {
    /// The last note, and the time at which the engine was last asked.
    last: Option<(Bytes, Instant)>,
}

impl NoteSender {
    /// Returns the next note with its header, if the connection is new or the note has changed.
    pub fn take_due(&mut self, link: &Link, now: Instant) -> Option<Bytes> {
        let kind = match &self.last {
            None => NoteKind::First,
            Some((_, asked_at)) if now >= *asked_at + PERIOD => NoteKind::Periodic,
            Some(_) => return None,
        };
        let note = link.common.observer()?.note_for(link.node, kind)?;
        let previous = self.last.replace((note.clone(), now));
        previous
            .is_none_or(|(sent, _)| sent != note)
            .then(|| encode(&note))
    }
}

/// The length and the checksum of a note that is about to arrive.
pub(crate) struct Header {
    pub bytes: usize,
    crc: u32,
}

impl Header {
    /// Returns `None` for the header of a frame or of a fragment.
    pub fn decode(header: &[u8; HEADER_BYTES]) -> Result<Option<Self>, Error> {
        let (mut fields, mut rest) = header.split_at(8);
        let (own_crc, marker) = (rest.get_u32_le(), rest.get_u32_le());
        if marker != MARKER {
            return Ok(None);
        }
        if own_crc != crc32fast::hash(fields) {
            return Err(Error::Checksum);
        }
        let (bytes, crc) = (fields.get_u32_le() as usize, fields.get_u32_le());
        if bytes > MAX_NOTE_BYTES {
            return Err(Error::Malformed("a note beyond the limit"));
        }
        Ok(Some(Self { bytes, crc }))
    }

    pub fn check(&self, note: &[u8]) -> Result<(), Error> {
        if crc32fast::hash(note) == self.crc {
            Ok(())
        } else {
            Err(Error::Checksum)
        }
    }
}

#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
fn encode(note: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + note.len());
    out.put_u32_le(u32::try_from(note.len()).expect("bounded by MAX_NOTE_BYTES"));
    out.put_u32_le(crc32fast::hash(note));
    let own_crc = crc32fast::hash(&out);
    out.put_u32_le(own_crc);
    out.put_u32_le(MARKER);
    out.put_slice(note);
    out.freeze()
}
