//! The read path. [`State::find`] locates the entries under the state's lock, and [`load_all`] reads and verifies them without it.
//!
//! Entries are stored in *blocks*, which are encoded runs of consecutive entries. The index maps a group's entries to *spans*: a span is
//! the part of one block that is neither truncated nor compacted. Blocks are written in numbered *batches* to the log's files, the
//! *segments*.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::block::Block;
use multiraft_engine::traits::LogError;
use multiraft_engine::types::{GroupId, Index as LogIndex};

use super::State;
use crate::disk::DiskFile;
use crate::index::{Position, Span};
use crate::{pack, segment};

/// Where a read finds a span's block.
pub(crate) enum Source {
    Memory(Bytes),
    Segment {
        contents: segment::Contents,
        offset: u64,
    },
}

/// One part of a read: the entries `first..=last` of a block, and where to get that block.
pub(crate) struct BlockRead {
    pub(crate) first: LogIndex,
    pub(crate) last: LogIndex,
    /// The block's position in the log, with its lengths and its checksum.
    pub(crate) at: Position,
    pub(crate) source: Source,
}

impl State {
    /// Locates the blocks of the entries `first..=last`. The result stops at `max_bytes`, but has at least one block.
    pub(crate) fn find(
        &self,
        group: GroupId,
        first: LogIndex,
        last: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<BlockRead>, LogError> {
        let not_found = |index| LogError::NotFound { group, index };
        let stored = self.index.group(group).ok_or(not_found(first))?;
        if first <= stored.compacted_index() {
            let kept = stored.compacted_index().next();
            return Err(LogError::Compacted {
                group,
                index: first,
                first: kept,
            });
        }
        if last > stored.last() {
            return Err(not_found(first.max(stored.last().next())));
        }
        if last < first {
            return Err(not_found(last));
        }
        let mut found = Vec::new();
        let mut bytes = 0;
        for span in stored.spans_from(first).take_while(|s| s.first <= last) {
            bytes += span.at.uncompressed_bytes as usize;
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push(self.block_read(span, span.first.max(first), span.last.min(last)));
        }
        Ok(found)
    }

    /// Returns a copy of the block at this position, if its batch still waits to be written.
    fn pending_block(&self, at: Position) -> Option<Bytes> {
        let first = self.pending.front()?.sequence;
        let nth = usize::try_from(at.sequence.checked_sub(first)?).ok()?;
        Some(self.pending.get(nth)?.get(at))
    }

    /// Locates the block of a span, for a read of the entries `first..=last`.
    pub(crate) fn block_read(&self, span: &Span, first: LogIndex, last: LogIndex) -> BlockRead {
        let in_memory = || {
            self.cache
                .get(span.at)
                .or_else(|| self.pending_block(span.at))
        };
        let source = if let Some(bytes) = in_memory() {
            Source::Memory(bytes)
        } else {
            let location = self.table.locate(span.at.sequence);
            let (contents, batch_offset) =
                location.expect("a block that is not in memory was written");
            Source::Segment {
                contents,
                offset: batch_offset + u64::from(span.at.offset),
            }
        };
        BlockRead {
            first,
            last,
            at: span.at,
            source,
        }
    }
}

impl BlockRead {
    /// Reads and verifies the block, and trims it to the requested entries. The caller does not hold the state's lock.
    pub(crate) fn load(&self, group: GroupId) -> Result<Block, LogError> {
        self.decode(group, self.fetch()?)
    }

    /// Returns the block's stored bytes, without verifying them.
    fn fetch(&self) -> Result<Bytes, LogError> {
        Ok(match &self.source {
            Source::Memory(bytes) => bytes.clone(),
            Source::Segment { contents, offset } => {
                let count = self.at.bytes as usize;
                let read = match contents {
                    segment::Contents::Mapped(map, file) => match map.get(*offset, count) {
                        Ok(Some(bytes)) => Ok(bytes),
                        Ok(None) => read_bytes(file.as_ref(), *offset, count), // the kernel cannot map the range now
                        Err(error) => Err(error),
                    },
                    segment::Contents::InFile(file) => read_bytes(file.as_ref(), *offset, count),
                    segment::Contents::OpenFailed(error) => {
                        return Err(LogError::Io(Arc::clone(error)));
                    }
                };
                read.map_err(|e| LogError::Io(Arc::new(e)))?
            }
        })
    }

    /// Decompresses the block, verifies it against the index, and trims it to the requested entries.
    fn decode(&self, group: GroupId, bytes: Bytes) -> Result<Block, LogError> {
        let damaged = LogError::Damaged {
            group,
            index: self.first,
        };
        let block = pack::unpack(bytes, self.at.uncompressed_bytes).map_err(|_| damaged)?;
        let has_other_checksum = block.checksum() != self.at.checksum;
        if has_other_checksum || block.first() > self.first || block.last() < self.last {
            let index = self.first;
            return Err(LogError::Damaged { group, index });
        }
        Ok(block.slice(self.first, self.last))
    }
}

/// Reads `count` bytes at `offset` into a new buffer.
fn read_bytes(file: &dyn DiskFile, offset: u64, count: usize) -> io::Result<Bytes> {
    let mut read = vec![0; count];
    file.read_exact_at(&mut read, offset)?;
    Ok(read.into())
}

/// Reads, verifies and trims all located blocks.
pub(crate) fn load_all(group: GroupId, found: &[BlockRead]) -> Result<Vec<Block>, LogError> {
    let fetched: Result<Vec<Bytes>, _> = found.iter().map(BlockRead::fetch).collect();
    let mut fetched = fetched?.into_iter();
    let mut blocks = Vec::with_capacity(found.len());
    for part in found {
        let bytes = fetched.next().expect("as many as were found");
        // A group's blocks are far apart in memory. Touching the next one makes the CPU load it while this one is verified.
        if let Some(next) = fetched.as_slice().first() {
            std::hint::black_box(next.first().copied());
        }
        blocks.push(part.decode(group, bytes)?);
    }
    Ok(blocks)
}
