//! Selects and reads the chunks of a snapshot's file. The *window* is the maximum number of unacknowledged chunks.
//!
//! The caller sends a chunk in three steps, so that the read can run on another thread:
//!
//! 1. [`SendingSnapshot::next_chunk`] selects the chunk.
//! 2. [`ChunkRead::run`] reads it from the file.
//! 3. [`SendingSnapshot::leave`] marks it as sent, and returns the frame to write.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::snapshot::{SnapshotFile, SnapshotSending, Travelling};

use super::{Phase, SendingSnapshot};
use crate::snapshot::wire;

/// A pending read of one chunk from the file.
pub struct ChunkRead {
    file: Arc<dyn SnapshotFile>,
    offset: u64,
    bytes: usize,
}

/// A chunk that has been read and is ready to send.
pub struct Chunk {
    offset: u64,
    bytes: usize,
    frame: Bytes,
}

impl ChunkRead {
    /// Reads the chunk. Blocks on disk I/O.
    ///
    /// # Errors
    /// The file could not be read.
    pub fn run(self) -> io::Result<Chunk> {
        let read = |buffer: &mut [u8]| self.file.read_exact_at(buffer, self.offset);
        Ok(Chunk {
            offset: self.offset,
            bytes: self.bytes,
            frame: wire::encode_chunk(self.offset, self.bytes, read)?,
        })
    }
}

impl Chunk {
    /// Returns the number of file bytes in the chunk, which the rate limit counts.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl SendingSnapshot {
    /// Returns the read for the next chunk, if the window allows one. Repeated calls return the same chunk until
    /// [`SendingSnapshot::leave`] marks it as sent.
    pub fn next_chunk(&self) -> Option<ChunkRead> {
        let Phase::Sending { next } = self.phase else {
            return None;
        };
        let unsent = self.file.bytes() - next;
        let chunk_bytes = self.limits.chunk_bytes as u64;
        let in_flight = next - self.acked;
        let window_room = chunk_bytes * self.limits.window_chunks as u64 - in_flight;
        let bytes = unsent.min(chunk_bytes);
        if self.ended || bytes == 0 || bytes > window_room {
            return None;
        }
        Some(ChunkRead {
            file: Arc::clone(&self.file),
            offset: next,
            bytes: usize::try_from(bytes).expect("bounded by chunk_bytes"),
        })
    }

    /// Marks `chunk` as sent, and returns the frame that the caller must write.
    ///
    /// Returns `None` if the chunk was read for a connection that has broken since, or if the transfer has ended.
    pub fn leave(&mut self, chunk: Chunk) -> Option<Bytes> {
        let Phase::Sending { next } = &mut self.phase else {
            return None;
        };
        if self.ended || *next != chunk.offset {
            return None;
        }
        *next += chunk.bytes as u64;
        self.resent_chunks += u64::from(chunk.offset < self.max_sent_offset);
        self.max_sent_offset = self.max_sent_offset.max(*next);
        self.record_started();
        Some(chunk.frame)
    }

    /// Reads the next chunk, marks it as sent and returns its frame. This combines [`SendingSnapshot::next_chunk`], the read and
    /// [`SendingSnapshot::leave`] for callers that may block.
    pub fn next_frame(&mut self) -> Option<Bytes> {
        match self.next_chunk()?.run() {
            Ok(chunk) => self.leave(chunk),
            Err(error) => {
                self.on_unreadable(&error);
                None
            }
        }
    }

    /// Ends the transfer as `Suspect`, because the file could not be read. A retry would fail in the same way.
    pub fn on_unreadable(&mut self, error: &io::Error) {
        let Travelling { group, to, index } = self.travelling;
        tracing::warn!(%group, %to, %index, %error, "cannot read a snapshot to send it");
        self.end(SnapshotSending::Suspect);
    }
}
