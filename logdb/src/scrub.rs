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
use std::sync::Arc;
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
        let (file, batches_end) = match open_segment(shared, *id) {
            Ok(Some(opened)) => opened,
            Ok(None) => continue, // the segment has been freed
            Err(error) => {
                tracing::warn!(segment = %id, %error, "a log segment was not checked");
                continue;
            }
        };
        let check = SegmentCheck {
            file: file.as_ref(),
            generation: shared.seeds.generation(*id),
        };
        let mut offset = 0;
        let mut previous_had_no_header = false;
        while offset < batches_end {
            if shared.state.lock().closing {
                return;
            }
            let (next, result) = check.verify_batch(offset);
            if let Err(corruption) = result {
                // After a corrupt header, the start of the next batch is unknown, and each following page is tried. Such a run of
                // pages without a header is reported only once.
                let is_already_reported = previous_had_no_header && corruption.has_no_header;
                previous_had_no_header = corruption.has_no_header;
                if !is_already_reported {
                    shared.metrics.damaged_batches.inc();
                    tracing::error!(
                        segment = %id, offset, what = corruption.what, groups = ?corruption.groups,
                        "the log is damaged: stop this node and run 'multiraft log repair'"
                    );
                }
            } else {
                previous_had_no_header = false;
            }
            offset = next;
        }
    }
}

/// Opens a segment, and retries while the process is out of file descriptors. Returns the file and the offset at which its batches
/// end, or `None` if the segment has been freed.
fn open_segment(shared: &Shared, id: SegmentId) -> io::Result<Option<(Arc<dyn DiskFile>, u64)>> {
    loop {
        let state = shared.state.lock();
        let Some(segment) = state.table.segment(id) else {
            return Ok(None);
        };
        match state.table.open(segment) {
            Ok(file) => return Ok(Some((file, segment.end))),
            Err(error) if is_shortage(&error) && !state.closing => {}
            Err(error) => return Err(error),
        }
        drop(state);
        std::thread::sleep(RETRY);
    }
}

/// The corruption that was found at one offset.
struct Corruption {
    what: String,
    groups: Vec<GroupId>,
    /// Whether the header is unreadable, so that the start of the next batch is unknown.
    has_no_header: bool,
}

/// Verifies the batches of one segment file.
struct SegmentCheck<'a> {
    file: &'a dyn DiskFile,
    generation: Generation,
}

impl SegmentCheck<'_> {
    /// Verifies the batch at `offset`. Returns the next offset to check, and the result.
    fn verify_batch(&self, offset: u64) -> (u64, Result<(), Corruption>) {
        let without_header = |what: String| Corruption {
            what,
            groups: Vec::new(),
            has_no_header: true,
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
        let with_header = |what: String, groups| Corruption {
            what,
            groups,
            has_no_header: false,
        };
        let result = match self.read(offset, header.padded_bytes()) {
            Ok(bytes) => Batch::decode(&bytes.into(), self.generation)
                .map(drop)
                .map_err(|Damage { what, groups, .. }| with_header(what.to_owned(), groups)),
            Err(error) => Err(with_header(error.to_string(), Vec::new())),
        };
        (offset + header.padded_bytes(), result)
    }

    fn read(&self, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let mut read = vec![0; usize::try_from(bytes).expect("a batch of less than 4 GiB")];
        self.file.read_exact_at(&mut read, offset)?;
        Ok(read)
    }
}
