//! The header of a batch, and the two checksums in it.
//!
//! A *batch* is one write to a *segment*, which is a file of the log. The header is followed by the *bodies*, which hold the log entries,
//! and by the *items*, which describe the changes to Raft groups.
//!
//! ```text
//! header:  offset  field
//!               0  u32 magic
//!               4  u32 header checksum  covers the header from offset 8 on
//!               8  u32 batch checksum   covers the header from offset 12 on, and the items
//!              12  u32 item_count
//!              16  u64 sequence         the batch's number in the log
//!              24  u64 segment id
//!              32  u64 synced_through   the newest batch that was durable before this one was written
//!              40  u64 oldest           the oldest segment that the log still needs
//!              48  u32 bodies_bytes
//!              52  u32 items_bytes
//!              56  u64 file_bytes       the length of the segment's file
//! ```
//! - Both checksums are seeded with a `Generation`: the log's [secret](crate::seeds) and the segment's id. A batch of another segment or
//!   another log therefore does not verify, and a client cannot build a value that does.
//! - The header has a checksum of its own. Its lengths are therefore verified before use, and `synced_through` is reliable even if
//!   the rest of its batch is corrupt.
//! - Each header records the length of its segment file. The first header thus reveals a truncated file, even if the truncation
//!   has removed all other evidence of the lost batches.

use bytes::BufMut;
use crc32fast::Hasher;

use super::{Fields, PAGE_BYTES};
use crate::buffer::PageBuffer;
use crate::segment::SegmentId;

/// The length of a batch header.
pub(crate) const HEADER_BYTES: usize = 64;
/// No log reaches this sequence number, so arithmetic on the numbers of valid headers cannot overflow.
const MAX_SEQUENCE: u64 = 1 << 62;
const MAGIC: u32 = 0x4c52_4d31;

/// Identifies one use of one segment file, and seeds the checksums of that use.
#[derive(Clone, Copy)]
pub(crate) struct Generation {
    pub(crate) seed: u64,
    pub(crate) segment: SegmentId,
}

impl Generation {
    /// Returns a checksum that is seeded with this generation.
    pub(crate) fn hasher(self) -> Hasher {
        let mut hasher = Hasher::new();
        hasher.update(&self.seed.to_le_bytes());
        hasher.update(&self.segment.0.to_le_bytes());
        hasher
    }

    /// Returns the seeded checksum of bytes that are stored outside the segment, such as its index file.
    pub(crate) fn sum(self, bytes: &[u8]) -> u32 {
        let mut hasher = self.hasher();
        hasher.update(bytes);
        hasher.finalize()
    }
}

/// A batch header, which describes its batch and the state of the log before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    /// The batch's sequence number. It starts at 1, and rises by one with each batch across all segments.
    pub(crate) sequence: u64,
    /// All batches up to this sequence were durable before this one was written.
    pub(crate) synced_through: u64,
    /// The oldest segment that the log still needs. Older segments may have been freed.
    pub(crate) oldest: SegmentId,
    pub(crate) item_count: u32,
    pub(crate) bodies_bytes: u32,
    pub(crate) items_bytes: u32,
    /// The length of the segment's file.
    pub(crate) file_bytes: u64,
}

impl Header {
    /// Returns the batch's length including its padding, which is the distance to the next batch.
    pub(crate) fn padded_bytes(&self) -> u64 {
        self.unpadded_bytes().next_multiple_of(PAGE_BYTES)
    }

    /// Returns the batch's length without its padding.
    pub(crate) fn unpadded_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.bodies_bytes) + u64::from(self.items_bytes)
    }

    /// Decodes a *misplaced* header at the start of `bytes`: one that is valid for this log, but names a segment other than
    /// `generation.segment`. The disk has written such a header to the wrong place, or it is left from an earlier use of the file.
    pub(crate) fn decode_misplaced(bytes: &[u8], generation: Generation) -> Option<Self> {
        let (segment, _) = Self::decode_unverified(bytes)?;
        let claimed = Generation {
            segment,
            ..generation
        };
        let is_misplaced = segment != generation.segment;
        is_misplaced.then(|| Self::decode(bytes, claimed)).flatten()
    }

    /// Decodes and verifies the header at the start of `bytes`. Returns `None` unless it is a valid header of this generation.
    pub(crate) fn decode(bytes: &[u8], generation: Generation) -> Option<Self> {
        let (segment, header) = Self::decode_unverified(bytes)?;
        let is_intact = Fields(bytes.get(4..)?).u32()? == header_crc(bytes, generation);
        let is_possible = header.synced_through < header.sequence && header.sequence < MAX_SEQUENCE;
        let is_in_place = segment == generation.segment;
        (is_intact && is_possible && is_in_place).then_some(header)
    }

    /// Decodes the header at the start of `bytes` and the segment that it names, and checks only the magic number.
    pub(crate) fn decode_unverified(bytes: &[u8]) -> Option<(SegmentId, Self)> {
        let mut fields = Fields(bytes.get(..HEADER_BYTES)?);
        if fields.u32()? != MAGIC {
            return None;
        }
        fields.u64()?; // the two checksums
        let item_count = fields.u32()?;
        let sequence = fields.u64()?;
        let segment = SegmentId(fields.u64()?);
        let header = Self {
            sequence,
            synced_through: fields.u64()?,
            oldest: SegmentId(fields.u64()?),
            item_count,
            bodies_bytes: fields.u32()?,
            items_bytes: fields.u32()?,
            file_bytes: fields.u64()?,
        };
        Some((segment, header))
    }
}

#[expect(clippy::indexing_slicing, reason = "the caller has a whole header")]
fn header_crc(header: &[u8], generation: Generation) -> u32 {
    let mut hasher = generation.hasher();
    hasher.update(&header[8..HEADER_BYTES]);
    hasher.finalize()
}

#[expect(clippy::indexing_slicing, reason = "the caller has a whole header")]
pub(super) fn batch_crc(header: &[u8], items: &[u8], generation: Generation) -> u32 {
    let mut hasher = generation.hasher();
    hasher.update(&header[12..HEADER_BYTES]);
    hasher.update(items);
    hasher.finalize()
}

/// Completes a batch. `buffer` holds space for the header, followed by the bodies. This adds the header, items and padding.
#[expect(
    clippy::indexing_slicing,
    clippy::expect_used,
    reason = "it encodes this node's own data"
)]
pub(crate) fn seal(buffer: &mut PageBuffer, items: &[u8], header: &Header, generation: Generation) {
    assert!(
        (buffer.len() + items.len()) as u64 == header.unpadded_bytes(),
        "the header tells the lengths"
    );
    let mut head = [0; HEADER_BYTES];
    let mut fields = head.as_mut_slice();
    fields.put_u32_le(MAGIC);
    fields.put_u64_le(0); // the two checksums
    fields.put_u32_le(header.item_count);
    fields.put_u64_le(header.sequence);
    fields.put_u64_le(generation.segment.0);
    fields.put_u64_le(header.synced_through);
    fields.put_u64_le(header.oldest.0);
    fields.put_u32_le(header.bodies_bytes);
    fields.put_u32_le(header.items_bytes);
    fields.put_u64_le(header.file_bytes);
    let crc = batch_crc(&head, items, generation);
    head[8..12].copy_from_slice(&crc.to_le_bytes());
    let crc = header_crc(&head, generation);
    head[4..8].copy_from_slice(&crc.to_le_bytes());
    buffer[..HEADER_BYTES].copy_from_slice(&head);
    buffer.extend_from_slice(items);
    let padded = usize::try_from(header.padded_bytes()).expect("it is in memory");
    buffer.resize(padded);
}
