//! Reads a snapshot file: first its header and trailer, and then one chunk at a time.
//!
//! The chunks hold the state machine's state, followed by any *attached files*, which are named files that belong to that state.
//! [`super::format`] describes the layout.
//!
//! ```text
//! Opened::read   verifies the header, the file's length and the trailer, in three reads however long the file is
//! Chunks::next   reads and verifies one chunk; after the last one, compares the running checksum with the trailer's
//! Reader         streams the state, and then each attached file, to the state machine
//! ```
//! The *running checksum* covers all bytes before the trailer. The *file checksum* covers the trailer too.
//!
//! At most one chunk is in memory. A device error or an early end of the file counts as corruption, so that the node fetches
//! another copy.

use std::io;
use std::sync::Arc;

use crc32fast::Hasher;
use multiraft_engine::snapshot::{SnapshotFile, SnapshotIn};
use multiraft_engine::space::Claim;

use super::files::Origin;
use super::format::{
    CHUNK_HEAD_BYTES, ChunkHead, FormatError, HEADER_BYTES, Header, Kind, Seed, TRAILER_BYTES,
    Trailer,
};
use crate::disk::DiskFile;

/// The reason why reading a file failed.
#[derive(Debug)]
pub(crate) enum ReadError {
    /// The bytes are corrupt, missing, or of a newer format.
    Format(FormatError),
    /// An I/O error that does not imply corruption.
    Io(io::Error),
}

impl From<FormatError> for ReadError {
    fn from(error: FormatError) -> Self {
        Self::Format(error)
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        let eio = rustix::io::Errno::IO.raw_os_error();
        if error.kind() == io::ErrorKind::UnexpectedEof {
            Self::Format(FormatError::Damaged("it is cut off"))
        } else if error.raw_os_error() == Some(eio) {
            Self::Format(FormatError::Damaged("the device cannot read it"))
        } else {
            Self::Io(error)
        }
    }
}

/// An open file whose header, length and trailer are valid.
pub(crate) struct Opened {
    pub(crate) header: Header,
    /// The length of the file.
    pub(crate) bytes: u64,
    /// The file checksum, which is derived from the trailer without reading the other chunks.
    pub(crate) checksum: u32,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) chunks: Chunks,
}

impl Opened {
    /// Reads and verifies a file's header and trailer.
    pub(crate) fn read(file: Arc<dyn DiskFile>) -> Result<Self, ReadError> {
        let bytes = file.len()?;
        let mut fixed_header = [0; HEADER_BYTES]; // the rest of the header is the group's membership, of variable length
        file.read_exact_at(&mut fixed_header, 0)?;
        let membership_bytes = Header::membership_bytes(&fixed_header)?;
        let chunks_start = (HEADER_BYTES + membership_bytes) as u64;
        let trailer_start = bytes
            .checked_sub(TRAILER_BYTES as u64)
            .filter(|trailer_start| chunks_start <= *trailer_start)
            .ok_or(FormatError::Damaged("it is cut off"))?;
        let mut membership = vec![0; membership_bytes]; // at most 1 MiB, and not more than the file has
        file.read_exact_at(&mut membership, HEADER_BYTES as u64)?;
        let header = Header::decode(&fixed_header, &membership)?;
        let mut trailer = [0; TRAILER_BYTES];
        file.read_exact_at(&mut trailer, trailer_start)?;
        let seed = header.seed();
        let trailer = Trailer::decode(&trailer, seed, bytes)?;
        let mut sum = Hasher::new();
        sum.update(&fixed_header);
        sum.update(&membership);
        let chunks = Chunks {
            file: Arc::clone(&file),
            seed,
            trailer,
            at: chunks_start,
            end: trailer_start,
            number: 0,
            sum,
            content: Vec::new(),
        };
        Ok(Self {
            header,
            bytes,
            checksum: trailer.file_checksum(seed),
            file,
            chunks,
        })
    }

    /// Reads and checks every byte.
    pub(crate) fn verify(mut self) -> Result<(), ReadError> {
        while let Some(kind) = self.chunks.next()? {
            if kind == Kind::File {
                self.chunks.name()?; // checks that the attached file's name is UTF-8
            }
        }
        Ok(())
    }
}

/// A cursor over the chunks of a file.
pub(crate) struct Chunks {
    file: Arc<dyn DiskFile>,
    /// The snapshot's identity, which seeds the checksum of each chunk.
    seed: Seed,
    trailer: Trailer,
    /// Where the next chunk begins.
    at: u64,
    /// Where the trailer begins.
    end: u64,
    /// The sequence number of the next chunk, from 0.
    number: u64,
    /// The running checksum of all bytes before `at`.
    sum: Hasher,
    /// The content of the current chunk.
    content: Vec<u8>,
}

impl Chunks {
    /// Reads the next chunk into `content`, and returns its kind. On reaching the trailer, returns `None` if the chunk count and the
    /// running checksum match the trailer's, and fails otherwise.
    fn next(&mut self) -> Result<Option<Kind>, ReadError> {
        self.content.clear();
        if self.at == self.end {
            let is_whole = self.trailer.chunks == self.number
                && self.trailer.crc == self.sum.clone().finalize();
            if !is_whole {
                return Err(FormatError::Damaged("checksum mismatch of the whole file").into());
            }
            return Ok(None);
        }
        let content_at = self.at + CHUNK_HEAD_BYTES as u64;
        let available_bytes = self.end.checked_sub(content_at);
        let available_bytes =
            available_bytes.ok_or(FormatError::Damaged("a chunk does not end"))?;
        let mut head_bytes = [0; CHUNK_HEAD_BYTES];
        self.file.read_exact_at(&mut head_bytes, self.at)?;
        let head = ChunkHead::decode(head_bytes)?;
        if available_bytes < head.length as u64 {
            return Err(FormatError::Damaged("a chunk does not end").into());
        }
        self.content.resize(head.length, 0); // at most 1 MiB, and not more than the file has
        self.file.read_exact_at(&mut self.content, content_at)?;
        head.check(self.seed, self.number, &self.content)?;
        // Only the trailer may have the kind `End`, and this chunk precedes the trailer.
        if head.kind == Kind::End {
            return Err(FormatError::Damaged("an end before the end").into());
        }
        self.sum.update(&head_bytes);
        self.sum.update(&self.content);
        self.number += 1;
        self.at = content_at + head.length as u64;
        Ok(Some(head.kind))
    }

    /// Returns the current chunk's content as the name of an attached file. A chunk of kind `File` holds such a name.
    fn name(&self) -> Result<String, FormatError> {
        let name = std::str::from_utf8(&self.content);
        let name = name.map_err(|_| FormatError::Damaged("a file's name is not UTF-8"))?;
        Ok(name.to_owned())
    }
}

/// The position of a [`Reader`]. A snapshot's *parts* are the state, and then each attached file.
enum Position {
    /// Inside a part, at this offset in the content of the current chunk.
    InPart { offset: usize },
    /// At the end of a part, before the attached file with this name.
    BeforeFile(String),
    /// After the last part.
    End,
    /// A read has failed, and all later reads fail too.
    Failed,
}

/// Streams a snapshot to the state machine. `read` returns the bytes of one part, and `next_file` moves to the next part.
pub(super) struct Reader {
    chunks: Chunks,
    position: Position,
    /// Identifies the snapshot file, so that it can be set aside (renamed and no longer used) if a read finds corruption.
    origin: Origin,
}

impl Reader {
    pub(super) fn new(chunks: Chunks, origin: Origin) -> Self {
        Self {
            chunks,
            position: Position::InPart { offset: 0 },
            origin,
        }
    }

    /// Reads the next chunk, and sets `position` according to its kind.
    fn advance(&mut self) -> io::Result<()> {
        let position = self.chunks.next().and_then(|kind| {
            Ok(match kind {
                Some(Kind::Bytes) => Position::InPart { offset: 0 },
                Some(Kind::File) => Position::BeforeFile(self.chunks.name()?),
                // `next` reports the end as `None`, and never returns the kind `End`.
                Some(Kind::End) | None => Position::End,
            })
        });
        match position {
            Ok(position) => {
                self.position = position;
                Ok(())
            }
            Err(error) => {
                self.position = Position::Failed;
                Err(self.origin.on_stream_error(error))
            }
        }
    }
}

fn earlier_read_error() -> io::Error {
    let what = "the snapshot could not be read before";
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl io::Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        loop {
            match &mut self.position {
                Position::InPart { offset } if *offset < self.chunks.content.len() => {
                    let rest = &self.chunks.content[*offset..];
                    let count = rest.len().min(buffer.len());
                    buffer[..count].copy_from_slice(&rest[..count]);
                    *offset += count;
                    return Ok(count);
                }
                Position::InPart { .. } => self.advance()?,
                Position::BeforeFile(_) | Position::End => return Ok(0),
                Position::Failed => return Err(earlier_read_error()),
            }
        }
    }
}

impl SnapshotIn for Reader {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        loop {
            match &mut self.position {
                Position::InPart { .. } => self.advance()?,
                Position::BeforeFile(name) => {
                    let name = std::mem::take(name);
                    // The current chunk holds the name, which must not be returned as data. The position is therefore that chunk's end.
                    let offset = self.chunks.content.len();
                    self.position = Position::InPart { offset };
                    return Ok(Some(name));
                }
                Position::End => return Ok(None),
                Position::Failed => return Err(earlier_read_error()),
            }
        }
    }
}

/// A snapshot file that is being sent to a peer. Its bytes are read as they are, without decoding the chunks.
pub(super) struct Outgoing {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) bytes: u64,
    pub(super) checksum: u32,
    /// The file's reservation of disk space. It is held here because an open file occupies its space even after its deletion.
    pub(super) claim: Option<Arc<Claim>>,
}

impl SnapshotFile for Outgoing {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn checksum(&self) -> u32 {
        self.checksum
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if let Some(claim) = &self.claim {
            // The node can recall (revoke) the reservation when its disk fills up. The transfer then fails, and closes the file.
            claim.check_recall()?;
        }
        self.file.read_exact_at(buffer, offset)
    }
}
