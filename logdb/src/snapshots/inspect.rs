//! Read-only verification of a node's snapshot files. It is safe while the node runs.

use std::io;
use std::path::Path;

use multiraft_engine::types::{GroupId, Index};
use serde::Serialize;

use super::format::{FormatError, SNAPSHOT_FORMAT_VERSION};
use super::is_directory_or_missing;
use super::names::Name;
use super::read::{Opened, ReadError};
use crate::disk::{Access, Disk, FsDisk};
use crate::error::Error;

/// The result of verifying one snapshot file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SnapshotReport {
    /// The file's name.
    pub name: String,
    /// The group, according to the file's name.
    pub group: u32,
    /// The last entry that the snapshot covers, according to the file's name.
    pub index: u64,
    /// The term of that entry, or `None` if the header or trailer is unreadable.
    pub term: Option<u64>,
    /// The length of the file.
    pub bytes: u64,
    /// A description of the problem, or `None` if the file is intact.
    pub problem: Option<String>,
}

/// Verifies every byte of the snapshots in a directory, including files that the node has renamed because they are damaged. The
/// reports are sorted by group and index.
///
/// # Errors
/// [`Error::Io`]. Corruption is not an error: the reports describe it.
pub fn inspect_snapshots(dir: &Path) -> Result<Vec<SnapshotReport>, Error> {
    let disk = FsDisk::new(dir, Access::ReadOnly);
    let names = disk.list().map_err(Error::io("listing snapshots"))?;
    let mut reports = Vec::new();
    for name in names {
        let (group, index) = match Name::from_file_name(&name) {
            Some(Name::Complete(group, index) | Name::Damaged(group, index)) => (group, index),
            Some(Name::Temporary(..)) | None => continue,
        };
        match inspect_file(&disk, name, group, index) {
            Ok(report) => reports.push(report),
            // The directory entry is not a regular file, or a running node has deleted it meanwhile.
            Err(error) if is_directory_or_missing(error.kind()) => {}
            Err(error) => return Err(Error::io("reading a snapshot")(error)),
        }
    }
    reports.sort_unstable_by(|a, b| (a.group, a.index, &a.name).cmp(&(b.group, b.index, &b.name)));
    Ok(reports)
}

/// Verifies one file. `group` and `index` come from its name, and must match its header.
fn inspect_file(
    disk: &FsDisk,
    name: String,
    group: GroupId,
    index: Index,
) -> io::Result<SnapshotReport> {
    let file = disk.open(&name)?;
    let mut report = SnapshotReport {
        name,
        group: group.0,
        index: index.0,
        term: None,
        bytes: file.len()?,
        problem: None,
    };
    // `Opened::read` checks the header, the length and the trailer. `verify` checks the rest.
    let checked = Opened::read(file).and_then(|opened| {
        report.term = Some(opened.header.snapshot.term.0);
        if (opened.header.group, opened.header.snapshot.index) != (group, index) {
            return Err(FormatError::Damaged("it says that it is another snapshot").into());
        }
        opened.verify()
    });
    report.problem = match checked {
        Ok(()) => None,
        Err(ReadError::Format(FormatError::Damaged(what))) => Some(what.to_owned()),
        Err(ReadError::Format(FormatError::Newer(found))) => Some(format!(
            "format {found}, this program knows up to {SNAPSHOT_FORMAT_VERSION}"
        )),
        Err(ReadError::Io(error)) => return Err(error),
    };
    Ok(report)
}
