//! A background check of the log's checksums, which runs after a crash while the log is already in use.
//!
//! The log is a sequence of *segment* files. A segment holds page-aligned *batches*, each with a header and blocks of entries.
//! Recovery does not read every segment, so this check verifies the ones that it skipped.
//!
//! The check repairs nothing. It counts each corruption in a metric, and reports its segment, offset and groups in an error message.
//! The node can keep running, because a read of a corrupt block fails by itself, and affects only that block's group.
//!
//! To fix the log, an operator stops the node and runs `multiraft log repair`. The affected groups then get their data back
//! from their peers.

use std::io;
use std::time::Duration;

use multiraft_engine::shortage::is_shortage;
use multiraft_engine::types::GroupId;

use crate::disk::DiskFile;
use crate::format::{Batch, Damage, Generation, Header, PAGE_BYTES};
use crate::segment::SegmentId;
use crate::writer::Shared;

/// The delay between attempts to open a segment while the process is out of file descriptors.
const RETRY: Duration = Duration::from_millis(200);

/// Verifies these segments. Returns when all are checked, or the log is closed.
pub(crate) fn run(shared: &Shared, segments: &[SegmentId]) {
    for id in segments {
        // Opens the segment's file, and retries during a shortage of file descriptors. `end` is the end of the segment's batches.
        let segment = loop {
            let state = shared.state.lock();
            let segment = state.table.segment(*id);
            match segment.map(|segment| (state.table.open(segment), segment.end)) {
                Some((Err(error), _)) if is_shortage(&error) && !state.closing => drop(state),
                opened => break opened,
            }
            std::thread::sleep(RETRY);
        };
        let Some((file, end)) = segment else {
            continue; // the segment has been freed
        };
        let file = match file {
            Ok(file) => file,
            Err(error) => {
                tracing::warn!(segment = %id, %error, "a log segment was not checked");
                continue;
            }
        };
        // The generation is the log's random id and the segment's id. Batch checksums depend on it, so that old data in a reused
        // file is not mistaken for a batch.
        let generation = Generation {
            incarnation: shared.incarnation,
            segment: *id,
        };
        let check = SegmentCheck {
            file: file.as_ref(),
            generation,
        };
        let mut offset = 0;
        let mut is_boundary_lost = false;
        while offset < end {
            if shared.state.lock().closing {
                return;
            }
            let (next, result) = check.batch(offset);
            if let Err(damage) = result {
                // After a corrupt header, the start of the next batch is unknown, and each following page is tried. Such a run of
                // pages without a header is reported only once.
                let is_reported = is_boundary_lost && damage.is_boundary_lost;
                is_boundary_lost = damage.is_boundary_lost;
                if !is_reported {
                    shared.metrics.damaged_batches.inc();
                    tracing::error!(
                        segment = %id, offset, what = damage.what, groups = ?damage.groups,
                        "the log is damaged: stop this node and run 'multiraft log repair'"
                    );
                }
            } else {
                is_boundary_lost = false;
            }
            offset = next;
        }
    }
}

/// The corruption that was found at one offset.
struct Corruption {
    what: String,
    groups: Vec<GroupId>,
    /// Whether the header is unreadable, so that the start of the next batch is unknown.
    is_boundary_lost: bool,
}

/// Verifies the batches of one segment file.
struct SegmentCheck<'a> {
    file: &'a dyn DiskFile,
    generation: Generation,
}

impl SegmentCheck<'_> {
    /// Verifies the batch at `offset`. Returns the next offset to check, and the result.
    fn batch(&self, offset: u64) -> (u64, Result<(), Corruption>) {
        let without_header = |what: String| Corruption {
            what,
            groups: Vec::new(),
            is_boundary_lost: true,
        };
        let header = self.read(offset, PAGE_BYTES).map_err(|e| e.to_string());
        let header = header.and_then(|page| {
            let header = Header::decode(&page, self.generation);
            header.ok_or_else(|| "no batch header".to_owned())
        });
        let header = match header {
            Ok(header) => header,
            Err(what) => return (offset + PAGE_BYTES, Err(without_header(what))),
        };
        let damaged = |what: String, groups| Corruption {
            what,
            groups,
            is_boundary_lost: false,
        };
        let result = match self.read(offset, header.padded_bytes()) {
            Ok(bytes) => Batch::decode(&bytes.into(), self.generation)
                .map(drop)
                .map_err(|Damage { what, groups, .. }| damaged(what.to_owned(), groups)),
            Err(error) => Err(damaged(error.to_string(), Vec::new())),
        };
        (offset + header.padded_bytes(), result)
    }

    fn read(&self, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let mut read = vec![0; usize::try_from(bytes).expect("a batch of less than 4 GiB")];
        self.file.read_exact_at(&mut read, offset)?;
        Ok(read)
    }
}
