//! Recovery: reads the log at startup and rebuilds its in-memory index. It distinguishes a write that a crash has interrupted (a
//! *torn tail*) from corruption.
//!
//! The log is a series of *segment* files, which all Raft groups of a node share. A segment holds *batches*. Each batch is one write,
//! with a sequence number, a header, and *items* that each change one group. The newest segment in use is the *active* one.
//!
//! ```text
//! | segment 5: batch … batch | segment 6: batch, batch, torn batch | segment 7: preallocated, empty |
//! ```
//! Here the first batch of segment 6 has the next sequence number after the last batch of segment 5, so nothing is missing. The last
//! batch of segment 6 is torn, and is discarded. Segment 6 is the active one.
//!
//! After corruption, an operator can run a *repair* ([`crate::repair_file`]). It records the corrupt regions as *holes*, which
//! recovery skips. It also *quarantines* the affected groups: their entries are discarded, and must come from their peers again.
//!
//! # Steps
//!
//! [`Scanner::scan`] performs the first three steps, which change no file.
//!
//! 1. [`oldest`] finds the oldest segment that the log still needs.
//! 2. [`replay`] reads that segment and the later ones, and applies their batches to a [`Scan`], which holds the index. A segment may have
//!    an *index file*, a summary of its batches on disk, which is then read instead of the segment.
//! 3. [`replay`] also decides whether the place where the valid batches end is a torn tail or corruption.
//! 4. [`writable`] prepares the directory for new writes. After a crash, [`cut`] replaces a torn [`tail`] by flags that name the groups that
//!    may have forgotten writes, and keeps its bytes in a [`cut_file`].

mod cut;
mod cut_file;
mod oldest;
mod replay;
mod scan;
mod tail;
mod writable;

pub(crate) use writable::{Recovered, make_writable};

use crate::disk::{Access, Disk};
use crate::error::Error;
use crate::format::{Header, PAGE_BYTES};
use crate::index_file::{IndexFile, Stored};
use crate::repair_file::Repairs;
use crate::seeds::Seeds;
use crate::segment::SegmentId;
use crate::segment_reader::SegmentReader;
use replay::{End, corrupt, is_next};
use scan::Scan;

/// Reads the segments of a log, without changing them.
pub(crate) struct Scanner<'a> {
    pub(crate) disk: &'a dyn Disk,
    pub(crate) seeds: Seeds,
    pub(crate) access: Access,
    /// Whether index files are read instead of their segments. Tools that verify every byte ignore them.
    pub(crate) index_files: IndexFileUse,
}

/// Whether a [`Scanner`] reads index files instead of their segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IndexFileUse {
    Used,
    Ignored,
}

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).expect("it is within a file that is in memory")
}

impl Scanner<'_> {
    /// Returns the ids of all segment files, in order.
    pub(crate) fn segment_ids(&self) -> Result<Vec<SegmentId>, Error> {
        let names = self.disk.list().map_err(Error::io("listing segments"))?;
        let ids = names.iter().filter_map(|n| SegmentId::from_file_name(n));
        let mut ids: Vec<_> = ids.collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Opens a segment for reading. With write access, it first syncs the file and drops it from the page cache.
    ///
    /// The previous process may have died between a write and its sync, or after a failed sync. Recovery must not rely on a batch that
    /// is only in the page cache, because a power failure would lose it.
    pub(crate) fn load(&self, id: SegmentId) -> Result<SegmentReader, Error> {
        let file = self.disk.open(&id.file_name());
        let file = file.map_err(Error::io("opening a segment"))?;
        if self.access == Access::ReadWrite {
            file.sync_data().map_err(Error::io("syncing a segment"))?;
            file.drop_cache().map_err(Error::io("reading a segment"))?;
        }
        let generation = self.seeds.generation(id);
        let reader =
            SegmentReader::new(file, generation).map_err(Error::io("reading a segment"))?;
        reader.check_length()?;
        Ok(reader)
    }

    /// Returns whether the segment starts with a valid header. Reads only one page.
    fn begins_with_header(&self, id: SegmentId) -> Result<bool, Error> {
        self.has_header_at(id, 0)
    }

    fn has_header_at(&self, id: SegmentId, offset: u64) -> Result<bool, Error> {
        let mut page = vec![0; to_usize(PAGE_BYTES)];
        let read = self.disk.open(&id.file_name()).and_then(|file| {
            let page_exists = file.len()? >= offset + PAGE_BYTES;
            if page_exists {
                file.read_exact_at(&mut page, offset)?;
            }
            Ok(page_exists)
        });
        let page_exists = read.map_err(Error::io("reading a segment"))?;
        Ok(page_exists && Header::decode(&page, self.seeds.generation(id)).is_some())
    }

    /// Scans the whole log. Fails on corruption that no repair covers, and on a gap in a group's entries.
    pub(crate) fn scan(&self) -> Result<Scan, Error> {
        let scan = self.scan_with(Repairs::load(self.disk, self.seeds.incarnation)?)?;
        let gap = scan.index.check_gapless();
        gap.map_err(|(group, index)| Error::Gap { group, index })?;
        Ok(scan)
    }

    /// Scans the whole log with the given repairs. Does not check for gaps in a group's entries.
    pub(crate) fn scan_with(&self, repairs: Repairs) -> Result<Scan, Error> {
        let ids = self.segment_ids()?;
        // The log records its oldest needed segment, unless it is new. The search may leave one segment open, in `last_reader`.
        let (recorded_oldest, mut last_reader) = self.find_oldest(&ids, &repairs)?;
        let oldest = recorded_oldest.unwrap_or(SegmentId(1));
        let builds_index_files = self.uses_index_files(&repairs);
        let mut scan = Scan::new(oldest, repairs, builds_index_files);
        let mut end: Option<End> = None; // where the valid batches scanned so far end
        let mut expected_id = scan.oldest;
        for id in ids {
            if id < scan.oldest {
                scan.dead.push(id); // the log no longer needs this segment
                continue;
            }
            if id != expected_id {
                return Err(Error::MissingSegment {
                    segment: expected_id,
                });
            }
            expected_id = id.next();
            // An earlier segment's index file has recorded a clean shutdown, so this segment should be unused.
            if scan.is_clean_shutdown {
                if !self.begins_with_header(id)? {
                    scan.empty.push(id);
                    continue;
                }
                scan.is_clean_shutdown = false; // the log has continued after that shutdown
            }
            let is_first = end.is_none();
            // The index file is read instead of the segment only if all of these hold:
            // - No empty segment precedes this one.
            // - The file's first batch continues the log.
            // - The segment has no batch after those that the file lists.
            if let Some(stored) = self.load_index_file(id, &scan.repairs)
                && scan.empty.is_empty()
                && is_next(&scan, stored.index_file.first_sequence(), is_first)
                && !self.has_header_at(id, stored.index_file.end())?
            {
                end = Some(self.apply_index_file(&mut scan, id, stored)?);
                continue;
            }
            let reader = last_reader.take_if(|reader| reader.generation.segment == id);
            let reader = reader.map_or_else(|| self.load(id), Ok)?;
            let new_end = Self::scan_segment(&mut scan, &reader, end)?;
            if is_first && new_end.offset == 0 && recorded_oldest.is_some() {
                return Err(corrupt(new_end)); // the oldest needed segment has no valid batch
            }
            end = Some(new_end);
        }
        let has_found_no_segment = expected_id == scan.oldest;
        if recorded_oldest.is_some() && has_found_no_segment {
            return Err(Error::MissingSegment {
                segment: expected_id,
            });
        }
        // A repair records the sequence number of the log's last batch (`through`). The scan must reach at least that batch.
        let last_sequence_at_last_repair = scan.repairs.through();
        if scan.last_sequence < last_sequence_at_last_repair
            && let Some(end) = end
        {
            return Err(corrupt(end)); // the log was longer at its last repair
        }
        if !scan.repairs.list.is_empty() {
            scan.indexed_segments.clear(); // a log with repairs gets no index files
        }
        Ok(scan)
    }

    /// Returns whether the scan reads and builds index files. It does neither in a log with repairs.
    fn uses_index_files(&self, repairs: &Repairs) -> bool {
        self.index_files == IndexFileUse::Used && repairs.list.is_empty()
    }

    /// Reads a segment's index file, if the scan uses index files.
    fn load_index_file(&self, id: SegmentId, repairs: &Repairs) -> Option<Stored> {
        if !self.uses_index_files(repairs) {
            return None;
        }
        IndexFile::load(self.disk, self.seeds.generation(id))
    }
}
