//! Reads the backup format of multiraft's first release, for the import of such a file into a new group. The format is never written.
//!
//! ```text
//! file = "MRBACKUP" | header | data … | end      each part is its length, u32 little endian, then a protobuf message
//! data = a group's snapshot in version 1, cut into pieces
//! end  = the length and the SHA-256 of all data
//! ```

use std::collections::BTreeMap;
use std::io::{self, Cursor, ErrorKind, Read};

use bytes::Bytes;
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut};
use prost::Message;
use sha2::{Digest, Sha256};

use super::Users;
use super::state::{Bump, Imported, Position, StateWriter};
use crate::rows::{RowKind, revision_of};
use crate::snapshot::Reader;

/// The first bytes of a file.
pub const MAGIC: [u8; 8] = *b"MRBACKUP";
/// The maximum length of an encoded part.
const MAX_PART_BYTES: usize = 2 << 20;

const VERSION: u32 = 1;

/// The protobuf message that wraps each part.
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(oneof = "Part", tags = "1, 2, 3, 4")]
    part: Option<Part>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Part {
    #[prost(message, tag = "1")]
    Header(Header),
    #[prost(bytes, tag = "2")]
    Data(Vec<u8>),
    /// The name of an additional snapshot file. The key-value state machine never wrote such a file.
    #[prost(string, tag = "3")]
    File(String),
    #[prost(message, tag = "4")]
    End(Checksum),
}

/// The first part of a backup. The encoded header also describes the source group. Those fields are skipped, because the snapshot
/// repeats the ones that an import needs.
#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(uint32, tag = "1")]
    version: u32,
}

/// The last part of a backup.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct Checksum {
    /// The length of all data.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The SHA-256 of all data.
    #[prost(bytes = "vec", tag = "2")]
    pub sha256: Vec<u8>,
}

/// Reads a backup, and writes the initial state of a new group to `out`. `bump` and `kept` work as in
/// [`import`](super::import). Returns the details of the new group, and the file's verified checksum.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the file is damaged, or the I/O error of `file` or `out`.
pub fn import(
    file: impl Read,
    bump: Bump,
    kept: Option<&Users>,
    out: &mut dyn SnapshotOut,
) -> io::Result<(Imported, Checksum)> {
    let mut data = Data::open(file)?;
    let mut reader = Reader::open(&mut data)?;
    let state = reader.state();
    let position = Position {
        index: state.applied,
        revision: state.revision,
        compacted: state.compacted,
    };
    let mut writer = StateWriter::begin(out, position, bump)?;
    while let Some(row) = reader.next()? {
        let revision = revision_of(row.key).filter(|_| row.kind == RowKind::Revision);
        let revision = revision.ok_or_else(|| damaged("a row is not a change of a key"))?;
        writer.change(revision, &Bytes::copy_from_slice(row.value))?;
    }
    drop(reader);
    let checksum = data.checksum.ok_or_else(|| damaged("it has no end"))?;
    Ok((writer.end(BTreeMap::new(), kept)?, checksum))
}

/// The data parts of a file as one stream. The stream ends only after the checksum was verified.
struct Data<R> {
    file: R,
    /// The unread rest of the current data part.
    part: Cursor<Vec<u8>>,
    /// The length of all data parts so far.
    bytes: u64,
    hasher: Sha256,
    /// The end part, once it was read and verified.
    checksum: Option<Checksum>,
}

impl<R: Read> Data<R> {
    fn open(mut file: R) -> io::Result<Self> {
        if read_bytes(&mut file, MAGIC.len())? != MAGIC {
            return Err(damaged("it does not start with MRBACKUP"));
        }
        match read_part(&mut file)? {
            Part::Header(Header { version: VERSION }) => Ok(Self {
                file,
                part: Cursor::default(),
                bytes: 0,
                hasher: Sha256::new(),
                checksum: None,
            }),
            Part::Header(_) => Err(damaged("its version is unknown")),
            Part::Data(_) | Part::File(_) | Part::End(_) => Err(damaged("it has no header")),
        }
    }

    fn next_part(&mut self) -> io::Result<()> {
        match read_part(&mut self.file)? {
            Part::Data(data) => {
                self.hasher.update(&data);
                self.bytes += data.len() as u64;
                self.part = Cursor::new(data);
            }
            Part::End(end) => {
                if end.bytes != self.bytes || end.sha256 != self.hasher.finalize_reset()[..] {
                    return Err(damaged("its hash is not right"));
                }
                if self.file.read(&mut [0])? > 0 {
                    return Err(damaged("bytes follow its end"));
                }
                self.checksum = Some(end);
            }
            Part::Header(_) | Part::File(_) => return Err(damaged("a part is out of place")),
        }
        Ok(())
    }
}

impl<R: Read> Read for Data<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.part.read(buffer)?;
            if read > 0 || buffer.is_empty() || self.checksum.is_some() {
                return Ok(read);
            }
            self.next_part()?;
        }
    }
}

impl<R: Read> SnapshotIn for Data<R> {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        Ok(None)
    }
}

fn read_part(file: &mut impl Read) -> io::Result<Part> {
    let length = read_bytes(file, size_of::<u32>())?.try_into();
    let length = u32::from_le_bytes(length.expect("four bytes were taken")) as usize;
    if length > MAX_PART_BYTES {
        return Err(damaged("a part is too long"));
    }
    let envelope = Envelope::decode(read_bytes(file, length)?.as_slice()).ok();
    let part = envelope.and_then(|envelope| envelope.part);
    part.ok_or_else(|| damaged("a part does not decode"))
}

/// Reads exactly `length` bytes.
fn read_bytes(file: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file.take(length as u64).read_to_end(&mut bytes)? < length {
        return Err(damaged("it ends too early"));
    }
    Ok(bytes)
}

#[derive(Debug, thiserror::Error)]
#[error("the backup is damaged or cut short: {0}")]
struct Damaged(&'static str);

fn damaged(what: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, Damaged(what))
}
