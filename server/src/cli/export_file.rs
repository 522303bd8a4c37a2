//! Writes the snapshot file of `group export` and `backup export` atomically. The data goes to a temporary ("partial") file, which
//! is renamed when it is complete.

use std::ffi::OsString;
use std::io;
use std::path::Path;

use tempfile::TempPath;
use tokio::fs::File;

use super::Failure;

/// Returns the directory that contains the file.
fn parent_directory(path: &Path) -> &Path {
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Creates the temporary file for an export to `path`. Dropping the returned path deletes the file.
///
/// The name is unique, so that two exports to the same path do not mix. Only the owner can read the file, because it holds all
/// data of the group, including password hashes.
pub(super) fn partial_file(path: &Path) -> io::Result<(File, TempPath)> {
    let mut prefix = path.file_name().map_or_default(OsString::from);
    prefix.push(".");
    let partial = tempfile::Builder::new()
        .prefix(&prefix)
        .suffix(".partial")
        .tempfile_in(parent_directory(path))?;
    let (file, name) = partial.into_parts();
    Ok((File::from_std(file), name))
}

/// Syncs a directory, to make a rename durable. A file system that cannot sync directories causes no error.
async fn sync_directory(path: &Path) -> io::Result<()> {
    let synced = File::open(path).await?.sync_all().await;
    synced.or_else(|error| match error.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    })
}

/// The final path of an export, and whether an existing file there may be replaced.
pub(super) struct Destination<'a> {
    pub path: &'a Path,
    pub may_overwrite: bool,
}

impl Destination<'_> {
    /// Fails if the file exists and may not be replaced. The existing file may be the only good backup.
    pub fn check_may_write(&self) -> Result<(), Failure> {
        if self.may_overwrite || !self.path.exists() {
            return Ok(());
        }
        Err(Failure::Refused {
            what: "export",
            message: format!(
                "{} is there already: name another file, or replace it with --force",
                self.path.display()
            ),
        })
    }

    /// Renames the complete and synced temporary file to the final path, and syncs the directory.
    pub async fn finish(&self, partial: TempPath) -> Result<(), Failure> {
        self.check_may_write()?; // the file may have been created during the export
        let to_failure = |source| Failure::file(self.path, source);
        partial
            .persist(self.path)
            .map_err(|error| to_failure(error.error))?;
        sync_directory(parent_directory(self.path))
            .await
            .map_err(to_failure)
    }
}
