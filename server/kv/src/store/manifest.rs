//! The check of a tree's manifest, which the library omits.
//!
//! The library writes a checksum of each manifest, and never reads it. A damaged manifest makes it delete tables as
//! unreferenced, or ask for more memory than there is.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

use super::storage_error;
use crate::contain::contain;
use crate::error::StoreError;

/// Names the manifest in force: its number u64, its XXH3 u128, and a zero byte.
pub(super) const CURRENT: &str = "current";

/// Checks the manifest of the tree in `dir`. Any other layout of [`CURRENT`] is left to the library.
pub(super) fn check(dir: &Path) -> Result<(), StoreError> {
    let current = fs::read(dir.join(CURRENT)).unwrap_or_default();
    let fields = current.split_first_chunk().and_then(|(number, rest)| {
        let checksum = rest.first_chunk()?;
        Some((u64::from_le_bytes(*number), u128::from_le_bytes(*checksum)))
    });
    let Some((number, checksum)) = fields else {
        return Ok(());
    };
    let manifest = dir.join(format!("v{number}"));
    if xxh3_128(&fs::read(&manifest).map_err(storage_error)?) != checksum {
        let what = format!("{} does not match its checksum", manifest.display());
        return Err(invalid(what));
    }
    Ok(())
}

/// Runs library code that may panic on damaged files. A panic counts as damage.
pub(super) fn guarded<T, E: Into<StoreError>>(
    call: impl FnOnce() -> Result<T, E>,
) -> Result<T, StoreError> {
    contain(call).map_err(invalid)?.map_err(Into::into)
}

pub(super) fn invalid(what: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> StoreError {
    storage_error(io::Error::new(ErrorKind::InvalidData, what))
}
