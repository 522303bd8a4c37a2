//! Writes a group's backup as an etcd snapshot file. The `store salvage` command uses it, and so does a node that exports a replica
//! before deleting it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::Path;

use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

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
    let (mut reader, mut hash) = (BufReader::new(file.reopen()?), Sha256::new());
    while !reader.fill_buf()?.is_empty() {
        hash.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    file.write_all(&hash.finalize())?;
    file.as_file().sync_all()?;
    file.persist_noclobber(&path)?;
    File::open(parent)?.sync_all()?;
    Ok(outcome)
}
