//! Builds and decodes the frames that carry Raft messages between two nodes.
//!
//! A frame holds the messages of many groups. After its header comes the *meta* section, with the messages except for their log
//! entries. The entries follow in *blocks*, which are encoded runs of entries. Heartbeats and their responses have a fixed size,
//! and have their own lists in the meta section.
//!
//! ```text
//! header: u32 meta bytes | u32 block bytes | u32 crc32 of these two lengths and the meta | u32 version
//! meta:   u32 heartbeats  × {u32 group, u64 term, u64 commit, u64 read round}     28 bytes each
//!         u32 responses   × {u32 group, u64 term, u64 read round}                 20 bytes each
//!         u32 messages    × see [`crate::codec`]
//! blocks: back to back; each block has its own checksum, so the frame's checksum omits them
//! ```
//! The *body* is everything after the header. The *read round* is a counter that a heartbeat response echoes, so that the leader knows
//! which reads the response confirms (Raft thesis §6.4). A frame without messages is a ping.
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

/// The size of a frame's header in bytes.
pub const HEADER_BYTES: usize = 16;
/// The maximum size of a frame's meta section, which holds the messages.
pub const MAX_META_BYTES: usize = 8 << 20;
/// The maximum size of all blocks of a frame together. One block of the largest size (`MAX_BLOCK_BYTES`) still fits into a frame that
/// already holds 8 MiB of other blocks.
pub const MAX_BLOCKS_BYTES: usize = MAX_BLOCK_BYTES + MAX_META_BYTES;
/// The version of the frame format, which is independent of the protocol version in the handshake.
const VERSION: u32 = 1;
/// The size of the three counts in the meta section: of heartbeats, responses and other messages.
const COUNTS_BYTES: usize = 12;
/// The encoded size of a heartbeat.
const HEARTBEAT_BYTES: usize = 28;
/// The encoded size of a heartbeat response.
const RESPONSE_BYTES: usize = 20;

/// The decoder preallocates space for at most this many messages.
const MAX_RESERVED_ITEMS: usize = 1024;

/// A decoded header, whose lengths are within the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The size of the meta section in bytes.
    pub meta_bytes: usize,
    /// The total size of the blocks in bytes.
    pub block_bytes: usize,
    crc: u32,
}

/// The error for a message that would make the frame exceed its limits. If the frame is empty, the message is too large for any
/// frame.
///
/// The sender enforces the limits because the receiver of an oversized frame would close the connection, which all groups share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the message has no room in the frame")]
pub struct FrameFull;

/// Collects messages into one frame, which never exceeds the receiver's limits.
#[derive(Debug, Default)]
pub struct FrameBuilder {
    /// The encoded heartbeats.
    heartbeats: BytesMut,
    /// The encoded heartbeat responses.
    responses: BytesMut,
    /// The encoded messages other than heartbeats and their responses.
    other_messages: BytesMut,
    /// The number of messages in `other_messages`. The other two lists have a fixed size per message, and need no count.
    other_count: usize,
    blocks: Vec<Bytes>,
    /// The total size of `blocks`.
    block_bytes: usize,
    /// The output buffer. Its memory is reused once the finished frames have been sent.
    frame: BytesMut,
}

/// The space that is reserved for each message, so that its fields do not grow the buffer one by one.
const TYPICAL_MESSAGE_BYTES: usize = 128;

impl FrameBuilder {
    /// Adds one message. Heartbeats and their responses go to their own lists, and all other messages keep their order.
    ///
    /// # Errors
    /// The message does not fit. The frame is unchanged.
    pub fn push(&mut self, item: &Item) -> Result<(), FrameFull> {
        // Save the current lengths, so that the message can be removed again if it exceeds a limit.
        let (heartbeats, responses) = (self.heartbeats.len(), self.responses.len());
        let (others, other_count) = (self.other_messages.len(), self.other_count);
        let (blocks, block_bytes) = (self.blocks.len(), self.block_bytes);
        self.put(item);
        if self.meta_bytes() <= MAX_META_BYTES && self.block_bytes <= MAX_BLOCKS_BYTES {
            return Ok(());
        }
        self.heartbeats.truncate(heartbeats);
        self.responses.truncate(responses);
        self.other_count = other_count;
        self.other_messages.truncate(others);
        self.blocks.truncate(blocks);
        self.block_bytes = block_bytes;
        Err(FrameFull)
    }

    /// Encodes one message without checking the limits.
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
                let first_new = self.blocks.len();
                self.other_messages.reserve(TYPICAL_MESSAGE_BYTES);
                codec::encode(item, &mut self.other_messages, &mut self.blocks);
                let new_blocks = &self.blocks[first_new..];
                self.block_bytes += new_blocks.iter().map(Bytes::len).sum::<usize>();
                self.other_count += 1;
            }
        }
    }

    /// Whether the frame has no messages.
    pub fn is_empty(&self) -> bool {
        self.meta_bytes() == COUNTS_BYTES
    }

    fn meta_bytes(&self) -> usize {
        COUNTS_BYTES + self.heartbeats.len() + self.responses.len() + self.other_messages.len()
    }

    /// Returns the frame as the pieces to write, in order: the header with the meta section, then each block.
    pub fn finish(mut self) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        self.drain(0, |piece| pieces.push(piece)); // 0: no block is copied
        pieces
    }

    /// Passes the frame to `on_piece` in consecutive pieces, and empties the builder for reuse.
    ///
    /// A block of at least `copy_below_bytes` is a piece of its own, and is not copied. Smaller blocks are copied into the output
    /// buffer, which results in fewer pieces.
    #[expect(
        clippy::indexing_slicing,
        clippy::expect_used,
        reason = "it encodes this node's own data"
    )]
    pub(crate) fn drain(&mut self, copy_below_bytes: usize, mut on_piece: impl FnMut(Bytes)) {
        let meta_bytes = self.meta_bytes();
        let copied_sizes = self
            .blocks
            .iter()
            .map(Bytes::len)
            .filter(|bytes| *bytes < copy_below_bytes);
        let frame = &mut self.frame;
        frame.reserve(HEADER_BYTES + meta_bytes + copied_sizes.sum::<usize>());
        frame.put_u32_le(u32::try_from(meta_bytes).expect("bounded by MAX_META_BYTES"));
        frame.put_u32_le(u32::try_from(self.block_bytes).expect("bounded by MAX_BLOCKS_BYTES"));
        frame.put_u32_le(0); // the checksum is filled in below
        frame.put_u32_le(VERSION);
        for (count, list) in [
            (
                self.heartbeats.len() / HEARTBEAT_BYTES,
                &mut self.heartbeats,
            ),
            (self.responses.len() / RESPONSE_BYTES, &mut self.responses),
            (self.other_count, &mut self.other_messages),
        ] {
            frame.put_u32_le(u32::try_from(count).expect("bounded by MAX_META_BYTES"));
            frame.put_slice(list);
            list.clear();
        }
        // Bytes 0..8 of the header are the two lengths, and 8..12 are the checksum. Only the meta section follows the header so far.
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
        (self.other_count, self.block_bytes) = (0, 0);
    }
}

/// Decodes a header and checks its lengths, so that the caller never allocates beyond the limits.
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

/// Verifies and decodes a frame's body. `body` must hold exactly the meta section and the blocks that the header announces.
pub fn decode_body(header: Header, body: Bytes) -> Result<Vec<Item>, Error> {
    decode_body_as(header, body, |item| item)
}

/// Like [`decode_body`], but calls `convert` on each message as it is decoded, so that the caller needs no second vector.
pub(crate) fn decode_body_as<T>(
    header: Header,
    mut body: Bytes,
    convert: impl Fn(Item) -> T,
) -> Result<Vec<T>, Error> {
    if body.len() != header.meta_bytes + header.block_bytes {
        return Err(Error::Malformed("cut short"));
    }
    let mut meta = body.split_to(header.meta_bytes);
    let mut blocks = body;
    // The checksum covers the two lengths as they were encoded. A length that does not fit into a `u32` cannot match it.
    let encode_length = |bytes: usize| {
        u32::try_from(bytes)
            .map(u32::to_le_bytes)
            .map_err(|_| Error::Checksum)
    };
    let lengths = [
        encode_length(header.meta_bytes)?,
        encode_length(header.block_bytes)?,
    ];
    if checksum(lengths.as_flattened(), &meta) != header.crc {
        return Err(Error::Checksum);
    }
    // The capacity is only an estimate, which assumes that all messages have the size of a heartbeat.
    let estimated_items = (meta.len() / HEARTBEAT_BYTES).min(MAX_RESERVED_ITEMS);
    let mut items = Vec::with_capacity(estimated_items.next_power_of_two());
    // `take_count` reads a list's count. It fails if the remaining bytes cannot hold that many items of the given size.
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
    // The shortest message has 13 bytes: a u32 group, a u64 term and a u8 kind.
    for _ in 0..codec::take_count(&mut meta, 13)? {
        items.push(convert(codec::decode(&mut meta, &mut blocks)?));
    }
    if meta.is_empty() && blocks.is_empty() {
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
