//! The checks of one table or value file that the library omits.
//!
//! ```text
//! sections | table of contents | trailer: marks (6 bytes), then XXH3 u128, offset u64 and length u64 of the contents
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use xxhash_rust::xxh3::xxh3_128;

use super::manifest::{invalid, take};
use super::storage_error;
use crate::error::StoreError;

const TRAILER_BYTES: usize = 38;
/// The end of a file that holds its table of contents. That lists at most ten sections, of about 30 bytes each.
const TAIL_BYTES: u64 = 4096;

/// A file as the manifest lists it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ListedFile {
    pub path: PathBuf,
    /// The XXH3 of all its bytes.
    pub checksum: u128,
}

impl ListedFile {
    /// Checks the table of contents. Otherwise: 1. a bit flips in its number of sections; 2. the library allocates for
    /// that number before it looks at the checksum; 3. the allocation fails, which ends the process at each start.
    pub fn check_tail(&self) -> Result<(), StoreError> {
        self.judge(
            self.has_sound_tail(),
            "the file is cut off, or its end is damaged",
        )
    }

    fn has_sound_tail(&self) -> io::Result<bool> {
        let file = File::open(&self.path)?;
        let bytes = file.metadata()?.len();
        let start = bytes.saturating_sub(TAIL_BYTES);
        let mut tail = vec![0; usize::try_from(bytes - start).expect("a small number")];
        file.read_exact_at(&mut tail, start)?;
        let Some((before, trailer)) = tail.split_last_chunk::<TRAILER_BYTES>() else {
            return Ok(false);
        };
        let fields = &mut &trailer[6..];
        let checksum = u128::from_le_bytes(take(fields)?);
        let offset = u64::from_le_bytes(take(fields)?).checked_sub(start);
        let contents = offset.and_then(|offset| before.get(usize::try_from(offset).ok()?..));
        Ok(contents.map(xxh3_128) == Some(checksum))
    }

    fn judge(&self, is_sound: io::Result<bool>, flaw: &str) -> Result<(), StoreError> {
        match is_sound {
            Ok(true) => Ok(()),
            Ok(false) => Err(invalid(flaw).at(&self.path)),
            Err(error) => Err(storage_error(error).at(&self.path)),
        }
    }
}
