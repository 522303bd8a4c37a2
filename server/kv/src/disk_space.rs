//! What a file system has left.

use std::io;
use std::path::Path;

use multiraft_engine::space::Volume;

/// Bytes that this process may still write to the file system of `path`.
///
/// # Errors
/// What the operating system says.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    Ok(volume(path)?.free_bytes)
}

pub(crate) fn volume(path: &Path) -> io::Result<Volume> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(Volume::of_blocks(
        stat.f_blocks,
        stat.f_bavail,
        stat.f_frsize,
    ))
}
