//! Measures the free space of a file system. The store uses this to refuse writes before its disk is full.

use std::io;
use std::path::Path;

use multiraft_engine::space::Volume;

/// Returns the bytes that this process may still write to the file system of `path`.
///
/// # Errors
/// The error of `statvfs`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    Ok(volume(path)?.free_bytes)
}

/// Returns the total and the free bytes of the file system of `path`.
pub(crate) fn volume(path: &Path) -> io::Result<Volume> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(Volume::of_blocks(
        stat.f_blocks,
        stat.f_bavail,
        stat.f_frsize,
    ))
}
