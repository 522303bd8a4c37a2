//! Writes a group's backup as an etcd snapshot file. The `store salvage` command uses it, and so does a node that exports a replica
//! before deleting it. Also has the rule by which each reader of such a file finds and checks its hash.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

/// The length of the SHA-256 with which a snapshot file ends.
pub(crate) const HASH_BYTES: usize = 32;
/// The length of an etcd database is a multiple of this size.
const SECTOR_BYTES: u64 = 512;

/// Returns whether a file of this length ends with a hash. As in etcd, a bare database has none.
///
/// Any other length is an error. A file that has gained or lost a byte would otherwise pass for a bare database, and nothing would
/// check its contents.
pub(crate) fn has_hash(file_bytes: u64) -> io::Result<bool> {
    match file_bytes % SECTOR_BYTES {
        0 => Ok(false),
        rest if rest == HASH_BYTES as u64 => Ok(true),
        _ => Err(damaged(&format!(
            "its length of {file_bytes} bytes is neither a multiple of {SECTOR_BYTES} nor {HASH_BYTES} more"
        ))),
    }
}

/// Checks a file's length, and its hash if it has one. Returns the length of the database in it.
pub(crate) fn verify(file: &File) -> io::Result<u64> {
    let file_bytes = file.metadata()?.len();
    if !has_hash(file_bytes)? {
        return Ok(file_bytes);
    }
    let (bytes, mut stored) = (file_bytes - HASH_BYTES as u64, [0; HASH_BYTES]);
    file.read_exact_at(&mut stored, bytes)?;
    if sha256(file.take(bytes))? != stored {
        return Err(damaged("its hash is not right"));
    }
    Ok(bytes)
}

/// Returns the error for a damaged or truncated file.
pub(crate) fn damaged(what: &str) -> io::Error {
    let text = format!("the snapshot is damaged or cut short: {what}");
    io::Error::new(ErrorKind::InvalidData, text)
}

fn sha256(input: impl Read) -> io::Result<[u8; HASH_BYTES]> {
    let (mut reader, mut hash) = (BufReader::new(input), Sha256::new());
    while !reader.fill_buf()?.is_empty() {
        hash.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    Ok(hash.finalize().into())
}

/// Writes the bytes that `write_backup` produces, followed by their SHA-256, and returns the result of `write_backup`.
///
/// The file appears at `path` only when it is complete and durable. An existing file is never replaced.
pub fn write<T>(
    path: &Path,
    write_backup: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    let path = std::path::absolute(path)?;
    let parent = path.parent().unwrap_or(&path);
    let mut file = NamedTempFile::new_in(parent)?;
    let mut out = BufWriter::new(&mut file);
    let outcome = write_backup(&mut out)?;
    out.into_inner()?;
    // The checksum is computed by reading the file back.
    let hash = sha256(file.reopen()?)?;
    file.write_all(&hash)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(&path)?;
    File::open(parent)?.sync_all()?;
    Ok(outcome)
}
