//! The opening of snapshot files for readers, and the handling of their read errors.
//!
//! [`Files`] keeps a list of the complete and durable files, and only such a *listed* file can be opened. A file that turns out to be
//! corrupt is *set aside*: it is unlisted, renamed and kept for diagnosis.

use std::io;
use std::sync::Arc;

use multiraft_engine::snapshot::SnapshotError;
use multiraft_engine::space::Claim;
use multiraft_engine::types::{GroupId, Index};

use super::{Files, check_same};
use crate::snapshots::format::{FormatError, Header};
use crate::snapshots::names::Name;
use crate::snapshots::read::{Opened, ReadError};

/// Identifies the file that a reader has open, so that it can be set aside if the reader finds corruption.
pub(in crate::snapshots) struct Origin {
    files: Arc<Files>,
    group: GroupId,
    index: Index,
    /// Distinguishes this file from a later one with the same name.
    file_id: u64,
    /// The file's reservation of disk space, if it has one.
    pub(in crate::snapshots) claim: Option<Arc<Claim>>,
}

impl Origin {
    /// Converts a read error into a `SnapshotError`, and sets the file aside if it is corrupt. A file with a newer format version is
    /// also reported as `Damaged`, but stays listed.
    pub(in crate::snapshots) fn on_read_error(&self, error: ReadError) -> SnapshotError {
        let (group, index) = (self.group, self.index);
        let what = match error {
            ReadError::Format(FormatError::Damaged(what)) => {
                self.files.set_aside(group, index, self.file_id, what);
                what
            }
            ReadError::Format(FormatError::Newer(_)) => NEWER_FORMAT,
            ReadError::Io(error) => return error.into(),
        };
        SnapshotError::Damaged { group, index, what }
    }

    /// Handles a read error as [`Self::on_read_error`] does, and returns an `io::Error` for an `io::Read` implementation.
    pub(in crate::snapshots) fn on_stream_error(&self, error: ReadError) -> io::Error {
        match self.on_read_error(error) {
            SnapshotError::Io(error) => error,
            damage => io::Error::new(io::ErrorKind::InvalidData, damage),
        }
    }
}

/// The error text for a file with a newer format version. Such a file is intact, so it is not set aside.
const NEWER_FORMAT: &str = "a newer program wrote it";

impl Files {
    /// Opens a listed file, and verifies that its header and trailer still match the list.
    pub(in crate::snapshots) fn open(
        self: &Arc<Self>,
        group: GroupId,
        index: Index,
    ) -> Result<(Opened, Origin), SnapshotError> {
        let not_found = || SnapshotError::NotFound { group, index };
        let listed = self.table.lock().listed_files.get(&(group, index)).cloned();
        let listed = listed.ok_or_else(not_found)?;
        let origin = Origin {
            files: Arc::clone(self),
            group,
            index,
            file_id: listed.file_id,
            claim: listed.claim,
        };
        let file = match self.disk.open(&Name::Complete(group, index).file_name()) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // The file was deleted or renamed, by another thread or from outside this process.
                self.unlist(group, index, listed.file_id);
                return Err(not_found());
            }
            Err(error) => return Err(origin.on_read_error(error.into())),
        };
        let opened = Opened::read(file).and_then(|opened| {
            let is_same = opened.header.group == group && opened.header.snapshot == listed.snapshot;
            let error = FormatError::Damaged("it says that it is another snapshot");
            is_same.then_some(opened).ok_or(error.into())
        });
        match opened {
            Ok(opened) => Ok((opened, origin)),
            Err(error) => Err(origin.on_read_error(error)),
        }
    }

    /// Returns whether this snapshot is already stored and intact, so that it need not be written again. Verifies every byte, and
    /// sets a corrupt file aside. Fails if the intact file at this index has a different term or membership.
    pub(in crate::snapshots) fn has_intact_copy(
        self: &Arc<Self>,
        header: &Header,
    ) -> Result<bool, SnapshotError> {
        let opened = self.open(header.group, header.snapshot.index);
        let checked = opened.and_then(|(opened, origin)| {
            let found = opened.header.clone();
            opened
                .verify()
                .map_err(|error| origin.on_read_error(error))?;
            Ok(found)
        });
        match checked {
            Ok(found) => check_same(&found.snapshot, header).map(|()| true),
            Err(SnapshotError::NotFound { .. } | SnapshotError::Damaged { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
