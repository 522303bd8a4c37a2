//! Reads one segment (a file of the log) sequentially, for recovery, verification and repair.
//!
//! A segment is a sequence of *batches*. Each batch is one write of whole pages. It has a header with a sequence number, and holds
//! *blocks* of log entries. The reader keeps one part of the file in memory, the *window*.
//!
//! A *repair* is an operator's action on a corrupt log. It changes no segment, but records in a separate file what is lost: either
//! single blocks of a batch, or a range of bytes, called a *hole*. Readers skip what is recorded there.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::DiskFile;
use crate::error::Error;
use crate::format::{Batch, Damage, Generation, Header, PAGE_BYTES};
use crate::options::MIN_SEGMENT_BYTES;
use crate::repair_file::{Loss, Repairs};

/// The size of one read in bytes. A larger batch is read whole.
const WINDOW_BYTES: u64 = 1 << 20;

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).expect("a part of a file that fits into memory")
}

/// The content of a segment at some offset.
pub(crate) enum Region {
    /// A valid batch. Blocks of entries that a repair has recorded as corrupt are not verified.
    Batch(Batch),
    /// A hole that a repair has recorded. It replaces the batches with the sequence numbers `first..next`, and ends at offset `end`.
    Hole { first: u64, next: u64, end: u64 },
}

impl Region {
    pub(crate) fn first_sequence(&self) -> u64 {
        match self {
            Self::Batch(batch) => batch.header.sequence,
            Self::Hole { first, .. } => *first,
        }
    }
}

/// An open segment file and its current window.
pub(crate) struct SegmentReader {
    pub(crate) file: Arc<dyn DiskFile>,
    /// The log's secret and the segment's id, which seed the checksums.
    pub(crate) generation: Generation,
    /// The file's length.
    bytes: u64,
    window: RefCell<Window>,
}

/// The part of the segment that is in memory.
#[derive(Default)]
struct Window {
    /// The file offset of `bytes`.
    start: u64,
    bytes: Bytes,
    /// The first read error. While it is set, reads return no bytes.
    read_error: Option<io::Error>,
}

impl SegmentReader {
    pub(crate) fn new(file: Arc<dyn DiskFile>, generation: Generation) -> io::Result<Self> {
        Ok(Self {
            bytes: file.len()?,
            file,
            generation,
            window: RefCell::default(),
        })
    }

    /// Returns at least `wanted` bytes from `offset` on, or fewer at the end of the file. Moves the window if necessary.
    ///
    /// After a read error it returns no bytes, and [`Self::check_read`] returns the error.
    pub(crate) fn view(&self, offset: u64, wanted: u64) -> Bytes {
        let end = self.bytes.min(offset.saturating_add(wanted));
        let mut window = self.window.borrow_mut();
        let window_end = window.start + window.bytes.len() as u64;
        if offset < window.start || window_end < end {
            let end = self
                .bytes
                .min(offset.saturating_add(wanted.max(WINDOW_BYTES)));
            let mut bytes = vec![0; to_usize(end.saturating_sub(offset))];
            let read = self.file.read_exact_at(&mut bytes, offset);
            window.start = offset;
            window.bytes = match read {
                Ok(()) if window.read_error.is_none() => bytes.into(),
                read => {
                    // This read or an earlier one has failed. The first error is kept.
                    let earlier_error = window.read_error.take();
                    window.read_error = earlier_error.or_else(|| read.err());
                    Bytes::new()
                }
            };
        }
        let start = to_usize(offset - window.start).min(window.bytes.len());
        window.bytes.slice(start..)
    }

    /// Takes the first read error, if any. The caller must check it before concluding that a batch or header is absent.
    pub(crate) fn check_read(&self) -> Result<(), Error> {
        let read_error = self.window.borrow_mut().read_error.take();
        read_error.map_or(Ok(()), |error| Err(Error::io("reading a segment")(error)))
    }

    /// Returns the batch or hole at `offset`, taking earlier repairs into account.
    pub(crate) fn find_at(&self, offset: u64, repairs: &Repairs) -> Result<Region, Damage> {
        match repairs.loss_at(self.generation.segment, offset) {
            Some(&Loss::Bytes {
                end,
                first_sequence: first,
                next_sequence: next,
            }) => Ok(Region::Hole { first, next, end }),
            Some(Loss::Blocks { offsets }) => {
                // Decodes the batch without verifying its lost blocks, which are at these offsets.
                Batch::decode_without(&self.batch_bytes(offset), self.generation, offsets)
                    .map(Region::Batch)
            }
            None => self.batch_at(offset).map(Region::Batch),
        }
    }

    pub(crate) fn batch_at(&self, offset: u64) -> Result<Batch, Damage> {
        Batch::decode(&self.batch_bytes(offset), self.generation)
    }

    /// Returns the batch at `offset` if its header and its items are valid, whatever its blocks hold.
    pub(crate) fn items_at(&self, offset: u64) -> Result<Batch, Damage> {
        Batch::decode_items(&self.batch_bytes(offset), self.generation)
    }

    /// Returns the bytes of the batch at `offset`, or at least one page if no valid header is there.
    fn batch_bytes(&self, offset: u64) -> Bytes {
        let bytes = self.header_at(offset).map(|header| header.padded_bytes());
        self.view(offset, bytes.unwrap_or(PAGE_BYTES))
    }

    pub(crate) fn header_at(&self, offset: u64) -> Option<Header> {
        Header::decode(&self.view(offset, PAGE_BYTES), self.generation)
    }

    /// Returns the offset and content of every valid header, even if the rest of its batch is corrupt.
    pub(crate) fn headers(&self) -> impl Iterator<Item = (u64, Header)> {
        let pages = (0..self.len()).step_by(to_usize(PAGE_BYTES));
        pages.filter_map(|offset| Some((offset, self.header_at(offset)?)))
    }

    pub(crate) fn len(&self) -> u64 {
        self.bytes
    }

    /// Checks that the file has the length that its first header records, and at least the minimum segment size.
    pub(crate) fn check_length(&self) -> Result<(), Error> {
        let bytes = self.len();
        let first = (bytes > 0).then(|| self.header_at(0)).flatten();
        let expected = first.map(|header| header.file_bytes);
        if bytes >= MIN_SEGMENT_BYTES && expected.is_none_or(|expected| expected == bytes) {
            return Ok(());
        }
        Err(Error::WrongLength {
            segment: self.generation.segment,
            bytes,
            expected,
        })
    }

    /// Returns whether the rest of the file proves that batch `sequence` was once durable. The caller has expected that batch at
    /// `offset`, and has not found it. With a proof, the log is corrupt. Without one, a crash may just have interrupted the last write.
    ///
    /// The proof is any of these headers at or after `offset`:
    /// - A header that records that batch `sequence` was synced (`synced_through`).
    /// - A header of an earlier batch, which the disk must have written to the wrong place.
    /// - A header of batch `sequence` or later that belongs to another segment, and so was also written to the wrong place. The headers
    ///   that remain from an earlier use of this file belong to another segment too, but they have lower sequence numbers.
    pub(crate) fn proves_durable(&self, sequence: u64, offset: u64) -> bool {
        let mut pages = (offset..self.len()).step_by(usize::try_from(PAGE_BYTES).expect("4096"));
        pages.any(|at| {
            let bytes = self.view(at, PAGE_BYTES);
            let misplaced = || Header::decode_misplaced(&bytes, self.generation);
            match self.header_at(at) {
                Some(header) => header.synced_through >= sequence || header.sequence < sequence,
                None => misplaced().is_some_and(|header| header.sequence >= sequence),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::SegmentId;

    /// A file of zeros, of which the device can read only the beginning.
    struct PartlyReadable {
        readable: u64,
    }

    impl DiskFile for PartlyReadable {
        fn len(&self) -> io::Result<u64> {
            Ok(32 << 20)
        }

        fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
            if offset + buffer.len() as u64 > self.readable {
                return Err(io::Error::other("unreadable"));
            }
            buffer.fill(0);
            Ok(())
        }

        fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            unreachable!("nothing is changed")
        }

        fn sync_data(&self) -> io::Result<()> {
            unreachable!("nothing is changed")
        }

        fn drop_cache(&self) -> io::Result<()> {
            unreachable!("not asked for")
        }
    }

    #[test]
    fn a_read_error_is_not_mistaken_for_the_end_of_the_log() {
        let generation = Generation {
            seed: 1,
            segment: SegmentId(1),
        };
        let load = |readable| {
            let file = Arc::new(PartlyReadable { readable });
            SegmentReader::new(file, generation).expect("it has a length")
        };
        let reader = load(8 << 20);
        assert_eq!(reader.view(4096, PAGE_BYTES).len(), 1 << 20);
        assert!(reader.check_read().is_ok());
        assert!(!reader.proves_durable(1, 0), "nothing is found");
        assert!(reader.check_read().is_err(), "which proves nothing");
        let whole = load(32 << 20);
        assert!(!whole.proves_durable(1, 0));
        assert!(whole.check_read().is_ok());
        assert_eq!(whole.view((32 << 20) - 10, PAGE_BYTES).len(), 10);
        assert_eq!(whole.view(32 << 20, PAGE_BYTES).len(), 0);
        assert_eq!(whole.view(0, 9 << 20).len(), 9 << 20, "a large batch");
    }
}
