//! Creates and removes the directory in which a benchmark works.
//!
//! Invariants:
//! - The directory is always new. Nothing outside it is written, truncated or deleted.
//! - The directory is removed however the benchmark ends, except after `kill -9` or with `--keep`.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use multiraft_kv::disk_space::free_bytes;

use super::BenchError;

/// The disk space that the write-ahead log needs in addition to its data. It covers the preallocated segment files, and the minimum
/// of free space that the log leaves on its disk.
pub(super) const MARGIN_BYTES: u64 = 768 << 20;

/// The file system type of tmpfs, as `statfs` reports it.
const TMPFS: i64 = 0x0102_1994;

/// The number of attempts to remove a directory in which another thread still creates files.
const MAX_REMOVAL_ATTEMPTS: u32 = 50;
const REMOVAL_PAUSE: std::time::Duration = std::time::Duration::from_millis(100);

/// A benchmark's directory. Dropping the value removes the directory, unless `keep` is set.
#[derive(Debug)]
pub(super) struct WorkDir {
    path: PathBuf,
    keep: bool,
}

impl WorkDir {
    /// Creates a new directory in `dir`. Fails unless `dir` exists and has `needed_bytes` of free space.
    pub(super) fn create(dir: &Path, needed_bytes: u64, keep: bool) -> Result<Self, BenchError> {
        match std::fs::metadata(dir) {
            Ok(metadata) if metadata.is_dir() => {}
            Ok(_) => return Err(BenchError::NotADirectory { dir: dir.into() }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(BenchError::NoDirectory { dir: dir.into() });
            }
            Err(error) => return Err(BenchError::file("looking at", dir)(error)),
        }
        check_free_space(dir, needed_bytes)?;
        let name = format!("multiraft-bench-{:08x}", rand::random::<u32>());
        let path = dir.join(name);
        let created = DirBuilder::new().mode(0o700).create(&path);
        created.map_err(BenchError::file("creating", &path))?;
        Ok(Self { path, keep })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if self.keep {
            eprintln!("kept {}", self.path.display());
            return;
        }
        // The removal is retried, because an interrupted thread may still be closing its files.
        for _ in 0..MAX_REMOVAL_ATTEMPTS {
            match std::fs::remove_dir_all(&self.path) {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                    std::thread::sleep(REMOVAL_PAUSE);
                }
                Err(error) => {
                    eprintln!("could not remove {}: {error}", self.path.display());
                    return;
                }
                Ok(()) => return,
            }
        }
        eprintln!("could not remove {}: it is in use", self.path.display());
    }
}

/// Fails if `dir` is on an in-memory file system, where a benchmark would not measure a disk.
pub(super) fn check_disk(dir: &Path) -> Result<(), BenchError> {
    let metadata = rustix::fs::statfs(dir).map_err(io::Error::from);
    if metadata
        .map_err(BenchError::file("looking at", dir))?
        .f_type
        == TMPFS
    {
        return Err(BenchError::InMemory { dir: dir.into() });
    }
    Ok(())
}

/// Fails if the file system of `dir` has less than `needed_bytes` of free space.
pub(super) fn check_free_space(dir: &Path, needed_bytes: u64) -> Result<(), BenchError> {
    let free_bytes = free_bytes(dir);
    let free_bytes = free_bytes.map_err(BenchError::file("asking for the free space of", dir))?;
    if free_bytes < needed_bytes {
        return Err(BenchError::NoSpace {
            dir: dir.into(),
            free_mib: free_bytes >> 20,
            needed_mib: needed_bytes >> 20,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
    use super::*;

    #[test]
    fn a_work_dir_is_new_and_its_removal_spares_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let user_file = dir.path().join("mine");
        std::fs::write(&user_file, "precious").unwrap();
        let work = WorkDir::create(dir.path(), 0, false).unwrap();
        std::fs::write(work.path().join("data"), "x").unwrap();
        let other = WorkDir::create(dir.path(), 0, false).unwrap();
        assert_ne!(work.path(), other.path());
        drop((work, other));
        let names: Vec<_> = std::fs::read_dir(dir.path()).unwrap().collect();
        assert_eq!(names.len(), 1);
        assert_eq!(std::fs::read(&user_file).unwrap(), b"precious");
        let error = WorkDir::create(&user_file, 0, false).unwrap_err();
        assert!(matches!(error, BenchError::NotADirectory { .. }), "{error}");
        let error = WorkDir::create(&dir.path().join("no"), 0, false).unwrap_err();
        assert!(matches!(error, BenchError::NoDirectory { .. }), "{error}");
        let error = WorkDir::create(dir.path(), u64::MAX, false).unwrap_err();
        assert!(matches!(error, BenchError::NoSpace { .. }), "{error}");
    }
}
