//! The encoding of Raft log entries on disk, on the wire and in memory. A **block** is a run of consecutive entries of one term.
//!
//! A leader encodes the new entries of one iteration of its event loop as a block, with one checksum. The same bytes go to its own
//! log, to every peer, and into every peer's log. A follower verifies a block and does not encode it again.
//!
//! ```text
//! 0        4        8            16           24       28        32
//! | crc32  | length | first index | term       | count  | flags  | entries …
//! ```
//! The checksum covers all bytes after it, and the length includes the header. Each entry has a u32 length, a u8 kind and a
//! payload. Integers are little endian.
//!
//! A witness is a member that votes but stores no state. It keeps blocks without the payloads of commands.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

pub(crate) mod chunks;
pub mod lists;

use bytes::{BufMut, Bytes};

use crate::types::{Index, Term};

/// The size of a block's header, in bytes.
pub const HEADER_BYTES: usize = 32;
/// The size of the header before each payload, in bytes.
pub const ENTRY_HEADER_BYTES: usize = 5;
/// The maximum size of a block, in bytes. A larger length is rejected before anything is allocated.
pub const MAX_BLOCK_BYTES: usize = 64 << 20;
// The offsets of the header's fields.
const CHECKSUM_OFFSET: usize = 0;
const LENGTH_OFFSET: usize = 4;
const FIRST_INDEX_OFFSET: usize = 8;
const TERM_OFFSET: usize = 16;
const COUNT_OFFSET: usize = 24;
const FLAGS_OFFSET: usize = 28;
/// Set if the payloads of commands are omitted, as on a witness.
const FLAG_HEADERS_ONLY: u32 = 1;
/// Set if at least one entry is a configuration change, so that a receiver need not scan the entries.
const FLAG_CONF_CHANGE: u32 = 2;

/// The type of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum EntryKind {
    /// A command of the state machine. A stored log can also hold an empty one in place of a refused
    /// configuration change.
    Normal = 0,
    /// An empty entry. A new leader appends one to commit the entries of earlier terms (Raft §5.4.2, §8). A leader also appends one
    /// in place of a configuration change that it refuses.
    Noop = 1,
    /// A configuration change (Raft §6).
    ConfChange = 2,
}

impl EntryKind {
    fn from_u8(kind: u8) -> Option<Self> {
        match kind {
            0 => Some(Self::Normal),
            1 => Some(Self::Noop),
            2 => Some(Self::ConfChange),
            _ => None,
        }
    }
}

/// One log entry.
///
/// The payload keeps the allocation of its whole block alive, and small blocks share an allocation of 1 KiB. Copy a payload that is
/// kept for long.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Position in the log, from 1.
    pub index: Index,
    /// Term of the leader that appended it.
    pub term: Term,
    /// The type of the entry.
    pub kind: EntryKind,
    /// The command; empty for a witness and for [`EntryKind::Noop`].
    pub payload: Bytes,
}

/// Why bytes do not decode as a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The input is shorter than a header, or than the length in its header.
    #[error("block cut short")]
    Short,
    /// A header field is out of range, or the entries do not fill the block exactly.
    #[error("block malformed")]
    Malformed,
    /// The checksum does not match the bytes.
    #[error("block checksum mismatch")]
    Checksum,
}

/// A run of entries of one term, encoded and checksummed once. Cloning shares the bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    bytes: Bytes,
    // Copies of the header's fields. Reading them from `bytes` would cost a cache miss.
    first: Index,
    term: Term,
    count: u32,
    flags: u32,
}

impl Block {
    /// Encodes entries whose indexes start at `first`.
    ///
    /// # Panics
    /// Panics if there are no entries, if `first` is zero, or if the block would exceed [`MAX_BLOCK_BYTES`]. The caller must
    /// limit the size of proposals.
    pub fn encode(first: Index, term: Term, entries: &[(EntryKind, Bytes)]) -> Self {
        Self::encode_with_flags(first, term, entries, 0)
    }

    #[expect(
        clippy::indexing_slicing,
        clippy::expect_used,
        reason = "it encodes this node's own data"
    )]
    fn encode_with_flags(
        first: Index,
        term: Term,
        entries: &[(EntryKind, Bytes)],
        flags: u32,
    ) -> Self {
        assert!(
            !entries.is_empty() && first > Index::ZERO,
            "a block has entries, from 1"
        );
        let entry_bytes: usize = entries
            .iter()
            .map(|(_, payload)| payload.len() + ENTRY_HEADER_BYTES)
            .sum();
        let total = HEADER_BYTES + entry_bytes;
        assert!(total <= MAX_BLOCK_BYTES, "block of {total} bytes");
        let count = u32::try_from(entries.len()).expect("fewer entries than bytes");
        let flags = flags | conf_change_flag(entries.iter().map(|(kind, _)| *kind));
        let bytes = chunks::fill(total, |bytes| {
            bytes.put_u32_le(0); // the checksum is filled in below
            bytes.put_u32_le(u32::try_from(total).expect("bounded above"));
            bytes.put_u64_le(first.0);
            bytes.put_u64_le(term.0);
            bytes.put_u32_le(count);
            bytes.put_u32_le(flags);
            for (kind, payload) in entries {
                bytes.put_u32_le(u32::try_from(payload.len()).expect("bounded above"));
                bytes.put_u8(*kind as u8);
                bytes.put_slice(payload);
            }
            // The checksum covers all bytes from the length on.
            let crc = crc32fast::hash(&bytes[LENGTH_OFFSET..]);
            bytes[CHECKSUM_OFFSET..LENGTH_OFFSET].copy_from_slice(&crc.to_le_bytes());
        });
        Self {
            bytes,
            first,
            term,
            count,
            flags,
        }
    }

    /// Decodes bytes from a disk or a peer without copying them. Validates the checksum, lengths, kinds and indexes.
    pub fn decode(mut bytes: Bytes) -> Result<Self, BlockError> {
        let length = Self::length_of(&bytes)?;
        if bytes.len() < length {
            return Err(BlockError::Short);
        }
        bytes.truncate(length);
        let checksummed = bytes.get(LENGTH_OFFSET..).ok_or(BlockError::Short)?;
        if u32_at(&bytes, CHECKSUM_OFFSET) != crc32fast::hash(checksummed) {
            return Err(BlockError::Checksum);
        }
        let first = Index(u64_at(&bytes, FIRST_INDEX_OFFSET));
        let count = u32_at(&bytes, COUNT_OFFSET);
        let next_index = first
            .0
            .checked_add(u64::from(count))
            .ok_or(BlockError::Malformed)?;
        // Indexes start at 1. The index after the block must be below `u64::MAX`, so that adding 1 to it cannot overflow.
        if first == Index::ZERO || count == 0 || next_index == u64::MAX {
            return Err(BlockError::Malformed);
        }
        let mut offset = HEADER_BYTES;
        let mut expected_flags = 0;
        for _ in 0..count {
            // An entry's header is the length of its payload (u32), followed by its kind (u8).
            let entry_header = bytes
                .get(offset..offset + ENTRY_HEADER_BYTES)
                .ok_or(BlockError::Malformed)?;
            let kind = entry_header.last().copied().and_then(EntryKind::from_u8);
            let kind = kind.ok_or(BlockError::Malformed)?;
            expected_flags |= conf_change_flag(std::iter::once(kind));
            offset += ENTRY_HEADER_BYTES + u32_at(entry_header, 0) as usize;
        }
        // `FLAG_HEADERS_ONLY` cannot be derived from the entries. All other bits must match them, so an unknown flag is rejected.
        let flags = u32_at(&bytes, FLAGS_OFFSET);
        let checked_flags = flags & !FLAG_HEADERS_ONLY;
        let entries_fill_block = offset == bytes.len();
        if !entries_fill_block || checked_flags != expected_flags {
            return Err(BlockError::Malformed);
        }
        let term = Term(u64_at(&bytes, TERM_OFFSET));
        Ok(Self {
            bytes,
            first,
            term,
            count,
            flags,
        })
    }

    /// Like [`Self::decode`], but copies the bytes, so that the block does not keep their buffer alive.
    #[doc(hidden)]
    pub fn decode_copy(bytes: &[u8]) -> Result<Self, BlockError> {
        Self::decode(chunks::fill(bytes.len(), |copy| copy.put_slice(bytes)))
    }

    /// Returns the length in a block's header. The length's range is validated, but the block's checksum is not.
    pub fn length_of(bytes: &[u8]) -> Result<usize, BlockError> {
        if bytes.len() < HEADER_BYTES {
            return Err(BlockError::Short);
        }
        let length = u32_at(bytes, LENGTH_OFFSET) as usize;
        if !(HEADER_BYTES + ENTRY_HEADER_BYTES..=MAX_BLOCK_BYTES).contains(&length) {
            return Err(BlockError::Malformed);
        }
        Ok(length)
    }

    /// The encoded bytes, to be stored and sent as they are.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The block's own checksum, its first four bytes.
    pub fn checksum(&self) -> u32 {
        u32_at(&self.bytes, CHECKSUM_OFFSET)
    }

    /// Index of the first entry.
    pub fn first(&self) -> Index {
        self.first
    }

    /// Index of the last entry.
    #[inline]
    pub fn last(&self) -> Index {
        Index(self.first.0 + u64::from(self.count) - 1)
    }

    /// The term of all entries.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Whether the block is in the form that a witness stores, without the payloads of commands.
    #[inline]
    pub fn is_headers_only(&self) -> bool {
        self.flags & FLAG_HEADERS_ONLY != 0
    }

    /// Whether an entry in it changes the configuration.
    #[inline]
    pub fn has_conf_change(&self) -> bool {
        self.flags & FLAG_CONF_CHANGE != 0
    }

    /// The number of entries.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The entries in index order; payloads share the block's bytes.
    #[expect(
        clippy::indexing_slicing,
        clippy::expect_used,
        reason = "`decode` has checked each entry"
    )]
    pub fn entries(&self) -> impl Iterator<Item = Entry> + '_ {
        let mut offset = HEADER_BYTES;
        (0..u64::from(self.count)).map(move |position| {
            let length = u32_at(&self.bytes, offset) as usize;
            let kind = EntryKind::from_u8(self.bytes[offset + 4]).expect("checked by decode");
            let start = offset + ENTRY_HEADER_BYTES;
            offset = start + length;
            Entry {
                index: Index(self.first.0 + position),
                term: self.term,
                kind,
                payload: self.bytes.slice(start..offset),
            }
        })
    }

    /// Returns the entries `first..=last` as a block, which is encoded again unless it is the whole block. This is rare: it is
    /// needed when the log is truncated or compacted inside a block.
    ///
    /// # Panics
    /// Panics if the range is empty, or is not within the block.
    #[must_use]
    pub fn slice(&self, first: Index, last: Index) -> Self {
        assert!(
            self.first <= first && first <= last && last <= self.last(),
            "slice inside"
        );
        if (first, last) == (self.first, self.last()) {
            return self.clone();
        }
        let part = self
            .entries()
            .filter(|entry| (first..=last).contains(&entry.index));
        let entries: Vec<_> = part.map(|entry| (entry.kind, entry.payload)).collect();
        // Only `FLAG_HEADERS_ONLY` is inherited. The encoder derives `FLAG_CONF_CHANGE` from the remaining entries.
        let flags = self.flags & FLAG_HEADERS_ONLY;
        Self::encode_with_flags(first, self.term, &entries, flags)
    }

    /// Returns the block in the form that a witness stores. Only configuration changes keep their payloads.
    #[must_use]
    pub fn headers_only(&self) -> Self {
        let entries: Vec<_> = self
            .entries()
            .map(|entry| match entry.kind {
                EntryKind::Normal | EntryKind::Noop => (entry.kind, Bytes::new()),
                EntryKind::ConfChange => (entry.kind, entry.payload),
            })
            .collect();
        Self::encode_with_flags(self.first, self.term, &entries, FLAG_HEADERS_ONLY)
    }
}

/// Returns `FLAG_CONF_CHANGE` if one of the kinds is a configuration change, and no flags (0) otherwise.
fn conf_change_flag(mut kinds: impl Iterator<Item = EntryKind>) -> u32 {
    if kinds.any(|kind| kind == EntryKind::ConfChange) {
        FLAG_CONF_CHANGE
    } else {
        0
    }
}

#[inline]
#[expect(
    clippy::indexing_slicing,
    clippy::expect_used,
    reason = "the caller has a whole header"
)]
fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

#[inline]
#[expect(
    clippy::indexing_slicing,
    clippy::expect_used,
    reason = "the caller has a whole header"
)]
fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}
