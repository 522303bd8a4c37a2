//! Encodes and decodes Raft messages. All integers are little endian.
//!
//! Messages travel in frames, and one frame holds many messages. A frame has two sections:
//! - `meta` holds each message's group, term, kind and fields, in that order.
//! - `blocks` holds the log entries of all appends. A *block* is an encoded batch of entries. For the blocks of an append, `meta`
//!   has only their count and lengths.
//!
//! The sender and the receiver are not encoded, because they are the two ends of the connection.
//!
//! The submodules are:
//! - `kind`, which has the code of each kind of message.
//! - `encode` and `decode`, which handle whole messages.
//! - `refusals`, which has the codes for refused proposals and join requests.
//! - `fields`, which handles integers, flags, counts and byte strings.
//!
//! A `put_*` function appends a value to `meta`. A `take_*` function removes one from its front, as do the functions `u8`, `u32`
//! and `u64`. The `put_*` function for a whole message also writes its kind. The matching `take_*` function starts after the kind.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

mod decode;
mod encode;
mod fields;
mod kind;
mod refusals;

use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::types::{GroupId, Term};

pub use decode::decode;
pub use encode::encode;
pub(crate) use fields::{take_count, u32, u64};

/// A Raft message without its sender and receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The Raft group that the message belongs to.
    pub group: GroupId,
    /// The sender's term.
    pub term: Term,
    /// The message's kind and fields.
    pub message: Message,
}

impl From<Envelope> for Item {
    fn from(envelope: Envelope) -> Self {
        Self {
            group: envelope.group,
            term: envelope.term,
            message: envelope.message,
        }
    }
}

/// Returns the approximate size of a message in bytes, including its blocks. The queue limits count this size.
pub fn weight(message: &Message) -> usize {
    64 + message.payload_bytes() // 64 is a flat estimate for the fields
}
