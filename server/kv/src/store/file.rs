//! Checks the integrity of one file of an LSM tree, where the LSM library omits the check. The store checks a file's table of contents
//! when it opens the tree. The *scrub*, a background verification of all files, checks the whole file.
//!
//! The file is a table (a sorted file of the tree) or a value file (which holds long values). Both have this layout:
//!
//! ```text
//! sections | table of contents | trailer: format (6 bytes), then XXH3 u128, offset u64 and length u64 of the table of contents
//! ```

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::fs::{OFlags, fcntl_setfl};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::manifest::{damaged_file, take};
use super::storage_error;
use crate::error::StoreError;

const TRAILER_BYTES: usize = 38;
/// The number of bytes that are read from a file's end. They include the table of contents, which has at most ten entries of about
/// 30 bytes each.
const TAIL_BYTES: u64 = 4096;
/// The size of each read while a whole file is checked.
pub(crate) const SCRUB_READ_BYTES: usize = 256 << 10;
/// The alignment of memory for a direct read.
const PAGE_BYTES: usize = 4096;

/// A file that is listed in the manifest, the LSM library's list of a tree's files.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ListedFile {
    pub path: PathBuf,
    /// The XXH3 hash of the whole file, according to the manifest.
    pub checksum: u128,
}

impl ListedFile {
    /// Verifies the table of contents before the library reads it. This prevents the following failure:
    ///
    /// 1. A bit flips in the number of sections.
    /// 2. The library allocates memory for that number before it verifies the checksum.
    /// 3. The allocation fails and aborts the process, again after each restart.
    pub fn check_table_of_contents(&self) -> Result<(), StoreError> {
        self.to_result(
            self.has_valid_table_of_contents(),
            "the file is cut off, or its end is damaged",
        )
    }

    fn has_valid_table_of_contents(&self) -> io::Result<bool> {
        let file = File::open(&self.path)?;
        let file_bytes = file.metadata()?.len();
        let tail_start = file_bytes.saturating_sub(TAIL_BYTES);
        let mut tail = vec![0; usize::try_from(file_bytes - tail_start).expect("a small number")];
        file.read_exact_at(&mut tail, tail_start)?;
        let Some((before_trailer, trailer)) = tail.split_last_chunk::<TRAILER_BYTES>() else {
            return Ok(false);
        };
        // The first 6 bytes of the trailer identify the format. Each `take` consumes one of the fields that follow.
        let fields = &mut &trailer[6..];
        let checksum = u128::from_le_bytes(take(fields)?);
        // The trailer has the offset of the table of contents from the start of the file.
        let offset_in_tail = u64::from_le_bytes(take(fields)?).checked_sub(tail_start);
        let contents =
            offset_in_tail.and_then(|offset| before_trailer.get(usize::try_from(offset).ok()?..));
        Ok(contents.map(xxh3_128) == Some(checksum))
    }

    /// Verifies the checksum of the whole file. `should_continue` is called after each read, and may end the check without an
    /// error.
    pub fn check_whole(&self, should_continue: &dyn Fn() -> bool) -> Result<(), StoreError> {
        let is_valid = self
            .compute_checksum(should_continue)
            .map(|sum| sum.is_none_or(|sum| sum == self.checksum));
        self.to_result(is_valid, "the file does not match its checksum")
    }

    /// Returns the checksum of the whole file, or `None` if `should_continue` has ended the read.
    fn compute_checksum(&self, should_continue: &dyn Fn() -> bool) -> io::Result<Option<u128>> {
        let file = File::open(&self.path)?;
        // Direct I/O bypasses the page cache, which would hide damage on the disk and evict the pages of active groups.
        let mut is_direct = fcntl_setfl(&file, OFlags::DIRECT).is_ok();
        let mut buffer = vec![0; SCRUB_READ_BYTES + PAGE_BYTES];
        let aligned = buffer.as_ptr().align_offset(PAGE_BYTES);
        let piece = &mut buffer[aligned..][..SCRUB_READ_BYTES];
        let (mut hasher, mut offset) = (Xxh3Default::new(), 0);
        loop {
            match file.read_at(piece, offset) {
                Ok(0) => return Ok(Some(hasher.digest128())),
                Ok(_) if !should_continue() => return Ok(None),
                Ok(bytes) => {
                    hasher.update(&piece[..bytes]);
                    offset += bytes as u64;
                }
                // The file system rejects this direct read, so it is repeated through the page cache.
                Err(error) if error.kind() == ErrorKind::InvalidInput && is_direct => {
                    fcntl_setfl(&file, OFlags::empty())?;
                    is_direct = false;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Converts the outcome of a check into an error that names this file. `message` describes the damage.
    fn to_result(&self, is_valid: io::Result<bool>, message: &str) -> Result<(), StoreError> {
        match is_valid {
            Ok(true) => Ok(()),
            Ok(false) => Err(damaged_file(message).at(&self.path)),
            Err(error) => Err(storage_error(error).at(&self.path)),
        }
    }
}
