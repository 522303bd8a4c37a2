//! A segment's index file, which recovery reads instead of scanning the segment.
//!
//! The log is a sequence of files called *segments*, and is appended to the last one, the *active* segment. A segment consists of
//! numbered *batches*. A batch holds blocks of Raft entries (its *bodies*), and small *items* that each describe one change to a
//! group. The index file has the items, but not the bodies.
//!
//! ```text
//! file  = head | batch …                                                    all numbers little endian
//! head  = | u32 magic | u32 crc | u64 segment id | u64 number of the first batch | u64 end offset of the last batch |
//!         | u64 oldest needed segment | u64 length of the segment file | u32 batch count | u32 1 after a clean shutdown, else 0 |
//! batch = | u32 item count | u32 length of the bodies | u32 length of the items | items |
//! ```
//! A background thread writes the index file when a segment is full and durable. A clean shutdown writes one for the active
//! segment, which also records that the log ends there. A start scans only the segments without an index file: the active one
//! after a crash, and none after a clean shutdown.
//!
//! Invariants:
//! - **An index file is only an optimization.** A missing, torn or corrupt one costs only a scan of its segment. It describes
//!   only durable batches.
//! - **The active segment has no index file while it is written.** If the file from a clean shutdown stayed, and the next process
//!   appended and crashed, recovery would end the log where that stale file ends.
//! - The checksum is seeded with the segment's `Generation`: the log's secret and the segment's id. An index file of another
//!   log or segment is therefore never accepted.
//!
//! Recovery from an index file does not verify the blocks. Each block is verified when it is read, against the checksum in its
//! item. After a crash, a background thread also verifies the blocks (see the module `scrub`).
//!
//! A checkpoint of the whole in-memory index would also shorten a start, but the index would have to be copied under the lock
//! that appends need. The log therefore has an index file for each segment instead.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use std::sync::Arc;

use bytes::Bytes;

use crate::disk::{Disk, DiskFile};
use crate::format::{self, Batch, Fields, Generation, Header};
use crate::segment::SegmentId;

const MAGIC: u32 = 0x314c_544f;
/// The length of `head` in the layout above.
const HEAD_BYTES: usize = 56;
/// The length of a `batch` without its items.
const COUNTS_BYTES: usize = 12;
/// The size of one part of an index file in memory.
const PART_BYTES: usize = 1 << 20;

/// The contents of an index file, which describe a segment's batches from its first one on.
#[derive(Debug, Clone, Default)]
pub(crate) struct IndexFile {
    /// The sequence number of the first batch.
    first_sequence: u64,
    /// The number of batches.
    batches: u32,
    /// The offset at which the last batch ends.
    end: u64,
    /// The oldest segment that the log still needs, according to the last batch's header.
    oldest: SegmentId,
    /// The item count, the lengths and the items of each batch, in parts of about [`PART_BYTES`]. With small entries, they take half
    /// as much space as the segment, so one growing vector would copy many megabytes.
    encoded_batches: Vec<Vec<u8>>,
}

/// The reason why the segment got no more batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The segment is full, and the log continues in the next one.
    Sealed,
    /// The log was shut down cleanly, and ends in this segment. It ends with an empty batch, whose header proves that the batch
    /// before it was durable.
    Closed,
}

/// An index file that was read from disk and decoded.
pub(crate) struct Stored {
    pub(crate) index_file: IndexFile,
    pub(crate) batches: Vec<Batch>,
    pub(crate) ending: Ending,
    /// The length of the segment file.
    pub(crate) file_bytes: u64,
}

/// Returns the name of a segment's index file.
pub(crate) fn file_name(segment: SegmentId) -> String {
    format!("{segment}.idx")
}

/// Returns the segment whose index file has this name, or `None` for any other file.
pub(crate) fn segment_of(name: &str) -> Option<SegmentId> {
    let stem = name.strip_suffix(".idx")?;
    SegmentId::from_file_name(&format!("{stem}.seg"))
}

impl IndexFile {
    /// Adds the next batch.
    pub(crate) fn push(&mut self, header: &Header, items: &[u8]) {
        if self.batches == 0 {
            self.first_sequence = header.sequence;
        }
        self.batches += 1;
        self.end += header.padded_bytes();
        self.oldest = header.oldest;
        let mut part = self.encoded_batches.pop().unwrap_or_default();
        if !part.is_empty() && part.len() + COUNTS_BYTES + items.len() > PART_BYTES {
            self.encoded_batches.push(part);
            part = Vec::with_capacity(PART_BYTES);
        }
        for count in [header.item_count, header.bodies_bytes, header.items_bytes] {
            part.extend_from_slice(&count.to_le_bytes());
        }
        part.extend_from_slice(items);
        self.encoded_batches.push(part);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches == 0
    }

    pub(crate) fn first_sequence(&self) -> u64 {
        self.first_sequence
    }

    /// Returns the offset at which the last batch ends.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the oldest segment that the log still needs, according to the last batch's header.
    pub(crate) fn oldest(&self) -> SegmentId {
        self.oldest
    }

    /// Returns the file's `head`. Its checksum also covers the batches.
    #[expect(clippy::indexing_slicing, reason = "it encodes this node's own data")]
    fn encode_head(&self, generation: Generation, file_bytes: u64, ending: Ending) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEAD_BYTES);
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out.extend_from_slice(&[0; 4]); // the checksum
        let segment = generation.segment.0;
        for field in [
            segment,
            self.first_sequence,
            self.end,
            self.oldest.0,
            file_bytes,
        ] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        out.extend_from_slice(&self.batches.to_le_bytes());
        out.extend_from_slice(&u32::from(ending == Ending::Closed).to_le_bytes());
        let mut hasher = generation.hasher();
        hasher.update(&out[8..]);
        for part in &self.encoded_batches {
            hasher.update(part);
        }
        out[4..8].copy_from_slice(&hasher.finalize().to_le_bytes());
        out
    }

    /// Returns `None` if the bytes are corrupt, or belong to another log or segment.
    fn decode(bytes: &[u8], generation: Generation) -> Option<Stored> {
        let mut fields = Fields(bytes);
        if fields.u32()? != MAGIC || fields.u32()? != generation.sum(bytes.get(8..)?) {
            return None;
        }
        if fields.u64()? != generation.segment.0 {
            return None;
        }
        let mut index_file = Self {
            first_sequence: fields.u64()?,
            end: fields.u64()?,
            oldest: SegmentId(fields.u64()?),
            ..Self::default()
        };
        let file_bytes = fields.u64()?;
        index_file.batches = fields.u32()?;
        let ending = match fields.u32()? {
            0 => Ending::Sealed,
            1 => Ending::Closed,
            _ => return None,
        };
        index_file.encoded_batches = vec![fields.0.to_vec()];
        let mut batches = Vec::new(); // not preallocated, because the count is untrusted
        let mut end = 0;
        for sequence in (index_file.first_sequence..).take(index_file.batches as usize) {
            // The file stores only the item count and the two lengths of each batch's header. The other fields are reconstructed.
            // `synced_through` is the newest batch that is known to be durable, and an index file describes only durable batches.
            let header = Header {
                sequence,
                synced_through: sequence.checked_sub(1)?,
                oldest: index_file.oldest,
                item_count: fields.u32()?,
                bodies_bytes: fields.u32()?,
                items_bytes: fields.u32()?,
                file_bytes,
            };
            let items = Bytes::copy_from_slice(fields.take(header.items_bytes as usize)?);
            let records = format::decode_records(&items, &header)?;
            end += header.padded_bytes();
            batches.push(Batch {
                header,
                records,
                items,
            });
        }
        let is_consistent = fields.0.is_empty() && end == index_file.end && end <= file_bytes;
        (is_consistent && !batches.is_empty()).then_some(Stored {
            index_file,
            batches,
            ending,
            file_bytes,
        })
    }

    /// Writes and syncs the index file. The directory is not synced, because losing the file costs only a scan.
    pub(crate) fn store(
        &self,
        disk: &dyn Disk,
        generation: Generation,
        file_bytes: u64,
        ending: Ending,
    ) -> std::io::Result<()> {
        let name = file_name(generation.segment);
        let file = disk.create_growing(&name)?;
        let head = self.encode_head(generation, file_bytes, ending);
        let mut parts = std::iter::once(&head).chain(&self.encoded_batches);
        let written = parts
            .try_fold(0, |offset, part| {
                file.write_all_at(part, offset)?;
                Ok(offset + part.len() as u64)
            })
            .and_then(|_| file.sync_data());
        if written.is_err() {
            disk.remove(&name)?; // a partial index file is useless
        }
        written
    }

    /// Reads a segment's index file. Returns `None` if it is missing or corrupt.
    pub(crate) fn load(disk: &dyn Disk, generation: Generation) -> Option<Stored> {
        let file = disk.open(&file_name(generation.segment)).ok()?;
        let read = read_whole(&file);
        let stored = read.ok().and_then(|b| Self::decode(&b, generation));
        if stored.is_none() {
            let segment = generation.segment;
            tracing::warn!(%segment, "the outline of a log segment is damaged: the segment is read instead");
        }
        stored
    }
}

fn read_whole(file: &Arc<dyn DiskFile>) -> std::io::Result<Vec<u8>> {
    let bytes = usize::try_from(file.len()?).map_err(std::io::Error::other)?;
    let mut read = vec![0; bytes];
    file.read_exact_at(&mut read, 0)?;
    Ok(read)
}

#[cfg(test)]
mod tests {
    use multiraft_engine::types::GroupId;

    use super::*;
    use crate::format::Item;
    use crate::sim::SimDisk;

    fn header(sequence: u64, bodies_bytes: u32) -> Header {
        Header {
            sequence,
            synced_through: sequence - 1,
            oldest: SegmentId(2),
            item_count: 0,
            bodies_bytes,
            items_bytes: 0,
            file_bytes: 1 << 16,
        }
    }

    impl IndexFile {
        fn encode(&self, generation: Generation, file_bytes: u64, ending: Ending) -> Vec<u8> {
            let head = self.encode_head(generation, file_bytes, ending);
            [head, self.encoded_batches.concat()].concat()
        }
    }

    #[test]
    fn an_index_file_of_several_parts_is_stored_whole() {
        let mut items = Vec::new();
        Item::Meta(vec![7; PART_BYTES / 3].into()).encode(GroupId(1), &mut items);
        let mut index_file = IndexFile::default();
        for sequence in 1..=5 {
            let header = Header {
                item_count: 1,
                items_bytes: items.len().try_into().expect("a third of a part"),
                ..header(sequence, 0)
            };
            index_file.push(&header, &items);
        }
        assert_eq!(index_file.encoded_batches.len(), 3);
        let generation = Generation {
            seed: 5,
            segment: SegmentId(3),
        };
        let disk = SimDisk::new();
        let stored = index_file.store(&*disk, generation, 1 << 24, Ending::Sealed);
        stored.expect("stored");
        let found = IndexFile::load(&*disk, generation).expect("found");
        assert_eq!(found.batches.len(), 5);
        assert!(found.batches.iter().all(|batch| batch.items == items));
    }

    #[test]
    fn an_index_file_round_trips_and_invalid_contents_are_rejected() {
        let mut index_file = IndexFile::default();
        index_file.push(&header(7, 0), &[]);
        index_file.push(&header(8, 0), &[]);
        let generation = Generation {
            seed: 5,
            segment: SegmentId(3),
        };
        let disk = SimDisk::new();
        index_file
            .store(&*disk, generation, 1 << 16, Ending::Closed)
            .expect("stored");
        let found = IndexFile::load(&*disk, generation).expect("found");
        assert_eq!(found.index_file.end(), 8192);
        assert_eq!(found.index_file.first_sequence(), 7);
        assert_eq!(found.index_file.oldest(), SegmentId(2));
        assert_eq!((found.ending, found.file_bytes), (Ending::Closed, 1 << 16));
        let sequences = found.batches.iter().map(|batch| batch.header.sequence);
        assert_eq!(sequences.collect::<Vec<_>>(), [7, 8]);
        let bytes = index_file.encode(generation, 1 << 16, Ending::Closed);
        for at in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 4;
            assert!(IndexFile::decode(&corrupt, generation).is_none(), "{at}");
            assert!(
                IndexFile::decode(&bytes[..at], generation).is_none(),
                "{at}"
            );
        }
        let other = Generation {
            seed: 6,
            ..generation
        };
        assert!(IndexFile::decode(&bytes, other).is_none());
        // A batch whose body bytes belong to no item is rejected.
        let mut orphan_bodies = IndexFile::default();
        orphan_bodies.push(&header(7, 9), &[]);
        assert!(
            IndexFile::decode(
                &orphan_bodies.encode(generation, 1 << 16, Ending::Sealed),
                generation
            )
            .is_none()
        );
        // A batch that ends beyond the segment file is rejected.
        let short = index_file.encode(generation, 4096, Ending::Sealed);
        assert!(IndexFile::decode(&short, generation).is_none());
    }

    #[test]
    fn only_index_file_names_are_parsed() {
        let name = file_name(SegmentId(0x1f));
        assert_eq!(name, "000000000000001f.idx");
        assert_eq!(segment_of(&name), Some(SegmentId(0x1f)));
        for name in ["1f.idx", "spare-1.seg", "000000000000001f.seg", "x.idx"] {
            assert_eq!(segment_of(name), None, "{name}");
        }
    }
}
