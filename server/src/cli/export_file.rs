//! The file of an export, which gets its name only when it is whole.

use std::ffi::OsString;
use std::io;
use std::path::Path;

use tempfile::TempPath;
use tokio::fs::File;

use super::Failure;

/// The directory in which a file is.
fn directory(path: &Path) -> &Path {
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// A file under another name until it is whole: nobody else's, so that two copies to one place do not mix. It has all that
/// the group has, passwords' hashes too, so nobody else may read it. Where it does not become whole it goes.
pub(super) fn partial_file(path: &Path) -> io::Result<(File, TempPath)> {
    let mut prefix = path.file_name().map(OsString::from).unwrap_or_default();
    prefix.push(".");
    let partial = tempfile::Builder::new()
        .prefix(&prefix)
        .suffix(".partial")
        .tempfile_in(directory(path))?;
    let (file, name) = partial.into_parts();
    Ok((File::from_std(file), name))
}

/// Makes the names of a directory durable, where the file system knows such a thing.
async fn sync_directory(path: &Path) -> io::Result<()> {
    let synced = File::open(path).await?.sync_all().await;
    synced.or_else(|error| match error.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    })
}

/// The file of an export.
pub(super) struct Destination<'a> {
    pub path: &'a Path,
    pub may_exist: bool,
}

impl Destination<'_> {
    /// A file that is there already may be the only good backup.
    pub fn check_absent(&self) -> Result<(), Failure> {
        if self.may_exist || !self.path.exists() {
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

    /// Gives a file that is whole and durable its name.
    pub async fn finish(&self, partial: TempPath) -> Result<(), Failure> {
        self.check_absent()?; // it may have come meanwhile
        let at_target = |source| Failure::file(self.path, source);
        partial
            .persist(self.path)
            .map_err(|error| at_target(error.error))?;
        sync_directory(directory(self.path))
            .await
            .map_err(at_target)
    }
}
