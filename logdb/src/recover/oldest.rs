//! The search for the oldest segment (log file) that the log still needs. Recovery starts to read at that segment.
//!
//! The log has no manifest. Instead, the header of each *batch* (one write) names the oldest segment that was needed at that time.
//! The last batch thus has the current value.
//!
//! An operator may have run *repairs* after corruption. A repair records the corrupt regions as *holes*, which the search skips. It
//! also records the oldest needed segment, because the last header may be in a hole.

use super::Scanner;
use crate::error::Error;
use crate::repair_file::Repairs;
use crate::segment::SegmentId;
use crate::segment_reader::{Region, SegmentReader};

impl Scanner<'_> {
    /// Returns the oldest needed segment, or `None` if the log has no batch and no repair. `ids` lists all segment files in order.
    ///
    /// Also returns the reader of the last batch's segment if the search has opened that file, so that recovery need not open it again.
    pub(super) fn find_oldest(
        &self,
        ids: &[SegmentId],
        repairs: &Repairs,
    ) -> Result<(Option<SegmentId>, Option<SegmentReader>), Error> {
        let (mut recorded_oldest, mut last_reader) = self.oldest_from_last_batch(ids, repairs)?;
        if !ids.is_empty() && !ids.contains(&recorded_oldest.unwrap_or(SegmentId(1))) {
            // The oldest needed segment seems to be missing, but corruption may hide a newer header that no longer needs it. All
            // headers are therefore searched. Otherwise:
            // 1. A page of the newest segment becomes corrupt, so the batch before that page seems to be the last one.
            // 2. That batch names segment 3 as the oldest needed one, but the log has freed segment 3 since.
            // 3. The error asks the operator to restore segment 3, and does not mention the corruption.
            recorded_oldest = recorded_oldest.max(self.oldest_from_all_headers(ids)?);
            last_reader = None;
        }
        Ok((recorded_oldest, last_reader))
    }

    /// Returns the oldest needed segment according to the log's last batch, or `None` if it has no batch. Also returns the reader
    /// of that batch's segment, if the segment had to be read.
    fn oldest_from_last_batch(
        &self,
        ids: &[SegmentId],
        repairs: &Repairs,
    ) -> Result<(Option<SegmentId>, Option<SegmentReader>), Error> {
        for id in ids.iter().rev() {
            // An index file summarizes its segment's batches, and saves reading them.
            if let Some(stored) = self.load_index_file(*id, repairs) {
                return Ok((Some(stored.index_file.oldest()), None));
            }
            let starts_with_hole = repairs.loss_at(*id, 0).is_some();
            if !starts_with_hole && !self.begins_with_header(*id)? {
                continue; // the segment has no readable batch
            }
            let reader = self.load(*id)?;
            let mut offset = 0;
            let mut oldest = None;
            while offset < reader.len()
                && let Ok(found) = reader.find_at(offset, repairs)
            {
                offset = match found {
                    Region::Batch(batch) => {
                        oldest = Some(batch.header.oldest);
                        offset + batch.header.padded_bytes()
                    }
                    Region::Hole { end, .. } => end,
                };
            }
            reader.check_read()?;
            if let Some(oldest) = oldest {
                return Ok((Some(oldest.max(repairs.oldest())), Some(reader)));
            }
        }
        let has_repairs = !repairs.list.is_empty();
        Ok((has_repairs.then(|| repairs.oldest()), None))
    }

    /// Returns the oldest needed segment, as the highest value that any valid header names. Headers of corrupt batches count too.
    fn oldest_from_all_headers(&self, ids: &[SegmentId]) -> Result<Option<SegmentId>, Error> {
        let mut oldest = None;
        for id in ids {
            let reader = self.load(*id)?;
            let headers = reader.headers().map(|(_, header)| header.oldest);
            oldest = oldest.max(headers.max());
            reader.check_read()?;
        }
        Ok(oldest)
    }
}
