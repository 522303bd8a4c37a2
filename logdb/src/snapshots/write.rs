//! Writes a snapshot file under a temporary name. The file is synced as it grows. It is deleted unless the caller *publishes* it by
//! giving it its final name.
//!
//! The file consists of a header, a sequence of *chunks*, and a trailer ([`super::format`]). Each chunk starts with a *head*, which
//! holds its length, kind and checksum.
//!
//! Invariants:
//! - After an error, a file is never written, synced or published, because a failed sync may have dropped pages and marked them
//!   clean. Dropping a [`Temporary`] deletes its file.
//! - At most one chunk of a file is in memory.

use std::io::{self, Write};
use std::sync::Arc;

use crc32fast::Hasher;
use multiraft_engine::snapshot::SnapshotOut;
use multiraft_engine::space::Claim;

use super::files::Files;
use super::format::{CHUNK_HEAD_BYTES, Header, Kind, MAX_NAME_BYTES, Seed, TRAILER_BYTES, Trailer};
use crate::disk::DiskFile;

/// A file that is being written, and is not visible to readers yet.
pub(super) struct Temporary {
    /// The directory of snapshot files.
    pub(super) files: Arc<Files>,
    /// The number under which `files` has registered this unfinished file.
    pub(super) number: u64,
    /// The temporary name, or `None` once the file is published.
    pub(super) name: Option<String>,
    pub(super) file: Arc<dyn DiskFile>,
    /// The file's reservation of disk space. The node can *recall* (revoke) it if the disk fills up.
    pub(super) claim: Arc<Claim>,
    /// The file's length in bytes.
    pub(super) written: u64,
    /// The number of bytes written since the last sync.
    unsynced: u64,
    is_failed: bool,
}

impl Temporary {
    pub(super) fn new(
        files: Arc<Files>,
        number: u64,
        name: String,
        file: Arc<dyn DiskFile>,
        claim: Arc<Claim>,
    ) -> Self {
        Self {
            files,
            number,
            name: Some(name),
            file,
            claim,
            written: 0,
            unsynced: 0,
            is_failed: false,
        }
    }

    /// Appends bytes to the file. Syncs periodically, because one large flush of dirty pages would delay the log's own syncs.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.check_not_failed()?;
        // A recalled reservation means that the node needs the space, so the file is abandoned.
        if let Err(error) = self.claim.check_recall() {
            return Err(self.fail(error.into()));
        }
        if let Err(error) = self.file.write_all_at(bytes, self.written) {
            return Err(self.fail(error));
        }
        self.claim.on_written(bytes.len() as u64);
        self.written += bytes.len() as u64;
        self.unsynced += bytes.len() as u64;
        if self.files.limits.sync_bytes <= self.unsynced {
            self.sync()?;
        }
        Ok(())
    }

    /// Makes all written bytes durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.check_not_failed()?;
        if let Err(error) = self.file.sync_data() {
            return Err(self.fail(error));
        }
        self.unsynced = 0;
        Ok(())
    }

    /// Marks the file as permanently failed, and returns `error`.
    pub(super) fn fail(&mut self, error: io::Error) -> io::Error {
        self.is_failed = true;
        error
    }

    /// Fails if an earlier operation on the file has failed.
    pub(super) fn check_not_failed(&self) -> io::Result<()> {
        if self.is_failed {
            let what = "the snapshot's file failed before";
            return Err(io::Error::other(what));
        }
        Ok(())
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        self.files.unregister_temporary(self.number);
        let Some(name) = self.name.take() else {
            return;
        };
        if let Err(error) = self.files.disk.remove(&name) {
            tracing::warn!(%error, name, "an unfinished snapshot stays until the next start");
        }
    }
}

/// Encodes a state machine's output as the chunks of a snapshot file.
pub(super) struct Writer {
    out: Temporary,
    /// The seed of the file's chunk and trailer checksums.
    seed: Seed,
    /// Space for a chunk's head, followed by the current chunk's content.
    chunk: Vec<u8>,
    /// The content size of a full chunk. Chunk boundaries depend only on the state's bytes, so equal states give equal files.
    chunk_bytes: usize,
    /// The *running checksum* of all bytes written so far. The trailer stores its final value.
    checksum: Hasher,
    /// The number of chunks written so far.
    chunks: u64,
}

impl Writer {
    /// Creates a writer, and writes the header.
    pub(super) fn begin(out: Temporary, header: &Header) -> io::Result<Self> {
        let bytes = header.encode().ok_or_else(|| {
            let what = "the membership is too long for a snapshot";
            io::Error::new(io::ErrorKind::InvalidInput, what)
        })?;
        let chunk_bytes = out.files.limits.chunk_bytes;
        let mut chunk = Vec::with_capacity(CHUNK_HEAD_BYTES + chunk_bytes);
        chunk.resize(CHUNK_HEAD_BYTES, 0);
        let mut writer = Self {
            out,
            seed: header.seed(),
            chunk,
            chunk_bytes,
            checksum: Hasher::new(),
            chunks: 0,
        };
        writer.append_checksummed(&bytes)?;
        Ok(writer)
    }

    /// Returns the file's length so far, including the buffered chunk and the trailer.
    pub(super) fn bytes(&self) -> u64 {
        self.out.written + (self.chunk.len() + TRAILER_BYTES) as u64
    }

    /// Appends bytes to the file, and adds them to the running checksum.
    fn append_checksummed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.append(bytes)?;
        self.checksum.update(bytes);
        Ok(())
    }

    /// Writes the chunk that is buffered in `self.chunk`, unless it has no content.
    fn write_buffered_chunk(&mut self) -> io::Result<()> {
        if self.chunk.len() == CHUNK_HEAD_BYTES {
            return Ok(());
        }
        let mut chunk = std::mem::take(&mut self.chunk);
        let result = self.write_chunk(Kind::Bytes, &mut chunk);
        chunk.truncate(CHUNK_HEAD_BYTES);
        self.chunk = chunk;
        result
    }

    /// Writes one chunk. `chunk` begins with space for the chunk's head, which this function fills in.
    fn write_chunk(&mut self, kind: Kind, chunk: &mut [u8]) -> io::Result<()> {
        self.seed.write_chunk_head(self.chunks, kind, chunk);
        self.chunks += 1;
        self.append_checksummed(chunk)
    }

    /// Writes the trailer and syncs the file. The caller still has to publish it.
    pub(super) fn finish(mut self) -> io::Result<Temporary> {
        self.write_buffered_chunk()?;
        let trailer = Trailer {
            bytes: self.out.written + TRAILER_BYTES as u64,
            chunks: self.chunks,
            crc: self.checksum.clone().finalize(),
        };
        self.out.append(&trailer.encode(self.seed))?;
        self.out.sync()?;
        Ok(self.out)
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.check_not_failed()?;
        let free_bytes = CHUNK_HEAD_BYTES + self.chunk_bytes - self.chunk.len();
        let count = free_bytes.min(bytes.len());
        self.chunk.extend_from_slice(&bytes[..count]);
        if count == free_bytes {
            self.write_buffered_chunk()?;
        }
        Ok(count)
    }

    /// Writes nothing. A flush must not move chunk boundaries, and a partial snapshot is of no use.
    fn flush(&mut self) -> io::Result<()> {
        self.out.check_not_failed()
    }
}

impl SnapshotOut for Writer {
    /// Begins an attached file: a named file of the state machine that is embedded in the snapshot. Later writes are its content.
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        if MAX_NAME_BYTES < name.len() {
            let what = "a file's name in a snapshot is longer than 255 bytes";
            let error = io::Error::new(io::ErrorKind::InvalidInput, what);
            // The whole snapshot must fail. If the caller ignored the error, this attached file's content would otherwise be
            // appended to the state or to the previous attached file.
            return Err(self.out.fail(error));
        }
        self.write_buffered_chunk()?;
        let mut chunk = vec![0; CHUNK_HEAD_BYTES];
        chunk.extend_from_slice(name.as_bytes());
        self.write_chunk(Kind::File, &mut chunk)
    }
}
