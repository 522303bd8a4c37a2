//! Guards a store's directory when it is opened. The version file keeps a program from opening a format that it does not know, and
//! the lock keeps two processes from using the store at once.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use super::manifest::damaged_file;
use super::{migrate, storage_error, sync_dir};
use crate::error::StoreError;

pub(super) const FILE: &str = "version";
/// The prefix of the version file in every format.
const MAGIC: [u8; 3] = *b"FJL";
/// The version byte of the current format, which is number 4. The offset of 100 keeps it apart from the versions of the library that
/// `migrate` reads with.
const CURRENT: u8 = 100 + 4;

/// The format of a store's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// The store is new, or has lost its version file. The loss is harmless, because the store's LSM trees have their own
    /// checksums.
    Missing,
    /// One database for all groups, which `migrate` converts.
    Unmigrated,
    /// One LSM tree for each group.
    Current,
}

/// Reads the format of a store. Fails for the format of a newer version.
pub(super) fn read(dir: &Path) -> Result<Format, StoreError> {
    let contents = match fs::read(dir.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        contents => contents.map_err(storage_error)?,
    };
    match contents.strip_prefix(&MAGIC) {
        Some([migrate::VERSION]) => Ok(Format::Unmigrated),
        Some([CURRENT]) => Ok(Format::Current),
        Some([version @ 1..=u8::MAX]) => Err(io::Error::other(format!(
            "format {version}: another version of multiraft has written the store: start that one"
        ))
        .into()),
        _ if migrate::has_files(dir) => Err(damaged_file("the version file is not valid")),
        _ => Ok(Format::Missing),
    }
}

/// Marks the store as one of the current format, atomically and durably.
pub(super) fn write(dir: &Path) -> io::Result<()> {
    let new = dir.join(FILE).with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(&MAGIC)?;
    file.write_all(&[CURRENT])?;
    file.sync_all()?;
    fs::rename(new, dir.join(FILE))?;
    sync_dir(dir)?;
    let parent = dir.parent().filter(|parent| parent.is_dir());
    parent.map_or(Ok(()), sync_dir)
}

/// The lock of a store's directory.
pub(super) struct Lock(File);

impl Drop for Lock {
    /// Unlocks explicitly. Closing the file is not enough, because a forked child holds a copy of the descriptor until it calls `exec`.
    fn drop(&mut self) {
        self.0.unlock().ok(); // after a failure, the lock ends when the last copy of the descriptor is closed
    }
}

/// Keeps other processes out until the lock is dropped.
/// The lock is taken on the directory, because the library in `migrate` takes its own lock on the file named `lock`.
pub(super) fn lock(dir: &Path) -> Result<Lock, StoreError> {
    let file = File::open(dir)?;
    match file.try_lock() {
        Ok(()) => Ok(Lock(file)),
        Err(TryLockError::WouldBlock) => {
            let what = format!("{} is in use: stop its node first", dir.display());
            Err(io::Error::new(ErrorKind::WouldBlock, what).into())
        }
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

#[cfg(test)]
#[test]
fn dropping_the_lock_unlocks_despite_a_duplicated_descriptor() {
    let dir = tempfile::tempdir().expect("it is made");
    let first = lock(dir.path()).expect("it is free");
    let _inherited = first.0.try_clone().expect("it is open");
    assert!(lock(dir.path()).is_err());
    drop(first);
    assert!(lock(dir.path()).is_ok());
}
