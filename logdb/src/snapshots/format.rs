//! The format of a snapshot file. No other module encodes or decodes it.
//!
//! ```text
//! file    = header | chunk … | trailer                                    all numbers little endian
//! header  = | u64 magic | u32 version | u32 group | u64 index | u64 term | u32 length | u32 crc | membership |
//! chunk   = | u32 length | u8 kind | u32 crc | bytes |    kind 1: bytes of the state, or of the current attached file
//!                                                         kind 2: the name of the next attached file
//! trailer = a chunk of kind 3: | u64 bytes of the whole file | u64 chunks before this one | u32 running checksum |
//! ```
//! The header's *fixed part* is its first 40 bytes, and its `length` is that of the membership. A chunk's *head* is the three fields
//! before its content.
//!
//! The state machine's state comes first. It may be followed by *attached files*, which are named files that belong to the state.
//!
//! The file is byte for byte the same on all nodes, and is sent to peers unchanged.
//!
//! A snapshot has four kinds of checksum, all CRC-32:
//!
//! - The *header's checksum* covers the rest of the header. That checksum and the layout of the fixed part are the same in all
//!   versions, so that a newer file can be distinguished from a corrupt one.
//! - A *chunk's checksum* covers the chunk, its number, and the snapshot's group, index and term. It therefore also detects a chunk or
//!   trailer from another position or snapshot.
//! - The *running checksum* covers all bytes before the trailer, and is the trailer's last field.
//! - The *file checksum* covers all bytes, including the trailer. It is not stored, but is computed by continuing the running
//!   checksum over the trailer's bytes. It identifies the file's content: two snapshots with the same group, index and term can hold
//!   different states if the state machine is faulty.
//!
//! The running checksum must not directly follow the bytes that it covers, so the trailer's other fields precede it. The CRC-32 of any
//! data followed by its own CRC-32 is a constant, so all files would otherwise have the same file checksum.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::Buf;
use crc32fast::Hasher;
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::{GroupId, Index, Term};

/// The version of a snapshot's file, in its header. Version 1 differs only in the encoding of its membership.
pub const SNAPSHOT_FORMAT_VERSION: u32 = 2;
/// The maximum content size of a chunk, which a reader must hold in memory.
pub(crate) const MAX_CHUNK_BYTES: usize = 1 << 20;
/// The maximum length in bytes of the name of an attached file.
pub(crate) const MAX_NAME_BYTES: usize = 255;
/// The maximum size of an encoded membership. A joint configuration of 64 members with 255-byte host names takes 34 KiB.
pub(crate) const MAX_MEMBERSHIP_BYTES: usize = 1 << 20;
/// Bytes of the header's fixed part, which precedes the membership.
pub(crate) const HEADER_BYTES: usize = 40;
/// Bytes of a chunk's head, which precedes its content.
pub(crate) const CHUNK_HEAD_BYTES: usize = 9;
/// Bytes of the trailer.
pub(crate) const TRAILER_BYTES: usize = CHUNK_HEAD_BYTES + TRAILER_CONTENT_BYTES;
const TRAILER_CONTENT_BYTES: usize = 20;
/// The first bytes of every file. The carriage return reveals a file that was copied in text mode.
const MAGIC: u64 = u64::from_le_bytes(*b"MRSNAP\r\n");
/// The offset of the header's checksum.
const HEADER_CRC_OFFSET: usize = 36;

/// The reason why some bytes cannot be decoded as a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FormatError {
    /// The bytes are corrupt. The text is a human-readable description.
    Damaged(&'static str),
    /// The header is valid, but has this newer format version.
    Newer(u32),
}

/// A snapshot file's header: its group, and the snapshot's index, term and membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) group: GroupId,
    pub(crate) snapshot: Snapshot,
}

impl Header {
    /// Encodes the header. Returns `None` if the membership is too long.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let membership = self.snapshot.membership.encode();
        if MAX_MEMBERSHIP_BYTES < membership.len() {
            return None;
        }
        let length = u32::try_from(membership.len()).ok()?;
        let mut out = Vec::with_capacity(HEADER_BYTES + membership.len());
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out.extend_from_slice(&SNAPSHOT_FORMAT_VERSION.to_le_bytes());
        out.extend_from_slice(&self.group.0.to_le_bytes());
        out.extend_from_slice(&self.snapshot.index.0.to_le_bytes());
        out.extend_from_slice(&self.snapshot.term.0.to_le_bytes());
        out.extend_from_slice(&length.to_le_bytes());
        let crc = header_crc(&out, &membership);
        out.extend_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(&membership);
        Some(out)
    }

    /// Returns the membership's length from the fixed part of the header, after checking it against its limit. Only
    /// [`Header::decode`] verifies the checksum.
    pub(crate) fn membership_bytes(fixed: &[u8; HEADER_BYTES]) -> Result<usize, FormatError> {
        if (&fixed[..]).get_u64_le() != MAGIC {
            return Err(FormatError::Damaged("it does not begin like a snapshot"));
        }
        let length = (&fixed[HEADER_CRC_OFFSET - 4..]).get_u32_le(); // the field before the checksum
        let length = usize::try_from(length).ok();
        let length = length.filter(|length| *length <= MAX_MEMBERSHIP_BYTES);
        length.ok_or(FormatError::Damaged("its membership is too long"))
    }

    /// Decodes and verifies a complete header. `fixed` is its fixed part, and `membership` is the rest.
    pub(crate) fn decode(
        fixed: &[u8; HEADER_BYTES],
        membership: &[u8],
    ) -> Result<Self, FormatError> {
        if (&fixed[HEADER_CRC_OFFSET..]).get_u32_le()
            != header_crc(&fixed[..HEADER_CRC_OFFSET], membership)
        {
            return Err(FormatError::Damaged("header checksum mismatch"));
        }
        let mut fields = &fixed[8..]; // skips the magic
        let version = fields.get_u32_le();
        if SNAPSHOT_FORMAT_VERSION < version {
            return Err(FormatError::Newer(version));
        }
        let group = GroupId(fields.get_u32_le());
        let (index, term) = (Index(fields.get_u64_le()), Term(fields.get_u64_le()));
        // Versions start at 1, and a snapshot covers at least one entry.
        if version == 0 || index == Index::ZERO {
            return Err(FormatError::Damaged("its header makes no sense"));
        }
        let membership = Membership::decode(membership)
            .map_err(|_| FormatError::Damaged("its membership does not decode"))?;
        let snapshot = Snapshot {
            index,
            term,
            membership: Box::new(membership),
        };
        Ok(Self { group, snapshot })
    }

    /// Returns the seed for the checksums of this file's chunks.
    pub(crate) fn seed(&self) -> Seed {
        Seed {
            group: self.group,
            index: self.snapshot.index,
            term: self.snapshot.term,
        }
    }
}

fn header_crc(fields_before_crc: &[u8], membership: &[u8]) -> u32 {
    let mut hasher = Hasher::new();
    hasher.update(fields_before_crc);
    hasher.update(membership);
    hasher.finalize()
}

/// The kind of a chunk's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Bytes of the state, or of the current attached file.
    Bytes,
    /// The name of the next attached file.
    File,
    /// The trailer.
    End,
}

impl Kind {
    fn number(self) -> u8 {
        match self {
            Self::Bytes => 1,
            Self::File => 2,
            Self::End => 3,
        }
    }

    fn from_number(number: u8) -> Option<Self> {
        [Self::Bytes, Self::File, Self::End]
            .into_iter()
            .find(|kind| kind.number() == number)
    }

    /// Returns whether a chunk of this kind may have `length` bytes of content.
    fn allows(self, length: usize) -> bool {
        match self {
            Self::Bytes => 0 < length && length <= MAX_CHUNK_BYTES,
            Self::File => length <= MAX_NAME_BYTES,
            Self::End => length == TRAILER_CONTENT_BYTES,
        }
    }
}

/// The identity of a snapshot, which is an input to the checksum of each of its chunks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Seed {
    group: GroupId,
    index: Index,
    term: Term,
}

impl Seed {
    /// Returns a chunk's checksum. `number` is the count of chunks before this one.
    fn crc(self, number: u64, kind: Kind, content: &[u8]) -> u32 {
        let mut hasher = Hasher::new();
        hasher.update(&self.group.0.to_le_bytes());
        hasher.update(&self.index.0.to_le_bytes());
        hasher.update(&self.term.0.to_le_bytes());
        hasher.update(&number.to_le_bytes());
        hasher.update(&(content.len() as u64).to_le_bytes());
        hasher.update(&[kind.number()]);
        hasher.update(content);
        hasher.finalize()
    }

    /// Fills in a chunk's length, kind and checksum. `chunk` holds space for these fields, followed by the content. `number` is the
    /// count of chunks before this one.
    #[expect(
        clippy::indexing_slicing,
        clippy::expect_used,
        reason = "it encodes this node's own data"
    )]
    pub(crate) fn write_chunk_head(self, number: u64, kind: Kind, chunk: &mut [u8]) {
        let (head, content) = chunk.split_at_mut(CHUNK_HEAD_BYTES);
        assert!(kind.allows(content.len()), "the limits of a chunk");
        let length = u32::try_from(content.len()).expect("within the limits of a chunk");
        head[..4].copy_from_slice(&length.to_le_bytes());
        head[4] = kind.number();
        head[5..].copy_from_slice(&self.crc(number, kind, content).to_le_bytes());
    }
}

/// The fields that precede a chunk's content.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChunkHead {
    pub(crate) length: usize,
    pub(crate) kind: Kind,
    crc: u32,
}

impl ChunkHead {
    /// Decodes a chunk's head, and checks the content's length against the limit for its kind.
    pub(crate) fn decode(head: [u8; CHUNK_HEAD_BYTES]) -> Result<Self, FormatError> {
        let mut fields = &head[..];
        let length = usize::try_from(fields.get_u32_le());
        let kind = Kind::from_number(fields.get_u8());
        let (Ok(length), Some(kind)) = (length, kind) else {
            return Err(FormatError::Damaged("a chunk of no kind"));
        };
        if !kind.allows(length) {
            return Err(FormatError::Damaged("a chunk of a wrong length"));
        }
        let crc = fields.get_u32_le();
        Ok(Self { length, kind, crc })
    }

    /// Verifies the content against the head's length and checksum.
    pub(crate) fn check(self, seed: Seed, number: u64, content: &[u8]) -> Result<(), FormatError> {
        if content.len() == self.length && self.crc == seed.crc(number, self.kind, content) {
            return Ok(());
        }
        Err(FormatError::Damaged("chunk checksum mismatch"))
    }
}

/// The last chunk of a file. It holds the file's length, its chunk count, and the running checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trailer {
    /// Bytes of the file, header and trailer included.
    pub(crate) bytes: u64,
    /// Chunks, without the trailer itself.
    pub(crate) chunks: u64,
    /// The running checksum: the CRC-32 of all bytes before the trailer.
    pub(crate) crc: u32,
}

impl Trailer {
    /// Encodes the trailer.
    #[expect(clippy::indexing_slicing, reason = "it encodes this node's own data")]
    pub(crate) fn encode(self, seed: Seed) -> [u8; TRAILER_BYTES] {
        let mut out = [0; TRAILER_BYTES];
        let content = &mut out[CHUNK_HEAD_BYTES..];
        content[..8].copy_from_slice(&self.bytes.to_le_bytes());
        content[8..16].copy_from_slice(&self.chunks.to_le_bytes());
        content[16..].copy_from_slice(&self.crc.to_le_bytes());
        seed.write_chunk_head(self.chunks, Kind::End, &mut out);
        out
    }

    /// Reads and checks the trailer of a file of `file_bytes` bytes.
    pub(crate) fn decode(
        trailer: &[u8; TRAILER_BYTES],
        seed: Seed,
        file_bytes: u64,
    ) -> Result<Self, FormatError> {
        let (head, content) = trailer.split_at(CHUNK_HEAD_BYTES);
        let head = ChunkHead::decode(
            head.try_into()
                .map_err(|_| FormatError::Damaged("it has no end"))?,
        )?;
        if head.kind != Kind::End {
            return Err(FormatError::Damaged("it has no end"));
        }
        let mut fields = content;
        let trailer = Self {
            bytes: fields.get_u64_le(),
            chunks: fields.get_u64_le(),
            crc: fields.get_u32_le(),
        };
        head.check(seed, trailer.chunks, content)?;
        if trailer.bytes == file_bytes {
            Ok(trailer)
        } else {
            Err(FormatError::Damaged("its length is not what its end says"))
        }
    }

    /// Returns the file checksum, by continuing the running checksum over the trailer's own bytes.
    pub(crate) fn file_checksum(self, seed: Seed) -> u32 {
        let mut hasher = Hasher::new_with_initial(self.crc);
        hasher.update(&self.encode(seed));
        hasher.finalize()
    }
}
