//! The copies of the [tails](super::tail) that recovery has cut. They are evidence for an operator, and the log never reads them.
//!
//! A file is named `cut-NUMBER-SEGMENT-OFFSET.bin`, after a rising number and the place of its first byte. It holds the pages from there
//! to the last one that is not zero. The pages of later segments follow, each from the start of its segment.

use std::io;

use super::tail::{Part, for_each_chunk};
use crate::disk::Disk;
use crate::segment::SegmentId;

/// The number of files that are kept.
const MAX_CUT_FILES: usize = 4;

/// Deletes the oldest files beyond the limit, durably copies the used bytes of `parts` to a new one, and returns its name.
///
/// The copy is refused unless `spared_bytes` stay free, because the log needs its next segment more than this file.
pub(super) fn store(
    disk: &dyn Disk,
    parts: &[Part],
    (segment, offset): (SegmentId, u64),
    spared_bytes: u64,
) -> io::Result<String> {
    let names = disk.list()?.into_iter();
    let mut older: Vec<_> = names
        .filter_map(|name| Some((number_of(&name)?, name)))
        .collect();
    older.sort_unstable();
    for (_, name) in older.iter().rev().skip(MAX_CUT_FILES - 1) {
        disk.remove(name)?;
    }
    let sizes = parts.iter().map(|part| part.used.end - part.used.start);
    if disk.free_bytes()? < sizes.sum::<u64>() + spared_bytes {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let number = older.last().map_or(1, |(last, _)| last.saturating_add(1));
    let name = format!("cut-{number}-{segment}-{offset}.bin");
    let file = disk.create_growing(&name)?;
    let mut length = 0;
    let copied = parts.iter().try_for_each(|part| {
        for_each_chunk(&*part.file, part.used.clone(), |_, chunk| {
            file.write_all_at(chunk, length)?;
            length += chunk.len() as u64;
            Ok(())
        })
    });
    if let Err(error) = copied.and_then(|()| file.sync_data()) {
        disk.remove(&name)?;
        return Err(error);
    }
    disk.sync_dir()?;
    Ok(name)
}

/// Returns the number in the name of a copy, or `None` for any other file.
fn number_of(name: &str) -> Option<u64> {
    let fields = name.strip_prefix("cut-")?.strip_suffix(".bin")?;
    fields.split_once('-')?.0.parse().ok()
}
