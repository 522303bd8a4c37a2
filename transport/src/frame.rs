//! Frames: many groups' messages under one header and one checksum.
//!
//! ```text
//! header: u32 meta bytes | u32 block bytes | u32 crc32 of the lengths and the meta | u32 version
//! meta:   u32 heartbeats  × {u32 group, u64 term, u64 commit, u64 read round}     28 bytes each
//!         u32 responses   × {u32 group, u64 term, u64 read round}                 20 bytes each
//!         u32 messages    × see [`crate::codec`]
//! blocks: back to back, verbatim; their own checksums cover them, so no byte is summed twice
//! ```
//! A frame without anything is a ping.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::block::MAX_BLOCK_BYTES;
use multiraft_engine::raft::message::Message;
use multiraft_engine::types::{GroupId, Index, Term};

use crate::codec::{self, Item};
use crate::error::Error;

/// Bytes of a frame's header.
pub const HEADER_BYTES: usize = 16;
/// The most bytes a frame's messages may have.
pub const MAX_META_BYTES: usize = 8 << 20;
/// The most bytes a frame's blocks may have: one block of the largest kind, and a full frame.
pub const MAX_BLOCKS_BYTES: usize = MAX_BLOCK_BYTES + MAX_META_BYTES;
const VERSION: u32 = 1;
/// Bytes of the lengths of the three lists.
const COUNTS_BYTES: usize = 12;
/// Bytes of a heartbeat in its list.
const HEARTBEAT_BYTES: usize = 28;
/// Bytes of an answer to a heartbeat in its list.
const RESPONSE_BYTES: usize = 20;

/// A frame's length reserves room for at most this many messages.
const MAX_RESERVED_ITEMS: usize = 1024;

/// A frame's lengths, checked against the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Bytes of the lists and messages.
    pub meta_bytes: usize,
    /// Bytes of the blocks after them.
    pub block_bytes: usize,
    crc: u32,
}

/// The message has no room in this frame: the receiver would close the connection of all groups. In an
/// empty frame: no frame can carry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the message has no room in the frame")]
pub struct FrameFull;

/// Messages on their way into one frame, which is never larger than a receiver takes.
#[derive(Debug, Default)]
pub struct FrameBuilder {
    heartbeats: BytesMut,
    responses: BytesMut,
    messages: BytesMut,
    message_count: usize,
    blocks: Vec<Bytes>,
    block_bytes: usize,
    /// The memory of finished frames, which returns when they are sent.
    frame: BytesMut,
}

/// Room that is reserved for a message, so that its fields do not grow the buffer one by one.
const TYPICAL_MESSAGE_BYTES: usize = 128;

impl FrameBuilder {
    /// Adds one message: heartbeats and their answers to the lists, all else in order.
    ///
    /// # Errors
    /// The frame is as it was.
    pub fn push(&mut self, item: &Item) -> Result<(), FrameFull> {
        let (heartbeats, responses) = (self.heartbeats.len(), self.responses.len());
        let (messages, message_count) = (self.messages.len(), self.message_count);
        let (blocks, block_bytes) = (self.blocks.len(), self.block_bytes);
        self.put(item);
        if self.meta_bytes() <= MAX_META_BYTES && self.block_bytes <= MAX_BLOCKS_BYTES {
            return Ok(());
        }
        self.heartbeats.truncate(heartbeats);
        self.responses.truncate(responses);
        self.message_count = message_count;
        self.messages.truncate(messages);
        self.blocks.truncate(blocks);
        self.block_bytes = block_bytes;
        Err(FrameFull)
    }

    #[expect(clippy::indexing_slicing, reason = "it encodes this node's own data")]
    fn put(&mut self, item: &Item) {
        match item.message {
            Message::Heartbeat { commit, read_round } => {
                self.heartbeats.put_u32_le(item.group.0);
                for number in [item.term.0, commit.0, read_round] {
                    self.heartbeats.put_u64_le(number);
                }
            }
            Message::HeartbeatResponse { read_round } => {
                self.responses.put_u32_le(item.group.0);
                for number in [item.term.0, read_round] {
                    self.responses.put_u64_le(number);
                }
            }
            _ => {
                let before = self.blocks.len();
                self.messages.reserve(TYPICAL_MESSAGE_BYTES);
                codec::encode(item, &mut self.messages, &mut self.blocks);
                self.block_bytes += self.blocks[before..].iter().map(Bytes::len).sum::<usize>();
                self.message_count += 1;
            }
        }
    }

    /// Whether there is nothing in it.
    pub fn is_empty(&self) -> bool {
        self.meta_bytes() == COUNTS_BYTES
    }

    fn meta_bytes(&self) -> usize {
        COUNTS_BYTES + self.heartbeats.len() + self.responses.len() + self.messages.len()
    }

    /// The frame in the pieces to be written, in order: header and meta, then each block.
    pub fn finish(mut self) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        self.drain(0, |piece| pieces.push(piece));
        pieces
    }

    /// The same for a builder that is used again. A block below `copied_bytes` joins the piece before it.
    #[expect(
        clippy::indexing_slicing,
        clippy::expect_used,
        reason = "it encodes this node's own data"
    )]
    pub(crate) fn drain(&mut self, copy_below_bytes: usize, mut on_piece: impl FnMut(Bytes)) {
        let meta_bytes = self.meta_bytes();
        let copied = self
            .blocks
            .iter()
            .map(Bytes::len)
            .filter(|bytes| *bytes < copy_below_bytes);
        let frame = &mut self.frame;
        frame.reserve(HEADER_BYTES + meta_bytes + copied.sum::<usize>());
        frame.put_u32_le(u32::try_from(meta_bytes).expect("bounded by MAX_META_BYTES"));
        frame.put_u32_le(u32::try_from(self.block_bytes).expect("bounded by MAX_BLOCKS_BYTES"));
        frame.put_u32_le(0);
        frame.put_u32_le(VERSION);
        for (count, list) in [
            (
                self.heartbeats.len() / HEARTBEAT_BYTES,
                &mut self.heartbeats,
            ),
            (self.responses.len() / RESPONSE_BYTES, &mut self.responses),
            (self.message_count, &mut self.messages),
        ] {
            frame.put_u32_le(u32::try_from(count).expect("bounded by MAX_META_BYTES"));
            frame.put_slice(list);
            list.clear();
        }
        let crc = checksum(&frame[0..8], &frame[HEADER_BYTES..]);
        frame[8..12].copy_from_slice(&crc.to_le_bytes());
        for block in self.blocks.drain(..) {
            if block.len() < copy_below_bytes {
                frame.put_slice(&block);
                continue;
            }
            if !frame.is_empty() {
                on_piece(frame.split().freeze());
            }
            on_piece(block);
        }
        if !frame.is_empty() {
            on_piece(frame.split().freeze());
        }
        (self.message_count, self.block_bytes) = (0, 0);
    }
}

/// Checks a header; nothing is allocated for lengths beyond the limits.
pub fn decode_header(bytes: &[u8; HEADER_BYTES]) -> Result<Header, Error> {
    let mut fields = bytes.as_slice();
    let meta_bytes = codec::u32(&mut fields)? as usize;
    let block_bytes = codec::u32(&mut fields)? as usize;
    let crc = codec::u32(&mut fields)?;
    if codec::u32(&mut fields)? != VERSION {
        return Err(Error::Malformed("unknown frame version"));
    }
    if meta_bytes > MAX_META_BYTES || block_bytes > MAX_BLOCKS_BYTES {
        return Err(Error::Malformed("a frame beyond the limit"));
    }
    Ok(Header {
        meta_bytes,
        block_bytes,
        crc,
    })
}

/// The messages of a frame's body: meta and blocks, as long as the header says.
pub fn decode_body(header: Header, body: Bytes) -> Result<Vec<Item>, Error> {
    decode_body_as(header, body, |item| item)
}

pub(crate) fn decode_body_as<T>(
    header: Header,
    mut body: Bytes,
    convert: impl Fn(Item) -> T,
) -> Result<Vec<T>, Error> {
    if body.len() != header.meta_bytes + header.block_bytes {
        return Err(Error::Malformed("cut short"));
    }
    let mut meta = body.split_to(header.meta_bytes);
    let length = |bytes: usize| {
        u32::try_from(bytes)
            .map(u32::to_le_bytes)
            .map_err(|_| Error::Checksum)
    };
    let lengths = [length(header.meta_bytes)?, length(header.block_bytes)?];
    if checksum(lengths.as_flattened(), &meta) != header.crc {
        return Err(Error::Checksum);
    }
    let mut items = Vec::with_capacity(
        (meta.len() / HEARTBEAT_BYTES)
            .min(MAX_RESERVED_ITEMS)
            .next_power_of_two(),
    );
    for _ in 0..codec::take_count(&mut meta, HEARTBEAT_BYTES)? {
        items.push(convert(Item {
            group: GroupId(codec::u32(&mut meta)?),
            term: Term(codec::u64(&mut meta)?),
            message: Message::Heartbeat {
                commit: Index(codec::u64(&mut meta)?),
                read_round: codec::u64(&mut meta)?,
            },
        }));
    }
    for _ in 0..codec::take_count(&mut meta, RESPONSE_BYTES)? {
        items.push(convert(Item {
            group: GroupId(codec::u32(&mut meta)?),
            term: Term(codec::u64(&mut meta)?),
            message: Message::HeartbeatResponse {
                read_round: codec::u64(&mut meta)?,
            },
        }));
    }
    for _ in 0..codec::take_count(&mut meta, 13)? {
        items.push(convert(codec::decode(&mut meta, &mut body)?));
    }
    if meta.is_empty() && body.is_empty() {
        Ok(items)
    } else {
        Err(Error::Malformed("bytes after the last message"))
    }
}

fn checksum(lengths: &[u8], meta: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(lengths);
    hasher.update(meta);
    hasher.finalize()
}
