//! Encodes and decodes the frames of a connection that transfers a snapshot file from a leader to a peer.
//!
//! The sender offers a file, and the receiver responds with the offset at which to start. The sender then sends chunks, and the
//! receiver acknowledges them. The table lists which end sends each kind of frame, and the frame's body.
//!
//! ```text
//! frame:   u32 crc32 of all that follows | u32 body bytes | u8 kind | 3 zero bytes | body
//!
//! sender   1 Offer    u64 file bytes | u32 file checksum | an InstallSnapshot message, see [`crate::codec`]
//!          2 Chunk    u64 offset | bytes of the file
//! receiver 3 Resume   u64 offset             send from this offset
//!          4 Ack      u64 offset             all bytes before this offset are written
//!          5 Done     -                      the file is complete and durable
//!          6 Refuse   u8 reason              the transfer has failed, or must be retried later
//!          7 Alive    -                      a keepalive, also sent while the disk is busy
//! ```
//! All integers are little endian. A chunk is protected by its frame's checksum, which also covers the offset.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::types::{GroupId, Index, NodeId, Term};

use crate::codec::{self, Item};
use crate::error::Error;

/// The size of a frame's header in bytes.
pub const HEADER_BYTES: usize = 12;
/// The maximum number of file bytes in one chunk, regardless of the sender's configuration.
pub const MAX_CHUNK_BYTES: usize = 8 << 20;
/// The maximum size of an offer in bytes. It is many times the size of the largest membership.
pub const MAX_OFFER_BYTES: usize = 1 << 20;
/// The size of a chunk's frame without the file bytes: the header and the offset.
const CHUNK_HEAD_BYTES: usize = HEADER_BYTES + 8;

const OFFER: u8 = 1;
const CHUNK: u8 = 2;
const RESUME: u8 = 3;
const ACK: u8 = 4;
const DONE: u8 = 5;
const REFUSE: u8 = 6;
const ALIVE: u8 = 7;

/// A message of the snapshot protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The sender offers a snapshot.
    Offer(Offer),
    /// The sender transmits the next part of the file.
    Chunk {
        /// The position in the file. It must directly follow the previous chunk.
        offset: u64,
        /// The file bytes; never empty.
        bytes: Bytes,
    },
    /// The receiver accepts an offer, and names the offset at which the sender must continue.
    Resume {
        /// The number of bytes that the receiver already has.
        offset: u64,
    },
    /// The receiver acknowledges a chunk.
    Ack {
        /// The number of bytes that the receiver has, including this chunk.
        offset: u64,
    },
    /// The receiver has the complete file, verified and durable. It may have had the file before this transfer.
    Done,
    /// The receiver refuses the snapshot, permanently or for the moment.
    Refuse(Refusal),
    /// The receiver's keepalive.
    Alive,
}

/// Describes a snapshot and its file. The receiver builds the `InstallSnapshot` message from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// The group that the snapshot belongs to.
    pub group: GroupId,
    /// The leader's term.
    pub term: Term,
    /// The snapshot's last index, last term and membership.
    pub snapshot: Snapshot,
    /// Length of the file.
    pub bytes: u64,
    /// CRC-32 of the file.
    pub checksum: u32,
}

/// The reason why a receiver refuses a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The sender should retry later. The receiver has too many transfers, or still works on this file for an earlier connection.
    #[error("busy")]
    Busy,
    /// The receiver's disk is full.
    #[error("no room for the file")]
    NoRoom,
    /// The complete file does not match the offer, and has been discarded.
    #[error("the file is damaged")]
    Damaged,
    /// The receiver's disk has failed, or the sender is unknown to all groups on the receiver.
    #[error("the file cannot be written there, or no replica there knows this node")]
    Failed,
}

impl Offer {
    /// Returns the `InstallSnapshot` message that is delivered at node `to`. `incarnation` is the random id of the data directory
    /// of node `from`.
    pub fn envelope(&self, from: NodeId, to: NodeId, incarnation: u64) -> Envelope {
        Envelope {
            group: self.group,
            from,
            to,
            term: self.term,
            incarnation,
            message: Message::InstallSnapshot {
                snapshot: self.snapshot.clone(),
            },
        }
    }

    /// Whether both offers describe the same file, regardless of the leader's term.
    pub fn is_same_file(&self, other: &Self) -> bool {
        self.group == other.group
            && self.snapshot == other.snapshot
            && self.bytes == other.bytes
            && self.checksum == other.checksum
    }
}

/// The result of decoding the bytes that have arrived so far.
#[derive(Debug, PartialEq, Eq)]
pub enum Taken {
    /// A complete frame, whose bytes have been removed from the buffer.
    Frame(Frame),
    /// The frame is incomplete. Try again when the buffer holds this many bytes in total. The number is within the protocol's limits.
    Needs(usize),
}

/// Takes one frame from the front of `buffer`. The frame's length is validated before more bytes are requested.
pub fn take(buffer: &mut BytesMut) -> Result<Taken, Error> {
    let Some(header) = buffer.first_chunk::<HEADER_BYTES>() else {
        return Ok(Taken::Needs(HEADER_BYTES));
    };
    let frame_bytes = HEADER_BYTES + check_header(header)?;
    if buffer.len() < frame_bytes {
        return Ok(Taken::Needs(frame_bytes));
    }
    decode(buffer.split_to(frame_bytes).freeze()).map(Taken::Frame)
}

/// Verifies and decodes one complete frame.
pub fn decode(mut frame: Bytes) -> Result<Frame, Error> {
    let header = frame.first_chunk::<HEADER_BYTES>();
    let header = header.ok_or(Error::Malformed("cut short"))?;
    let (body_bytes, kind) = (check_header(header)?, header[8]); // the kind follows the checksum and the length
    if frame.len() != HEADER_BYTES + body_bytes {
        return Err(Error::Malformed("a frame of another length"));
    }
    if codec::u32(&mut frame)? != crc32fast::hash(&frame) {
        return Err(Error::Checksum);
    }
    // Reading the checksum has consumed the first 4 bytes of the header.
    let mut body = frame.split_off(HEADER_BYTES - 4);
    let frame = match kind {
        OFFER => Frame::Offer(take_offer(&mut body)?),
        CHUNK => Frame::Chunk {
            offset: codec::u64(&mut body)?,
            bytes: body.split_off(0), // takes all remaining bytes
        },
        RESUME => Frame::Resume {
            offset: codec::u64(&mut body)?,
        },
        ACK => Frame::Ack {
            offset: codec::u64(&mut body)?,
        },
        DONE => Frame::Done,
        REFUSE => Frame::Refuse(take_refusal(&body.split_off(0))?),
        ALIVE => Frame::Alive,
        _ => return Err(Error::Malformed("unknown kind of frame")),
    };
    if body.is_empty() {
        Ok(frame)
    } else {
        Err(Error::Malformed("bytes after the frame"))
    }
}

/// Returns the body's length, if it is valid for this kind of frame.
fn check_header(header: &[u8; HEADER_BYTES]) -> Result<usize, Error> {
    let mut fields = Bytes::copy_from_slice(&header[4..]);
    let body_bytes = codec::u32(&mut fields)? as usize;
    // The limits of the body's length for each kind (`header[8]`). An offset takes 8 bytes, and a chunk has at least 1 more.
    // An offer's file length and checksum take 12.
    let (min, max) = match header[8] {
        OFFER => (12, MAX_OFFER_BYTES),
        CHUNK => (8 + 1, 8 + MAX_CHUNK_BYTES),
        RESUME | ACK => (8, 8),
        DONE | ALIVE => (0, 0),
        REFUSE => (1, 1),
        _ => return Err(Error::Malformed("unknown kind of frame")),
    };
    if header[9..] != [0; 3] {
        return Err(Error::Malformed("reserved bytes that are not zero"));
    }
    if (min..=max).contains(&body_bytes) {
        Ok(body_bytes)
    } else {
        Err(Error::Malformed("a frame beyond the limits"))
    }
}

/// Encodes a frame. A receiver rejects an offer that is longer than [`MAX_OFFER_BYTES`].
pub fn encode(frame: &Frame) -> Bytes {
    let mut out = BytesMut::zeroed(HEADER_BYTES);
    let kind = match frame {
        Frame::Offer(offer) => {
            put_offer(&mut out, offer);
            OFFER
        }
        Frame::Chunk { offset, bytes } => {
            out.put_u64_le(*offset);
            out.put_slice(bytes);
            CHUNK
        }
        Frame::Resume { offset } => {
            out.put_u64_le(*offset);
            RESUME
        }
        Frame::Ack { offset } => {
            out.put_u64_le(*offset);
            ACK
        }
        Frame::Done => DONE,
        Frame::Refuse(refusal) => {
            out.put_u8(match refusal {
                Refusal::Busy => 1,
                Refusal::NoRoom => 2,
                Refusal::Damaged => 3,
                Refusal::Failed => 4,
            });
            REFUSE
        }
        Frame::Alive => ALIVE,
    };
    finish_frame(out, kind)
}

/// Encodes the chunk that starts at `offset` in the file, and whose length is `bytes`. `fill` writes the file's content directly
/// into the frame, which avoids a copy between file and socket.
///
/// # Errors
/// Returns the error of `fill`.
#[expect(clippy::indexing_slicing, reason = "it encodes this node's own data")]
pub fn encode_chunk(
    offset: u64,
    bytes: usize,
    fill: impl FnOnce(&mut [u8]) -> std::io::Result<()>,
) -> std::io::Result<Bytes> {
    let mut out = BytesMut::zeroed(CHUNK_HEAD_BYTES + bytes);
    out[HEADER_BYTES..CHUNK_HEAD_BYTES].copy_from_slice(&offset.to_le_bytes());
    fill(&mut out[CHUNK_HEAD_BYTES..])?;
    Ok(finish_frame(out, CHUNK))
}

/// Completes a frame by writing the body's length, the kind and the checksum into its header.
#[expect(
    clippy::indexing_slicing,
    clippy::expect_used,
    reason = "it encodes this node's own data"
)]
fn finish_frame(mut out: BytesMut, kind: u8) -> Bytes {
    let body_bytes = u32::try_from(out.len() - HEADER_BYTES).expect("a frame is far below 4 GiB");
    out[4..8].copy_from_slice(&body_bytes.to_le_bytes());
    out[8] = kind;
    let crc = crc32fast::hash(&out[4..]);
    out[..4].copy_from_slice(&crc.to_le_bytes());
    out.freeze()
}

fn put_offer(out: &mut BytesMut, offer: &Offer) {
    out.put_u64_le(offer.bytes);
    out.put_u32_le(offer.checksum);
    let item = Item {
        group: offer.group,
        term: offer.term,
        message: Message::InstallSnapshot {
            snapshot: offer.snapshot.clone(),
        },
    };
    codec::encode(&item, out, &mut Vec::new()); // the vector would receive log entries, and this message has none
}

fn take_offer(body: &mut Bytes) -> Result<Offer, Error> {
    let (bytes, checksum) = (codec::u64(body)?, codec::u32(body)?);
    let item = codec::decode(body, &mut Bytes::new())?; // the empty buffer would supply log entries, and an offer has none
    let Message::InstallSnapshot { snapshot } = item.message else {
        return Err(Error::Malformed("an offer of something else"));
    };
    if snapshot.index == Index::ZERO {
        return Err(Error::Malformed("an offer of a snapshot without entries"));
    }
    Ok(Offer {
        group: item.group,
        term: item.term,
        snapshot,
        bytes,
        checksum,
    })
}

fn take_refusal(body: &[u8]) -> Result<Refusal, Error> {
    match body {
        [1] => Ok(Refusal::Busy),
        [2] => Ok(Refusal::NoRoom),
        [3] => Ok(Refusal::Damaged),
        [4] => Ok(Refusal::Failed),
        _ => Err(Error::Malformed("unknown refusal")),
    }
}
