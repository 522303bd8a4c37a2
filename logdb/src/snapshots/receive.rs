//! Receives a snapshot file from a peer.
//!
//! The peer announces the file's header, length and checksum, but is not trusted. This node chooses the file's name, reserves space
//! for the announced length, and accepts no bytes beyond that length. The bytes go to a temporary file. That file is read back from
//! the device and compared with the announcement before it becomes visible to readers.

use multiraft_engine::snapshot::{IncomingSnapshot, SnapshotError};

use super::format::{FormatError, Header};
use super::read::{Opened, ReadError};
use super::to_snapshot_error;
use super::write::Temporary;

/// A file that is being received, with the header, length and checksum that the peer has announced.
pub(super) struct Incoming {
    temporary: Temporary,
    announced: Header,
    announced_bytes: u64,
    announced_checksum: u32,
}

impl Incoming {
    pub(super) fn new(temporary: Temporary, announced: Header, bytes: u64, checksum: u32) -> Self {
        Self {
            temporary,
            announced,
            announced_bytes: bytes,
            announced_checksum: checksum,
        }
    }

    /// Counts and logs the refusal of the file, and returns the error. `what` is the reason.
    fn refuse(&self, what: &'static str) -> SnapshotError {
        self.temporary.files.metrics.refused.inc();
        let (group, index) = (self.announced.group, self.announced.snapshot.index);
        tracing::warn!(%group, %index, what, "a snapshot from a peer is refused");
        SnapshotError::Damaged { group, index, what }
    }

    /// Reads every byte back from the device, and compares the file with the announcement.
    fn check(&self) -> Result<(), ReadError> {
        let file = &self.temporary.file;
        file.drop_cache()?; // evicts the file from the page cache, so that the reads reach the device
        let opened = Opened::read(std::sync::Arc::clone(file))?;
        if opened.header != self.announced {
            return Err(FormatError::Damaged("it is another snapshot than announced").into());
        }
        if opened.checksum != self.announced_checksum {
            return Err(FormatError::Damaged("its checksum is another than announced").into());
        }
        opened.verify()
    }
}

impl IncomingSnapshot for Incoming {
    fn written(&self) -> u64 {
        self.temporary.written
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let remaining_bytes = self.announced_bytes - self.temporary.written;
        if remaining_bytes < bytes.len() as u64 {
            let error = std::io::Error::from(std::io::ErrorKind::InvalidData);
            self.temporary.fail(error); // makes a later `finish` fail too
            return Err(self.refuse("it is longer than announced"));
        }
        let needed_bytes = self.announced_bytes; // the size that the error reports if the disk is full
        let appended = self.temporary.append(bytes);
        appended.map_err(|error| to_snapshot_error(error, needed_bytes))
    }

    fn finish(mut self: Box<Self>) -> Result<(), SnapshotError> {
        self.temporary.check_not_failed()?;
        if self.temporary.written != self.announced_bytes {
            return Err(self.refuse("it is shorter than announced"));
        }
        let synced = self.temporary.sync();
        synced.map_err(|error| to_snapshot_error(error, self.announced_bytes))?;
        match self.check() {
            Ok(()) => {}
            Err(ReadError::Format(FormatError::Damaged(what))) => return Err(self.refuse(what)),
            Err(ReadError::Format(FormatError::Newer(_))) => {
                return Err(self.refuse("its format is newer than this program"));
            }
            Err(ReadError::Io(error)) => return Err(error.into()),
        }
        // `files` manages the snapshot directory. If it already has this snapshot, returning drops and deletes the temporary file.
        let files = std::sync::Arc::clone(&self.temporary.files);
        if files.has_intact_copy(&self.announced)? {
            return Ok(());
        }
        files.publish(self.temporary, self.announced)?;
        files.metrics.received.inc();
        Ok(())
    }
}
