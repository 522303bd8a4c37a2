//! The last step of recovery, which prepares a scanned directory for writes.
//!
//! The log is a series of files, its *segments*. Each write adds a *batch*, which holds blocks of entries, to the newest segment in use,
//! the *active* one. A crash can leave a partly written batch there, a *torn tail*.
//!
//! The earlier segments are *sealed*. Each should have an *index file*, which summarizes its batches. Recovery reads that file instead
//! of the segment, so the checksums of the segment's blocks stay *unverified*.
//!
//! A pool, the [`Reserve`], manages the unused files. One of them may be *prepared*: it already has the name of the next segment. The
//! others are *spares*, which are kept for later segments.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::cut::cut_tail;
use super::scan::{IndexedSegment, Scan};
use super::tail::{self, Part};
use crate::disk::Disk;
use crate::error::Error;
use crate::index_file::{self, Ending, IndexFile};
use crate::migrate;
use crate::options::Options;
use crate::reserve::{self, ExistingFiles, Prepared, Reserve, Reuse};
use crate::seeds::Seeds;
use crate::segment::{Segment, SegmentId};
use crate::state::State;

/// The parts of a recovered log that is ready for writes.
pub(crate) struct Recovered {
    /// If a tail was cut, the state has a pending batch with the flags. It must be durable before the log is used.
    pub(crate) state: State,
    /// The pool of files for future segments.
    pub(crate) reserve: Reserve,
    /// The index file of the active segment, so far only in memory. The value may be `None` if an operator has repaired the log,
    /// because the scan then builds no index files.
    pub(crate) index_file: Option<IndexFile>,
    /// The segments whose blocks have not been verified since the crash.
    pub(crate) unverified: Vec<SegmentId>,
}

/// Prepares a scanned directory for writes. The scan has sorted the segments into three lists:
///
/// - `scan.dead` has the oldest segments, which the log no longer needs.
/// - `scan.table` has the segments in use. The last one is the active segment.
/// - `scan.empty` has the segments after the active one, which hold no valid batch.
///
/// The steps are:
///
/// 1. Deletes leftover files, and finds the spares.
/// 2. Cuts a torn tail, and reopens the active segment for writes. A new log gets its first segment instead.
/// 3. Queues the missing index files for writing, and lists the segments that still need verification.
/// 4. Passes the segments that the log no longer needs to the pool of files.
pub(crate) fn make_writable(
    mut scan: Scan,
    disk: Arc<dyn Disk>,
    seeds: Seeds,
    options: &Options,
) -> Result<Recovered, Error> {
    let spares = clean_up_and_find_spares(&disk, options)?;
    let dead = with_file_lengths(&scan.dead, &*disk)?;
    scan.table.set_disk(Arc::clone(&disk));
    let active = scan.table.iter().last();
    let is_new_log = active.is_none();
    let is_active_empty = active.is_none_or(|active| active.end == 0);
    let next_id = active.map_or(scan.oldest, |active| active.id.next());
    // The index file of the active segment proves a clean shutdown, and is deleted below. Old contents must be gone by then, or the
    // recovery after the next crash would take them for lost writes.
    if scan.is_clean_shutdown
        && active.is_some_and(|active| migrate::may_have_old_contents(seeds, active.id))
    {
        tail::read(&scan, &*disk)?
            .iter()
            .try_for_each(Part::erase)?;
    }
    let mut existing = ExistingFiles {
        spares,
        prepared: None,
        indexed: prune_index_files(&scan.indexed_segments, &*disk)?,
    };
    // The repair file records the corrupt regions that an operator has repaired. It is deleted once all those repairs are obsolete.
    scan.repairs.delete_if_obsolete(&*disk, scan.oldest)?;
    let mut concerned = None;
    if let Some(active) = active {
        // The sync makes the file names of an earlier process durable before this one relies on them. It also makes the deletion
        // of the active segment's index file durable before that segment is written.
        disk.sync_dir()
            .map_err(Error::io("syncing the log directory"))?;
        // Only a crash can leave a torn tail.
        if !scan.is_clean_shutdown {
            concerned = cut_tail(&scan, &*disk, seeds, options)?;
        }
        let file = disk.open_durable(&active.id.file_name());
        let file = file.map_err(Error::io("opening a segment"))?;
        scan.table.reopen_active(file);
        existing.prepared = reopen_prepared(&scan.empty, &disk)?;
    }
    let reserve = Reserve::new(disk, seeds, options, existing, next_id);
    // `indexed_segments` pairs each segment in use with its index file, and the active segment comes last. If `is_on_disk` is true,
    // recovery has read that file instead of the segment. Otherwise, recovery has read the segment and built the file in memory.
    //
    // After a crash, the active segment is therefore unverified if its index file was on disk. That happens only in this case:
    // 1. The segment became full, and its index file was written.
    // 2. The node crashed before the next segment had a valid batch.
    // 3. Recovery has made the full segment active again.
    let active_indexed = scan.indexed_segments.pop();
    let is_active_unverified = active_indexed
        .as_ref()
        .is_some_and(|indexed| indexed.is_on_disk)
        && !scan.is_clean_shutdown;
    let index_file = active_indexed.map(|indexed| indexed.index_file);
    let index_file = index_file.or(is_active_empty.then(IndexFile::default));
    if is_new_log {
        let first = reserve
            .take_next(0)
            .map_err(Error::io("creating a segment"))?;
        let segment = Segment::new(first.id, first.file, first.bytes, scan.last_sequence + 1);
        scan.table.push(segment);
    }
    let mut unverified = Vec::new();
    for sealed in scan.indexed_segments {
        if sealed.is_on_disk {
            // Recovery has not read this segment. After a crash, it is verified in the background.
            if !scan.is_clean_shutdown {
                unverified.push(sealed.segment);
            }
        } else if let Some(bytes) = scan.table.file_bytes(sealed.segment) {
            reserve.queue_index_file(sealed.segment, bytes, sealed.index_file, Ending::Sealed);
        }
    }
    if is_active_unverified {
        unverified.extend(scan.table.iter().last().map(|active| active.id));
    }
    for (id, bytes) in dead {
        reserve.retire(id, bytes, Reuse::Allowed);
    }
    let mut state = State::new(scan.index, scan.table, scan.last_sequence, scan.oldest);
    // Each batch's header records which earlier batches were durable. If the last batch still needs that proof, the flag makes the log
    // write an empty batch after it.
    state.is_tail_unproven = scan.is_tail_unproven;
    if let Some(concerned) = concerned {
        state.append_flags(&concerned.items());
    }
    Ok(Recovered {
        state,
        reserve,
        index_file,
        unverified,
    })
}

/// Pairs each segment with the length of its file, which decides whether that file can be reused as a spare.
fn with_file_lengths(ids: &[SegmentId], disk: &dyn Disk) -> Result<Vec<(SegmentId, u64)>, Error> {
    let mut segments = Vec::new();
    for &id in ids {
        let length = disk.open(&id.file_name()).and_then(|file| file.len());
        segments.push((id, length.map_err(Error::io("opening a segment"))?));
    }
    Ok(segments)
}

/// Deletes the active segment's index file, and each index file that recovery did not use. Returns the segments that keep theirs.
/// Error texts call an index file an *outline*.
fn prune_index_files(
    segments: &[IndexedSegment],
    disk: &dyn Disk,
) -> Result<BTreeSet<SegmentId>, Error> {
    // The last of `segments` is the active one.
    let sealed = segments.iter().rev().skip(1);
    let kept: BTreeSet<_> = sealed.filter(|s| s.is_on_disk).map(|s| s.segment).collect();
    let names = disk.list().map_err(Error::io("listing segments"))?;
    for name in names {
        if index_file::segment_of(&name).is_some_and(|id| !kept.contains(&id)) {
            disk.remove(&name)
                .map_err(Error::io("removing an outline"))?;
        }
    }
    Ok(kept)
}

/// Deletes partly created files, and returns the names of the usable spares.
fn clean_up_and_find_spares(disk: &Arc<dyn Disk>, options: &Options) -> Result<Vec<String>, Error> {
    let names = disk.list().map_err(Error::io("listing segments"))?;
    for name in names.iter().filter(|name| reserve::is_half_made(name)) {
        disk.remove(name)
            .map_err(Error::io("removing a half-made segment"))?;
    }
    let spares = names
        .into_iter()
        .filter(|n| reserve::spare_number(n).is_some());
    usable_spares(spares.collect(), disk, options)
}

/// Reopens the next segment, if an earlier process has prepared one.
fn reopen_prepared(empty: &[SegmentId], disk: &Arc<dyn Disk>) -> Result<Option<Prepared>, Error> {
    let Some(id) = empty.first().copied() else {
        return Ok(None);
    };
    let file = disk
        .open_durable(&id.file_name())
        .map_err(Error::io("opening a segment"))?;
    let bytes = file.len().map_err(Error::io("opening a segment"))?;
    Ok(Some(Prepared::new(id, file, bytes)))
}

/// Returns up to `max_spares` spare files of the configured segment size, and deletes the others.
fn usable_spares(
    spares: Vec<String>,
    disk: &Arc<dyn Disk>,
    options: &Options,
) -> Result<Vec<String>, Error> {
    let mut usable = Vec::new();
    for name in spares {
        let length = disk.open(&name).and_then(|file| file.len());
        let fits = length.map_err(Error::io("opening a spare"))? == options.segment_bytes;
        if fits && usable.len() < options.max_spares as usize {
            usable.push(name);
        } else {
            disk.remove(&name).map_err(Error::io("removing a spare"))?;
        }
    }
    Ok(usable)
}
