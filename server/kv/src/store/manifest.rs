//! Verifies and parses the manifest of an LSM tree: the file in which the `lsm_tree` library lists the tree's other files.
//!
//! The library writes a checksum of each manifest, but never verifies it. With a damaged manifest, the library may delete live files as
//! unreferenced, or exhaust the memory. The store therefore verifies the manifest before it opens a tree.
//!
//! This module parses the library's private file format. That is one reason why `Cargo.toml` pins the library's exact version.
//!
//! *Tables* are the LSM tree's sorted files, and *value files* hold its long values.

use std::fs;
use std::io::{self, Cursor, ErrorKind, Read};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

use super::file::ListedFile;
use super::storage_error;
use super::tree::{TABLES, VALUES};
use crate::contain::contain_panic;
use crate::error::StoreError;

/// The file that names the current manifest. It holds the manifest's number (`u64`), its XXH3 checksum (`u128`), and a zero byte.
pub(super) const CURRENT: &str = "current";

/// Checks the manifest of the tree in `dir`. If [`CURRENT`] is missing or too short, nothing is checked, and that case is left to
/// the library.
pub(super) fn check(dir: &Path) -> Result<(), StoreError> {
    read_checked(dir).map(drop)
}

/// Lists the tables and value files of the tree in `dir`. The tree must not change during the call.
pub(super) fn files(dir: &Path) -> Result<Vec<ListedFile>, StoreError> {
    let missing = || damaged_file("the file is missing or too short").at(&dir.join(CURRENT));
    let manifest = read_checked(dir)?.ok_or_else(missing)?;
    decode(dir, &manifest).map_err(|error| StoreError::from(error).at(dir))
}

/// Durably makes manifest `number` the current one. Does nothing if [`CURRENT`] is missing or too short.
pub(super) fn set_current(dir: &Path, number: u64) -> Result<(), StoreError> {
    if read_current(dir)?.is_none_or(|(current, _)| current == number) {
        return Ok(());
    }
    let checksum = xxh3_128(&fs::read(dir.join(format!("v{number}"))).map_err(storage_error)?);
    let current = [&number.to_le_bytes()[..], &checksum.to_le_bytes(), &[0]].concat();
    lsm_tree::file::rewrite_atomic(&dir.join(CURRENT), &current).map_err(storage_error)
}

/// Reads the current manifest and verifies its checksum. Returns `None` if [`CURRENT`] is missing or too short.
fn read_checked(dir: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    let Some((number, checksum)) = read_current(dir)? else {
        return Ok(None);
    };
    let path = dir.join(format!("v{number}"));
    let manifest = fs::read(&path).map_err(|error| storage_error(error).at(&path))?;
    if xxh3_128(&manifest) != checksum {
        return Err(damaged_file("the file does not match its checksum").at(&path));
    }
    Ok(Some(manifest))
}

/// Returns the manifest's number and checksum from [`CURRENT`].
fn read_current(dir: &Path) -> Result<Option<(u64, u128)>, StoreError> {
    let path = dir.join(CURRENT);
    let current = match fs::read(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        read => read.map_err(|error| storage_error(error).at(&path))?,
    };
    Ok(current.split_first_chunk().and_then(|(number, rest)| {
        let checksum = rest.first_chunk()?;
        Some((u64::from_le_bytes(*number), u128::from_le_bytes(*checksum)))
    }))
}

/// Lists the files in a manifest. Its two sections have this format, where `n × item` is a count followed by that many items, and
/// `blob_files` are the value files:
///
/// ```text
/// tables      levels u8 × (runs u8 × (tables u32 × (file, sequence number u64)))
/// blob_files  files u32 × file
/// file        id u64, kind of checksum u8, XXH3 u128
/// ```
fn decode(dir: &Path, manifest: &[u8]) -> lsm_tree::Result<Vec<ListedFile>> {
    // `sfa` reads the container format of a manifest: named sections with a table of contents (`toc`).
    let archive = sfa::Reader::from_reader(&mut Cursor::new(manifest))?;
    let section = |name: &[u8]| {
        let found = archive.toc().section(name);
        let rest = found.and_then(|found| manifest.get(usize::try_from(found.pos()).ok()?..));
        rest.ok_or(lsm_tree::Error::Unrecoverable)
    };
    let mut files = Vec::new();
    let mut read_file_entry = |from: &mut &[u8], folder: &str| {
        let id = u64::from_le_bytes(take(from)?);
        let [_kind, checksum @ ..] = take::<17>(from)?;
        files.push(ListedFile {
            path: dir.join(folder).join(id.to_string()),
            checksum: u128::from_le_bytes(checksum),
        });
        io::Result::Ok(())
    };
    let (tables, values) = (&mut section(b"tables")?, &mut section(b"blob_files")?);
    for _level in 0..u8::from_le_bytes(take(tables)?) {
        for _run in 0..u8::from_le_bytes(take(tables)?) {
            for _table in 0..u32::from_le_bytes(take(tables)?) {
                read_file_entry(tables, TABLES)?;
                take::<8>(tables)?; // skips the sequence number
            }
        }
    }
    for _file in 0..u32::from_le_bytes(take(values)?) {
        read_file_entry(values, VALUES)?;
    }
    Ok(files)
}

/// Reads the next `BYTES` bytes from a slice, and advances it.
pub(super) fn take<const BYTES: usize>(from: &mut &[u8]) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    from.read_exact(&mut bytes).map(|()| bytes)
}

/// Runs library code that may panic on damaged files. A panic is reported as a damaged file.
pub(super) fn catch_panic<T, E: Into<StoreError>>(
    call: impl FnOnce() -> Result<T, E>,
) -> Result<T, StoreError> {
    contain_panic(call)
        .map_err(damaged_file)?
        .map_err(Into::into)
}

/// Returns the error for a damaged file.
pub(super) fn damaged_file(
    what: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> StoreError {
    storage_error(io::Error::new(ErrorKind::InvalidData, what))
}
